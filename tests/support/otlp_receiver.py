"""An OTLP receiver for tests and benchmarks, which serves gRPC and HTTP on loopback and records what it receives.

::

    with Receiver() as receiver:
        run_job(..., options=["--telemetry", "otlp"], env=receiver.environment("grpc"))
    receiver.spans, receiver.points, receiver.events
"""

import gzip
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self

import grpc
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest, ExportLogsServiceResponse
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import (
    ExportMetricsServiceRequest,
    ExportMetricsServiceResponse,
)
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)

LOOPBACK = "127.0.0.1"
LOOK_S = 0.05  # how often the HTTP server checks for shutdown

Facts = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Span:
    resource: Facts
    name: str
    trace: str  # hexadecimal, like all ids here
    id: str
    parent: str  # "" for a root span
    start_ns: int
    end_ns: int
    attributes: Facts


@dataclass(frozen=True, slots=True)
class Point:
    """One received data point of a metric."""

    resource: Facts
    name: str
    unit: str
    kind: str  # "gauge" | "sum" | "histogram" | "exponential_histogram"
    value: float  # for a histogram, its count
    attributes: Facts


@dataclass(frozen=True, slots=True)
class Event:
    resource: Facts
    name: str
    text: str
    at_ns: int
    attributes: Facts


class Receiver:
    """A context manager that runs OTLP servers and collects `spans`, `points` and `events`, which may be read at any
    time.
    """

    def __init__(
        self, *, answers: bool = True, grpc_port: int = 0, takes: Sequence[str] = ("trace", "metrics", "logs")
    ) -> None:
        """Bind the servers' ports.

        With `answers=False`, requests are recorded but not answered until the receiver is closed. Signals that are not
        in `takes` are rejected as by a server that does not implement them.
        """
        self.spans: list[Span] = []
        self.points: list[Point] = []
        self.events: list[Event] = []
        self.requests = 0
        self.takes = takes
        self._speaks = threading.Event()
        if answers:
            self._speaks.set()
        self._pool = ThreadPoolExecutor(16, thread_name_prefix="otlp-receiver")
        self._grpc = grpc.server(self._pool)
        self._grpc.add_generic_rpc_handlers([_handlers(name, self) for name in takes])
        self.grpc_port = self._grpc.add_insecure_port(f"{LOOPBACK}:{grpc_port}")
        self._http = ThreadingHTTPServer((LOOPBACK, 0), _http_handler(self))
        self._http.daemon_threads = False
        self.http_port = self._http.server_address[1]
        self._thread = threading.Thread(target=self._http.serve_forever, args=(LOOK_S,), name="otlp-http")

    def __enter__(self) -> Self:
        self._grpc.start()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._speaks.set()
        self._grpc.stop(0).wait()
        self._http.shutdown()
        self._http.server_close()
        self._thread.join()
        self._pool.shutdown()

    def environment(self, protocol: str) -> dict[str, str]:
        """Return the variables that point an exporter at this receiver. `protocol` is "grpc" or "http/protobuf"."""
        port = self.grpc_port if protocol == "grpc" else self.http_port
        return {
            "OTEL_EXPORTER_OTLP_PROTOCOL": protocol,
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{LOOPBACK}:{port}",
        }

    def take(self, service: str, body: bytes) -> bytes:
        """Record one export request, from either protocol, and return the encoded response."""
        read, answer = _SERVICES[service]
        read(self, body)
        self.requests += 1
        self._speaks.wait()
        return answer

    def metric_names(self) -> set[str]:
        return {point.name for point in self.points}


def _read_spans(receiver: Receiver, body: bytes) -> None:
    for group in ExportTraceServiceRequest.FromString(body).resource_spans:
        resource = _facts(group.resource.attributes)
        receiver.spans += [
            Span(
                resource,
                span.name,
                span.trace_id.hex(),
                span.span_id.hex(),
                span.parent_span_id.hex(),
                span.start_time_unix_nano,
                span.end_time_unix_nano,
                _facts(span.attributes),
            )
            for scope in group.scope_spans
            for span in scope.spans
        ]


def _read_metrics(receiver: Receiver, body: bytes) -> None:
    for group in ExportMetricsServiceRequest.FromString(body).resource_metrics:
        resource = _facts(group.resource.attributes)
        for metric in (metric for scope in group.scope_metrics for metric in scope.metrics):
            kind = str(metric.WhichOneof("data"))
            for point in getattr(metric, kind).data_points:
                value = point.count if "histogram" in kind else getattr(point, point.WhichOneof("value"))
                receiver.points.append(
                    Point(resource, metric.name, metric.unit, kind, float(value), _facts(point.attributes))
                )


def _read_events(receiver: Receiver, body: bytes) -> None:
    for group in ExportLogsServiceRequest.FromString(body).resource_logs:
        resource = _facts(group.resource.attributes)
        receiver.events += [
            Event(
                resource, record.event_name, record.body.string_value, record.time_unix_nano, _facts(record.attributes)
            )
            for scope in group.scope_logs
            for record in scope.log_records
        ]


def _facts(attributes: Iterable[Any]) -> Facts:
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in attributes}


_Read = Callable[[Receiver, bytes], None]
_SERVICES: Mapping[str, tuple[_Read, bytes]] = {
    "trace": (_read_spans, ExportTraceServiceResponse().SerializeToString()),
    "metrics": (_read_metrics, ExportMetricsServiceResponse().SerializeToString()),
    "logs": (_read_events, ExportLogsServiceResponse().SerializeToString()),
}
_PATHS = {"/v1/traces": "trace", "/v1/metrics": "metrics", "/v1/logs": "logs"}


def _handlers(name: str, receiver: Receiver) -> grpc.GenericRpcHandler[bytes, bytes]:
    def export(body: bytes, context: grpc.ServicerContext) -> bytes:
        return receiver.take(name, body)

    service = f"opentelemetry.proto.collector.{name}.v1.{name.capitalize()}Service"
    return grpc.method_handlers_generic_handler(service, {"Export": grpc.unary_unary_rpc_method_handler(export)})


def _http_handler(receiver: Receiver) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        timeout = 5.0  # for idle keep-alive connections

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            if self.headers.get("Content-Encoding") == "gzip":
                body = gzip.decompress(body)
            is_known = _PATHS[self.path] in receiver.takes
            answer = receiver.take(_PATHS[self.path], body) if is_known else b""
            self.send_response(200 if is_known else 404)
            self.send_header("Content-Type", "application/x-protobuf")
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

        def log_message(self, format: str, *args: Any) -> None: ...

    return Handler
