"""The template of a telemetry exporter."""

from orch_testing.templates.template import Template

README = """\
# orch-telemetry-NAME

A telemetry exporter for orch. Each process appends its spans and metrics to a file of JSON lines in `FOLDER/JOB`,
which grows without a limit. The option `folder` sets FOLDER, which is `telemetry` by default. To send the data
elsewhere, change `_send` in `orch_telemetry_NAME/exporter.py`. To export events too, install an OpenTelemetry logger
provider in `start`.

```console
$ pip install -e . pytest
$ pytest
$ orch run --telemetry NAME --telemetry-opt folder=measurements train.py
```
"""

PLUGIN = '''\
"""The plugin's hooks. The command line imports this module too, so the SDK is imported only to create an exporter."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.exporter import Exporter, ProcessResource
from orch_core.contracts.options import Option, OptionValue
from orch_core.hookspecs import hookimpl


@hookimpl
def orch_add_options() -> Sequence[Option]:
    return [Option("folder", str, "telemetry", "folder in which each job gets a subfolder")]


@hookimpl
def orch_make_exporter(resource: ProcessResource, options: Mapping[str, OptionValue]) -> Exporter:
    from orch_telemetry_NAME.exporter import FileExporter

    folder = Path(str(options["folder"])).expanduser().absolute()
    if folder.is_file():
        raise ConfigurationError(f"{folder} is a file: give --telemetry-opt folder=PATH with the path of a folder")
    return FileExporter(resource.process, folder / resource.job / f"{resource.host}-{resource.process}.jsonl")
'''

EXPORTER = '''\
"""An exporter that appends spans and metrics to a file."""

import json
import logging
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from orch_core import telemetry
from orch_core.contracts.exporter import Exporter

INTERVAL_S = 1.0

logger = logging.getLogger(__name__)


class FileExporter(Exporter):
    """Exports from a thread of its own, so that training never waits. An agent also exports for its workers."""

    def __init__(self, process: str, path: Path) -> None:
        self._process, self._path = process, path
        self._readers: dict[str, InMemoryMetricReader] = {}  # by process
        self._exited: list[str] = []
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        metrics.set_meter_provider(self._make_provider(self._process))
        telemetry.listen(self)
        self._thread = threading.Thread(target=self._run, name="exporter", daemon=True)
        self._thread.start()

    def close(self, timeout_s: float) -> None:
        self._closing.set()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def meter_for(self, sender: telemetry.Sender) -> metrics.Meter:
        """Return the meter with which the agent records the metrics of one worker."""
        return self._make_provider(sender.worker).get_meter(telemetry.SCOPE)

    def forget(self, sender: telemetry.Sender) -> None:
        """Drop the metrics of a worker that has exited, after one more export."""
        self._exited.append(sender.worker)

    def _make_provider(self, process: str) -> MeterProvider:
        self._readers[process] = InMemoryMetricReader()
        return MeterProvider([self._readers[process]], shutdown_on_exit=False)

    def _run(self) -> None:
        is_last = False
        while not is_last:
            is_last = self._closing.wait(INTERVAL_S)
            try:
                self._send(list(self._collect()))
            except OSError as error:
                logger.warning("telemetry was dropped: %s", error)

    def _collect(self) -> Iterator[dict[str, Any]]:
        for span in telemetry.drain():  # this also records the workers' metrics
            yield {"process": span.sender.worker if span.sender else self._process, "span": span._asdict()}
        for process, reader in self._readers.items():
            if (data := reader.get_metrics_data()) is not None:
                yield {"process": process, "metrics": json.loads(data.to_json())}
        while self._exited:
            self._readers.pop(self._exited.pop(), None)

    def _send(self, records: list[dict[str, Any]]) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            for record in records:
                print(json.dumps(record), file=file)
'''

TEST = '''\
"""A test of the exporter. OpenTelemetry lets a process install its providers only once."""

import json
from pathlib import Path

from opentelemetry import metrics

from orch_core import telemetry
from orch_core.contracts.exporter import ProcessResource
from orch_core.contracts.ids import JobName
from orch_telemetry_NAME.plugin import orch_make_exporter


def test_closing_exports_the_remaining_spans_and_metrics(tmp_path: Path) -> None:
    resource = ProcessResource(JobName("digits"), "agent", "agent", "node1")
    exporter = orch_make_exporter(resource, {"folder": str(tmp_path)})
    exporter.start()
    telemetry.past_span("load", 1000, 3000)
    metrics.get_meter("test").create_counter("test.loads").add(1)
    exporter.close(timeout_s=60)
    path = tmp_path / "digits/node1-agent.jsonl"
    records = [json.loads(line) for line in path.read_text().splitlines()]
    assert [record["span"]["name"] for record in records if "span" in record] == ["load"]
    assert "test.loads" in json.dumps(records[-1]["metrics"])
'''

TEMPLATE = Template(
    kind="telemetry",
    noun="exporter",
    description="A telemetry exporter for orch: --telemetry NAME",
    readme=README,
    modules={"exporter.py": EXPORTER, "plugin.py": PLUGIN},
    commands=("orch run --telemetry NAME --telemetry-opt folder=measurements train.py",),
    test=TEST,
    dependencies=("opentelemetry-sdk>=1.39,<2", "orch-core>=0.2.0,<0.3"),
)
