"""The exporter that sends an agent's or a coordinator's telemetry to a dashboard that has attached to the job.

It runs beside the job's own exporter, if there is one, and shares nothing with it. It has its own SDK providers, which
a tap feeds, and it does not use the ``OTEL_EXPORTER_*`` variables, which may hold the credentials of a collector.
"""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import grpc
from opentelemetry.exporter.otlp.proto.common.log_encoder import encode_logs
from opentelemetry.exporter.otlp.proto.common.metrics_encoder import encode_metrics
from opentelemetry.exporter.otlp.proto.common.trace_encoder import encode_spans
from opentelemetry.logs import LogRecord
from opentelemetry.proto.collector.logs.v1.logs_service_pb2_grpc import LogsServiceStub
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2_grpc import MetricsServiceStub
from opentelemetry.proto.collector.trace.v1.trace_service_pb2_grpc import TraceServiceStub
from opentelemetry.sdk.logs import ReadableLogRecord
from opentelemetry.sdk.metrics import Histogram, MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader, MetricsData
from opentelemetry.sdk.metrics.view import ExponentialBucketHistogramAggregation
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.util.instrumentation import InstrumentationScope
from opentelemetry.util.types import Attributes

from orch_core import telemetry
from orch_core.contracts.exporter import ATTACHED, Exporter, ProcessResource
from orch_core.network import calls
from orch_core.tapped_meter import MetricSpec
from orch_core.telemetry import PastSpan, Sender, sampling
from orch_telemetry_otlp import settings
from orch_telemetry_otlp.bounded_queue import BoundedQueue
from orch_telemetry_otlp.encoding import SpanEncoder
from orch_telemetry_otlp.exporter import MAX_BACKOFF_S, TRANSIENT_GAUGES, observe_process, resource_of
from orch_telemetry_otlp.worker_metrics import WorkerMetrics

INTERVAL_S = settings.INTERVAL_MS / 1000
CALM_INTERVAL_S = settings.CALM_METRICS_MS / 1000
TIMEOUT_S = 10.0  # the dashboard has a lower priority than training, so it may respond slowly


logger = logging.getLogger(__name__)


class AttachedExporter(Exporter, telemetry.Tap):
    """An exporter that sends OTLP over gRPC to the ``host:port`` `receiver`, with TLS derived from the job's token."""

    def __init__(self, process: ProcessResource, receiver: str, token: str) -> None:
        self._process = process
        self._receiver = receiver
        self._token = token
        self._resource = self._resource_for(None)
        self._reader = _make_reader()
        self._meter = MeterProvider([self._reader], self._resource, shutdown_on_exit=False).get_meter(telemetry.SCOPE)
        self._recorders = {name: spec.recorder(self._meter) for name, spec in telemetry.METRICS.items()}
        self._worker_metrics = WorkerMetrics(self._resource_for, _make_reader)
        self._spans = BoundedQueue[PastSpan](settings.SPANS_WAITING)
        self._events = BoundedQueue[ReadableLogRecord](settings.EVENTS_WAITING)
        self._encode_spans = SpanEncoder(self._resource_for, encode_spans)
        self._own_metrics_due = 0.0
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run, name="orch-attached-telemetry", daemon=True)

    def start(self) -> None:
        observe_process(self._meter, self._process.role, self._count_dropped)
        telemetry.add_tap(self)
        self._thread.start()

    def close(self, timeout_s: float) -> None:
        telemetry.remove_tap(self)
        self._ending.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def on_value(self, metric: MetricSpec, value: float, attributes: Attributes) -> None:
        self._recorders[metric.name](value, attributes, None)

    def on_span(self, span: PastSpan) -> None:
        self._spans.put([span])

    def on_event(self, record: LogRecord) -> None:
        self._events.put([ReadableLogRecord(record, self._resource, InstrumentationScope(telemetry.SCOPE))])

    def on_hurry(self) -> None:
        self._own_metrics_due = 0.0

    def _run(self) -> None:
        has_warned = False
        try:
            while not self._ending.is_set():
                try:
                    self._export_until_closed()
                except grpc.RpcError as error:
                    if not has_warned:
                        has_warned = True
                        logger.warning("event=dashboard-unreachable receiver=%r why=%s", self._receiver, error.code())
                    self._ending.wait(MAX_BACKOFF_S)
        finally:
            del self._worker_metrics  # the agent keeps the workers' journals for as long as this object lives

    def _export_until_closed(self) -> None:
        """Export once per interval, and once more after `close`. A new channel has no back-off from earlier errors."""
        with calls.channel(self._receiver, self._token) as channel:
            self._export(channel, is_last=False)
            while not self._ending.wait(INTERVAL_S):
                self._export(channel, is_last=False)
            self._export(channel, is_last=True)

    def _export(self, channel: grpc.Channel, *, is_last: bool) -> None:
        self._spans.put(telemetry.drain_workers(self._worker_metrics))
        metrics = self._collect_metrics(is_last=is_last)
        if metrics.resource_metrics:
            MetricsServiceStub(channel).Export(encode_metrics(metrics), TIMEOUT_S)
        _send_queue(self._events, encode_logs, LogsServiceStub(channel))
        _send_queue(self._spans, self._encode_spans, TraceServiceStub(channel))

    def _collect_metrics(self, *, is_last: bool) -> MetricsData:
        collected = self._worker_metrics.collect(everything=is_last)
        now = time.monotonic()
        if is_last or now >= self._own_metrics_due:
            is_brief = sampling.is_large() and self._process.role != "coordinator"
            self._own_metrics_due = now + (sampling.BRIEF_INTERVAL_S if is_brief else CALM_INTERVAL_S)
            own = self._reader.get_metrics_data()
            collected += () if own is None else own.resource_metrics
        return MetricsData(collected)

    def _resource_for(self, sender: Sender | None) -> Resource:
        return resource_of(self._process, sender).merge(Resource({ATTACHED: True}))

    def _count_dropped(self) -> dict[str, int]:
        return {"span": self._spans.dropped, "step": telemetry.lost()["steps"], "event": self._events.dropped}


def _send_queue[T](queue: BoundedQueue[T], encode: Callable[[Sequence[T]], object], service: Any) -> None:
    """Send all items of a queue to an OTLP service. If that raises RpcError, the unsent items stay in the queue."""
    while items := queue.take(settings.BATCH):
        try:
            service.Export(encode(items), TIMEOUT_S)
        except grpc.RpcError:
            queue.put_back(items)
            raise


def _make_reader() -> InMemoryMetricReader:
    return InMemoryMetricReader(TRANSIENT_GAUGES, {Histogram: ExponentialBucketHistogramAggregation()})
