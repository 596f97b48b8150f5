"""Conversion of OpenTelemetry (OTLP) export requests into stored metrics, step timings, spans and events.

For speed, the time series of a metric sample is cached by sender, metric name and serialized attributes. The attributes
are therefore parsed only for the first sample of each series.

Exponential histograms are converted to cumulative buckets with bounds at powers of 2**(1/4). These buckets are narrow
enough for PromQL's ordinary `histogram_quantile` to be accurate to a few percent.
"""

import functools
import math
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.common.v1.common_pb2 import AnyValue, KeyValue
from opentelemetry.proto.metrics.v1 import metrics_pb2 as pb
from opentelemetry.proto.trace.v1 import trace_pb2

from orch_core.contracts.exporter import ATTACHED
from orch_core.telemetry import SCOPE
from orch_dashboard_panel import logged_metrics
from orch_dashboard_panel.metric_names import Kind, Metric, labels_of, with_label
from orch_dashboard_panel.store import PHASES, Event, Logged, Phase, Series, Span, Store, Value

type Attributes = dict[str, Value]

NS = 1e9
FUTURE_S = 3600.0  # reject points further in the future: they would make all other data look old
TEXT_LIMIT = 1024  # characters of a name, a key or an attribute value that is not a plain string
BODY_LIMIT = 16 * 1024  # characters of a log record's body or of a string attribute
ATTRIBUTES_LIMIT = 64
CACHE_LIMIT = 100_000  # cached resources, and cached series per resource
RECENT_LIMIT = 10_000  # events and spans remembered to detect duplicates
ATTACHED_S = 30.0  # for so long after a process has sent data to an attached dashboard, its other copy is ignored
SAMPLED_S = 4.0  # agents export the newest logged values more often than this
SCALE = 2  # an exponential histogram's bounds are powers of 2**(2**-SCALE)
LOWEST, HIGHEST = -1022 * 2**SCALE, 1023 * 2**SCALE - 1  # bucket indices within the range of a double
BUCKETS_LIMIT = 640  # of one histogram: 160 octaves
INFINITE = "+Inf"
STEP = "orch.step"
LOSS = "orch.loss"  # the step span attribute of the loss
LOGGED = "orch.logged."  # the prefix of the attributes of other logged values
_SEVERITIES: Final = ((17, "error"), (13, "warning"), (9, "info"), (1, "debug"))
_DELTA = pb.AGGREGATION_TEMPORALITY_DELTA
_NO_VALUE = pb.DATA_POINT_FLAGS_NO_RECORDED_VALUE_MASK


@dataclass(slots=True)
class _Resource:
    attributes: dict[str, str]
    series: dict[tuple[str, str, bytes], Series | None] = field(default_factory=dict)
    histograms: dict[tuple[str, bytes], _ExponentialCounts] = field(default_factory=dict)

    @property
    def worker(self) -> str:
        return self.attributes.get("orch.worker") or self.attributes.get("service.instance.id", "")


@dataclass(slots=True)
class _ExponentialCounts:
    """The latest bucket counts of an OpenTelemetry exponential histogram, at the fixed bucket resolution `SCALE`."""

    at_s: float  # time of the latest point; initially the histogram's start time
    low: float = 0.0  # count of values at or below zero
    counts: Counter[int] = field(default_factory=Counter)


class _Point:
    """One received metric sample, with the sender (`resource`), metric and attributes that identify its time series.

    `delta` is True if the sample is an increment since the previous sample, rather than a running total.
    """

    def __init__(self, resource: _Resource, metric: pb.Metric, kind: Kind, point: Any, delta: bool) -> None:
        self.resource = resource
        self.metric = metric
        self.kind = kind
        self.point = point
        self.delta = delta
        self.attributes = _bytes_of(point.attributes)
        self.at_s = point.time_unix_nano / NS


@dataclass(frozen=True, slots=True)
class Rejected:
    """The number of items rejected from a well-formed request, and the reason: OTLP's partial success."""

    count: int = 0
    reason: str = ""


class _RecentKeys:
    """A bounded set of recently seen keys, to drop duplicates when a sender retries after a timeout."""

    def __init__(self) -> None:
        self._keys: dict[Hashable, None] = {}

    def is_new(self, key: Hashable) -> bool:
        if key in self._keys:
            return False
        self._keys[key] = None
        if len(self._keys) > RECENT_LIMIT:
            del self._keys[next(iter(self._keys))]
        return True


class OtlpIngester:
    """A converter that adds the contents of OTLP metric, trace and log requests to a store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._resources: dict[bytes, _Resource] = {}
        self._evictions = store.evictions
        self._recent = _RecentKeys()  # keys of events, and of spans other than step phases
        self._attached_until_s: dict[str, float] = {}  # by process
        self._unsampled_due_s: dict[str, float] = {}  # by logged name: when its series may need a point again
        self.is_attached = False  # whether any data has arrived because this dashboard has attached to the job

    def remember_stored(self) -> None:
        """Treat the spans and events that the store has from other sources as received, so that none appears twice."""
        with self._store.lock:
            for span in self._store.spans:
                self._recent.is_new(span.id)
            for event in self._store.events:
                self._recent.is_new(_event_key(event))

    def metrics(self, request: ExportMetricsServiceRequest) -> Rejected:
        store = self._store
        latest_s = store.clock() + FUTURE_S
        with store.lock:
            rejected = _rejected_count(store)
            self._forget_evicted()
            for resource_data in request.resource_metrics:
                resource = self._resource(resource_data.resource.attributes)
                for scope in self._without_copies(resource, resource_data.scope_metrics):
                    for metric in scope.metrics:
                        self._store_metric(resource, metric, latest_s)
            rejected = _rejected_count(store) - rejected
        reason = "too many series or buckets, no time, a time in the future, or a summary"
        return Rejected(rejected, reason) if rejected else Rejected()

    def traces(self, request: ExportTraceServiceRequest) -> Rejected:
        phases: list[Phase] = []
        rejected = 0
        for resource_data in request.resource_spans:
            resource = self._resource(resource_data.resource.attributes)
            for scope in self._without_copies(resource, resource_data.scope_spans):
                rejected += sum(not self._span(resource, span, phases) for span in scope.spans)
        self._store.add_phases(phases)
        return Rejected(rejected, "a span without a beginning, or one that ends before it") if rejected else Rejected()

    def logs(self, request: ExportLogsServiceRequest) -> Rejected:
        for resource_data in request.resource_logs:
            resource = self._resource(resource_data.resource.attributes)
            for scope in resource_data.scope_logs:
                for record in scope.log_records:
                    event = _event(resource, record, scope.scope.name, self._store.clock())
                    if self._recent.is_new(_event_key(event)):
                        self._store.add_event(event)
        return Rejected()

    def _without_copies(self, resource: _Resource, scopes: Iterable[Any]) -> Iterable[Any]:
        """Leave out orch's own data from a job's exporter if the same process also feeds this attached dashboard.

        That happens when a job's dashboard is started again. The two copies of a counter begin at different times.
        """
        process = resource.attributes.get("service.instance.id", "")
        now_s = self._store.clock()
        if ATTACHED in resource.attributes:
            if len(self._attached_until_s) >= CACHE_LIMIT:
                self._attached_until_s.clear()
            self._attached_until_s[process] = now_s + ATTACHED_S
            self.is_attached = True
        elif now_s < self._attached_until_s.get(process, 0.0):
            return [scope for scope in scopes if scope.scope.name != SCOPE]
        return scopes

    # ---- metrics

    def _store_metric(self, resource: _Resource, metric: pb.Metric, latest_s: float) -> None:
        shape = metric.WhichOneof("data")
        if shape == "summary":
            self._store.counts["dropped.summary"] += len(metric.summary.data_points)
        if shape is None or shape == "summary":
            return
        data = getattr(metric, shape)
        delta = shape != "gauge" and data.aggregation_temporality == _DELTA
        points = [point for point in data.data_points if self._accepts_point(point, latest_s)]
        if shape == "histogram":
            for point in points:
                source = _Point(resource, metric, Kind.HISTOGRAM, point, delta)
                self._store_histogram(source, _explicit_buckets(point), delta=delta)
        elif shape == "exponential_histogram":
            for point in points:
                self._store_exponential(_Point(resource, metric, Kind.HISTOGRAM, point, delta))
        else:
            kind = Kind.COUNTER if shape == "sum" and data.is_monotonic else Kind.GAUGE
            self._store_numbers(resource, metric, kind, points, delta=delta)

    def _forget_evicted(self) -> None:
        if self._evictions != self._store.evictions:
            self._evictions = self._store.evictions
            kept = {*self._store.series.values()}
            for resource in list(self._resources.values()):
                resource.series = {key: series for key, series in resource.series.items() if series in kept}
            self._resources = {key: resource for key, resource in list(self._resources.items()) if resource.series}

    def _store_numbers(
        self, resource: _Resource, metric: pb.Metric, kind: Kind, points: list[Any], *, delta: bool
    ) -> None:
        """Store `points`, the samples of an OpenTelemetry gauge or sum that the sender `resource` exported.

        If `delta` is True, the samples are increments, and their running total is stored. This is the hot path, so a
        `_Point` is allocated only if the sample's series is not cached yet.
        """
        store = self._store
        known = resource.series
        name = metric.name
        for point in points:
            key = (name, "", _bytes_of(point.attributes))
            if series := known.get(key) or self._series(_Point(resource, metric, kind, point, delta), "", ""):
                value = point.as_double if point.HasField("as_double") else float(point.as_int)
                if delta:
                    series.accumulated = value = series.accumulated + value
                store.add(series, point.time_unix_nano / NS, value)

    def _store_histogram(self, source: _Point, buckets: Mapping[str, float], *, delta: bool) -> None:
        """Store the count, sum and buckets of the histogram sample `source`, each in its own time series.

        `buckets` maps each upper bound to the number of values up to that bound. `delta` is True if these numbers are
        increments since the previous sample. `source.delta` specifies the same for the count and the sum.
        """
        self._store_part(source, "count", "", float(source.point.count), source.delta)
        if source.point.HasField("sum"):
            self._store_part(source, "sum", "", source.point.sum, source.delta)
        for bound, value in buckets.items():
            self._store_part(source, "bucket", bound, value, delta)

    def _store_part(self, source: _Point, part: str, bound: str, value: float, delta: bool) -> None:
        key = (source.metric.name, part + bound, source.attributes)
        series = source.resource.series.get(key) or self._series(source, part, bound)
        if series is not None:
            if delta:
                series.accumulated = value = series.accumulated + value
            self._store.add(series, source.at_s, value)

    def _store_exponential(self, source: _Point) -> None:
        empty = _ExponentialCounts(source.point.start_time_unix_nano / NS)
        histogram = source.resource.histograms.setdefault((source.metric.name, source.attributes), empty)
        low, counts = _rescaled(source.point)
        if source.delta:
            low = histogram.low + low
            counts = histogram.counts + counts
        widest = (histogram.counts | counts).keys()
        if widest and max(widest) - min(widest) >= BUCKETS_LIMIT:
            self._store.counts["dropped.buckets"] += 1
            return
        for index, is_below in _new_buckets(histogram.counts.keys(), counts.keys()):
            # A new bucket gets its count at the previous export, so that `rate` sees its first increase.
            series = self._series(source, "bucket", bucket_bound(index), zero=False)
            if series is not None and histogram.at_s > 0:
                self._store.add(series, histogram.at_s, histogram.low + (0 if is_below else histogram.counts.total()))
        histogram.at_s = source.at_s
        histogram.low = low
        histogram.counts = counts
        running = low
        buckets = dict[str, float]()
        for index in range(min(widest, default=0), max(widest, default=-1) + 1):
            running += counts[index]
            buckets[bucket_bound(index)] = running
        buckets[INFINITE] = low + counts.total()
        self._store_histogram(source, buckets, delta=False)

    def _series(self, source: _Point, part: str, bound: str, *, zero: bool = True) -> Series | None:
        """Find or create the series for the metric sample `source`, and cache it. Return None if the store is full.

        For a histogram, `part` is "bucket", "sum" or "count", and `bound` is a bucket's upper bound. With `zero`, a new
        counter or histogram gets a sample of 0 at its start time, so that `rate` sees the rise to its first value.
        """
        resource = source.resource
        metric = source.metric
        point = source.point
        labels = labels_of(resource.attributes, _labels(point.attributes))
        if bound:
            labels = with_label(labels, "le", bound)
        metadata = Metric(
            metric.name[:TEXT_LIMIT], source.kind, metric.unit[:TEXT_LIMIT], metric.description[:TEXT_LIMIT]
        )
        series = self._store.series_of(metadata, part, labels)
        if series is None:  # not cached, so that the next point tries again
            return None
        if len(resource.series) >= CACHE_LIMIT:
            resource.series.clear()
        resource.series[metric.name, part + bound, source.attributes] = series
        start_ns = point.start_time_unix_nano
        # The series may already have points from a run before a resume.
        is_new = series.ring.newest_s < (0 if source.delta else start_ns / NS)
        if zero and source.kind is not Kind.GAUGE and is_new and 0 < start_ns < point.time_unix_nano:
            self._store.add(series, start_ns / NS, 0.0)
        return series

    def _accepts_point(self, point: Any, latest_s: float) -> bool:
        if point.flags & _NO_VALUE:
            return False
        if 0 < point.time_unix_nano / NS <= latest_s:
            return True
        self._store.counts["dropped.time"] += 1
        return False

    def _resource(self, attributes: Iterable[KeyValue]) -> _Resource:
        key = _bytes_of(attributes)
        known = self._resources.get(key)
        if known is None:
            if len(self._resources) >= CACHE_LIMIT:
                self._resources.clear()
            known = self._resources[key] = _Resource(_labels(attributes))
        return known

    # ---- traces

    def _span(self, resource: _Resource, span: trace_pb2.Span, phases: list[Phase]) -> bool:
        """Process one trace span from the sender `resource`. Return False if the span's times are invalid.

        A span that times a training step or a part of a step is appended to `phases`, which the caller stores as a
        batch. Other spans go directly to the store.
        """
        start_s = span.start_time_unix_nano / NS
        end_s = span.end_time_unix_nano / NS
        if not 0 < start_s <= end_s:
            self._store.counts["dropped.time"] += 1
            return False
        name = span.name
        if name in PHASES and (step := _step(span.attributes)) is not None:  # fast path for nearly all spans
            phases.append(Phase(start_s, end_s, step, resource.worker, name))
            if name == "step" and not span.parent_span_id and (values := _logged(_attributes(span.attributes))):
                self._store.add_logged(Logged(step, end_s, values))  # only one worker sends the step's root span
                self._add_unsampled(resource, end_s, values)
        elif self._recent.is_new(span.span_id.hex()):
            failed = span.status.code == trace_pb2.Status.STATUS_CODE_ERROR
            self._store.add_span(
                Span(
                    span.trace_id.hex(),
                    span.span_id.hex(),
                    span.parent_span_id.hex(),
                    name[:TEXT_LIMIT],
                    start_s,
                    end_s,
                    _attributes(span.attributes),
                    resource.attributes,
                    (span.status.message[:TEXT_LIMIT] or "error") if failed else "",
                )
            )
        return True

    def _add_unsampled(self, resource: _Resource, at_s: float, values: Mapping[str, float]) -> None:
        """Store the values of a step that the metrics lack, because the script logs them only in some steps."""
        for name, value in values.items():
            if name == "loss" or at_s < self._unsampled_due_s.get(name, 0.0):
                continue
            labels = labels_of(resource.attributes, {logged_metrics.NAME_LABEL: name})
            with self._store.lock:
                series = self._store.series_of(logged_metrics.LOGGED, "", labels)
                if series is None:
                    continue
                if at_s >= series.ring.newest_s + SAMPLED_S:
                    self._store.add(series, at_s, value)
                self._unsampled_due_s[name] = series.ring.newest_s + SAMPLED_S


def _event_key(event: Event) -> Hashable:
    return round(event.at_s, 3), event.name, event.text


def _step(attributes: Iterable[KeyValue]) -> int | None:
    for pair in attributes:
        if pair.key == STEP:
            return pair.value.int_value if pair.value.HasField("int_value") else None
    return None


def _logged(attributes: Attributes) -> dict[str, float]:
    logged = {"loss" if key == LOSS else key.removeprefix(LOGGED): value for key, value in attributes.items()
            if key == LOSS or key.startswith(LOGGED)}  # fmt: skip
    return {name: float(value) for name, value in logged.items() if isinstance(value, int | float)}


def _rejected_count(store: Store) -> int:
    return sum(store.counts[f"dropped.{why}"] for why in ("series_limit", "time", "summary", "buckets"))


def _event(resource: _Resource, record: Any, scope: str, now_s: float) -> Event:
    attributes = _attributes(record.attributes)
    at_s = (record.time_unix_nano or record.observed_time_unix_nano) / NS
    severity = next((name for least, name in _SEVERITIES if record.severity_number >= least), "info")
    name = record.event_name or str(attributes.get("event.name") or scope or "log")
    text = str(_value(record.body))[:BODY_LIMIT] if record.HasField("body") else ""
    at_s = at_s if 0 < at_s <= now_s + FUTURE_S else now_s
    return Event(at_s, name[:TEXT_LIMIT], text, severity, attributes, resource.attributes, record.trace_id.hex())


# ---- attributes


def _bytes_of(attributes: Iterable[KeyValue]) -> bytes:
    return b"".join([pair.SerializeToString() for pair in attributes])


def _labels(attributes: Iterable[KeyValue]) -> dict[str, str]:
    pairs = _attributes(attributes).items()
    return {key: text for key, one in pairs if (text := str(one).lower() if isinstance(one, bool) else str(one))}


def _attributes(attributes: Iterable[KeyValue]) -> Attributes:
    return dict([(pair.key[:TEXT_LIMIT], _value(pair.value)) for pair in attributes if pair.key][:ATTRIBUTES_LIMIT])


def _value(value: AnyValue) -> Value:
    match value.WhichOneof("value"):
        case "string_value":
            return value.string_value[:BODY_LIMIT]
        case "int_value":
            return value.int_value
        case "double_value":
            return value.double_value
        case "bool_value":
            return value.bool_value
        case "bytes_value":
            return value.bytes_value.hex()[:TEXT_LIMIT]
        case "array_value":
            return ", ".join(str(_value(item)) for item in value.array_value.values)[:TEXT_LIMIT]
        case "kvlist_value":
            return ", ".join(f"{pair.key}={_value(pair.value)}" for pair in value.kvlist_value.values)[:TEXT_LIMIT]
        case _:
            return ""


# ---- buckets


def _explicit_buckets(point: pb.HistogramDataPoint) -> dict[str, float]:
    running = 0.0
    buckets = {}
    for bound, count in zip(point.explicit_bounds, point.bucket_counts, strict=False):
        running += count
        buckets[f"{bound:g}"] = running
    buckets[INFINITE] = float(point.count)
    return buckets


def _rescaled(point: pb.ExponentialHistogramDataPoint) -> tuple[float, Counter[int]]:
    """Convert a sample of an exponential histogram to the dashboard's fixed bucket resolution, `SCALE`.

    Return the number of values at or below zero, and the counts of positive values by bucket index.
    """
    finer = point.scale - SCALE
    counts: Counter[int] = Counter()
    for index, count in enumerate(point.positive.bucket_counts, start=point.positive.offset):
        if count:
            scaled_index = index >> min(finer, 62) if finer >= 0 else ((index + 1) << min(-finer, 62)) - 1
            counts[max(LOWEST, min(HIGHEST, scaled_index))] += count
    return float(point.zero_count + sum(point.negative.bucket_counts)), counts


def bucket_bound(index: int) -> str:
    """Return the label `le` of an exponential histogram's bucket."""
    return f"{2.0 ** ((index + 1) / 2**SCALE):.6g}"


@functools.lru_cache(maxsize=4 * BUCKETS_LIMIT)
def bucket_index(bound: str) -> int | None:
    """Return the index of the exponential histogram's bucket with the label `bound`, or None if there is none."""
    try:
        index = round(math.log2(float(bound)) * 2**SCALE) - 1
        return index if bucket_bound(index) == bound else None
    except ValueError, OverflowError:
        return None


def _new_buckets(before: Iterable[int], now: Iterable[int]) -> Iterator[tuple[int, bool]]:
    """Yield (index, is_below) for each bucket that a histogram has gained below or above its previous range.

    `before` and `now` are the indices of the non-empty buckets in the previous and the current sample.
    """
    known = sorted(before)
    wanted = sorted(now)
    if not wanted:
        return
    first, last = (known[0], known[-1]) if known else (wanted[-1] + 1, wanted[-1])
    yield from ((index, True) for index in range(wanted[0], first))
    yield from ((index, False) for index in range(last + 1, wanted[-1] + 1))
