"""What has been logged in the epoch that the script is in.

The script of a joining worker starts at the beginning of an epoch, however far the members are in it. So it receives
the results of the evaluations that they have made outside of the epoch's loops, and does not make them again.
"""

from collections.abc import Mapping

from orch_core.contracts.cursor import Cursor
from orch_core.worker.step.logged_totals import Rows, Totals

Means = Mapping[str, float | str]  # texts: what else the members have exchanged


class Epoch:
    """Equal on all members."""

    def __init__(self) -> None:
        self.number = 0
        self.totals = Totals()  # of its passes
        self._heads: tuple[Means, ...] = ()  # of evaluations before its first step, and between two loops over batches
        self._is_in_loop = False
        self._told: list[Means] | None = None  # those that this script will still ask for; None: it has begun a step

    @property
    def is_told(self) -> bool:
        """This worker has received a state, and its script has not begun a step yet."""
        return self._told is not None

    def begin(self, number: int) -> None:
        """The script is at its head."""
        if number != self.number and self._told is None:
            self.totals, self._heads = Totals(), ()
        self.number, self._is_in_loop = number, False

    def begin_anew(self) -> None:
        """Its samples are read from the first one on again: what was logged for them so far does not count."""
        self.totals = Totals()

    def begin_step(self) -> None:
        self._told, self._is_in_loop = None, True

    def leave_batches(self) -> None:
        self._told, self._is_in_loop = None, False

    def recall(self) -> Means | None:
        """The members' result of the evaluation that this script asks for now, because it has joined later."""
        return self._told.pop(0) if self._told else None

    def remember(self, means: Means) -> None:
        """Keep an evaluation's result for joining workers."""
        if self._told is None and not self._is_in_loop:
            self._heads = (*self._heads, means)

    def logged(self, at: Cursor) -> tuple[Rows, tuple[Means, ...]]:
        """What belongs to the state with which the step `at` begins: nothing, if that is in a later epoch."""
        return (self.totals.rows, self._heads) if at.epoch == self.number else ({}, ())

    def take(self, rows: Rows, heads: tuple[Means, ...]) -> None:
        """Take over what :meth:`logged` returned on another worker."""
        self.totals, self._heads, self._told = Totals(rows), heads, list(heads)
