"""The dashboard's in-memory store of telemetry: metric series, step phases, spans and events.

Memory is bounded, whatever senders do. New series beyond `series_limit` are rejected and counted, and all other data is
in ring buffers. Every new worker brings new series, so those that have been silent longest are evicted before the limit
is reached. Methods may be called from any thread, and none does disk I/O. Callers of `series_of` and `add` must hold
`Store.lock`.
"""

import enum
import itertools
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from orch_dashboard_panel import logged_metrics
from orch_dashboard_panel.metric_names import Kind, Labels, Metric, without
from orch_dashboard_panel.series_buffers import LAST, RAW, TIERS, TIME, WINDOWS, Columns, Floats, Ring, Tier

SERIES_LIMIT = 50_000
# Once the store holds this fraction of its series limit, it evicts series that have had no point for this long.
EVICTION_THRESHOLD = 0.8
EVICTION_IDLE_S = 600.0
HIGH_CARDINALITY = 64  # in a large job, a metric with more current series than this keeps only its last hour
PHASES_LIMIT = 300_000  # 40 B each; ten minutes of 8 workers at 10 steps/s
SAME_START_S = 0.001  # two exports of one phase convert its times separately
UNSAVED_PHASES_LIMIT = 100_000
UNSAVED_LOGGED_LIMIT = 100_000
UNSENT_PHASES_LIMIT = 20_000  # between two updates of the live feed
UNSENT_SPANS_LIMIT = 2_000
SPANS_LIMIT = 10_000  # of each `SpanKind`
EVENTS_LIMIT = 5_000
NAMES_LIMIT = 10_000  # distinct worker and phase names
MISSED_INTERVALS = 3  # missed exports after which a series is stale, and queries omit its last value
STALE_AFTER_S = (5.0, 300.0)  # the lower and upper bound of the time after which a series is stale
STALE_UNKNOWN_S = 10.0  # for a series with only one point, whose export interval is unknown
PHASES: Final = frozenset({"step", "data", "compute", "forward", "backward", "sync", "optimizer", "wait"})

type Value = str | int | float | bool
type Part = str  # "", or a histogram's "bucket", "sum" or "count"
type SeriesKey = tuple[str, Part, Labels]


@dataclass(slots=True, eq=False)
class Series:
    """One time series: the timestamped samples of a metric for one combination of labels.

    A histogram has a separate series for its sum, its count and each bucket. Hold `Store.lock` to access the samples.
    """

    metric: Metric
    part: Part
    labels: Labels
    ring: Ring = field(default_factory=Ring)
    accumulated: float = 0.0  # running total of delta points
    sealed: dict[Tier, float] = field(default_factory=dict)  # per tier: end of the time range already sealed
    name: str = ""  # the OpenTelemetry name, such as orch.train.loss
    prometheus: str = ""
    is_alias: bool = False  # it shows the samples of a logged value under the name that the script has given it

    def __post_init__(self) -> None:
        suffix = f"_{self.part}" if self.part else ""
        self.name = self.metric.name + suffix
        self.prometheus = self.metric.prometheus + suffix
        if self.is_alias:
            self.prometheus = self.name

    @property
    def is_logged(self) -> bool:
        """Whether the series holds a value that the script logs, which belongs to the job and not to a process."""
        return self.is_alias or self.name in logged_metrics.NAMES

    @property
    def key(self) -> SeriesKey:
        return (self.metric.name, self.part, self.labels)

    @property
    def stale_after_s(self) -> float:
        """The seconds without a new sample after which queries treat the series as ended and omit its last value.

        Hold the store's lock to read this property.
        """
        least, most = STALE_AFTER_S
        interval_s = self.ring.interval_s()
        if self.is_alias:  # a script may log rarely, and logs nothing while it evaluates
            return max(MISSED_INTERVALS * interval_s, most)
        return min(max(MISSED_INTERVALS * interval_s, least), most) if interval_s else STALE_UNKNOWN_S


@dataclass(frozen=True, slots=True)
class Phase:
    """One timed part of a worker's step, such as "forward" or "sync". The name "step" stands for the whole step."""

    start_s: float
    end_s: float
    step: int
    worker: str
    name: str


@dataclass(frozen=True, slots=True)
class Logged:
    """The values, such as the loss, that the training script logged in one step, averaged over the step's batch."""

    step: int
    at_s: float  # when the step ended
    values: Mapping[str, float]


class SpanKind(enum.Enum):
    """A group of spans with its own limits, so that frequent spans cannot evict rare ones. The value is its table."""

    RECOVERY = "recovery_spans"
    CHECKPOINT = "checkpoint_spans"
    OTHER = "spans"  # mostly the script's own


_SPAN_KINDS: Final = {
    **dict.fromkeys(("recovery", "detect", "agree", "reform", "redo", "death", "view", "election"), SpanKind.RECOVERY),
    **dict.fromkeys(("checkpoint", "copy", "write"), SpanKind.CHECKPOINT),
}


@dataclass(frozen=True, slots=True)
class Span:
    trace: str  # hexadecimal, as W3C writes it
    id: str
    parent: str
    name: str
    start_s: float
    end_s: float
    attributes: Mapping[str, Value]
    resource: Mapping[str, str]
    error: str = ""

    @property
    def duration_s(self) -> float:
        return self.end_s - self.start_s

    @property
    def kind(self) -> SpanKind:
        """The span's group. A script may use the names of orch's spans, but those also have orch's attributes."""
        kind = _SPAN_KINDS.get(self.name)
        return kind if kind and any(key.startswith("orch.") for key in self.attributes) else SpanKind.OTHER


class Spans:
    """The newest `SPANS_LIMIT` spans of each kind. Iteration yields all of them in the order of their arrival."""

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        self._queues = {kind: deque[tuple[int, Span]](maxlen=SPANS_LIMIT) for kind in SpanKind}
        self._numbers = itertools.count()
        self.extend(spans)

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    def __iter__(self) -> Iterator[Span]:
        return (span for _, span in sorted(itertools.chain(*self._queues.values())))

    def append(self, span: Span) -> None:
        self._queues[span.kind].append((next(self._numbers), span))

    def extend(self, spans: Iterable[Span]) -> None:
        for span in spans:
            self.append(span)

    def complete_since_s(self, kind: SpanKind) -> float:
        """Return the time before which spans of `kind` may have been evicted."""
        queue = self._queues[kind]
        return queue[0][1].end_s if len(queue) == SPANS_LIMIT else -np.inf


@dataclass(frozen=True, slots=True)
class Event:
    """A log record that reports an event to the user, such as a worker's death or an alert."""

    at_s: float
    name: str
    text: str
    severity: str = "info"  # debug, info, warning, error
    attributes: Mapping[str, Value] = field(default_factory=dict)
    resource: Mapping[str, str] = field(default_factory=dict)
    trace: str = ""


@dataclass(frozen=True, slots=True)
class Chunk:
    """The unit in which metrics are saved to disk: the samples of one series for one period, at one resolution.

    `tier` is the resolution. The period begins at `start_s` and lasts `tier.chunk_s` seconds.
    """

    series: Series
    tier: Tier
    start_s: float
    rows: Floats


class Names:
    """A two-way mapping between strings and integers, so that numeric arrays can hold worker and step phase names."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}
        self._texts: list[str] = []

    def number(self, text: str) -> int:
        """Return the integer that encodes `text`, assigning the next free integer if `text` is new.

        To bound memory, all new strings after the first `NAMES_LIMIT` are encoded as the string "other".
        """
        if text not in self._numbers:
            if len(self._texts) >= NAMES_LIMIT and text != "other":
                return self.number("other")
            self._numbers[text] = len(self._texts)
            self._texts.append(text)
        return self._numbers[text]

    def text(self, number: float) -> str:
        return self._texts[int(number)]


class Store:
    """The in-memory telemetry of one job: metric series, timings of training steps, trace spans and events.

    `series_limit` is the maximum number of metric series. `clock` returns the current Unix time.
    """

    def __init__(self, series_limit: int = SERIES_LIMIT, clock: Callable[[], float] = time.time) -> None:
        self.clock = clock
        self.lock = threading.RLock()
        self.counts: Counter[str] = Counter()  # points, and what was dropped for which reason
        self.series: dict[SeriesKey, Series] = {}
        self.evictions = 0  # when this changes, caches must drop the series that are no longer in `series`
        self.spans = Spans()
        self.events: deque[Event] = deque(maxlen=EVENTS_LIMIT)
        self.listeners: list[Callable[[Event], None]] = []
        self.unsent_spans: deque[Span] = deque(maxlen=UNSENT_SPANS_LIMIT)  # for the live feed, which removes them
        self.unsent_phases: deque[Phase] = deque(maxlen=UNSENT_PHASES_LIMIT)  # likewise
        self._created_s = clock()
        self._series_limit = series_limit
        self._by_name: dict[str, list[Series]] = {}
        self._logged: dict[tuple[str, str], Series] = {}  # by metric and logged name
        self._phases = Columns(5)  # start, end, step, worker, name
        self._phase_names = Names()
        self._unsaved_phases: deque[Phase] = deque(maxlen=UNSAVED_PHASES_LIMIT)
        self._unsaved_logged: deque[Logged] = deque(maxlen=UNSAVED_LOGGED_LIMIT)
        self._unsaved_spans = Spans()
        self._unsaved_events: deque[Event] = deque(maxlen=EVENTS_LIMIT)

    # ---- writing

    def series_of(self, metric: Metric, part: Part, labels: Labels) -> Series | None:
        """Find or create the time series of `metric` with `labels`. The caller must hold the store's lock.

        `part` is "bucket", "sum" or "count" for a histogram, and "" otherwise. If the store has no room for a new
        series, record the rejection in `counts` and return None.
        """
        if metric.name not in logged_metrics.NAMES:
            return self._series_of(metric, part, labels)
        key = (metric.name, logged_metrics.logged_name(metric.name, labels))
        series = self._logged.get(key) or self._series_of(metric, part, without(labels, logged_metrics.PROCESS_LABELS))
        if series is not None:
            self._logged[key] = series
        return series

    def _series_of(self, metric: Metric, part: Part, labels: Labels) -> Series | None:
        key = (metric.name, part, labels)
        known = self.series.get(key)
        if known is None:
            if len(self.series) >= self._series_limit:
                self.counts["dropped.series_limit"] += 1
                return None
            known = self.series[key] = Series(metric, part, labels)
            for name in {known.name, known.prometheus}:
                self._by_name.setdefault(name, []).append(known)
        return known

    def add(self, series: Series, at_s: float, value: float) -> None:
        self.counts["points"] += 1
        if not series.ring.add(at_s, value) and not series.is_logged:  # several processes may report a logged value
            self.counts["dropped.out_of_order"] += 1

    def set(self, name: str, at_s: float, value: float, labels: Labels = (), unit: str = "") -> None:
        """Record `value` at the Unix time `at_s` for the gauge metric `name`.

        This is for metrics that the dashboard computes itself, including the results of recording rules.
        """
        with self.lock:
            series = self.series_of(Metric(name, Kind.GAUGE, unit), "", labels)
            if series is not None:
                self.add(series, at_s, value)

    def add_phases(self, phases: Sequence[Phase]) -> None:
        with self.lock:
            phases = self._without_known(phases)
            self.restore_phases(phases)
            self._unsaved_phases.extend(phases)
            self.unsent_phases.extend(phases)

    def _without_known(self, phases: Sequence[Phase]) -> Sequence[Phase]:
        """Return the `phases` that are not stored yet. Agents send recent slow steps again to a restarted dashboard."""
        if not (starts_s := [phase.start_s for phase in phases if phase.start_s < self._created_s]):
            return phases
        known: defaultdict[tuple[int, str, str], list[float]] = defaultdict(list)
        for phase in self.phases(min(starts_s) - SAME_START_S, max(starts_s) + SAME_START_S):
            known[phase.step, phase.worker, phase.name].append(phase.start_s)
        return [
            p for p in phases if all(abs(p.start_s - at_s) > SAME_START_S for at_s in known[p.step, p.worker, p.name])
        ]

    def add_logged(self, logged: Logged) -> None:
        """Buffer a step's logged values until they are written to disk. They cannot be queried from the store."""
        with self.lock:
            self._unsaved_logged.append(logged)

    def add_span(self, span: Span) -> None:
        with self.lock:
            self.spans.append(span)
            self._unsaved_spans.append(span)
            self.unsent_spans.append(span)

    def add_event(self, event: Event) -> None:
        with self.lock:
            self.events.append(event)
            self._unsaved_events.append(event)
        for listener in self.listeners:
            listener(event)

    # ---- reading

    def named(self, name: str) -> Sequence[Series]:
        """Return all series of a metric, given its OpenTelemetry name (with dots) or its Prometheus name.

        If no metric has that name, return the series of the logged value, or else of the evaluated value, that has it.
        """
        if found := self._by_name.get(name):
            return found
        for logged in (name, logged_metrics.EVALUATED_PREFIX + name):
            for metric in logged_metrics.NAMES:
                if (series := self._logged.get((metric, logged))) is not None:
                    return [
                        Series(Metric(name, description="Logged by the script"), "", (), series.ring, is_alias=True)
                    ]
        return ()

    def all_spans(self) -> list[Span]:
        with self.lock:
            return [*self.spans]

    def all_events(self) -> list[Event]:
        with self.lock:
            return [*self.events]

    def logged_series(self) -> list[Series]:
        """Return a series for each logged value under its own name, unless a metric has that name."""
        with self.lock:
            names = {name for _, name in self._logged if name}
            return [series for name in sorted(names) for series in self.named(name) if series.is_alias]

    def points(self, series: Series, start_s: float, end_s: float, row: int = LAST) -> tuple[Floats, Floats]:
        with self.lock:
            return series.ring.between(start_s, end_s, row)

    def metrics(self) -> dict[Metric, int]:
        """Return the number of series of each metric.

        If processes sent different descriptions for the same metric, the returned key has the longest description.
        """
        with self.lock:
            metrics = sorted((series.metric for series in self.series.values()), key=lambda one: len(one.description))
        described = {(one.name, one.kind, one.unit): one for one in metrics}
        return dict(Counter(described[one.name, one.kind, one.unit] for one in metrics))

    def phases(self, start_s: float, end_s: float, name: str | None = None) -> list[Phase]:
        """Return the timed parts of training steps that start between `start_s` and `end_s`, oldest first.

        If `name` is given, such as "forward", return only the parts with that name.
        """
        with self.lock:
            found = self._phases.between(start_s, end_s)
            rows = (found if name is None else found[:, found[4] == self._phase_names.number(name)]).T.tolist()
        text = self._phase_names.text
        return [Phase(start, end, int(step), text(worker), text(name)) for start, end, step, worker, name in rows]

    def step_phases(self, step: int) -> list[Phase]:
        """Return the phases named "step" of the step with the number `step`, oldest first."""
        with self.lock:
            found = self._phases.all
            rows = found[:, (found[2] == step) & (found[4] == self._phase_names.number("step"))].T.tolist()
        return [Phase(start, end, step, self._phase_names.text(worker), "step") for start, end, _, worker, _ in rows]

    def phase_columns(self, start_s: float, end_s: float, limit: int) -> tuple[Floats, dict[int, str]]:
        """Return the newest `limit` step phases of a period as an array, with a table that decodes the names in it.

        The array's rows are start, end, step, worker and phase name. Workers and phase names are encoded as numbers.
        """
        with self.lock:
            found = self._phases.between(start_s, end_s)[:, -limit:].copy()
        numbers = np.flatnonzero(np.bincount(found[3:].astype(np.intp).ravel())).tolist()
        return found, {number: self._phase_names.text(number) for number in numbers}

    def phase_seconds(self, start_s: float, end_s: float) -> dict[str, float]:
        """Return the total seconds that workers spent in each phase of a training step, such as "forward".

        Only phases that start between `start_s` and `end_s` are included.
        """
        with self.lock:
            begin, end, _, _, names = self._phases.between(start_s, end_s)
            seconds = np.bincount(names.astype(np.int64), weights=end - begin)
        return {self._phase_names.text(int(number)): float(seconds[number]) for number in np.flatnonzero(seconds)}

    @property
    def phases_since_s(self) -> float:
        """The start time of the oldest step timing in memory, or infinity if none. Older timings are only on disk."""
        with self.lock:
            return float(self._phases.all[TIME, 0]) if len(self._phases) else np.inf

    @property
    def newest_s(self) -> float:
        """The Unix time of the newest metric sample in the store, or -inf if there is none."""
        with self.lock:
            return max((series.ring.newest_s for series in self.series.values()), default=-np.inf)

    # ---- persistence

    def seal(self, until_s: float, *, force: bool = False, is_large: bool = False) -> list[Chunk]:
        """Downsample the metric samples before `until_s`, drop expired samples, and return the chunks to write to disk.

        Each storage resolution is normally processed only once per save interval (`Tier.seal_s`). `force` processes all
        resolutions now. `is_large` means that the job has very many workers. Metrics with more than `HIGH_CARDINALITY`
        series then get no downsampled copy, so only their last hour stays in memory.

        The lock is released after each series, so a call from a background thread blocks other threads only briefly.
        """
        with self.lock:
            all_series = list(self.series.values())
        chunks: list[Chunk] = []
        cardinalities = Counter(series.name for series in all_series if series.ring.newest_s > until_s - RAW.chunk_s)
        for series in all_series:
            has_high_cardinality = is_large and cardinalities[series.name] > HIGH_CARDINALITY
            with self.lock:
                chunks += _seal(series, (RAW,) if has_high_cardinality else TIERS, until_s, force=force)
                series.ring.expire(until_s)
        self._evict(until_s)
        return chunks

    def _evict(self, now_s: float) -> None:
        with self.lock:
            if (surplus := len(self.series) - int(EVICTION_THRESHOLD * self._series_limit)) <= 0:
                return
            idle = [series for series in self.series.values() if series.ring.newest_s < now_s - EVICTION_IDLE_S]
            if evicted := {*sorted(idle, key=lambda series: series.ring.newest_s)[:surplus]}:
                self.series = {key: one for key, one in self.series.items() if one not in evicted}
                self._by_name = {name: [s for s in named if s not in evicted] for name, named in self._by_name.items()}
                self._logged = {key: series for key, series in self._logged.items() if series not in evicted}
                self.evictions += 1

    def take_unsaved(self) -> tuple[list[Phase], list[Span], list[Event]]:
        """Return the step timings, spans and events added since the last call, for the caller to write to disk.

        The step timings are sorted by start time. A timing that arrived late may have started before the last call.
        """
        with self.lock:
            spans, self._unsaved_spans = self._unsaved_spans, Spans()
            phases = sorted(taken(self._unsaved_phases), key=lambda phase: phase.start_s)
            return phases, [*spans], taken(self._unsaved_events)

    def take_logged(self) -> list[Logged]:
        """Return the per-step logged values added since the last call, and clear the buffer."""
        with self.lock:
            return taken(self._unsaved_logged)

    def restore(self, metric: Metric, part: Part, labels: Labels, tier: Tier, rows: Floats) -> None:
        with self.lock:
            series = self.series_of(metric, part, labels)
            if series is not None and rows.shape[1]:
                series.ring.restore(tier, rows)
                start_s = _next_seal_start(tier, float(rows[TIME, -1]))
                series.sealed[tier] = max(start_s, series.sealed.get(tier, start_s))  # stored series may be merged
                if series.metric.kind is not Kind.GAUGE:
                    series.accumulated = float(series.ring.newest)

    def restore_phases(self, phases: Sequence[Phase]) -> None:
        number = self._phase_names.number
        with self.lock:
            rows = [(p.start_s, p.end_s, p.step, number(p.worker), number(p.name)) for p in phases]
            if rows:
                self._phases.insert(np.array(sorted(rows)).T)  # the batches of several workers overlap
                self._phases.keep_newest(PHASES_LIMIT)

    def prepend(self, earlier: Store) -> None:
        """Copy into this store the telemetry in `earlier`, which the job recorded before it was resumed.

        To leave room for the current run, series are created only until the store is half full. Training metrics, such
        as the loss, are copied first, so they are the least likely to be left out.
        """
        for old in sorted(earlier.series.values(), key=lambda one: "orch.train." not in one.name):
            with self.lock:
                has_room = old.key in self.series or len(self.series) < self._series_limit // 2
                if has_room and (series := self.series_of(old.metric, old.part, old.labels)):
                    series.sealed = old.sealed | series.sealed
                    for tier in TIERS:
                        series.ring.restore(tier, old.ring.rows(tier, -np.inf, np.inf))
        phases = earlier._phases.all.copy()
        numbers, where = np.unique(phases[3:].ravel(), return_inverse=True)
        with self.lock:
            own = np.array([self._phase_names.number(earlier._phase_names.text(number)) for number in numbers])
            phases[3:] = own[where].reshape(phases[3:].shape)
            self._phases.insert(phases)
            self._phases.keep_newest(PHASES_LIMIT)
            self.spans = Spans([*earlier.spans, *self.spans])
            self.events = deque([*earlier.events, *self.events], EVENTS_LIMIT)


def taken[T](queue: deque[T]) -> list[T]:
    """Remove and return the items of `queue`. No item is lost if another thread appends meanwhile."""
    return [queue.popleft() for _ in range(len(queue))]


def _seal(series: Series, tiers: Sequence[Tier], until_s: float, *, force: bool) -> Iterable[Chunk]:
    for tier in tiers:
        start_s = series.sealed.get(tier, -np.inf)
        end_s = until_s if tier is RAW else until_s // tier.width_s * tier.width_s
        if end_s <= start_s or (end_s - start_s < tier.seal_s and not force):
            continue
        if tier in WINDOWS:
            series.ring.seal(tier, start_s, end_s)
        series.sealed[tier] = end_s
        yield from _chunks(series, tier, start_s, end_s)


def _chunks(series: Series, tier: Tier, start_s: float, end_s: float) -> Iterable[Chunk]:
    """Yield the chunks of `series` to write to disk because they have new samples in [`start_s`, `end_s`).

    `tier` selects the storage resolution. A chunk covers a fixed period and replaces its previous version on disk, so
    it also includes that period's samples from before `start_s`.
    """
    new = series.ring.rows(tier, start_s, end_s)
    if not new.shape[1]:
        return
    first = new[TIME, 0] // tier.chunk_s
    last = new[TIME, -1] // tier.chunk_s
    for number in np.arange(first, last + 1):
        begin_s = float(number * tier.chunk_s)
        rows = series.ring.rows(tier, begin_s, min(begin_s + tier.chunk_s, end_s))
        if rows.shape[1]:
            yield Chunk(series, tier, begin_s, rows)


def _next_seal_start(tier: Tier, newest_s: float) -> float:
    """Return the time from which a series still needs saving, given the time `newest_s` of its last saved sample.

    `tier` is the storage resolution. For downsampled data, the result is the start of the next downsampling interval.
    """
    return float(np.nextafter(newest_s, np.inf)) if tier is RAW else (newest_s // tier.width_s + 1) * tier.width_s
