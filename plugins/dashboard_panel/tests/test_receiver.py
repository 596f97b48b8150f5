"""Tests that data from standard OpenTelemetry exporters is stored, and that invalid requests are rejected."""

import asyncio
import gzip
import socket
from collections.abc import Callable
from typing import Any

import grpc
import httpx2
import numpy as np
import pytest
import uvicorn
from google.rpc.status_pb2 import Status
from opentelemetry.proto.collector.logs.v1 import logs_service_pb2 as logs_pb
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2 as metrics_pb
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as trace_pb
from opentelemetry.proto.metrics.v1 import metrics_pb2 as pb
from starlette.applications import Starlette

from orch_dashboard_panel import receiver
from orch_dashboard_panel.otlp import OtlpIngester
from orch_dashboard_panel.promql.evaluate import evaluate
from orch_dashboard_panel.promql.parser import parse
from orch_dashboard_panel.receiver import REQUEST_LIMIT, SIGNALS, Malformed, TooLarge, decompress, ingest, serve_grpc
from orch_dashboard_panel.store import Store
from orch_dashboard_panel.tokens import Tokens

Run = Callable[..., Any]
T0 = 1_800_000_000
NS = 10**9
DELTA, CUMULATIVE = pb.AGGREGATION_TEMPORALITY_DELTA, pb.AGGREGATION_TEMPORALITY_CUMULATIVE


def request(*metrics: pb.Metric, worker: str = "w0") -> metrics_pb.ExportMetricsServiceRequest:
    made = metrics_pb.ExportMetricsServiceRequest()
    resource = made.resource_metrics.add()
    pair = resource.resource.attributes.add(key="orch.worker")
    pair.value.string_value = worker
    resource.scope_metrics.add().metrics.extend(metrics)
    return made


def gauge(value: float, at_s: int = T0, name: str = "orch.train.loss") -> pb.Metric:
    metric = pb.Metric(name=name, unit="1")
    metric.gauge.data_points.add(time_unix_nano=at_s * NS, as_double=value)
    return metric


def counter(value: int, at_s: int, *, temporality: int = CUMULATIVE, start_s: int = T0) -> pb.Metric:
    metric = pb.Metric(name="orch.train.samples")
    metric.sum.is_monotonic = True
    metric.sum.aggregation_temporality = temporality
    metric.sum.data_points.add(time_unix_nano=at_s * NS, start_time_unix_nano=start_s * NS, as_int=value)
    return metric


def exponential_histogram(
    offset: int, counts: list[int], at_s: int, *, scale: int = 4, temporality: int = CUMULATIVE
) -> pb.Metric:
    metric = pb.Metric(name="orch.step.duration", unit="s")
    metric.exponential_histogram.aggregation_temporality = temporality
    point = metric.exponential_histogram.data_points.add(
        time_unix_nano=at_s * NS, start_time_unix_nano=T0 * NS, count=sum(counts), sum=1.5, scale=scale
    )
    point.positive.offset = offset
    point.positive.bucket_counts.extend(counts)
    return metric


def store_of(*requests: metrics_pb.ExportMetricsServiceRequest) -> Store:
    store = Store(clock=lambda: T0 + 1000.0)
    intake = OtlpIngester(store)
    for each in requests:
        intake.metrics(each)
    return store


def test_a_retried_export_is_stored_once() -> None:
    logs, traces = logs_pb.ExportLogsServiceRequest(), trace_pb.ExportTraceServiceRequest()
    record = logs.resource_logs.add().scope_logs.add().log_records.add(time_unix_nano=T0 * NS, event_name="orch.died")
    record.body.string_value = "w1.1 was killed by signal 9"
    traces.resource_spans.add().scope_spans.add().spans.add(
        name="recovery", span_id=b"12345678", start_time_unix_nano=T0 * NS, end_time_unix_nano=T0 * NS + 1
    )
    store = Store(clock=lambda: T0 + 1.0)
    intake = OtlpIngester(store)
    for _ in range(3):
        intake.logs(logs)
        intake.traces(traces)
    assert (len(store.events), len(store.spans)) == (1, 1)


def points(store: Store, name: str, **labels: str) -> list[tuple[float, float]]:
    [series] = [s for s in store.named(name) if labels.items() <= dict(s.labels).items()]
    times, values = store.points(series, 0, 1e12)
    return [(t - T0, v) for t, v in zip(times.tolist(), values.tolist(), strict=True)]


def test_a_gauge_is_a_series_per_resource() -> None:
    store = store_of(request(gauge(0.5, name="my.load")), request(gauge(0.25, name="my.load"), worker="w1"))
    assert points(store, "my.load", orch_worker="w0") == [(0, 0.5)]
    assert points(store, "my_load_ratio", orch_worker="w1") == [(0, 0.25)]


@pytest.mark.parametrize("name", ["loss", "orch.train.loss", "orch_train_loss_ratio"])
def test_the_loss_is_one_series_whichever_worker_reports_it(name: str) -> None:
    store = store_of(request(gauge(0.5)), request(gauge(0.5), worker="w1"), request(gauge(0.25, T0 + 1), worker="w2"))
    assert points(store, name) == [(0, 0.5), (1, 0.25)]
    assert not store.counts["dropped.out_of_order"]


def test_a_counter_begins_at_zero_when_it_started() -> None:
    store = store_of(request(counter(7, T0 + 5)), request(counter(9, T0 + 6)))
    assert points(store, "orch_train_samples_total") == [(0, 0), (5, 7), (6, 9)]


def test_delta_points_are_added_up() -> None:
    store = store_of(*(request(counter(3, T0 + at, temporality=DELTA)) for at in (1, 2, 3)))
    assert points(store, "orch.train.samples") == [(0, 0), (1, 3), (2, 6), (3, 9)]


def test_a_histogram_has_cumulative_buckets() -> None:
    metric = pb.Metric(name="orch.step.duration", unit="s")
    metric.histogram.aggregation_temporality = CUMULATIVE
    metric.histogram.data_points.add(
        time_unix_nano=T0 * NS, count=6, sum=2.5, explicit_bounds=[0.1, 1], bucket_counts=[1, 3, 2]
    )
    store = store_of(request(metric))
    found = {dict(s.labels)["le"]: s.ring.newest for s in store.named("orch_step_duration_seconds_bucket")}
    assert found == {"0.1": 1, "1": 4, "+Inf": 6}
    assert points(store, "orch.step.duration_count") == [(0, 6)]
    assert points(store, "orch.step.duration_sum") == [(0, 2.5)]


def test_an_exponential_histogram_keeps_its_quantiles_to_a_bucket() -> None:
    # scale 4: base 2**(1/16); the value 1.0 lies in bucket -1, 2.0 in bucket 15
    store = store_of(request(exponential_histogram(-1, [2] + [0] * 15 + [3], T0 + 1)))
    found = {float(dict(s.labels)["le"]): s.ring.newest for s in store.named("orch.step.duration_bucket")}
    assert (found[1.0], found[2.0], found[float("inf")]) == (2, 5, 5)
    assert len(found) == 6


def test_a_new_bucket_is_backfilled_at_the_previous_timestamp() -> None:
    store = store_of(
        request(exponential_histogram(0, [4], T0 + 1, scale=2)),
        request(exponential_histogram(-1, [1, 4, 2], T0 + 2, scale=2)),
    )
    low, middle, high = (f"{2 ** (k / 4):.6g}" for k in (0, 1, 2))
    assert points(store, "orch.step.duration_bucket", le=low) == [(1, 0), (2, 1)]
    assert points(store, "orch.step.duration_bucket", le=middle) == [(0, 0), (1, 4), (2, 5)]
    assert points(store, "orch.step.duration_bucket", le=high) == [(1, 4), (2, 7)]
    assert points(store, "orch.step.duration_bucket", le="+Inf") == [(0, 0), (1, 4), (2, 7)]


def queried(store: Store, query: str, at_s: float) -> list[float]:
    return [row.values[0] for row in evaluate(parse(query), store, np.array([float(at_s)])).rows if row.present[0]]


def test_quantiles_over_processes_that_have_used_different_buckets_are_right() -> None:
    """Two workers have seen two values of about 0.34 each. Only one of them later sees a value of about 1.9."""
    short = [exponential_histogram(-7, [2], T0 + at, scale=2) for at in (1, 2, 3)]
    grown = exponential_histogram(-7, [2] + [0] * 9 + [1], T0 + 3, scale=2)
    store = store_of(*map(request, short), *(request(one, worker="w1") for one in (*short[:2], grown)))
    for buckets in ("orch_step_duration_seconds_bucket", "increase(orch_step_duration_seconds_bucket[1m])"):
        [median] = queried(store, f"histogram_quantile(0.5, sum by (le) ({buckets}))", T0 + 3)
        assert 2 ** (-7 / 4) < median <= 2 ** (-6 / 4)
    assert queried(store, 'sum(orch_step_duration_seconds_bucket{le="1"})', T0 + 3) == [4]


def test_delta_exponential_histograms_are_added_up() -> None:
    store = store_of(*(request(exponential_histogram(0, [1], T0 + at, scale=2, temporality=DELTA)) for at in (1, 2)))
    assert points(store, "orch.step.duration_bucket", le="+Inf") == [(0, 0), (1, 1), (2, 2)]
    assert points(store, "orch.step.duration_count") == [(0, 0), (1, 1), (2, 2)]


@pytest.mark.parametrize("scale", [-(2**31), -10, 20, 2**31 - 1])
@pytest.mark.parametrize("offset", [-(2**31), 0, 2**31 - 4])
def test_hostile_scales_and_offsets_cost_nothing(scale: int, offset: int) -> None:
    store = store_of(
        request(exponential_histogram(offset, [1, 1], T0 + 1, scale=scale)),
        request(exponential_histogram(0, [1, 1], T0 + 2, scale=2)),
    )
    assert len(store.series) < 700


def test_invalid_timestamps_are_rejected_and_reported() -> None:
    store = Store(clock=lambda: T0 + 0.0)
    [signal] = [s for s in SIGNALS if s.name == "metrics"]
    body = request(gauge(1.0, at_s=T0 + 86_400), gauge(2.0, at_s=0), gauge(3.0)).SerializeToString()
    answer = metrics_pb.ExportMetricsServiceResponse.FromString(ingest(OtlpIngester(store), signal, body))
    assert answer.partial_success.rejected_data_points == 2
    assert "time" in answer.partial_success.error_message
    assert store.counts["points"] == 1


def test_rejected_spans_are_reported() -> None:
    """OTLP, "Partial Success": the server "MUST set the respective" count."""
    export = trace_pb.ExportTraceServiceRequest()
    spans = export.resource_spans.add().scope_spans.add().spans
    for start, end in ((5, 9), (0, 9), (9, 5)):
        spans.add(name="recovery", start_time_unix_nano=start, end_time_unix_nano=end)
    [signal] = [s for s in SIGNALS if s.name == "traces"]
    store = Store()
    answer = trace_pb.ExportTraceServiceResponse.FromString(
        ingest(OtlpIngester(store), signal, export.SerializeToString())
    )
    assert (answer.partial_success.rejected_spans, len(store.spans)) == (2, 1)
    assert answer.partial_success.error_message


def test_a_cardinality_bomb_stops_at_the_limit() -> None:
    store = Store(series_limit=10, clock=lambda: T0 + 0.0)
    rejected = OtlpIngester(store).metrics(request(*(gauge(1.0, name=f"bomb.{k}") for k in range(100))))
    assert (len(store.series), rejected.count) == (10, 90)


# ---- over the network, with the SDK's exporters


def send_everything(metric_exporter: Any, span_exporter: Any, log_exporter: Any) -> None:
    from opentelemetry.logs import LogRecord, SeverityNumber
    from opentelemetry.sdk.logs import LoggerProvider
    from opentelemetry.sdk.logs.export import SimpleLogRecordProcessor
    from opentelemetry.sdk.metrics import MeterProvider
    from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor

    resource = Resource({"service.name": "orch", "service.instance.id": "w0.1", "orch.worker": "w0"})
    reader = PeriodicExportingMetricReader(metric_exporter, export_interval_millis=3_600_000)
    meters = MeterProvider([reader], resource=resource)
    meter = meters.get_meter("test")
    meter.create_counter("orch.train.samples", "{sample}").add(20)
    meter.create_gauge("orch.train.loss", "1").set(0.5)
    meter.create_histogram("orch.step.duration", "s").record(0.25)
    meters.shutdown()

    tracers = TracerProvider(resource=resource)
    tracers.add_span_processor(SimpleSpanProcessor(span_exporter))
    tracer = tracers.get_tracer("test")
    with tracer.start_as_current_span("recovery", attributes={"orch.view": 3}):
        tracer.start_span("detect").end()
    tracer.start_span("sync", attributes={"orch.step": 12}).end()
    tracers.shutdown()

    loggers = LoggerProvider(resource=resource)
    loggers.add_log_record_processor(SimpleLogRecordProcessor(log_exporter))
    record = LogRecord(timestamp=T0 * NS, severity_number=SeverityNumber.WARN, body="w1 is gone")
    record.event_name = "orch.worker.lost"
    loggers.get_logger("test").emit(record)
    loggers.shutdown()


def assert_everything_is_there(store: Store) -> None:
    assert {s.prometheus for s in store.series.values()} >= {
        "orch_train_samples_total",
        "orch_train_loss_ratio",
        "orch_step_duration_seconds_bucket",
    }
    assert store.named("orch.train.samples")[0].ring.newest == 20
    detect, recovery = store.spans
    assert (detect.name, detect.parent, detect.trace) == ("detect", recovery.id, recovery.trace)
    assert recovery.attributes == {"orch.view": 3}
    [phase] = store.phases(0, 1e12)
    assert (phase.name, phase.step, phase.worker) == ("sync", 12, "w0")
    [event] = store.events
    assert (event.name, event.text, event.severity) == ("orch.worker.lost", "w1 is gone", "warning")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_sdks_grpc_exporters_are_understood(run: Run) -> None:
    from opentelemetry.exporter.otlp.proto.grpc.log_exporter import OTLPLogExporter
    from opentelemetry.exporter.otlp.proto.grpc.metric_exporter import OTLPMetricExporter
    from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter

    store = Store()

    async def main() -> None:
        server, port = await serve_grpc(OtlpIngester(store), "127.0.0.1:0", Tokens("secret"))
        where = f"http://127.0.0.1:{port}"
        made = [
            kind(
                endpoint=where,
                insecure=True,
                headers="authorization=Bearer%20secret",
                compression=grpc.Compression.Gzip,
            )
            for kind in (OTLPMetricExporter, OTLPSpanExporter, OTLPLogExporter)
        ]
        try:
            await asyncio.to_thread(send_everything, *made)
        finally:
            await server.stop(grace=0.2)

    run(main())
    assert_everything_is_there(store)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_sdks_http_exporters_are_understood(run: Run) -> None:
    from opentelemetry.exporter.otlp.proto.http import Compression
    from opentelemetry.exporter.otlp.proto.http.log_exporter import OTLPLogExporter
    from opentelemetry.exporter.otlp.proto.http.metric_exporter import OTLPMetricExporter
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter

    store = Store()

    async def main() -> None:
        app = Starlette(routes=receiver.routes(OtlpIngester(store)))
        server = uvicorn.Server(uvicorn.Config(app, log_config=None, lifespan="off"))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            serving = asyncio.create_task(server.serve([listener]))
            where = f"http://127.0.0.1:{listener.getsockname()[1]}/v1"
            made = [
                OTLPMetricExporter(endpoint=f"{where}/metrics", compression=Compression.Gzip),
                OTLPSpanExporter(endpoint=f"{where}/traces"),
                OTLPLogExporter(endpoint=f"{where}/logs"),
            ]
            try:
                await asyncio.to_thread(send_everything, *made)
            finally:
                server.should_exit = True
                await serving

    run(main())
    assert_everything_is_there(store)


async def post(store: Store, path: str, body: bytes, **headers: str) -> httpx2.Response:
    app = Starlette(routes=receiver.routes(OtlpIngester(store)))
    given = {"content-type": "application/x-protobuf", **{k.replace("_", "-"): v for k, v in headers.items()}}
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://127.0.0.1") as client:
        return await client.post(path, content=body, headers=given)


def test_http_takes_gzip(run: Run) -> None:
    store = Store(clock=lambda: T0 + 0.0)
    body = gzip.compress(request(gauge(0.5)).SerializeToString())
    assert run(post(store, "/v1/metrics", body, content_encoding="gzip")).status_code == 200
    assert points(store, "orch.train.loss") == [(0, 0.5)]


@pytest.mark.parametrize(
    ("body", "headers", "code", "message"),
    [
        (b"\xff\xff\xff", {}, 400, "no ExportMetricsServiceRequest"),
        (b"{}", {"content_type": "application/json"}, 415, "http/protobuf"),
        (b"nonsense", {"content_encoding": "gzip"}, 400, "no gzip"),
        (gzip.compress(b"x" * 99, mtime=0)[:-9], {"content_encoding": "gzip"}, 400, "ends too early"),
        (b"", {"content_encoding": "br"}, 400, "use gzip"),
        (gzip.compress(bytes(REQUEST_LIMIT + 1), mtime=0), {"content_encoding": "gzip"}, 413, "smaller batches"),
        (bytes(REQUEST_LIMIT + 1), {}, 413, "smaller batches"),
    ],
    ids=["nonsense", "json", "no-gzip", "cut-gzip", "brotli", "large-when-unpacked", "large"],
)
def test_an_invalid_request_gets_an_otlp_error_response(
    run: Run, body: bytes, headers: dict[str, str], code: int, message: str
) -> None:
    """OTLP, "Failures": "a Protobuf-encoded Status message", and the "same Content-Type" as the request."""
    answer = run(post(Store(), "/v1/metrics", body, **headers))
    assert answer.status_code == code
    if headers.get("content_type") == "application/json":
        assert message in answer.json()["message"]
    else:
        assert answer.headers["content-type"] == "application/x-protobuf"
        assert message in Status.FromString(answer.content).message


def test_decompression_rejects_oversized_and_malformed_bodies() -> None:
    assert decompress(b"as it is", "identity") == b"as it is"
    with pytest.raises(TooLarge):
        decompress(gzip.compress(bytes(REQUEST_LIMIT + 1)), "gzip")
    with pytest.raises(Malformed):
        decompress(b"", "gzip")


def test_grpc_refuses_what_is_malformed_or_has_no_token(run: Run) -> None:
    method = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export"
    store = Store(clock=lambda: T0 + 0.0)

    async def main() -> list[tuple[grpc.StatusCode, str]]:
        server, port = await serve_grpc(OtlpIngester(store), "127.0.0.1:0", Tokens("secret"))
        errors = []
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            export = channel.unary_unary(method)
            for body, token in (
                (b"\xff\xff", "secret"),
                (b"", "wrong"),
                (request(gauge(1)).SerializeToString(), "secret"),
            ):
                try:
                    await export(body, metadata=(("authorization", f"Bearer {token}"),))
                except grpc.aio.AioRpcError as error:
                    errors.append((error.code(), error.details() or ""))
        await server.stop(grace=0.2)
        return errors

    malformed, stranger = run(main())
    assert malformed[0] is grpc.StatusCode.INVALID_ARGUMENT
    assert "no ExportMetricsServiceRequest" in malformed[1]
    assert stranger[0] is grpc.StatusCode.UNAUTHENTICATED
    assert store.counts["points"] == 1
