"""Where each of the protocol's steps stands in the simulated script: evaluations and updates are no steps of that."""

from functools import cached_property
from itertools import accumulate

from orch_core.contracts.cursor import Cursor, ExchangeKind
from orch_core.contracts.ids import GlobalStep, Step

STEP = 0  # as trips through a batch are counted


class Course:
    """`evaluate_every` and `align_every`: so many steps; 0: never. `updates`: one after each step."""

    def __init__(self, steps: int, shards: int, *, evaluate_every: int, updates: bool, align_every: int = 0) -> None:
        self._shards = shards
        self.trips: list[int] = []
        for step in range(1, steps + 1):
            self.trips.append(STEP)
            if updates:
                self.trips.append(ExchangeKind.UPDATE)
            if evaluate_every and step % evaluate_every == 0:
                self.trips.append(ExchangeKind.EVALUATION)
            if align_every and (step % align_every == 0 or step == steps):
                self.trips.append(ExchangeKind.ALIGNMENT)

    @cached_property
    def _cursors(self) -> list[Cursor]:
        """Of each step, and of the end."""
        evaluations = accumulate((trip != STEP for trip in self.trips), initial=0)
        return [Cursor(self._shards, evaluations=count) for count in evaluations]

    def trip(self, step: int) -> int:
        """STEP, UPDATE, EVALUATION or ALIGNMENT."""
        return self.trips[step] if step < len(self.trips) else STEP

    def is_over(self, step: int) -> bool:
        return step >= len(self.trips)

    def cursor(self, step: int) -> Cursor:
        return self._cursors[min(step, len(self.trips))]

    def number(self, step: int) -> GlobalStep:
        """As the script counts."""
        return self.cursor(step).global_step(Step(step))
