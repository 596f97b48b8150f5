"""The script's position in its loops over epochs and batches.

This module converts that position to and from a *cursor*, the form in which workers compare and save it.

An epoch may contain several loops over batches. A batch's `start` is the number of samples before it in its loop. A
cursor's `offset` is the number of samples before the batch in the whole epoch.

A resumed script may use a different data loader than the one that it had before. So a position from a checkpoint is
converted to the matching position in the new loader.
"""

from functools import partial

from orch_core.contracts.cursor import Cursor, ExchangeKind
from orch_core.contracts.ids import Shard, Step
from orch_runtime.local import local_ranks
from orch_runtime.protocol.worker.stepper import REHEARSAL_SHARD
from orch_runtime.worker.data.indexed_loader import IndexedLoader
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.diagnostics.reproducibility import OTHER_DATA
from orch_runtime.worker.resume.partial_epoch import PartialEpoch, next_start, why_other_kind, why_restarted
from orch_runtime.worker.step.data_position import ProbedLoop
from orch_runtime.worker.step.step_driver import StepDriver

SLICES = (*range(1, 9), 16)  # an earlier run may have had another --procs-per-worker


class LoopPosition:
    """The epoch and batch that the script has reached, and the number of epochs or steps at which training ends."""

    def __init__(self, steps: StepDriver) -> None:
        self._steps = steps
        self.max_epochs: int | None = None  # None until run.epochs() is called
        self.max_steps: int | None = None
        self.in_epochs = False
        self.is_own_loop = False  # the script calls run.epochs() itself, and not through a framework
        self.preinstalls = True  # the code before an epoch's first batch sees a state that has arrived
        self.in_evaluation = False
        self.has_ended = False  # this worker has waited for the end of training, or is waiting for it
        self.is_stopped = False  # a stop from outside has ended the script within its loop
        self.left_because = ""  # why the script left its loop over epochs; cleared when it waits for the end
        self.epoch = 0
        self.loader: Loader | None = None  # of the newest loop over batches
        self.loops_begun = 0  # loops over batches in this epoch
        self.is_exhausted = False  # the newest loop has gone through all of its batches
        self.next_start = 0  # the start of the batch after the last finished one
        self.loop_offset = 0  # samples of this epoch before the current loop
        self.has_new_batch_size = False  # this epoch was begun by an earlier run, with another batch size
        self._loop_end = 0  # samples in all loops begun in this epoch, including loops that were left early
        self._unchecked: PartialEpoch | None = None  # the resumed epoch, until its data have been compared

    def begin_epoch(self) -> None:
        self._loop_end = 0
        self.has_new_batch_size = False
        self.loops_begun = 0
        self.is_exhausted = False
        self.loop_offset = 0
        self.next_start = 0

    def begin_loop(self, loader: Loader) -> None:
        """Start the epoch's next loop over batches, which reads from `loader`."""
        loader.begin(self.epoch, self.loops_begun, self.loader)
        self.loader = loader
        self.loops_begun = self.loops_begun + 1
        self.loop_offset = self._loop_end
        self._loop_end += loader.order.span
        probed = ProbedLoop(self.loops_begun, lambda times: loader.probe(self.start, times))
        self._steps.data_position.probed_loops[ExchangeKind.STEP] = probed

    def begin_evaluation(self, loader: Loader) -> None:
        """Start a loop over the batches of an evaluation, which reads from `loader`."""
        loader.begin(0)
        self._steps.data_position.probed_loops[ExchangeKind.EVALUATION] = ProbedLoop(0, partial(loader.probe, 0))

    # ---------------------------------------------------------------- the end of training

    @property
    def reached_max_steps(self) -> bool:
        return self.max_steps is not None and self._steps.global_step >= self.max_steps

    @property
    def is_over(self) -> bool:
        """Whether training is over, because of the step limit, a stop request, or a `break` in the epoch loop."""
        return bool(self.reached_max_steps or self._steps.end_reason or self.left_because)

    def continues(self) -> bool:
        """Return whether training may continue.

        If the script has called ``run.stop()``, this waits until the workers have agreed on the last step.
        """
        return not (self.is_over or self._steps.ending.is_stopping())

    def resume_cursor(self) -> Cursor:
        """Return the position in the data at which a resumed job would continue if training ended now."""
        if self.is_exhausted:
            return self._steps.cursor.at_epoch_start(self.epoch)
        if self._steps.epoch.is_fast_forwarding:  # no step has run since the job was resumed
            return self._steps.cursor
        return self.cursor_at(self.next_start)

    # ---------------------------------------------------------------- batches and cursors

    @property
    def start(self) -> int:
        """The number of samples before the current batch in this loop over batches.

        This is 0 if the job has not reached the loop yet. If the job has already finished the loop, it is the loop's
        total number of samples.
        """
        assert self.loader is not None
        cursor = self._steps.cursor
        end = self.loader.order.span
        if cursor.epoch != self.epoch:
            return 0 if cursor.epoch < self.epoch else end
        return min(max(0, cursor.offset - self.loop_offset), end)

    @property
    def is_last_batch(self) -> bool:
        """Whether the current batch is the last one of its loop."""
        return self.loader is not None and self.loader.order.is_last(self.start)

    @property
    def is_cursor_past_loop(self) -> bool:
        """Whether the job has already trained beyond the loop over batches that the script is in.

        That can happen when this worker has just received the training state.
        """
        cursor = self._steps.cursor
        return cursor.epoch > self.epoch or (
            cursor.epoch == self.epoch and cursor.size > 0 and cursor.offset >= self._loop_end
        )

    def cursor_at(self, start: int, iteration: int = 0) -> Cursor:
        """Return the position of a batch in the form that workers compare and save in checkpoints.

        `start` is the number of samples before the batch in the current loop. `iteration` is the number of steps that
        have already run on the batch.
        """
        assert self.loader is not None
        order = self.loader.order
        return self._steps.cursor.at(
            epoch=self.epoch,
            batch=order.number(start),
            trip=iteration,
            reads=order.checksum,
            offset=self.loop_offset + start,
            size=len(order.batch(start)),
        )

    def prefetch(self) -> None:
        """Ask the loader's processes, if there are any, for the shards that this worker will probably compute next."""
        loader = self.loader
        steps = self._steps
        if loader is None or not loader.ahead:
            return
        wanted: list[tuple[int, Shard]] = []
        shards = steps.cursor.shards
        step = steps.next_step
        start = self.start
        while len(wanted) < loader.ahead and (batch := loader.order.batch(start)):
            bounds = loader.cuts(start, shards)
            assigned = [shard for shard in steps.shards_wanted(step) if bounds[shard] < bounds[shard + 1]]
            if not assigned and (wanted or step > steps.next_step):
                break
            wanted += [(start, shard) for shard in assigned]
            step = Step(step + 1)
            start = batch.stop
        loader.expect(wanted[: loader.ahead], shards)

    # ---------------------------------------------------------------- resuming in the middle of an epoch

    def locate_resumed(self, loader: Loader) -> None:
        """Find the place in `loader` at which to continue after a checkpoint from the middle of an epoch.

        Training normally continues with the first unread sample. If `loader` cannot start there, the epoch begins
        again. Nothing happens unless this worker has just restored such a checkpoint.
        """

        def find(saved: PartialEpoch) -> int | str:
            self.has_new_batch_size = saved.training.batch_size != loader.order.usual
            stream = self._steps.history.stream
            was_stream = stream is not None and stream.epoch == saved.cursor.epoch
            if stream is not None and was_stream and loader.keeps_position:
                return max(saved.cursor.offset, stream.turn * loader.order.span + stream.read)  # more after a `break`
            if was_stream or not isinstance(loader, IndexedLoader):
                return why_other_kind(saved, was_stream=was_stream)
            order = loader.order_of(self.epoch, saved.turn)
            start = next_start(order, loader.sampling, saved)
            if start is None:
                return why_restarted(order, saved)
            self._unchecked = saved
            return saved.turn * len(order.samples) + start

        self._steps.starting_point.find_start(self.epoch, find)

    def check_resumed_data(self, loader: Loader) -> None:
        """Check once that a resumed job reads the same data as it did before it was interrupted.

        This reloads part of the last batch before the checkpoint, and compares its checksum with the saved one. A
        mismatch means that the data depend on some state that was not saved. The job then records that its result may
        differ from that of an uninterrupted job.
        """
        saved = self._unchecked
        if saved is None or not isinstance(loader, IndexedLoader) or not loader.order.batch(self.next_start):
            return
        self._unchecked = None
        decision = saved.decision
        if decision is None or not decision.data_checksum or (before := decision.parts[0].cursor) is None:
            return
        start = before.offset - self.loop_offset
        is_in_loop = before.epoch == self.epoch and start >= 0 and len(loader.order.batch(start)) == before.size
        if not is_in_loop or local_ranks.current().rank:  # the checksum is that of slice 0
            return
        if not loader.data_checksums(start, decision.shards, REHEARSAL_SHARD) & {0, decision.data_checksum}:
            earlier = (
                loader.first_slice_checksum(start, decision.shards, REHEARSAL_SHARD, slices) for slices in SLICES
            )
            if decision.data_checksum not in earlier:
                self._steps.exactness.found = OTHER_DATA
