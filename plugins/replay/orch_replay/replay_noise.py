"""The differences between two replays, which show how far a healthy job with varying kernels may be from either."""

import math
import statistics
from collections import defaultdict
from collections.abc import Sequence

from orch_replay.messages import Deviation, Message, StateCompared, StepValues

FACTOR = 4.0  # noise explains a difference of up to this many times that between the replays
NEAR_STEPS = 10  # on each side of a step. In a single step, two replays may agree by chance


class ReplayNoise:
    """The relative differences that noise explains in the replay `first`, given the messages of a `second` one."""

    def __init__(self, first: Sequence[Message] = (), second: Sequence[Message] = ()) -> None:
        self._states = {one.state: one for one in second if isinstance(one, StateCompared) and not one.error}
        self._values: dict[str, dict[int, float]] = defaultdict(dict)
        others = {one.step: one.values for one in second if isinstance(one, StepValues)}
        for one in first:
            if isinstance(one, StepValues) and (other := others.get(one.step)):
                for name in one.values.keys() & other.keys():
                    self._values[name][one.step] = _finite(relative_difference(one.values[name], other[name]))

    def of_value(self, name: str, step: int) -> float:
        near = range(step - NEAR_STEPS, step + NEAR_STEPS + 1)
        return FACTOR * max(self._values[name].get(one, 0.0) for one in near)

    def of_tensors(self, compared: StateCompared) -> dict[str, float]:
        """Return the limit of each tensor that differs: at least the median, as a small one may agree by chance."""
        if (other := self._states.get(compared.state)) is None or not compared.deviations:
            return {}
        found = {name: _between(one, other.deviations.get(name)) for name, one in compared.deviations.items()}
        usual = statistics.median_low(found.values())
        return {name: FACTOR * max(own, usual) for name, own in found.items()}


def relative_difference(one: float, other: float) -> float:
    if one == other or (math.isnan(one) and math.isnan(other)):
        return 0.0
    is_finite = math.isfinite(one) and math.isfinite(other)
    return abs(one - other) / max(abs(one), abs(other)) if is_finite else math.inf


def _between(one: Deviation, other: Deviation | None) -> float:
    """Return the distance between two replays' tensors, relative to the stored one. None: that replay equals it."""
    length = math.hypot(*one.sketch)
    distance = length if other is None else math.dist(one.sketch, other.sketch)
    return _finite(one.relative * distance / length) if length else 0.0


def _finite(noise: float) -> float:
    return noise if math.isfinite(noise) else 0.0
