"""Tests that telemetry names and units are stable and documented, and that nothing is kept without an exporter."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from opentelemetry.metrics import NoOpMeter

from orch_core import telemetry
from orch_core.contracts.event_kinds import EventKind
from orch_core.tapped_meter import TappedInstrument
from orch_runtime.worker.process import journal

TREE = Path(__file__).parents[1]
PAGE = (TREE / "docs/reference/telemetry.md").read_text()

RECORD_ALL = """
import json, types
from opentelemetry import logs, metrics, trace
from opentelemetry.sdk.logs import LoggerProvider
from opentelemetry.sdk.logs.export import InMemoryLogRecordExporter, SimpleLogRecordProcessor
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from orch_core import telemetry

class FakeLibrary:
    NVMLError = RuntimeError
    nvmlDeviceGetCount = lambda: 1
    nvmlDeviceGetHandleByIndex = nvmlDeviceGetUUID = nvmlDeviceGetName = str
    nvmlDeviceGetUtilizationRates = lambda gpu: types.SimpleNamespace(gpu=50)
    nvmlDeviceGetMemoryInfo = lambda gpu: types.SimpleNamespace(used=1, total=2)

reader, spans, events = InMemoryMetricReader(), InMemorySpanExporter(), InMemoryLogRecordExporter()
meters = MeterProvider([reader])
metrics.set_meter_provider(meters)
tracers = TracerProvider()
tracers.add_span_processor(SimpleSpanProcessor(spans))
trace.set_tracer_provider(tracers)
loggers = LoggerProvider()
loggers.add_log_record_processor(SimpleLogRecordProcessor(events))
logs.set_logger_provider(loggers)

of_workers = telemetry.WorkerInstruments(meters.get_meter("orch"))
for told in (telemetry, telemetry.VIEW, of_workers):
    for instrument in vars(told).values():
        for act in ("record", "add", "set"):
            if hasattr(instrument, act) and not isinstance(instrument, type):
                getattr(instrument, act)(1)
with telemetry.span(telemetry.STEP, step=3):
    with telemetry.span(telemetry.ELECTION):
        pass
telemetry.event("died", "w1.1 was killed by signal 9", at_s=12.5, number=4, worker="w1.1")
from orch_telemetry_otlp import exporter, gpu_metrics, system_metrics
meter = meters.get_meter("orch")
system_metrics.observe_process(meter)
system_metrics.observe_host(meter)
gpu_metrics.observe_gpus(meter, lambda: FakeLibrary)
meter.create_observable_counter(exporter.DROPPED, [lambda _: [metrics.Observation(0)]], "{item}")
[all_of_us] = reader.get_metrics_data().resource_metrics
found = [metric for scope in all_of_us.scope_metrics for metric in scope.metrics]
step = next(s for s in spans.get_finished_spans() if s.name == "step")
[event] = [finished.log_record for finished in events.get_finished_logs()]
print(json.dumps({
    "metrics": {m.name: [m.unit, type(m.data).__name__] for m in found},
    "bounds_s": [m.data.data_points[0].explicit_bounds for m in found if m.name.endswith(".duration") and m.unit == "s"
                 and hasattr(m.data.data_points[0], "explicit_bounds")],
    "spans": sorted(s.name for s in spans.get_finished_spans()),
    "one_trace": len({s.context.trace_id for s in spans.get_finished_spans()}) == 1,
    "attributes": dict(step.attributes),
    "event": [event.event_name, event.body, event.timestamp, event.severity_text, dict(event.attributes)],
}))
"""
KINDS = {"histogram": "Histogram", "counter": "Sum", "gauge": "Gauge"}


@pytest.fixture(scope="module")
def seen() -> dict:
    done = subprocess.run([sys.executable, "-c", RECORD_ALL], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def rows(heading: str) -> Iterator[list[str]]:
    """Yield the cells of each row, except the header, of the table under a heading of the docs page."""
    section = PAGE.partition(f"## {heading}\n")[2].partition("\n## ")[0]
    table = [line for line in section.splitlines() if line.startswith("|")][2:]
    assert table, heading
    for line in table:
        yield [cell.strip() for cell in line.strip("|").split("|")]


def named(cell: str) -> list[str]:
    return re.findall(r"`([^`]+)`", cell)


def constants() -> dict[str, str]:
    """Return the constants that name spans."""
    return {n: v for n, v in vars(telemetry).items() if n.isupper() and isinstance(v, str) and n != "SCOPE"}


def test_the_manual_lists_every_metric_with_its_unit_and_kind(seen: dict) -> None:
    told = {named(row[0])[0]: [row[1], KINDS[row[2]]] for row in rows("Metrics")}
    assert told == seen["metrics"]


def test_duration_histograms_have_bucket_bounds_that_suit_seconds(seen: dict) -> None:
    """OpenTelemetry's default buckets start at 5 and suit milliseconds, so durations in seconds need others."""
    assert len(seen["bounds_s"]) == len([kind for _, kind in seen["metrics"].values() if kind == "Histogram"])
    assert {tuple(bounds) for bounds in seen["bounds_s"]} == {telemetry.BOUNDS_S}


def test_the_manual_lists_every_span_and_its_sender() -> None:
    told = {named(row[0])[0]: row[3] for row in rows("Spans")}
    assert set(told) == set(constants().values())
    assert set(told.values()) == {"worker", "agent", "coordinator"}


def test_the_manual_lists_every_kind_of_event_with_its_severity_and_description() -> None:
    listed = [(*named(row[0]), row[1], re.sub(r"\[(.*?)\]\(.*?\)", r"\1", row[2])) for row in rows("Events")]
    assert listed == [(kind.log_name, telemetry.severity_of(kind.value).name, kind.description) for kind in EventKind]


def test_an_unknown_kind_of_event_has_the_severity_info() -> None:
    assert telemetry.severity_of("of-a-later-release").name == "INFO"


def test_nested_spans_share_a_trace_and_events_are_exported_with_their_names_and_attributes(seen: dict) -> None:
    assert seen["spans"] == ["election", "step"]
    assert seen["one_trace"]
    assert seen["attributes"] == {"orch.step": 3}
    name, text, at_ns, severity, facts = seen["event"]
    assert (name, text, at_ns, severity) == ("orch.died", "w1.1 was killed by signal 9", 12_500_000_000, "WARN")
    assert facts == {"orch.event.number": 4, "orch.worker": "w1.1"}


def test_telemetry_calls_record_nothing_if_there_is_no_exporter() -> None:
    telemetry.RAFT_COMMIT_DURATION.record(1)
    with telemetry.span(telemetry.STEP, step=1) as span:
        assert not span.is_recording()
    telemetry.event("view", "view 1", at_s=1.0, number=0)
    assert telemetry.past_span(telemetry.REDO, 1, 2) == 0
    assert telemetry.drain() == []
    assert not telemetry.has_exporter()
    assert not journal.STEPS.is_open


def test_every_declared_metric_and_telemetry_constant_is_used_in_the_source() -> None:
    """A metric that is declared but never recorded would show as an empty chart."""
    sources = [*TREE.glob("plugins/runtime/orch_*/**/*.py"), *TREE.glob("plugins/torchrun/orch_*/**/*.py")]
    code = "".join(path.read_text() for path in sources)
    instruments = {name for name, value in vars(telemetry).items() if isinstance(value, TappedInstrument)}
    assert "RAFT_TERM" in instruments
    assert {name for name in instruments | set(constants()) if f"telemetry.{name}" not in code} == set()
    of_workers = vars(telemetry.WorkerInstruments(NoOpMeter("test")))
    assert "sync_bytes" in of_workers
    assert {name for name in of_workers if f"instruments.{name}." not in code} == set()


def test_trace_ids_match_across_processes_and_differ_between_jobs() -> None:
    trace = telemetry.trace_of(telemetry.RECOVERY, "digits", 1700000000.25, 3)
    assert trace.id == 111551398890566198533950350766781709083 and trace.root == 17638419041432341881
    others = [
        telemetry.trace_of(telemetry.STEP, "digits", 1700000000.25, 3),
        telemetry.trace_of(telemetry.RECOVERY, "digits", 1700000000.25, 4),
        telemetry.trace_of(telemetry.RECOVERY, "digits", 1700000000.5, 3),
        telemetry.trace_of(telemetry.RECOVERY, "other", 1700000000.25, 3),
    ]
    assert len({trace.id, *(other.id for other in others)}) == 5
