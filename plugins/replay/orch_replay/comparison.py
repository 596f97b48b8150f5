"""The comparison of a replay with the values and checkpoints that the job has recorded. It does no I/O."""

import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from orch_check.api import LOW_PRECISION, MEASUREMENT, TOLERANCE, WEIGHT_TOLERANCE
from orch_core.curves.file_format import GRADIENT_NORM
from orch_core.curves.reader import Curves
from orch_replay.messages import Began, Deviation, Message, StateCompared, StepValues

LOSS = "loss"
NORM_ROUNDING = 1e-5  # releases add the squares of equal gradients in different orders
DRIFTED = 0.5  # if noise moves the typical tensor by this share of its norm, agreement within the noise proves nothing

NOISE_FACTOR = 4.0  # noise explains a difference of up to this many times that between the replays
NEAR_STEPS = 10  # on each side of a step. In a single step, two replays may agree by chance


@dataclass(frozen=True, slots=True)
class Difference:
    """The first thing in which a replay differs from the job.

    The fault has happened in one of the steps from `since` to `step`, or so shortly before that rounding has hidden it.
    """

    kind: Literal["value", "checkpoint"]
    step: int  # whose value differs, or the last one before the checkpoint
    since: int
    name: str  # of the logged value or the tensor
    relative: float
    recorded: float | None = None
    replayed: float | None = None
    checkpoint: str | None = None


class ReplayNoise:
    """The relative differences that noise explains in the replay `first`, given the messages of a `second` one.

    The differences between two replays show how far a healthy job with varying kernels may be from either.
    """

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
        return NOISE_FACTOR * max(self._values[name].get(one, 0.0) for one in near)

    def of_tensors(self, compared: StateCompared) -> dict[str, float]:
        """Return the limit of each tensor that differs: at least the median, as a small one may agree by chance."""
        if (other := self._states.get(compared.state)) is None or not compared.deviations:
            return {}
        found = {name: _between(one, other.deviations.get(name)) for name, one in compared.deviations.items()}
        usual = statistics.median_low(found.values())
        return {name: NOISE_FACTOR * max(own, usual) for name, own in found.items()}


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


@dataclass(slots=True)
class Comparison:
    """The running comparison of a replay that begins at the step `first`."""

    curves: Curves
    first: int
    tolerance: float | None = None  # None: chosen when the replay begins
    job_torch: str | None = None  # the version that the job has used
    why_tolerant: str = ""
    is_noisy: bool = False  # kernels vary, so a second replay has to confirm a difference
    noise: ReplayNoise = field(default_factory=ReplayNoise)
    difference: Difference | None = None
    is_rounded: bool = False  # something has differed within the tolerance
    steps: set[int] = field(default_factory=set)  # in which a value was compared
    checkpoints: list[int] = field(default_factory=list)  # the steps of those that agree
    not_compared: list[str] = field(default_factory=list)
    _repeatable: dict[str, bool] = field(default_factory=dict)  # by name: whether its first value has agreed

    def add(self, message: Message) -> None:
        match message:
            case Began():
                self.begin(message)
            case StepValues():
                self.add_step(message)
            case StateCompared():
                self.add_state(message)

    def confirmed(self, first: Sequence[Message], second: Sequence[Message]) -> Comparison:
        """Return the comparison of the replay `first` without the differences that a `second` one shows to be noise."""
        found = Comparison(self.curves, self.first, noise=ReplayNoise(first, second))
        for message in first:
            if found.difference is None:
                found.add(message)
        found.why_tolerant += "; more where two replays differ from each other"
        return found

    def begin(self, began: Began) -> None:
        """Choose the tolerance, unless the user has: none, if the replay should have the job's bits."""
        if self.tolerance is not None:
            return
        if not began.is_exact:
            self.tolerance = max(LOW_PRECISION.values())
            self.is_noisy = True
            self.why_tolerant = "the kernels or the sync strategy are not deterministic"
        elif self.job_torch not in (None, began.torch):
            self.tolerance = TOLERANCE
            self.why_tolerant = f"the job ran with torch {self.job_torch}, and this is {began.torch}"

    def add_step(self, replayed: StepValues) -> None:
        """Compare a step's values with the curves.

        Of the script's own values, only those count that have agreed at first: it may log what differs each time.
        """
        step = replayed.step
        tolerance = max(self.tolerance or 0.0, TOLERANCE if replayed.is_traced else 0.0)
        for name, value in sorted(replayed.values.items(), key=lambda item: item[0] != LOSS):
            if (recorded := self.recorded(name, step)) is None or MEASUREMENT.search(f"{name} ("):
                continue
            relative = relative_difference(recorded, value)
            if name == GRADIENT_NORM and relative <= NORM_ROUNDING:
                relative = 0.0
            if name not in self._repeatable:
                self._repeatable[name] = name in (LOSS, GRADIENT_NORM) or relative <= tolerance
                if not self._repeatable[name]:
                    self.not_compared.append(f"{name}, which differs in step {step} already")
            if not self._repeatable[name]:
                continue
            self.steps.add(step)
            self.is_rounded |= relative > 0 and not replayed.is_traced
            if relative > tolerance and self.difference is None and relative > self.noise.of_value(name, step):
                has_equal_loss = name != LOSS and self.recorded(LOSS, step) is not None
                since = step if has_equal_loss else self._agrees_until(step)
                shown = "gradient norm" if name == GRADIENT_NORM else name
                self.difference = Difference("value", step, since, shown, relative, recorded, value)

    def add_state(self, compared: StateCompared) -> None:
        state = compared.state
        if compared.error:
            self.not_compared.append(f"checkpoint {state.name}, because {compared.error}")
            return
        limit = max(self.tolerance, WEIGHT_TOLERANCE) if self.tolerance else 0.0
        noise = self.noise.of_tensors(compared)
        found = {name: one.relative for name, one in compared.deviations.items()}
        found |= {compared.tensor: compared.relative} if compared.tensor else {}
        if beyond := [name for name in found if not limit or found[name] > max(limit, noise.get(name, 0.0))]:
            since = max([self.first, *self.checkpoints])
            name = max(beyond, key=found.__getitem__)
            self.difference = self.difference or Difference(
                "checkpoint", state.step - 1, since, name, found[name], checkpoint=state.name
            )
        elif noise and statistics.median_low(found.values()) > DRIFTED:
            self.not_compared.append(
                f"checkpoint {state.name}, because two replays drift too far apart: verify fewer steps at a time"
            )
        else:
            self.checkpoints.append(state.step)
            self.is_rounded |= bool(found)

    def recorded(self, name: str, step: int) -> float | None:
        """Return the value that the job has logged under `name` in `step`, if any."""
        if (curve := self.curves.steps.get(name)) is None:
            return None
        at = int(np.searchsorted(curve.step, step))
        return float(curve.value[at]) if at < len(curve.step) and curve.step[at] == step else None

    def _agrees_until(self, step: int) -> int:
        """Return the last step before `step` that is known to have begun with the job's state."""
        return max([self.first, *self.checkpoints, *(one for one in self.steps if one < step)])
