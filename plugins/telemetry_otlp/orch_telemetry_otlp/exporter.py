"""The OTLP exporter: installs the OpenTelemetry SDK in a process of a job and sends its data from one thread.

The SDK's batch processors and periodic reader are not used, for three reasons. They restart in every forked child, such
as a data loader worker, which would then write to its parent's connection. At exit, they wait as long as the receiver
makes them. And each has its own thread and queue, whereas the steps' spans must be collected before the metrics derived
from them.

Failures are tracked per signal, because signals may go to different receivers, and many receivers accept only one.

The job never depends on telemetry. Queues are bounded and count what they drop. An unreachable receiver is logged once
and retried with exponential backoff. At exit, the final export has a timeout, and is skipped for any signal whose
previous export failed.
"""

import copy
import logging
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from opentelemetry import logs, metrics, trace
from opentelemetry.context import Context
from opentelemetry.metrics import CallbackOptions, Observation
from opentelemetry.sdk.logs import LoggerProvider, LogRecordProcessor, ReadableLogRecord, ReadWriteLogRecord
from opentelemetry.sdk.logs.export import LogRecordExportResult
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics._internal.instrument import Gauge  # it has no public name
from opentelemetry.sdk.metrics.export import (
    AggregationTemporality,
    InMemoryMetricReader,
    MetricExporter,
    MetricExportResult,
    MetricsData,
)
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan, Span, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SpanExportResult
from opentelemetry.sdk.trace.id_generator import IdGenerator
from opentelemetry.sdk.trace.sampling import Sampler

from orch_core import __version__, telemetry
from orch_core.contracts.exporter import Exporter, ProcessResource
from orch_core.contracts.ids import WorkerId, slot_and_incarnation
from orch_core.telemetry import PastSpan, Sender, sampling
from orch_telemetry_otlp import gpu_metrics, sdk_exporters, system_metrics
from orch_telemetry_otlp.bounded_queue import BoundedQueue
from orch_telemetry_otlp.encoding import Ended
from orch_telemetry_otlp.sdk_exporters import ExportErrorHandler, SdkExporters
from orch_telemetry_otlp.settings import Settings, Signal
from orch_telemetry_otlp.worker_metrics import WorkerMetrics

FIRST_BACKOFF_S = 0.5  # after a failed export
MAX_BACKOFF_S = 5.0
BREAK_OFF_S = 0.1  # part of the close timeout that is reserved for aborting an export in progress
DROPPED = "orch.telemetry.dropped"
UNREACHABLE = "event=telemetry-unreachable"
#: Gauges have no temporality on the wire, but DELTA makes the SDK forget a value once it is collected. So a gauge that
#: is no longer set, such as a dead worker's heartbeat age, is not repeated forever.
TRANSIENT_GAUGES: dict[type, AggregationTemporality] = {Gauge: AggregationTemporality.DELTA}


logger = logging.getLogger(__name__)


class OtlpExporter(Exporter):
    """The OTLP exporter of one process. The constructor only loads the SDK's modules; `start` begins exporting."""

    def __init__(self, process: ProcessResource, settings: Settings) -> None:
        self._process = process
        self._settings = settings
        self._ending = threading.Event()
        self._loop: ExportLoop | None = None
        self._thread: threading.Thread | None = None
        sdk_exporters.preload(settings)
        sdk_exporters.isolate_random()

    def start(self) -> None:
        settings = self._settings
        resource_for = partial(resource_of, self._process)
        errors = ExportErrorHandler()
        errors.attach()
        connected = sdk_exporters.connect(settings, resource_for)
        to = connected.metrics
        worker_metrics = WorkerMetrics(
            resource_for, None if to is None else lambda: _reader(to), settings.brief_metrics_s
        )
        loop = ExportLoop(settings, connected, worker_metrics, errors, warns=self._process.role == "agent")
        loop.install(resource_for(), self._process.role)
        sdk_exporters.isolate_random()
        telemetry.listen(worker_metrics)
        self._loop = loop
        self._thread = threading.Thread(target=self._run, args=(loop,), name="orch-telemetry", daemon=True)
        self._thread.start()

    def close(self, timeout_s: float) -> None:
        thread = self._thread
        loop = self._loop
        self._ending.set()
        if thread is None or loop is None:
            return
        thread.join(timeout_s - BREAK_OFF_S)
        if thread.is_alive():
            loop.receivers.shutdown()
            thread.join(BREAK_OFF_S)
        self._thread = None

    def _run(self, loop: ExportLoop) -> None:
        _use_normal_priority()
        while not self._ending.wait(loop.due_in()):
            loop.export_due(time.monotonic())
        loop.export_remaining()


class ExportLoop:
    """The export loop's state: queues, schedule and backoff for metrics, spans and events.

    Only the export thread sends, but any thread may enqueue spans and events.
    """

    def __init__(
        self,
        settings: Settings,
        receivers: SdkExporters,
        worker_metrics: WorkerMetrics,
        errors: ExportErrorHandler,
        *,
        warns: bool,
    ) -> None:
        self._settings = settings
        self._worker_metrics = worker_metrics
        self._errors = errors
        self._warns = warns
        self._spans = BoundedQueue[Ended](settings.spans_waiting)
        # The script's spans have their own queue, so that a flood of them cannot displace those of a recovery.
        self._script_spans = BoundedQueue[Ended](settings.spans_waiting)
        self._events = BoundedQueue[ReadableLogRecord](settings.events_waiting)
        self._reader: InMemoryMetricReader | None = None
        self._sampler: Sampler | None = None
        self._due: dict[Signal, float] = dict.fromkeys(settings.targets, 0.0)
        self._own_due = 0.0  # when this process's own metrics are due next
        self._backoff_s: dict[Signal, float] = {}  # current backoff of each signal whose last export failed
        self._logged: set[str] = set()
        self._drain_failed = self._is_last = False
        self._role = ""
        self.rounds = self.failures = 0
        self.receivers = receivers

    def install(self, resource: Resource, role: str) -> None:
        """Install the SDK's providers as this process's global OpenTelemetry providers, and register resource metrics.

        An agent also measures its host and GPUs, and the process of each of its workers.
        """
        self._role = role
        if self.receivers.metrics is not None:
            self._reader = _reader(self.receivers.metrics)
            meters = MeterProvider([self._reader], resource, shutdown_on_exit=False)
            metrics.set_meter_provider(meters)
            observe_process(meters.get_meter(telemetry.SCOPE), role, self._count_dropped)
        if self.receivers.traces is not None:
            tracers = TracerProvider(resource=resource, id_generator=SecretIds(), shutdown_on_exit=False)
            tracers.add_span_processor(_SpansTo(self._script_spans))
            trace.set_tracer_provider(tracers)
            self._sampler = tracers.sampler
        if self.receivers.logs is not None:
            loggers = LoggerProvider(resource, shutdown_on_exit=False)
            loggers.add_log_record_processor(_EventsTo(self._events))
            logs.set_logger_provider(loggers)

    def due_in(self) -> float:
        """Return the seconds until the next export is due."""
        return max(0.0, min(self._due.values()) - time.monotonic())

    def export_due(self, now: float) -> None:
        """Export each signal that is due at `now`, and back off on those that fail."""
        self._collect()
        failures = self.failures
        for signal in [signal for signal, at in self._due.items() if at <= now]:
            self._due[signal] = now + self._settings.intervals_s[signal]
            if not self._send(signal):
                backoff_s = self._backoff_s[signal] = min(
                    2 * self._backoff_s.get(signal, FIRST_BACKOFF_S / 2), MAX_BACKOFF_S
                )
                self._due[signal] = max(self._due[signal], time.monotonic() + backoff_s)
                self.failures = failures + 1
        self.rounds += 1

    def export_remaining(self) -> None:
        """Export all remaining data before exit, skipping the signals whose previous export failed."""
        self._collect()
        self._own_due = 0.0
        self._is_last = True
        for signal in [signal for signal in self._due if signal not in self._backoff_s]:
            self._send(signal)

    def _collect(self) -> None:
        try:
            spans = telemetry.drain()
        except Exception:
            if not self._drain_failed:
                self._drain_failed = True
                logger.warning("event=telemetry-lost why=drain", exc_info=True)
            return
        if self._sampler is not None:
            self._spans.put(_sampled(spans, self._sampler))

    def _send(self, signal: Signal) -> bool:
        """Export the pending data of one signal, and return True if the receiver accepted all of it."""
        match signal:
            case "metrics":
                sent = self._tried(signal, self._export_metrics)
                self._own_due = self._own_due if sent else 0.0
            case "traces":
                queues = self._spans, self._script_spans
                sent = all(self._send_all(signal, one, self._settings.span_batch, self._export_spans) for one in queues)
            case "logs":
                sent = self._send_all(signal, self._events, self._settings.event_batch, self._export_events)
        if sent:
            self._backoff_s.pop(signal, None)
        return sent

    def _export_metrics(self) -> bool:
        if self._reader is None or self.receivers.metrics is None:
            return True
        own = self._reader.get_metrics_data() if self._is_own_due() else None
        of_workers = self._worker_metrics.collect(everything=self._is_last)
        collected = [*(own.resource_metrics if own is not None else ()), *of_workers]
        return not collected or self.receivers.metrics.export(MetricsData(collected)) is MetricExportResult.SUCCESS

    def _export_spans(self, spans: Sequence[Any]) -> bool:
        return self.receivers.traces is None or self.receivers.traces.export(spans) is SpanExportResult.SUCCESS

    def _export_events(self, events: Sequence[ReadableLogRecord]) -> bool:
        return self.receivers.logs is None or self.receivers.logs.export(events) is LogRecordExportResult.SUCCESS

    def _is_own_due(self) -> bool:
        now = time.monotonic()
        is_urgent = telemetry.take_urgency()
        if now < self._own_due and not is_urgent:
            return False
        is_brief = sampling.is_large() and self._role != "coordinator"
        interval_s = self._settings.brief_metrics_s if is_brief else self._settings.calm_metrics_s
        self._own_due = now + interval_s - self._settings.intervals_s["metrics"] / 2
        return True

    def _send_all[T](
        self, signal: Signal, waiting: BoundedQueue[T], most: int, export: Callable[[Sequence[T]], bool]
    ) -> bool:
        """Export a queue in batches of `most` items, and return False at the first failure.

        A batch that the receiver rejects permanently is dropped. After any other failure, it is put back in the queue.
        """
        while items := waiting.take(most):
            if not self._tried(signal, partial(export, items)):
                if self._errors.is_refusal:
                    waiting.drop(len(items))
                else:
                    waiting.put_back(items)
                return False
        return True

    def _tried(self, signal: Signal, export: Callable[[], bool]) -> bool:
        self._errors.forget()
        try:
            sent = export()
        except Exception as error:  # noqa: BLE001  # no exception of a network library may end the thread
            self._errors.message = repr(error)
            sent = False
        if not sent:
            self._log_once(f"event=telemetry-refused signal={signal}" if self._errors.is_refusal else UNREACHABLE)
        return sent

    def _log_once(self, what: str) -> None:
        """Log an export failure with its reason, only once for each distinct message `what`."""
        if what not in self._logged:
            self._logged.add(what)
            level = logging.WARNING if self._warns else logging.INFO
            logger.log(level, "%s goes-on=without why=%r", what, self._errors.message)

    def _count_dropped(self) -> dict[str, int]:
        lost = telemetry.lost()
        spans = self._spans.dropped + self._script_spans.dropped + lost["spans"]
        return {"span": spans, "step": lost["steps"], "event": self._events.dropped}


def observe_process(meter: metrics.Meter, role: str, count_dropped: Callable[[], dict[str, int]]) -> None:
    """Register the metrics that a process with this role measures at each export, including its dropped items."""

    def dropped(_: CallbackOptions) -> Iterable[Observation]:
        for kind, count in count_dropped().items():
            if count or not sampling.is_large():
                yield Observation(count, {"orch.kind": kind})

    meter.create_observable_counter(DROPPED, [dropped], "{item}", "What was lost on its way to a receiver")
    if role != "worker":
        system_metrics.observe_process(meter)
    if role == "agent":
        system_metrics.observe_host(meter)
        gpu_metrics.observe_gpus(meter)


def _reader(exporter: MetricExporter) -> InMemoryMetricReader:
    """Create a metric reader with the exporter's preferred temporality and aggregation, except for gauges."""
    temporality = {**(exporter._preferred_temporality or {}), **TRANSIENT_GAUGES}
    return InMemoryMetricReader(temporality, exporter._preferred_aggregation)


class SecretIds(IdGenerator):
    """A generator of span and trace ids that uses `secrets`, because the state of `random` belongs to the script.

    A span that the script starts during a step, outside its other spans, gets the trace id of that step.
    """

    def generate_span_id(self) -> int:
        return secrets.randbits(64) or 1

    def generate_trace_id(self) -> int:
        step = telemetry.step_trace()
        return step.id if step else secrets.randbits(128) or 1


class _SpansTo(SpanProcessor):
    def __init__(self, waiting: BoundedQueue[Ended]) -> None:
        self._waiting = waiting

    def on_start(self, span: Span, parent_context: Context | None = None) -> None:
        """Make a span with the trace id of the current step a child of that step.

        The SDK has no public way to do that. Attaching a context instead would slow down every step of every script.
        """
        own = span.get_span_context()
        if span.parent is None and (step := telemetry.step_trace()) and step.id == own.trace_id:
            span._parent = trace.SpanContext(step.id, step.root, is_remote=False, trace_flags=own.trace_flags)

    def on_end(self, span: ReadableSpan) -> None:
        telemetry.hurry()
        if span.context is not None and span.context.trace_flags.sampled:
            self._waiting.put([span])


class _EventsTo(LogRecordProcessor):
    def __init__(self, waiting: BoundedQueue[ReadableLogRecord]) -> None:
        self._waiting = waiting

    def on_emit(self, log_record: ReadWriteLogRecord) -> None:
        telemetry.hurry()
        record = copy.copy(log_record.log_record)
        record.context = Context()  # the original context may hold large objects
        resource = log_record.resource or Resource.get_empty()
        self._waiting.put(
            [ReadableLogRecord(record, resource, log_record.instrumentation_scope, limits=log_record.limits)]
        )

    def shutdown(self, timeout_millis: float = 30000, **_: object) -> None: ...

    def force_flush(self, timeout_millis: int = 30000) -> bool:
        return True


def resource_of(process: ProcessResource, sender: Sender | None = None) -> Resource:
    """Return the OpenTelemetry resource of `process`, or of the worker `sender` on whose behalf it exports.

    ``OTEL_RESOURCE_ATTRIBUTES`` and ``OTEL_SERVICE_NAME`` override the attributes.
    """
    if sender is not None:
        process = replace(process, process=sender.worker, role="worker")
    facts: dict[str, str | int] = {
        "service.name": "orch",
        "service.version": __version__,
        "service.instance.id": f"{process.job}/{process.process}",
        "host.name": process.host,
        "process.pid": os.getpid() if sender is None else sender.pid,
        "orch.job": process.job,
        "orch.process": process.process,
        "orch.role": process.role,
    }
    if process.role == "worker":
        worker = WorkerId(process.process)
        facts |= {"orch.worker": worker, "orch.place": slot_and_incarnation(worker)[0]}
    return Resource.create(facts).merge(OTELResourceDetector().detect())


def _sampled(spans: Sequence[PastSpan], sampler: Sampler) -> list[PastSpan]:
    """Return the spans whose trace `sampler` keeps. The decision is per trace id, so all processes agree on it."""
    known: dict[int, bool] = {}
    for span in spans:
        if span.trace_id not in known:
            known[span.trace_id] = sampler.should_sample(None, span.trace_id, span.name).decision.is_sampled()  # type: ignore[no-untyped-call]
    return [span for span in spans if known[span.trace_id]]


def _use_normal_priority() -> None:
    """Give the calling thread normal scheduling, because it inherits real-time priority in a control process."""
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
