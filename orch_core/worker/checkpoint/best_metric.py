"""What the script has said of State(s): by that the best checkpoint is chosen.

An evaluation or the outer body tells how good the present weights are. That is worth a checkpoint of its own, which has
the value. What passes log is another matter: the loss of one batch is mostly noise. So its mean over the newest steps
goes into whatever checkpoint comes next, and counts where nobody has measured anything better.
"""

import math
from collections import deque
from collections.abc import Collection, Mapping
from typing import Any

from orch_core.contracts.metric import Metric

STEPS = 100


class Measures:
    """One per worker; used by the script's thread. `metric`: by which the best one is chosen; None: none is."""

    def __init__(self, metric: Metric | None = None) -> None:
        self._name = None if metric is None else metric.name
        self._logged: deque[Mapping[str, float]] = deque(maxlen=STEPS)  # by the passes of the newest steps
        self._steps = 0  # that the job has done
        self._lost: dict[str, int] = {}  # what they have logged that is not finite, and since which step
        self._said: dict[str, float] = {}  # of the present weights
        self._names: Collection[str] = ()  # what the present outer body has said, and the one before
        self._before: Collection[str] = ()
        self.waits = False  # a value of the metric is here, and no checkpoint has it
        self.after_epochs = False  # the newest one came between two epochs: so will the next

    def decides(self, values: Mapping[str, float]) -> bool:
        """Whether the best one is chosen by one of these."""
        return self._name in values

    def step(self, number: int, means: Mapping[str, float]) -> None:
        """The passes of a step are over: these are their means, and the outer body comes."""
        self._logged.append(means)
        self._steps = number + 1
        self._lost = {name: self._lost.get(name, number) for name, value in means.items() if not math.isfinite(value)}
        if not self.waits:
            self._said = {}
        self._before, self._names = self._names, ()

    def say(self, values: Mapping[str, float], *, after_loop: bool = False) -> None:
        """By the outer body, or after the loop over batches. What is said in each step is no event."""
        self._said |= values
        if self.decides(values):
            self.after_epochs = after_loop
        self._names = {*self._names, *values}
        self.waits = self.waits or (self.decides(values) and self._name not in self._before)

    def evaluate(self, means: Mapping[str, float]) -> None:
        """An evaluation is over."""
        self._said |= means
        self.waits = self.waits or self.decides(means)

    def take(self) -> dict[str, Any]:
        """For the manifest of a checkpoint with the present weights."""
        self.waits = False
        found: dict[str, list[float]] = {}
        if len(self._logged) >= min(self._steps, STEPS):  # else this worker has come later, and has seen too few
            for means in self._logged:
                for name, value in means.items():
                    found.setdefault(name, []).append(value)
        logged = {name: sum(values) / len(values) for name, values in found.items()}
        return {"logged": _finite(logged), "measured": _finite(self._said), "lost": self._lost}


def _finite(values: Mapping[str, float]) -> dict[str, float]:
    return {name: value for name, value in values.items() if math.isfinite(value)}
