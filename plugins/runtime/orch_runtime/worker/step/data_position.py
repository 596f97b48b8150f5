"""A worker's position in the data, and every way in which it changes.

The position is stored in :class:`LoopHistory`, the record of progress that joiners and checkpoints get with the
training state. Only this module assigns that record's fields `cursor`, `cuts`, `irregular`, `iterations` and
`accumulates`.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import replace
from typing import NamedTuple

from orch_core.contracts.cursor import Cursor, ExchangeKind, with_resharding
from orch_core.contracts.ids import GlobalStep
from orch_runtime.worker.data.sample_probes import Probe
from orch_runtime.worker.state.history import LoopHistory


class ProbedLoop(NamedTuple):
    """A loop over a data set, as far as the members need it to compare their data: see :mod:`.data_comparison`."""

    number: int  # of a training loop within its epoch, from 1; 0 for an evaluation
    probe: Callable[[int], list[Probe]]  # takes the number of reads


class DataPosition:
    """The tracker of how far the script has read its data set. Only the script's thread may change it."""

    def __init__(self, shards: int) -> None:
        self.history = LoopHistory.first(shards)
        self.is_in_pass = False  # also true before a step is entered, and after an exception has ended the pass
        self.final_cursor: Cursor | None = None  # where the next batch would begin, once the loops are over
        self.probed_loops: dict[ExchangeKind, ProbedLoop] = {}  # the newest training loop and evaluation
        self._early_pass: tuple[Callable[[BaseException], bool], bool] | None = None  # see `begin_early_pass`

    # ---------------------------------------------------------------- the cursor

    def adopt(self, history: LoopHistory) -> None:
        """Take over the position in the data from a state that has come from a member or a checkpoint."""
        self.history = history

    def move_to(self, cursor: Cursor) -> None:
        """Set the position in the data for the current step, or for the next one if no step is running."""
        self.history.cursor = cursor

    def advance(self) -> None:
        """Move past the training step that has just been applied."""
        self.history.cursor = self.history.cursor.after_iteration()

    def rewind_epoch(self) -> None:
        """Move back to the start of the current epoch."""
        cursor = self.history.cursor
        self.history.cursor = cursor.at_epoch_start(cursor.epoch)

    def reshard(self, shards: int, step: GlobalStep) -> None:
        """Record that batches are split into `shards` shards from `step` on."""
        history = self.history
        history.cursor = replace(history.cursor, shards=shards)
        history.cuts = with_resharding(history.cuts, int(step), shards)

    def end_at(self, cursor: Cursor) -> None:
        """Record that training has ended, and that the next batch would begin at the data position `cursor`."""
        self.history.cursor = cursor
        self.final_cursor = cursor

    # ---------------------------------------------------------------- what limits where a worker can join

    def mark_irregular(self) -> None:
        """Record that workers may join or resume only at the start of an epoch.

        This is needed when orch cannot predict the steps of an epoch, for example because the script leaves its loop
        over batches early.
        """
        self.history.irregular = True

    @contextmanager
    def preserving_regularity(self) -> Iterator[None]:
        """Return a context that undoes, on exit, any call of :meth:`mark_irregular` made inside it.

        Such a call would forbid workers to join or resume in the middle of an epoch. If an exception ends the context,
        the call stays in effect.
        """
        history = self.history
        was_irregular = history.irregular
        yield
        history.irregular = was_irregular

    def leave_batch(self) -> None:
        """Record how many training steps the script has run on the batch that it has just finished.

        If that number varies between batches, workers may from now on join only at the start of an epoch. The script
        may choose the number with a counter of its own, which would be wrong on a worker that joined in mid-epoch.
        """
        history = self.history
        iterations = history.cursor.trip
        if history.iterations not in (0, iterations):
            history.irregular = True
        history.iterations = iterations

    def set_accumulating(self, *, accumulates: bool) -> None:
        """Record whether the members have accumulated gradients that they have not exchanged yet.

        Such gradients are in no copy of the state, so no worker can join meanwhile.
        """
        self.history.accumulates = accumulates

    # ---------------------------------------------------------------- passes

    @property
    def is_in_early_pass(self) -> bool:
        """Whether the script is in the pass that an ordinary loop begins at the top of its body."""
        return self.is_in_pass and self._early_pass is not None

    def begin_early_pass(self, has_raised: Callable[[BaseException], bool]) -> None:
        """Record that the script has started a pass before this worker has committed itself to the pass's step.

        If the script fails later, `has_raised` is called with the exception. It returns whether this pass raised it.
        """
        self._early_pass = (has_raised, self.history.irregular)
        self.is_in_pass = True

    def forget_early_pass(self) -> None:
        """Forget the pass that :meth:`begin_early_pass` has recorded, so that no later exception is blamed on it.

        Call this when the worker commits itself to that pass's step, or begins a different step.
        """
        self._early_pass = None

    def note_failure(self, error: BaseException) -> None:
        """Determine whether the script's exception `error` was raised inside a pass, and update `is_in_pass`.

        This is needed only for a pass that began before the worker had committed itself to the step. The script may
        have left that pass with `break` and failed later. The loop itself cannot tell a `break` from an exception.
        """
        if self._early_pass is not None and self.is_in_pass:
            has_raised, was_irregular = self._early_pass
            self.is_in_pass = has_raised(error)
            if self.is_in_pass:
                self.history.irregular = was_irregular
