"""The numbers behind the charts of the Runs page: x axes, smoothing, and the choice of points to draw."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from weakref import WeakValueDictionary

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike, NDArray

from orch_core.curves.reader import Curve
from orch_jobs import Job
from orch_jobs.job import UNREADABLE

Floats = NDArray[np.float64]
STEP, ELAPSED, CLOCK = "step", "elapsed", "clock"
AXES: Final = {"Step": STEP, "Training time": ELAPSED, "Time of day": CLOCK}


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Selected:
    """A selected job with its curves, as they were read, and its color."""

    job: Job
    curves: Mapping[str, Curve]
    color: str

    @classmethod
    def of(cls, job: Job, color: str) -> "Selected":
        """Read the curves of `job`, unless a viewer has them for the same snapshot of it."""
        known = _in_use.get(id(job))
        curves = known.curves if known is not None else {} if job.state == UNREADABLE else job.arrays()
        selected = _in_use[id(job)] = cls(job, curves, color)
        return selected

    def x(self, axis: str, step: ArrayLike, time: ArrayLike) -> Floats:
        """Return the positions of points on `axis`: steps, seconds of training, or Unix time in milliseconds."""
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


_in_use: "WeakValueDictionary[int, Selected]" = WeakValueDictionary()  # by the id of its job


def drawable(values: Floats, *, is_log: bool) -> Floats:
    """Return `values` with NaN, which a chart shows as a gap, in place of those that its scale has no position for."""
    return np.where(np.isfinite(values) & ((values > 0) | (not is_log)), values, np.nan)


def smoothed(values: Floats, weight: float) -> Floats:
    """Return the debiased exponential moving average, as in TensorBoard. Values that are not finite stay gaps."""
    if not weight:
        return values
    finite = drawable(values, is_log=False)
    means: Floats = pd.Series(finite).ewm(alpha=1 - weight, ignore_na=True).mean().to_numpy()
    return np.where(np.isnan(finite), np.nan, means)


def outline(values: Floats, rows: NDArray[np.intp], limit: int) -> NDArray[np.intp]:
    """Choose about `limit` of `rows`: the lowest and the highest value of each stretch, so that no spike is lost."""
    if len(rows) <= limit:
        return rows
    size = -(-2 * len(rows) // limit)
    stretches = np.pad(rows, (0, -len(rows) % size), mode="edge").reshape(-1, size)
    found, each = values[stretches], np.arange(len(stretches))
    extremes = stretches[each, found.argmin(1)], stretches[each, found.argmax(1)]  # or a NaN, which keeps the gap
    return np.unique(np.concatenate([rows[:1], *extremes, rows[-1:]]))
