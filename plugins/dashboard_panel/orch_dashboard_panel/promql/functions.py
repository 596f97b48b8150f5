"""PromQL's functions, as pure functions on arrays. The formulas are those of Prometheus' promql/functions.go.

A range function, such as `rate(x[5m])`, computes one result for each of the query's evaluation times. Its input is a
`Windows` object, which holds the samples of one series and marks those in the range before each evaluation time.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final

import numpy as np
from numpy.typing import NDArray

from orch_dashboard_panel.series_buffers import MAXIMUM, MEAN, MINIMUM, Floats

type Ints = NDArray[np.int64]
type Flags = NDArray[np.bool_]
EXTRAPOLATION_THRESHOLD = 1.1  # extrapolate to a window's edge if it is within this many mean sample intervals
SCALE = 2.0**64  # dividing by it is exact, and keeps the sum of the largest floats finite


@dataclass(frozen=True, slots=True)
class Windows:
    """The samples of one metric series, with the time windows that a PromQL range such as `[5m]` selects.

    There is one window for each of the query's evaluation times. Window `k` ends at the time `grid[k]`, is `range_s`
    seconds long, and contains the samples `values[begin[k]:end[k]]`.
    """

    times: Floats
    values: Floats
    begin: Ints
    end: Ints
    grid: Floats  # the windows' right edges, with the offset subtracted
    range_s: float
    offset_s: float = 0.0
    weights: Floats | None = None  # for downsampled data: how many raw samples each value stands for

    @property
    def counts(self) -> Ints:
        return self.end - self.begin

    def each(self, compute: Callable[[Floats], float]) -> Floats:
        """Apply `compute` to the sample values in each time window of the query. An empty window gives NaN."""
        result = np.full(len(self.grid), np.nan)
        for k, (begin, end) in enumerate(zip(self.begin.tolist(), self.end.tolist(), strict=True)):
            if end > begin:
                result[k] = compute(self.values[begin:end])
        return result


# the second argument is the function's scalar parameter, if it has one
type RangeFunction = Callable[[Windows, Floats], Floats]


def _rate(windows: Windows, *, counter: bool, per_second: bool) -> Floats:
    """Compute PromQL's `rate`, `increase` or `delta` for each time window, like extrapolatedRate in Prometheus.

    With `counter`, a decrease is treated as a counter reset. `per_second` divides the change by the window's length.
    """
    values = _without_resets(windows.values) if counter else windows.values
    ok = windows.counts >= 2
    first = np.where(ok, windows.begin, 0)
    last = np.where(ok, windows.end - 1, 0)
    result = values[last] - values[first]
    sampled_s = windows.times[last] - windows.times[first]
    mean_s = sampled_s / np.maximum(windows.counts - 1, 1)
    before_s = windows.times[first] - (windows.grid - windows.range_s)
    after_s = windows.grid - windows.times[last]
    before_s = np.where(before_s >= EXTRAPOLATION_THRESHOLD * mean_s, mean_s / 2, before_s)
    after_s = np.where(after_s >= EXTRAPOLATION_THRESHOLD * mean_s, mean_s / 2, after_s)
    if counter:  # a counter must not be extrapolated below zero
        began = windows.values[first]
        zero_s = np.where((result > 0) & (began >= 0), sampled_s * began / np.where(result > 0, result, 1), np.inf)
        before_s = np.minimum(before_s, zero_s)
    with np.errstate(divide="ignore", invalid="ignore"):
        covered_s = sampled_s + before_s + after_s
        if windows.weights is not None:  # `samples.in_ranges` may have added samples from before the range
            covered_s = np.where(before_s < 0, windows.range_s, covered_s)
        factor = covered_s / sampled_s
        result = result * factor / (windows.range_s if per_second else 1.0)
    return np.where(ok, result, np.nan)


def _without_resets(values: Floats) -> Floats:
    """Return counter values corrected for resets: a decrease means that the counter restarted at zero."""
    reset_amounts = np.where(values[1:] < values[:-1], values[:-1], 0.0)
    offsets: Floats = np.concatenate(([0.0], np.cumsum(reset_amounts)))
    return values + offsets


def _instant(windows: Windows, *, is_rate: bool) -> Floats:
    ok = windows.counts >= 2
    last = np.where(ok, windows.end - 1, 1)
    if len(windows.values) < 2:
        return np.full(len(windows.grid), np.nan)
    now = windows.values[last]
    before = windows.values[last - 1]
    rise = np.where(now < before, now, now - before) if is_rate else now - before
    seconds = windows.times[last] - windows.times[last - 1]
    return np.where(ok, rise / seconds if is_rate else rise, np.nan)


def _fit(windows: Windows) -> tuple[Floats, Floats]:
    """Fit a least-squares line to each time window's samples. Return the slopes and the values at the windows' ends."""
    slopes = np.full(len(windows.grid), np.nan)
    values = np.full(len(windows.grid), np.nan)
    for k, (begin, end) in enumerate(zip(windows.begin.tolist(), windows.end.tolist(), strict=True)):
        if end - begin >= 2:
            x = windows.times[begin:end] - windows.grid[k]
            y = windows.values[begin:end]
            dx = x - x.mean()
            slopes[k] = (dx * (y - y.mean())).sum() / (dx * dx).sum()
            values[k] = y.mean() - slopes[k] * x.mean()
    return slopes, values


def _count(windows: Windows) -> Floats:
    if windows.weights is None:
        return windows.counts.astype(np.float64)
    return replace(windows, values=windows.weights).each(np.sum)


def _sum(windows: Windows) -> Floats:
    if windows.weights is None:
        return windows.each(np.sum)
    return replace(windows, values=windows.values * windows.weights).each(np.sum)


def _mean(windows: Windows) -> Floats:
    means = _sum(windows) / _count(windows)
    if np.isinf(means).any():  # the sum may have overflowed
        return _sum(replace(windows, values=windows.values / SCALE)) / _count(windows) * SCALE
    return means


def _changes(values: Floats) -> float:
    before = values[:-1]
    now = values[1:]
    return float(((before != now) & ~(np.isnan(before) & np.isnan(now))).sum())


def _predict(windows: Windows, ahead_s: Floats) -> Floats:
    """Compute PromQL's `predict_linear`: extrapolate each time window's linear trend by `ahead_s` seconds.

    The seconds count from the query's evaluation time, even if an `offset` modifier has shifted the window.
    """
    slopes, values = _fit(windows)
    return values + slopes * (ahead_s + windows.offset_s)


RANGES: Final[Mapping[str, RangeFunction]] = {
    "rate": lambda w, _: _rate(w, counter=True, per_second=True),
    "increase": lambda w, _: _rate(w, counter=True, per_second=False),
    "delta": lambda w, _: _rate(w, counter=False, per_second=False),
    "irate": lambda w, _: _instant(w, is_rate=True),
    "idelta": lambda w, _: _instant(w, is_rate=False),
    "deriv": lambda w, _: _fit(w)[0],
    "predict_linear": _predict,
    "changes": lambda w, _: w.each(_changes),
    "resets": lambda w, _: w.each(lambda v: float((v[1:] < v[:-1]).sum())),
    "avg_over_time": lambda w, _: _mean(w),
    "min_over_time": lambda w, _: w.each(lambda v: float(np.fmin.reduce(v))),
    "max_over_time": lambda w, _: w.each(lambda v: float(np.fmax.reduce(v))),
    "sum_over_time": lambda w, _: _sum(w),
    "count_over_time": lambda w, _: _count(w),
    "last_over_time": lambda w, _: w.each(lambda v: float(v[-1])),
    "first_over_time": lambda w, _: w.each(lambda v: float(v[0])),
    "stddev_over_time": lambda w, _: w.each(lambda v: float(v.std())),
    "stdvar_over_time": lambda w, _: w.each(lambda v: float(v.var())),
    "present_over_time": lambda w, _: w.each(lambda v: 1.0),
    "quantile_over_time": lambda w, q: np.array(
        [quantile(q[k], w.values[b:e]) for k, (b, e) in enumerate(zip(w.begin, w.end, strict=True))]
    ),
}
MIN_POINTS: Final[Mapping[str, int]] = dict.fromkeys(
    ("rate", "increase", "delta", "irate", "idelta", "deriv", "predict_linear"), 2
)
#: The statistic of downsampled data that a function reads, if it is not the last value.
WINDOW_ROWS: Final[Mapping[str, int]] = {
    "min_over_time": MINIMUM,
    "max_over_time": MAXIMUM,
    "avg_over_time": MEAN,
    "sum_over_time": MEAN,
}
KEEP_NAME: Final = frozenset({"last_over_time", "first_over_time"})


def _to_nearest(values: Floats, nearest: Floats) -> Floats:
    inverse = 1 / nearest  # exact for 0.1 and 0.01, unlike `nearest` itself
    return np.floor(values * inverse + 0.5) / inverse


VALUES: Final[Mapping[str, Callable[..., Floats]]] = {
    "abs": np.abs,
    "ceil": np.ceil,
    "floor": np.floor,
    "exp": np.exp,
    "ln": np.log,
    "log2": np.log2,
    "log10": np.log10,
    "sqrt": np.sqrt,
    "sgn": np.sign,
    "round": _to_nearest,
    "clamp": lambda v, low, high: np.maximum(low, np.minimum(high, v)),
    "clamp_min": np.maximum,
    "clamp_max": np.minimum,
}


def quantile(q: float, values: Floats) -> float:
    """Return the linearly interpolated `q`-quantile: NaN for no values, and an infinity for `q` outside [0, 1]."""
    if not len(values) or math.isnan(q):
        return math.nan
    if q < 0 or q > 1:
        return math.copysign(math.inf, q)
    ordered = np.sort(values)  # `np.quantile` takes twenty times as long for a few values
    if math.isnan(ordered[-1]):  # Prometheus ranks NaN lowest
        ordered = np.roll(ordered, np.isnan(ordered).sum())
    rank = q * (len(values) - 1)
    low = float(ordered[math.floor(rank)])
    high = float(ordered[math.ceil(rank)])
    return low if low == high else low * (1 - rank % 1) + high * (rank % 1)


def histogram_quantile(q: float, bounds: Floats, counts: Floats) -> float:
    """Estimate the `q`-quantile from cumulative bucket counts, interpolating linearly within a bucket.

    `bounds` are the buckets' upper bounds. They must be sorted and end with infinity.
    """
    if (bounds[1:] == bounds[:-1]).any():  # such as le="1" and le="1.0"
        bounds, starts = np.unique(bounds, return_index=True)
        counts = np.add.reduceat(counts, starts)
    if len(bounds) < 2 or not math.isinf(bounds[-1]) or math.isnan(q):
        return math.nan
    if q < 0 or q > 1:
        return math.copysign(math.inf, q)
    counts = np.maximum.accumulate(counts)
    if not counts[-1] > 0:
        return math.nan
    rank = q * counts[-1]
    k = int(counts.searchsorted(rank, "left"))
    if k >= len(bounds) - 1:
        return float(bounds[-2])
    if k == 0:
        low, below = (0.0, 0.0) if bounds[0] > 0 else (float(bounds[0]), 0.0)
    else:
        low = float(bounds[k - 1])
        below = float(counts[k - 1])
    inside = float(counts[k]) - below
    return low + (float(bounds[k]) - low) * ((rank - below) / inside if inside > 0 else 0.0)
