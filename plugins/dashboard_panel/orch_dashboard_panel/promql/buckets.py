"""The completion of exponential histograms, so that a query can add up their buckets over processes and over time.

The store has a series only for the range of buckets that a process has used, and only from the time at which the range
grew that far. PromQL assumes that all histograms always have the same bounds. Without completion, `sum by (le)` would
leave a process's values out of every bucket above its own range, and quantiles would be too high.

Counts are cumulative, so an absent bucket, which is empty, has the count of the next lower one.
"""

from collections.abc import Iterable

import numpy as np

from orch_dashboard_panel.metric_names import Labels, with_label, without
from orch_dashboard_panel.otlp import INFINITE, bucket_bound, bucket_index
from orch_dashboard_panel.series_buffers import COUNT, LAST, Floats, Ring
from orch_dashboard_panel.store import Series

LE = "le"


def completed(found: Iterable[Series]) -> list[Series]:
    """Return `found`, in which all exponential histograms of a metric have been given the same buckets at all times.

    `found` must have either all buckets of a histogram or none. Other series are returned as they are.
    """
    result = []
    histograms: dict[tuple[str, Labels], dict[str, Series]] = {}
    for series in found:
        if series.part == "bucket":
            key = series.name, without(series.labels, (LE,))
            histograms.setdefault(key, {})[dict(series.labels).get(LE, "")] = series
        else:
            result.append(series)
    exponential: dict[str, list[_Histogram]] = {}
    for (name, _), buckets in histograms.items():
        if histogram := _Histogram.if_exponential(buckets):
            exponential.setdefault(name, []).append(histogram)
        else:
            result += buckets.values()
    for of_one_metric in exponential.values():
        used = [index for histogram in of_one_metric for index in histogram.buckets]
        # One empty bucket comes first, or `histogram_quantile` would take the lowest used bucket to begin at zero.
        indices = range(min(used) - 1, max(used) + 1) if used else ()
        for histogram in of_one_metric:
            result += [*map(histogram.series_of, indices), histogram.total]
    return result


class _Histogram:
    """One process's exponential histogram: the stored buckets by index, and the bucket "+Inf" as `total`."""

    def __init__(self, buckets: dict[int, Series], total: Series) -> None:
        self.buckets = buckets
        self.total = total
        self._highest = max(buckets, default=0)
        self._read_for: tuple[float, float, int] | None = None
        self._times = np.empty(0)
        self._counts: dict[int, Floats] = {}

    @classmethod
    def if_exponential(cls, by_bound: dict[str, Series]) -> _Histogram | None:
        """Return None unless the bounds are consecutive ones of the dashboard's exponential scale."""
        finite = {bucket_index(bound): series for bound, series in by_bound.items() if bound != INFINITE}
        buckets = {index: series for index, series in finite.items() if index is not None}
        if INFINITE not in by_bound or len(buckets) != len(by_bound) - 1:
            return None
        if buckets and max(buckets) - min(buckets) + 1 != len(buckets):
            return None
        return cls(dict(sorted(buckets.items())), by_bound[INFINITE])

    def series_of(self, index: int) -> Series:
        labels = with_label(self.total.labels, LE, bucket_bound(index))
        return Series(self.total.metric, "bucket", labels, _BucketRing(self, index))

    def between(self, index: int, start_s: float, end_s: float, row: int) -> tuple[Floats, Floats]:
        """Return the times of all exports in a time range, and the bucket's count at each of them."""
        if self._read_for != (start_s, end_s, row):  # a query reads the same range of one bucket after the other
            self._read(start_s, end_s, row)
        nearest = min(index, self._highest)
        return self._times, self._counts.get(nearest, np.zeros(len(self._times)))

    def _read(self, start_s: float, end_s: float, row: int) -> None:
        self._read_for = start_s, end_s, row
        self._times, _ = self.total.ring.between(start_s, end_s, row)
        counts = np.zeros(len(self._times))
        for index, series in self.buckets.items():
            times, values = series.ring.between(start_s, end_s, row)
            if len(times):
                at = times.searchsorted(self._times, "right") - 1
                counts = np.where(times[at] == self._times, values[at], counts)
            self._counts[index] = counts


class _BucketRing(Ring):
    """The samples of one completed bucket, for reading only. Their times are those of the histogram's total."""

    def __init__(self, histogram: _Histogram, index: int) -> None:  # it has no buffers of its own to initialize
        self._histogram = histogram
        self._index = index
        self._total = histogram.total.ring
        self.newest_s = self._total.newest_s

    def between(self, start_s: float, end_s: float, row: int = LAST) -> tuple[Floats, Floats]:
        if row == COUNT:
            return self._total.between(start_s, end_s, row)
        return self._histogram.between(self._index, start_s, end_s, row)

    def is_downsampled_at(self, at_s: float) -> bool:
        return self._total.is_downsampled_at(at_s)

    def widths_s(self, times: Floats) -> Floats:
        return self._total.widths_s(times)

    def interval_s(self) -> float:
        return self._total.interval_s()
