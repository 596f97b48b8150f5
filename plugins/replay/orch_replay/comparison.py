"""The comparison of a replay with the values and checkpoints that the job has recorded. It does no I/O."""

import math
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from orch_check.api import LOW_PRECISION, MEASUREMENT, TOLERANCE, WEIGHT_TOLERANCE
from orch_core.curves.file_format import GRADIENT_NORM
from orch_core.curves.reader import Curves
from orch_replay.messages import Began, StateCompared, StepValues

LOSS = "loss"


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


@dataclass(slots=True)
class Comparison:
    """The running comparison of a replay that begins at the step `first`."""

    curves: Curves
    first: int
    tolerance: float | None = None  # None: chosen when the replay begins
    job_torch: str | None = None  # the version that the job has used
    why_tolerant: str = ""
    difference: Difference | None = None
    is_rounded: bool = False  # something has differed within the tolerance
    steps: set[int] = field(default_factory=set)  # in which a value was compared
    checkpoints: list[int] = field(default_factory=list)  # the steps of those that agree
    not_compared: list[str] = field(default_factory=list)
    _repeatable: dict[str, bool] = field(default_factory=dict)  # by name: whether its first value has agreed

    def begin(self, began: Began) -> None:
        """Choose the tolerance, unless the user has: none, if the replay should have the job's bits."""
        if self.tolerance is not None:
            return
        if not began.is_exact:
            self.tolerance = max(LOW_PRECISION.values())
            self.why_tolerant = "the kernels or the sync strategy are not deterministic"
        elif self.job_torch not in (None, began.torch):
            self.tolerance = TOLERANCE
            self.why_tolerant = f"the job ran with torch {self.job_torch}, and this is {began.torch}"

    def add_step(self, replayed: StepValues) -> None:
        """Compare a step's values with the curves.

        Of the script's own values, only those count that have agreed at first: it may log what differs each time.
        """
        step, tolerance = replayed.step, max(self.tolerance or 0.0, TOLERANCE if replayed.is_traced else 0.0)
        for name, value in sorted(replayed.values.items(), key=lambda item: item[0] != LOSS):
            if (recorded := self.recorded(name, step)) is None or MEASUREMENT.search(f"{name} ("):
                continue
            relative = _relative(recorded, value)
            if name not in self._repeatable:
                self._repeatable[name] = name in (LOSS, GRADIENT_NORM) or relative <= tolerance
                if not self._repeatable[name]:
                    self.not_compared.append(f"{name}, which differs in step {step} already")
            if not self._repeatable[name]:
                continue
            self.steps.add(step)
            self.is_rounded |= relative > 0 and not replayed.is_traced
            if relative > tolerance and self.difference is None:
                has_equal_loss = name != LOSS and self.recorded(LOSS, step) is not None
                since = step if has_equal_loss else self._agrees_until(step)
                shown = "gradient norm" if name == GRADIENT_NORM else name
                self.difference = Difference("value", step, since, shown, relative, recorded, value)

    def add_state(self, compared: StateCompared) -> None:
        state = compared.state
        if compared.error:
            self.not_compared.append(f"checkpoint {state.name}, because {compared.error}")
        elif not compared.tensor or (self.tolerance and compared.relative <= max(self.tolerance, WEIGHT_TOLERANCE)):
            self.checkpoints.append(state.step)
            self.is_rounded |= bool(compared.tensor)
        elif self.difference is None:
            since = max([self.first, *self.checkpoints])
            self.difference = Difference(
                "checkpoint", state.step - 1, since, compared.tensor, compared.relative, checkpoint=state.name
            )

    def recorded(self, name: str, step: int) -> float | None:
        """Return the value that the job has logged under `name` in `step`, if any."""
        if (curve := self.curves.steps.get(name)) is None:
            return None
        at = int(np.searchsorted(curve.step, step))
        return float(curve.value[at]) if at < len(curve.step) and curve.step[at] == step else None

    def _agrees_until(self, step: int) -> int:
        """Return the last step before `step` that is known to have begun with the job's state."""
        return max([self.first, *self.checkpoints, *(one for one in self.steps if one < step)])


def _relative(recorded: float, replayed: float) -> float:
    if recorded == replayed or (math.isnan(recorded) and math.isnan(replayed)):
        return 0.0
    is_finite = math.isfinite(recorded) and math.isfinite(replayed)
    return abs(recorded - replayed) / max(abs(recorded), abs(replayed)) if is_finite else math.inf
