"""The numbers behind the charts of training curves: x axes, smoothing, and the choice of points to draw."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import ArrayLike, NDArray

from orch_core.curves.reader import Curve
from orch_jobs import Job
from orch_jobs.curve_table import EVALUATED
from orch_jobs.job import UNREADABLE

Floats = NDArray[np.float64]
STEP = "step"
ELAPSED = "elapsed"
CLOCK = "clock"
AXES: Final = {"Step": STEP, "Training time": ELAPSED, "Time of day": CLOCK}


class TraceMark(NamedTuple):
    """An event, such as a failure, that a chart marks on a line at the position `x`."""

    x: float
    kind: str
    text: str
    color: str


@dataclass(frozen=True, slots=True, eq=False)
class Trace:
    """One line of a chart of training curves, with all of its recorded points."""

    label: str
    x: Floats
    y: Floats
    color: str
    is_evaluation: bool = False
    marks: Sequence[TraceMark] = ()

    def window(self, smoothing: float) -> int:
        """Return the size of the moving-average window for this curve, which is always odd.

        The size grows from one value at `smoothing` 0 to a fifth of the curve's length at `smoothing` 1.
        """
        return 1 if self.is_evaluation else int(max(1, len(self.y) / 5) ** smoothing) // 2 * 2 + 1


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Selected:
    """A job that is selected on the Runs page, with its loaded curves and its line color."""

    job: Job
    curves: Mapping[str, Curve]
    color: str

    @classmethod
    def of(cls, job: Job, color: str) -> Selected:
        """Load the curves of `job`, reusing the curves that another viewer has loaded for the same job snapshot."""
        known = _in_use.get(id(job))
        curves = known.curves if known is not None else {} if job.state == UNREADABLE else job.arrays()
        selected = _in_use[id(job)] = cls(job, curves, color)
        return selected

    def trace(self, metric: str, axis: str) -> Trace:
        """Return the job's line in the chart of `metric`."""
        curve = self.curves[metric]
        events = self.job.marks
        places = self.x(axis, [one.step for one in events], [one.time for one in events])
        marks = [TraceMark(x, one.kind, one.text, self.color) for x, one in zip(places, events, strict=True)]
        x = self.x(axis, curve.step, curve.time)
        return Trace(self.job.name, x, curve.value, self.color, metric.startswith(EVALUATED), marks)

    def x(self, axis: str, step: ArrayLike, time: ArrayLike) -> Floats:
        """Convert the step numbers `step` or Unix times `time` of logged values to x coordinates.

        Depending on `axis`, the coordinates are steps, seconds of training, or Unix times in milliseconds.
        """
        if axis == STEP:
            return np.asarray(step, np.float64)
        at = np.asarray(time, np.float64)
        if axis == CLOCK:
            return 1000 * at
        began = min(float(curve.time[0]) for curve in self.curves.values())
        elapsed = at - began
        for resumed in (mark.time for mark in self.job.marks if mark.kind == "resume" and mark.time > began):
            stopped = max(curve.time[curve.time <= resumed].max(initial=began) for curve in self.curves.values())
            elapsed -= np.clip(at - stopped, 0, resumed - stopped)
        return elapsed


_in_use: WeakValueDictionary[int, Selected] = WeakValueDictionary()  # by the id of its job


def drawable(values: Floats, *, is_log: bool) -> Floats:
    """Return `values` with NaN in place of each value that the axis scale cannot show. NaN is drawn as a gap."""
    return np.where(np.isfinite(values) & ((values > 0) | (not is_log)), values, np.nan)


def smoothed(values: Floats, size: int) -> Floats:
    """Return the moving average over an odd number `size` of values. Values that are not finite become NaN.

    The window is centered, because a trailing average would lag behind a falling loss. A centered window does not fit
    at the ends of the curve. At the start, the window therefore shrinks, and at the end, the result follows a straight
    line fitted to the last `size` values.
    """
    result = drawable(values, is_log=False)
    known = values[np.isfinite(values)]
    if (half := min(size, len(known) - 1) // 2) > 0 and np.ptp(known):  # rounding would make a constant vary
        size = 2 * half + 1
        first = known[: size - 1].cumsum()[::2] / np.arange(1, size, 2)
        last = known[-size:]
        slope = (np.median(last[-half:]) - np.median(last[:half])) / (half + 1)  # a single spike does not tilt it
        fitted = last.mean() + slope * np.arange(1, half + 1)
        result[np.isfinite(values)] = np.r_[
            first, _window_sums(known, size) / size, fitted.clip(last.min(), last.max())
        ]
    return result


def _window_sums(values: Floats, size: int) -> Floats:
    """Return the sum of every `size` consecutive values, in linear time.

    The values are split into blocks of `size`, so each sum is a suffix sum of one block plus a prefix sum of the next.
    A single cumulative sum would be simpler, but after a spike such as 1e20 it would lose all later values to
    floating-point rounding.
    """
    blocks = np.pad(values, (0, size - len(values) % size)).reshape(-1, size)
    sums = blocks[:-1, ::-1].cumsum(1)[:, ::-1]
    sums[:, 1:] += blocks[1:, :-1].cumsum(1)
    return np.ravel(sums)[: len(values) - size + 1]


def outline(values: Floats, rows: NDArray[np.intp], limit: int) -> NDArray[np.intp]:
    """Downsample a curve by choosing about `limit` of `rows`, which are indices into `values`.

    The indices are split into equal groups. Each group's minimum and maximum are kept, so that no spike is lost.
    """
    if len(rows) <= limit:
        return rows
    size = -(-2 * len(rows) // limit)
    stretches = np.pad(rows, (0, -len(rows) % size), mode="edge").reshape(-1, size)
    found = values[stretches]
    each = np.arange(len(stretches))
    is_gap = np.isnan(found)
    columns = np.where(is_gap, np.inf, found).argmin(1), np.where(is_gap, -np.inf, found).argmax(1)
    extremes = *(stretches[each, one] for one in columns), stretches[each, is_gap.argmax(1)][is_gap.any(1)]
    return np.unique(np.concatenate([rows[:1], *extremes, rows[-1:]]))
