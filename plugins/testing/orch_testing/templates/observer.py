"""The template of an observer."""

from orch_testing.templates.template import Template

README = """\
# orch-observer-NAME

An observer for orch that appends a job's events to a file. It is in `orch_observer_NAME/plugin.py`.

```console
$ pip install -e . pytest
$ pytest
$ orch run --observer NAME --observer-opt path=events.log train.py
```
"""

PLUGIN = '''\
"""An observer and its hooks. The command line creates the observer too, so open files only in `observe`."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from orch_core.contracts.job import JobSpec
from orch_core.contracts.observer import Event, JobEnded, JobEvent, JobStalled, Observer
from orch_core.contracts.options import Option, OptionValue
from orch_core.hookspecs import hookimpl


class EventFile(Observer):
    """Appends a line for each event to a file. It runs in a process of its own, so it may block or fail."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def observe(self, job: JobSpec, event: JobEvent) -> None:
        match event:
            case Event():
                self.write(job, event.text)
            case JobStalled():
                self.write(job, f"stalled: {event.cause}")
            case JobEnded():
                self.write(job, f"{event.summary.status} at step {event.summary.steps}")

    def write(self, job: JobSpec, line: str) -> None:
        with self.path.open("a") as file:
            print(job.name, line, file=file)


@hookimpl
def orch_add_options() -> Sequence[Option]:
    return [Option("path", str, "events.log", "the file to append to")]


@hookimpl
def orch_make_observer(options: Mapping[str, OptionValue]) -> Observer:
    return EventFile(Path(str(options["path"])))
'''

TEST = '''\
"""A test of the observer, with made-up events."""

from pathlib import Path

from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_core.contracts.observer import JobStalled
from orch_observer_NAME.plugin import orch_make_observer


def test_each_stall_adds_a_line(tmp_path: Path) -> None:
    path = tmp_path / "events.log"
    observer = orch_make_observer({"path": str(path)})
    for cause in ("w0 is slow", "w1 is slow"):
        observer.observe(JobSpec(JobName("mine")), JobStalled(step=7, idle_s=600, cause=cause, command="orch status"))
    assert path.read_text().splitlines() == ["mine stalled: w0 is slow", "mine stalled: w1 is slow"]
'''

TEMPLATE = Template(
    kind="observer",
    noun="observer",
    description="An observer for orch: --observer NAME",
    readme=README,
    modules={"plugin.py": PLUGIN},
    commands=("orch run --observer NAME --observer-opt path=events.log train.py",),
    test=TEST,
)
