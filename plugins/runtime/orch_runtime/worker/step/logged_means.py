"""Weighted means of the values that a script logs in its passes, taken over an epoch or an evaluation.

This module also stores the current epoch's evaluation results, which a joiner needs in order to catch up.
"""

import math
from collections.abc import Mapping

from orch_core.contracts.cursor import Cursor

Rows = Mapping[str, tuple[float, float]]  # name -> (the weighted sum of its values, the sum of the weights)
Means = Mapping[str, float | str]  # a string holds the values of a gather


class LoggedMeans:
    """A running weighted sum and total weight for each logged name."""

    def __init__(self, rows: Rows | None = None) -> None:
        self.rows: dict[str, tuple[float, float]] = dict(rows or {})

    def add(self, rows: Rows, scale: float = 1.0) -> None:
        """Add `rows`, which maps each logged name to a sum and a weight. Both are first multiplied by `scale`."""
        for name, (total, weight) in rows.items():
            before = self.rows.get(name, (0.0, 0.0))
            self.rows[name] = before[0] + scale * total, before[1] + scale * weight

    def log(self, values: Mapping[str, float], weight: float) -> None:
        """Add the values that one pass has logged, with the pass's `weight`."""
        self.add({name: (value * weight if weight else 0.0, weight) for name, value in values.items()})

    @property
    def means(self) -> dict[str, float]:
        return {name: total / weight if weight else math.nan for name, (total, weight) in sorted(self.rows.items())}


class EpochLog:
    """The current epoch's logged totals and evaluation results, equal on all members.

    A joiner's script starts at the beginning of the epoch, even if the members are further on. It may therefore reach
    evaluations and all-gathers that the members have already run outside a loop over batches. The joiner takes their
    results from this log instead of running them again.
    """

    def __init__(self) -> None:
        self.number = 0
        self.totals = LoggedMeans()  # of the values that the epoch's passes have logged
        self.first_rates: tuple[float, ...] = ()  # the learning rates with which the epoch began
        self._earlier_totals: Rows = {}  # of the previous epoch, if this log was received between two epochs
        self._results: tuple[Means, ...] = ()  # results from before the first step, and between loops over batches
        self._is_in_loop = False
        self._received: list[Means] | None = None  # received results not yet asked for; None once a step has begun

    @property
    def is_fast_forwarding(self) -> bool:
        """Whether the script of a joining or resumed worker has yet to reach the point where training continues.

        This becomes false when the script begins a step or ends a loop over batches.
        """
        return self._received is not None

    def begin(self, number: int) -> None:
        """Start epoch `number`, and clear the totals and evaluation results of the previous epoch.

        Nothing is cleared if this worker has just received those values from a member or a checkpoint.
        """
        if number != self.number and self._received is None:
            self.totals = LoggedMeans()
            self._results = ()
        self.number = number
        self._earlier_totals = {}
        self._is_in_loop = False

    def restart(self) -> None:
        """Clear the sums of the values logged in this epoch, because the epoch restarts from its first sample."""
        self.totals = LoggedMeans()

    def begin_step(self) -> None:
        self._received = None
        self._earlier_totals = {}
        self._is_in_loop = True

    def leave_batches(self) -> None:
        self._received = None
        self._is_in_loop = False

    def recall(self) -> Means | None:
        """Return the result of the evaluation that a joiner's script has reached, if the members have already run it.

        The joiner has received these results with the training state. Each call consumes the oldest one. Return None if
        none is left.
        """
        return self._received.pop(0) if self._received else None

    def remember(self, means: Means) -> None:
        """Keep an evaluation's results, so that a later joiner need not repeat the evaluation.

        An evaluation inside a loop over batches is not kept, because joiners skip the batches that are already done.
        """
        if self._received is None and not self._is_in_loop:
            self._results = (*self._results, means)

    def end(self) -> None:
        """Show the last epoch's totals after training, also on a worker that has joined or resumed after that epoch."""
        if not self.totals.rows:
            self.totals = LoggedMeans(self._earlier_totals)

    def earlier_totals(self, at: Cursor) -> Rows:
        """Return the totals of the epoch that has just ended, if the data position `at` is between two epochs."""
        return (self.totals.rows or self._earlier_totals) if at.is_epoch_start else {}

    def logged(self, at: Cursor) -> tuple[Rows, tuple[Means, ...]]:
        """Return the epoch's logged totals and evaluation results, for a joiner or a checkpoint.

        Both are empty if the data position `at` is in another epoch.
        """
        return (self.totals.rows, self._results) if at.epoch == self.number else ({}, ())

    def take(self, rows: Rows, heads: tuple[Means, ...], earlier_rows: Rows) -> None:
        """Replace this log with one from a member or a checkpoint.

        `rows` has the totals of the epoch's logged values, and `heads` has the results of its evaluations.
        `earlier_rows` is the result of :meth:`earlier_totals`.
        """
        self._earlier_totals = earlier_rows
        self.totals = LoggedMeans(rows)
        self._results = heads
        self._received = list(heads)
