"""The script's position in its loops over epochs and batches, and the conversion to and from cursors.

An epoch may contain several loops over batches. Within a loop, a batch is identified by its *start*: the number of the
loop's samples before it. A cursor's `offset` counts from the start of the epoch instead.
"""

from orch_core.contracts.cursor import Cursor
from orch_core.contracts.ids import Shard, Step
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.step.step_driver import StepDriver


class LoopPosition:
    """The current epoch and loop over batches, and the limits of training."""

    def __init__(self, steps: StepDriver) -> None:
        self._steps = steps
        self.max_epochs: int | None = None  # None until run.epochs() is called
        self.max_steps: int | None = None
        self.in_epochs = False
        self.left_because = ""  # why the script left its loop over epochs; cleared when it waits for the end
        self.epoch = 0
        self.loader: Loader | None = None  # of the newest loop over batches
        self.loops_begun = 0  # loops over batches in this epoch
        self.is_exhausted = False  # the newest loop has gone through all of its batches
        self.next_start = 0  # the start of the batch after the last finished one
        self.loop_offset = 0  # samples of this epoch before the current loop
        self._loop_end = 0  # samples in all loops begun in this epoch, including loops that were left early

    def begin_epoch(self) -> None:
        self._loop_end, self.loops_begun, self.is_exhausted, self.loop_offset, self.next_start = 0, 0, False, 0, 0

    def begin_loop(self, loader: Loader) -> None:
        """Start the epoch's next loop over batches, which reads from `loader`."""
        loader.begin(self.epoch, self.loops_begun, self.loader)
        self.loader, self.loops_begun = loader, self.loops_begun + 1
        self.loop_offset, self._loop_end = self._loop_end, self._loop_end + loader.order.span

    # ---------------------------------------------------------------- the end of training

    @property
    def reached_max_steps(self) -> bool:
        return self.max_steps is not None and self._steps.global_step >= self.max_steps

    @property
    def is_over(self) -> bool:
        """Whether training has reached its step limit, was stopped, or the script has left its loop over epochs."""
        return bool(self.reached_max_steps or self._steps.over or self.left_because)

    def continues(self) -> bool:
        """Return whether training may continue. After ``run.stop()`` this waits for the other workers' answer."""
        return not (self.is_over or self._steps.is_stopping())

    def resume_cursor(self) -> Cursor:
        """Return the cursor at which a resumed job would continue if training ended now."""
        if self.is_exhausted:
            return self._steps.cursor.entrance(self.epoch)
        if self._steps.epoch.is_fast_forwarding:  # no step has run since the job was resumed
            return self._steps.cursor
        return self.cursor_at(self.next_start)

    # ---------------------------------------------------------------- batches and cursors

    @property
    def start(self) -> int:
        """The start of the cursor's batch in the current loop: 0 if it lies before the loop, the end if after it."""
        assert self.loader is not None
        cursor, end = self._steps.cursor, self.loader.order.span
        if cursor.epoch != self.epoch:
            return 0 if cursor.epoch < self.epoch else end
        return min(max(0, cursor.offset - self.loop_offset), end)

    @property
    def is_last_batch(self) -> bool:
        """Whether the current batch is the last one of its loop."""
        return self.loader is not None and self.loader.order.is_last(self.start)

    @property
    def is_cursor_past_loop(self) -> bool:
        """Whether the cursor's batch belongs to a later loop, as it may after a state has arrived."""
        cursor = self._steps.cursor
        return cursor.epoch > self.epoch or (
            cursor.epoch == self.epoch and cursor.size > 0 and cursor.offset >= self._loop_end
        )

    def cursor_at(self, start: int, iteration: int = 0) -> Cursor:
        """Return the cursor of the current loop's batch at `start`, after `iteration` steps on that batch."""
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
        loader, steps = self.loader, self._steps
        if loader is None or not loader.ahead:
            return
        wanted: list[tuple[int, Shard]] = []
        shards, step, start = steps.cursor.shards, steps.next_step, self.start
        while len(wanted) < loader.ahead and (batch := loader.order.batch(start)):
            bounds = loader.cuts(start, shards)
            mine = [shard for shard in steps.shards_wanted(step) if bounds[shard] < bounds[shard + 1]]
            if not mine and (wanted or step > steps.next_step):
                break
            wanted += [(start, shard) for shard in mine]
            step, start = Step(step + 1), batch.stop
        loader.expect(wanted[: loader.ahead], shards)
