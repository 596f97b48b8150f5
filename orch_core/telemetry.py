"""The metrics, spans and events that orch records, on top of the OpenTelemetry API.

Metrics and events go directly through the API. Without an SDK, which an exporter plugin installs, a call does almost
nothing. The core's spans are recorded only after they have ended: they are buffered here as plain values until an
exporter collects them with :func:`drain`. Nothing is buffered before an exporter calls :func:`listen`.

A :class:`Tap` receives a copy of all of that, whether or not there is an exporter. Taps feed the dashboards that attach
to a running job.

The metrics of an idle process do not change, so exporters may send them infrequently. Recording a past span or an event
requests a prompt export; call :func:`hurry` if only a gauge has changed.

::

    telemetry.RAFT_TERM.set(4)
    telemetry.event("view", "view 3: w2.1 died", at_s=time.time(), number=17)

    trace = telemetry.trace_of(telemetry.RECOVERY, job, started_at, view)   # the same in every process
    telemetry.past_span(telemetry.REDO, start_ns, end_ns, trace=trace, parent=trace.root, attributes={"view": 3})

    with telemetry.span("import", what="torch"):  # for a block of code, also in plugins
        ...
"""

import hashlib
import secrets
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from opentelemetry import logs, metrics, trace
from opentelemetry.util.types import Attributes

from orch_core import cgroups as cgroups  # for exporters
from orch_core import telemetry_sampling
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import WorkerId
from orch_core.tapped_meter import MetricSpec, TappedMeter

sampling = telemetry_sampling  # for exporters

#: The name of the OpenTelemetry instrumentation scope of orch's metrics, spans and events.
SCOPE = "orch"
SPANS_LIMIT = 2048  # the maximum number of buffered spans
# Histogram buckets, unless exponential ones are requested. OpenTelemetry's defaults suit milliseconds.
BOUNDS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 50.0, 100.0)

_taps: list[Tap] = []  # iterate over a copy, because other threads add and remove taps


def _copy_value(metric: MetricSpec, value: float, attributes: Attributes) -> None:
    for tap in _taps.copy():
        tap.on_value(metric, value, attributes)


_meter = TappedMeter(metrics.get_meter(SCOPE), _copy_value)
#: The metrics that a process records itself, by name. An agent records the `WorkerInstruments` for its workers.
METRICS: Mapping[str, MetricSpec] = _meter.specs
_tracer = trace.get_tracer(SCOPE)
_events = logs.get_logger(SCOPE)

# ---- metrics: name, unit (UCUM), meaning -----------------------------------------------------------------------------


class ViewInstruments:
    """The gauges for the number and the size of the current view, which is the list of workers that train together."""

    def __init__(self, meter: metrics.Meter | TappedMeter) -> None:
        self.number = meter.create_gauge("orch.view.number", "{view}", "The number of the current view")
        self.members = meter.create_gauge("orch.view.members", "{worker}", "Members of the current view")
        self.wanted = meter.create_gauge("orch.view.wanted", "{worker}", "Members that the view should have")


class WorkerInstruments:
    """The metrics of one worker, such as its step duration and loss. The worker's agent records them."""

    def __init__(self, meter: metrics.Meter) -> None:
        self.step_duration = meter.create_histogram(
            "orch.step.duration",
            "s",
            "Duration of a step, from the request for its batch to the end of the code after the inner loop",
            explicit_bucket_boundaries_advisory=BOUNDS_S,
        )
        self.step_number = meter.create_gauge("orch.step.number", "{step}", "Steps made since the job began")
        self.train_loss = meter.create_gauge(
            "orch.train.loss", "1", "The newest step's loss: the mean over the whole batch of what is logged as 'loss'"
        )
        self.train_samples = meter.create_counter(
            "orch.train.samples", "{sample}", "Samples that the worker has trained on"
        )
        self.phase_time = meter.create_counter("orch.step.phase.time", "s", "Time that steps have spent in each phase")
        self.sync_duration = meter.create_histogram(
            "orch.sync.duration",
            "s",
            "Time that a step spends on gradients outside its passes, including waiting",
            explicit_bucket_boundaries_advisory=BOUNDS_S,
        )
        self.sync_bytes = meter.create_counter("orch.sync.bytes", "By", "Bytes sent to other members for gradient sync")
        self.pass_duration = meter.create_gauge(
            "orch.pass.duration", "s", "Time that the worker needs for a pass: median of the newest passes"
        )
        self.view = ViewInstruments(meter)


VIEW = ViewInstruments(_meter)
DEAL_CHANGES = _meter.create_counter(
    "orch.deal.changes", "{change}", "How often shards were dealt anew because of measured speeds, without a new view"
)
RECOVERY_DURATION = _meter.create_histogram(
    "orch.recovery.duration",
    "s",
    "From the last step before a failure to the end of the first one after it",
    explicit_bucket_boundaries_advisory=BOUNDS_S,
)
RAFT_TERM = _meter.create_gauge("orch.raft.term", "{term}", "The newest Raft term that this coordinator knows")
RAFT_QUORUM = _meter.create_gauge(
    "orch.raft.quorum", "1", "1: this coordinator is in contact with a majority; 0: it is not"
)
RAFT_COMMIT_INDEX = _meter.create_gauge(
    "orch.raft.commit.index", "{entry}", "The newest log entry that this coordinator knows to be committed"
)
#: The seconds for which a silent coordinator may just be restarting, and so is not counted as a network partition.
COORDINATOR_RESTART_S = 30.0
PARTITIONS = _meter.create_gauge(
    "orch.partitions", "{partition}", "Current network partitions, as the leader sees them"
)
OUT_OF_SERVICE = _meter.create_gauge(
    "orch.devices.out_of_service", "{device}", "Devices on which agents start no more workers"
)
RAFT_COMMIT_DURATION = _meter.create_histogram(
    "orch.raft.commit.duration",
    "s",
    "Time for which the leader waits for a commit",
    explicit_bucket_boundaries_advisory=BOUNDS_S,
)
LOGGED = _meter.create_gauge(
    "orch.train.logged", "1", "Other values that the newest step has logged, as means over the whole batch"
)
EVALUATED = _meter.create_gauge(
    "orch.train.evaluated",
    "1",
    "The newest value of what run.evaluate has found, and of what the script logs between two epochs",
)
RECENT_RESTARTS = _meter.create_gauge(
    "orch.restarts.recent", "{restart}", "Restarts of all processes after a failure, in the last ten minutes"
)
HEARTBEAT_AGE = _meter.create_gauge(
    "orch.worker.heartbeat.age", "s", "Time since the leader last received a status from the worker"
)
CHECKPOINT_AGE = _meter.create_gauge("orch.checkpoint.age", "s", "Time since the newest checkpoint was completed")
CHECKPOINT_INTERVAL = _meter.create_gauge("orch.checkpoint.interval", "s", "Time between two checkpoints, as requested")
CHECKPOINT_SIZE = _meter.create_gauge("orch.checkpoint.size", "By", "Size of the newest complete checkpoint, all parts")
CHECKPOINT_COPY_DURATION = _meter.create_histogram(
    "orch.checkpoint.copy.duration",
    "s",
    "Time for which the script waits while its part of the state is copied",
    explicit_bucket_boundaries_advisory=BOUNDS_S,
)
CHECKPOINT_WRITE_DURATION = _meter.create_histogram(
    "orch.checkpoint.write.duration",
    "s",
    "Time from the copy of a part until it is safely stored; training continues meanwhile",
    explicit_bucket_boundaries_advisory=BOUNDS_S,
)
CHECKPOINT_FAILURES = _meter.create_counter(
    "orch.checkpoint.failures", "{failure}", "Checkpoints that were not completed, and those that cannot be read"
)

# ---- spans -----------------------------------------------------------------------------------------------------------

STEP, DATA, FORWARD, BACKWARD, SYNC, WAIT, OPTIMIZER = (
    *("step", "data", "forward", "backward", "sync", "wait", "optimizer"),
)
RECOVERY = "recovery"
DETECT = "detect"
AGREE = "agree"
REFORM = "reform"
REDO = "redo"
DEATH = "death"
ELECTION = "election"
VIEW_CHANGE = "view"
CHECKPOINT = "checkpoint"
COPY = "copy"
WRITE = "write"

#: The types that the value of a span's or an event's attribute may have.
Attribute = str | int | float | bool


@dataclass(frozen=True, slots=True)
class Trace:
    """The ids of a trace that several processes contribute to, derived by :func:`trace_of` without communication."""

    id: int
    root: int  # the id of the root span


class Sender(NamedTuple):
    """The worker that a span or metric describes. The agent of the worker's host exports telemetry on its behalf.

    Attributes:
        worker: The worker's id, such as ``w2.1``.
        pid: The id of the worker's process, or of its first process if the worker has several.
        other_pids: The ids of the worker's other processes, in the order of their local ranks.
    """

    worker: WorkerId
    pid: int
    other_pids: tuple[int, ...] = ()


class PastSpan(NamedTuple):
    """A tracing span that has ended and is ready for export.

    Attributes:
        name: The span's name, such as ``"step"``.
        trace_id: The 128-bit id of the trace that the span belongs to.
        span_id: The span's 64-bit id.
        parent_id: The id of the parent span, or 0 for a root span.
        start_ns: The span's start, as Unix time in nanoseconds.
        end_ns: The span's end, as Unix time in nanoseconds.
        attributes: The span's OpenTelemetry attributes.
        sender: The worker that the span describes, or None if the span describes this process.
    """

    name: str
    trace_id: int
    span_id: int
    parent_id: int
    start_ns: int
    end_ns: int
    attributes: Mapping[str, Attribute]
    sender: Sender | None = None


class Source(Protocol):
    """A function that records the workers' metrics on a tap's `speakers` or the exporter's, and returns their spans."""

    def __call__(self, speakers: Speakers | None = None, /) -> list[PastSpan]: ...


_spans: deque[PastSpan] = deque()  # awaiting export; any thread may append
_sources: list[Source] = []
_speakers: Speakers | None = None  # None until an exporter has started
_lost = {"spans": 0, "steps": 0}
_is_urgent = True
_run: tuple[str, float] | None = None  # in a worker: the job's name and start time
_step: int | None = None


def trace_of(kind: str, job: str, started_at: float, number: int | str) -> Trace:
    """Return the trace and root span ids for one step, recovery or checkpoint of a job.

    The ids are a hash of the arguments, so the agent, the leader and the workers write to one trace without exchanging
    ids. gRPC metadata could not carry them, because statuses and cluster states travel on long-lived streams.

    Args:
        kind: The subject of the trace, such as STEP, RECOVERY or CHECKPOINT.
        job: The job's name.
        started_at: The job's start time, which distinguishes jobs that reuse a name.
        number: The value that identifies this step, recovery or checkpoint within the job.
    """
    digest = hashlib.sha256(f"orch/1/{kind}/{job}/{started_at!r}/{number}".encode()).digest()
    return Trace(int.from_bytes(digest[:16]) or 1, int.from_bytes(digest[16:24]) or 1)


def set_run(job: str, started_at: float) -> None:
    """Record the name and the start time of this worker's job, from which :func:`step_trace` derives ids."""
    global _run
    _run = job, started_at


def set_step(step: int | None) -> None:
    """Record the step that this worker has begun, or None between steps."""
    global _step
    _step = step


def step_trace() -> Trace | None:
    """Return the ids of the trace of the step that this process is running, or None outside a step."""
    step = _step
    return None if _run is None or step is None else trace_of(STEP, *_run, step)


def past_span(
    name: str,
    start_ns: int,
    end_ns: int,
    *,
    trace: Trace | None = None,
    parent: int = 0,
    span_id: int = 0,
    attributes: Mapping[str, Attribute] | None = None,
) -> int:
    """Record a span that has already ended.

    Args:
        name: The span's name.
        start_ns: The start, as Unix time in nanoseconds.
        end_ns: The end, as Unix time in nanoseconds.
        trace: The trace that the span belongs to; by default a new one.
        parent: The id of the parent span, or 0 for a root span.
        span_id: The span's id; by default a random one.
        attributes: The span's attributes. Each key gets the prefix ``orch.``.

    Returns:
        The span's id, or 0 if there is neither an exporter nor a tap, and the span was discarded.
    """
    if _speakers is None and not _taps:
        return 0
    hurry()
    span_id = span_id or new_span_id()
    trace_id = trace.id if trace is not None else secrets.randbits(128) or 1
    ended = PastSpan(name, trace_id, span_id, parent, start_ns, max(start_ns, end_ns), _prefixed(attributes or {}))
    if len(_spans) >= SPANS_LIMIT:
        _lost["spans"] += 1
    elif _speakers is not None:
        _spans.append(ended)
    for tap in _taps.copy():
        tap.on_span(ended)
    return span_id


def new_span_id() -> int:
    """Return a random non-zero span id, without using the `random` module, whose state belongs to the script."""
    return secrets.randbits(64) or 1


@contextmanager
def span(name: str, **attributes: Attribute) -> Iterator[trace.Span]:
    """Record a span around a ``with`` block, as a child of the current span of this thread or task.

    Args:
        name: The span's name.
        **attributes: The span's attributes. Each key gets the prefix ``orch.``.

    Yields:
        The OpenTelemetry span.
    """
    with _tracer.start_as_current_span(name, attributes=_prefixed(attributes)) as opened:
        yield opened


def _prefixed(attributes: Mapping[str, Attribute]) -> dict[str, Attribute]:
    return {f"orch.{key}": value for key, value in attributes.items()}


# ---- events ----------------------------------------------------------------------------------------------------------

_SEVERITIES = {kind.value: logs.SeverityNumber[kind.severity] for kind in EventKind}


def severity_of(kind: str) -> logs.SeverityNumber:
    """Return the OpenTelemetry severity of a kind of event.

    Args:
        kind: The kind of event, such as ``"died"``. An unknown kind has the severity INFO.
    """
    return _SEVERITIES.get(kind, logs.SeverityNumber.INFO)


def event(kind: str, text: str, *, at_s: float, number: int | None = None, **attributes: Attribute) -> None:
    """Emit an event as an OpenTelemetry log record named ``orch.KIND``.

    Args:
        kind: The kind of event, which also determines its severity.
        text: A human-readable description.
        at_s: The time of the event, as Unix time in seconds.
        number: For an event from the cluster state, its sequence number in the job, so that receivers can drop
            duplicates.
        **attributes: The event's attributes. Each key gets the prefix ``orch.``.
    """
    if number is not None:
        attributes["event.number"] = number
    hurry()
    severity = severity_of(kind)
    record = logs.LogRecord(
        timestamp=int(at_s * 1e9),
        event_name=f"orch.{kind}",
        severity_text=severity.name,
        severity_number=severity,
        body=text,
        attributes=_prefixed(attributes),
    )
    _events.emit(record)
    for tap in _taps.copy():
        tap.on_event(record)


def hurry() -> None:
    """Request a prompt export of this process's metrics, so that users see a changed gauge within a second."""
    global _is_urgent
    _is_urgent = True
    for tap in _taps.copy():
        tap.on_hurry()


# ---- for exporters ---------------------------------------------------------------------------------------------------


class Speakers(Protocol):
    """The interface through which an exporter lets an agent record metrics on behalf of its workers.

    The methods are called during :func:`drain`.
    """

    def meter_for(self, sender: Sender) -> metrics.Meter:
        """Return an OpenTelemetry meter whose instruments carry a worker's resource attributes.

        The exporter also records process metrics for that worker.

        Args:
            sender: The worker whose metrics the meter will record.
        """

    def forget(self, sender: Sender) -> None:
        """Stop exporting the metrics of a worker, after one final export.

        Args:
            sender: The worker, which has exited.
        """


def listen(speakers: Speakers) -> None:
    """Start buffering finished spans, which :func:`drain` returns. A telemetry exporter calls this when it starts.

    Args:
        speakers: The exporter's object that provides an OpenTelemetry meter for each worker.
    """
    global _speakers
    _speakers = speakers


def has_exporter() -> bool:
    """Return whether a telemetry exporter has started in this process. Without one, spans are discarded."""
    return _speakers is not None


def speakers() -> Speakers:
    """Return the exporter's object that provides an OpenTelemetry meter per worker. The exporter must have started."""
    assert _speakers is not None
    return _speakers


def add_source(source: Source) -> None:
    """Register a callback that records the workers' metrics and returns their spans before each export."""
    _sources.append(source)


def drain() -> list[PastSpan]:
    """Return all spans that have ended since the last call. Call it from one thread, before collecting metrics."""
    own = [_spans.popleft() for _ in range(len(_spans))]
    return [*own, *(span for source in _sources for span in source())]


def take_urgency() -> bool:
    """Return whether :func:`hurry` has requested an early export since the last call, and clear the request."""
    global _is_urgent
    was_urgent, _is_urgent = _is_urgent, False
    return was_urgent


def count_dropped_steps(count: int) -> None:
    """Add `count` to the number of training steps whose telemetry was lost because it was not read fast enough."""
    _lost["steps"] += count


def lost() -> dict[str, int]:
    """Return the total numbers of "spans" and "steps" that were dropped because a buffer was full."""
    return dict(_lost)


# ---- for taps --------------------------------------------------------------------------------------------------------


class Tap(Protocol):
    """A further receiver of this process's telemetry. Any thread may call its methods, so they must not block."""

    def on_value(self, metric: MetricSpec, value: float, attributes: Attributes) -> None:
        """Receive a value of one of the `METRICS`."""

    def on_span(self, span: PastSpan) -> None:
        """Receive a span from :func:`past_span`."""

    def on_event(self, record: logs.LogRecord) -> None:
        """Receive a log record from :func:`event`."""

    def on_hurry(self) -> None:
        """Receive a request from :func:`hurry`."""


def add_tap(tap: Tap) -> None:
    """Pass all telemetry that this process records from now on to `tap`, too."""
    _taps.append(tap)


def remove_tap(tap: Tap) -> None:
    """Stop passing telemetry to `tap`. Idempotent."""
    if tap in _taps:
        _taps.remove(tap)


def drain_workers(speakers: Speakers) -> list[PastSpan]:
    """Record the new metrics of this agent's workers on a tap's `speakers`, and return the workers' new spans."""
    return [span for source in _sources for span in source(speakers)]
