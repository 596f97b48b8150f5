"""The figures of one training, computed from its curves."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from orch_core.curves.reader import Curve
from orch_runtime.api.jobs import TRAFFIC_PREFIX

FINAL_SHARE = 0.1  # of a curve's points, whose mean is its final value: one batch's loss is too noisy


@dataclass(frozen=True, slots=True)
class Measurement:
    strategy: str
    curves: Mapping[str, Curve]  # of the script and the strategy
    sent: NDArray[np.float64]  # the bytes of all workers, by step
    step_s: float | None  # the median time from one step to the next
    failure: str = ""
    output: str = ""  # the last lines of a job that has failed

    @classmethod
    def of(cls, strategy: str, curves: Mapping[str, Curve], workers: int, most_steps: int | None) -> Measurement:
        """Measure the steps that all of at least `workers` workers have recorded, but no more than `most_steps`."""
        traffic = [curve for name, curve in curves.items() if name.startswith(TRAFFIC_PREFIX)]
        steps = min(int(curve.step[-1]) + 1 for curve in traffic) if len(traffic) >= workers else 0
        logged = {name: curve for name, curve in curves.items() if not name.startswith(TRAFFIC_PREFIX)}
        end = steps + 1  # an evaluation may follow the last step
        if most_steps is not None and steps >= most_steps:
            steps = end = most_steps
        sent = np.zeros(steps)
        for curve in traffic:
            sent[curve.step[curve.step < steps]] += curve.value[curve.step < steps]
        intervals = np.diff(traffic[0].time[traffic[0].step < steps]) if traffic else np.empty(0)
        kept = {name: curve[curve.step < end] for name, curve in logged.items() if curve.step[0] < end}
        return cls(strategy, kept, sent, float(np.median(intervals)) if len(intervals) else None)

    def failed(self, failure: str, output: str) -> Measurement:
        return replace(self, failure=failure, output=output)

    @property
    def steps(self) -> int:
        return len(self.sent)

    @property
    def bytes_per_step(self) -> float | None:
        return float(self.sent.mean()) if self.steps else None

    def sent_before(self, steps: NDArray[np.int64]) -> NDArray[np.float64]:
        """Return the bytes that it has taken to reach the weights with which each of `steps` begins."""
        return np.asarray(np.concatenate([[0.0], self.sent.cumsum()])[steps])

    def final(self, name: str) -> float | None:
        """Return the mean of the last tenth of the curve `name`, or None if there is none or it is not finite."""
        if (curve := self.curves.get(name)) is None:
            return None
        with np.errstate(all="ignore"):
            mean = float(curve.value[-math.ceil(FINAL_SHARE * len(curve.value)) :].mean())
        return mean if math.isfinite(mean) else None
