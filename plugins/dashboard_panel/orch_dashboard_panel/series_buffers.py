"""In-memory storage of one metric time series at three resolutions.

Raw samples are kept for an hour, statistics of 10 s windows for a day, and statistics of 1 min windows for 30 days.

Adding a sample only appends to Python lists (30 ns). The samples move to numpy arrays in batches, or when they are
read. A window's statistics are computed once, after the window has ended. The code calls this "sealing".
"""

from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import numpy as np
from numpy.typing import NDArray

type Floats = NDArray[np.float64]

INITIAL_CAPACITY = 32
STAGED_LIMIT = 512
TIME, LAST, MINIMUM, MAXIMUM, MEAN, COUNT = range(6)  # the rows of a window; raw points have the first two


@dataclass(frozen=True, slots=True)
class Tier:
    """One resolution at which metrics are stored: an entry per `width_s` seconds, kept for `retention_s` seconds.

    A width of 0 means raw samples. On disk, a series is split into chunks of `chunk_s` seconds, because a few long
    chunks load quickly. The unfinished chunk is rewritten every `seal_s` seconds, so that a crash loses little data.
    """

    name: str
    width_s: float  # 0: raw
    retention_s: float
    chunk_s: float
    seal_s: float


RAW: Final = Tier("raw", 0.0, 3600.0, 300.0, 30.0)
WINDOWS: Final = (  # unsaved windows can be recomputed from the last hour of raw points
    Tier("10s", 10.0, 24 * 3600.0, 3600.0, 600.0),
    Tier("1min", 60.0, 30 * 24 * 3600.0, 6 * 3600.0, 1800.0),
)
TIERS: Final = (RAW, *WINDOWS)


class Columns:
    """A growable float64 matrix with one record of `height` numbers per column, sorted by the timestamps in row 0."""

    def __init__(self, height: int) -> None:
        self._cells: Floats = np.empty((height, INITIAL_CAPACITY))
        self._begin = self._end = 0

    def __len__(self) -> int:
        return self._end - self._begin

    @property
    def all(self) -> Floats:
        return self._cells[:, self._begin : self._end]

    def append(self, columns: Floats) -> None:
        """Append a copy of `columns`, which has the shape (height, n). The caller must keep the times sorted."""
        count = columns.shape[1]
        if self._end + count > self._cells.shape[1]:
            self._grow(count)
        self._cells[:, self._end : self._end + count] = columns
        self._end += count

    def insert(self, columns: Floats) -> None:
        """Insert `columns`, which may be older than the stored columns, and keep the matrix sorted by timestamp."""
        late = self.between(columns[TIME].min(initial=np.inf), np.inf)
        self._end -= late.shape[1]
        both = np.concatenate((late, columns), axis=1)
        self.append(both[:, both[TIME].argsort(kind="stable")])

    def between(self, start: float, end: float) -> Floats:
        """Return the columns with `start` <= time <= `end`, as a numpy view that must be copied to be kept."""
        times = self.all[TIME]
        return self.all[:, times.searchsorted(start, "left") : times.searchsorted(end, "right")]

    def expire(self, before: float) -> None:
        self._begin += int(self.all[TIME].searchsorted(before, "left"))

    def keep_newest(self, count: int) -> None:
        self._begin = max(self._begin, self._end - count)

    def _grow(self, count: int) -> None:
        kept = self.all
        grown = np.empty((kept.shape[0], max(INITIAL_CAPACITY, (len(self) + count) * 3 // 2)))
        grown[:, : len(self)] = kept
        self._cells = grown
        self._end = len(self)
        self._begin = 0


class Ring:
    """A buffer with the raw and downsampled samples of one metric series. Not thread-safe: hold the store's lock."""

    def __init__(self) -> None:
        self.newest_s = -np.inf
        self.newest = np.nan
        self._staged_times: list[float] = []
        self._staged_values: list[float] = []
        self._raw = Columns(2)
        self._windows = tuple(Columns(6) for _ in WINDOWS)

    def add(self, at_s: float, value: float) -> bool:
        """Append a metric sample and return True. If `at_s` is not after the latest sample, only return False."""
        if at_s <= self.newest_s:
            return False
        self.newest_s = at_s
        self.newest = value
        self._staged_times.append(at_s)
        self._staged_values.append(value)
        if len(self._staged_times) >= STAGED_LIMIT:
            self._flush()
        return True

    def between(self, start_s: float, end_s: float, row: int = LAST) -> tuple[Floats, Floats]:
        """Return the times and values in a time range, oldest first, at the finest resolution available.

        Where the raw samples have expired, each value summarizes a time window. `row` selects which statistic of the
        window to return, such as `LAST` or `MEAN`. The `COUNT` of a raw sample is 1.
        """
        self._flush()
        times, values = self._raw.between(start_s, end_s).copy()
        if row == COUNT:
            values = np.ones(len(times))
        begin = float(self._raw.all[TIME, 0]) if len(self._raw) else np.inf
        for windows in self._windows:
            if begin <= start_s:
                break
            older = windows.between(start_s, min(end_s, np.nextafter(begin, -np.inf)))
            times = np.concatenate((older[TIME], times))
            values = np.concatenate((older[row], values))
            begin = min(begin, float(windows.all[TIME, 0]) if len(windows) else begin)
        return times, values

    def is_downsampled_at(self, at_s: float) -> bool:
        """Return whether `between` can return summaries of windows for a range that starts at `at_s`."""
        self._flush()
        raw_s = self._raw.all[TIME, 0] if len(self._raw) else np.inf
        return bool(at_s < raw_s) and any(len(windows) and windows.all[TIME, 0] < raw_s for windows in self._windows)

    def widths_s(self, times: Floats) -> Floats:
        """Return the width of the window that `between` summarizes at each of its `times`, or 0 for a raw sample."""
        self._flush()
        widths_s = np.zeros(len(times))
        begin_s = np.inf
        for finer, coarser in pairwise(TIERS):
            if len(columns := self._columns(finer)):
                begin_s = min(begin_s, float(columns.all[TIME, 0]))
            if not len(times) or times[0] >= begin_s:
                break
            widths_s[times < begin_s] = coarser.width_s
        return widths_s

    def rows(self, tier: Tier, start_s: float, end_s: float) -> Floats:
        """Return a copy of the samples stored at the resolution `tier` with `start_s` <= time < `end_s`.

        Each column is one sample. The rows are time and value, plus min, max, mean and count for downsampled data.
        """
        self._flush()
        return self._columns(tier).between(start_s, np.nextafter(end_s, -np.inf)).copy()

    def restore(self, tier: Tier, rows: Floats) -> None:
        """Insert saved metric samples at the storage resolution `tier`, skipping timestamps that are already present.

        `rows` has one column per sample, as returned by :meth:`rows`. The samples may be older than the existing data.
        """
        if not rows.shape[1]:
            return
        self._flush()
        columns = self._columns(tier)
        if len(columns) and rows[TIME, 0] <= columns.all[TIME, -1]:
            known = columns.between(rows[TIME, 0], rows[TIME, -1])[TIME]
            columns.insert(rows[:, ~np.isin(rows[TIME], known)])
        else:
            columns.append(rows)
        if rows[TIME, -1] > self.newest_s:
            self.newest_s = float(rows[TIME, -1])
            self.newest = float(rows[LAST, -1])

    def seal(self, tier: Tier, start_s: float, end_s: float) -> None:
        """Summarize the raw samples in [`start_s`, `end_s`) in windows of `tier.width_s` seconds, and store the result.

        Both bounds must be multiples of `tier.width_s`, so that every window is complete.
        """
        self._flush()
        raw = self._raw.between(start_s, np.nextafter(end_s, -np.inf))
        if raw.shape[1]:
            self.restore(tier, windows_of(raw, tier.width_s))

    def expire(self, now_s: float) -> None:
        for tier in TIERS:
            self._columns(tier).expire(now_s - tier.retention_s)

    def interval_s(self) -> float:
        """Return the median interval between the last eight raw samples, or 0 if there are fewer than two."""
        self._flush()
        times = self._raw.all[TIME, -8:].tolist()
        intervals = sorted(later - earlier for earlier, later in pairwise(times))  # faster than numpy for so few
        return intervals[len(intervals) // 2] if intervals else 0.0

    def _columns(self, tier: Tier) -> Columns:
        return self._raw if tier is RAW else self._windows[WINDOWS.index(tier)]

    def _flush(self) -> None:
        if self._staged_times:
            self._raw.append(np.array((self._staged_times, self._staged_values)))
            self._staged_times.clear()
            self._staged_values.clear()


def windows_of(raw: Floats, width_s: float) -> Floats:
    """Downsample metric samples by summarizing each time window of `width_s` seconds.

    `raw` has two rows: times and values. The result has a column for each non-empty window, and six rows: the time and
    value of the window's last sample, then the min, max, mean and count.
    """
    times, values = raw
    starts = np.flatnonzero(np.diff(times // width_s, prepend=-np.inf))
    ends = np.append(starts[1:], len(times)) - 1
    count = (ends - starts + 1).astype(np.float64)
    return np.array(
        (
            times[ends],
            values[ends],
            np.fmin.reduceat(values, starts),
            np.fmax.reduceat(values, starts),
            np.add.reduceat(values, starts) / count,
            count,
        )
    )
