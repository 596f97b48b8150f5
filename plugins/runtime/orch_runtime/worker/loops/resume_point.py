"""The point at which a job continues that was resumed from a checkpoint in the middle of an epoch."""

from orch_runtime.local import local_ranks
from orch_runtime.protocol.worker.stepper import REHEARSED
from orch_runtime.worker.data.indexed_loader import IndexedLoader
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.diagnostics.reproducibility import OTHER_DATA
from orch_runtime.worker.loops.loop_position import LoopPosition
from orch_runtime.worker.resume.partial_epoch import PartialEpoch, next_start, why_other_kind, why_restarted
from orch_runtime.worker.step.step_driver import StepDriver

SLICES = (*range(1, 9), 16)  # the earlier run may have had another --procs-per-worker


class ResumePoint:
    """The translation of a checkpoint's position within an epoch into a position in the script's current loader."""

    def __init__(self, steps: StepDriver, position: LoopPosition) -> None:
        self._steps, self._position = steps, position
        self._unchecked: PartialEpoch | None = None  # the resumed epoch, until its data have been compared

    def locate(self, loader: Loader) -> None:
        """Move the cursor to the first unread sample, or to the epoch's start if `loader` cannot continue the epoch.

        Nothing happens unless this worker has just restored a checkpoint from the middle of an epoch.
        """
        epoch = self._position.epoch

        def find(saved: PartialEpoch) -> int | str:
            stream = self._steps.history.stream
            was_stream = stream is not None and stream.epoch == saved.cursor.epoch
            if stream is not None and was_stream and loader.keeps_position:
                return max(saved.cursor.offset, stream.turn * loader.order.span + stream.read)  # more after a `break`
            if was_stream or not isinstance(loader, IndexedLoader):
                return why_other_kind(saved, was_stream=was_stream)
            order = loader.order_of(epoch, saved.turn)
            start = next_start(order, loader.sampling, saved)
            if start is None:
                return why_restarted(order, saved)
            self._unchecked = saved
            return saved.turn * len(order.samples) + start

        self._steps.find_start(epoch, find)

    def check_data(self, loader: Loader) -> None:
        """Read part of the last batch before the checkpoint again, once, and mark the job as inexact if it differs.

        Such a script derives its data from something that the checkpoint lacks, so this epoch does not end as it would
        have without the interruption.
        """
        saved, position = self._unchecked, self._position
        if saved is None or not isinstance(loader, IndexedLoader) or not loader.order.batch(position.next_start):
            return
        self._unchecked, decision = None, saved.decision
        if decision is None or not decision.data_checksum or (before := decision.parts[0].cursor) is None:
            return
        start = before.offset - position.loop_offset
        is_there = before.epoch == position.epoch and start >= 0 and len(loader.order.batch(start)) == before.size
        if not is_there or local_ranks.current().rank:  # the checksum is that of slice 0
            return
        if not loader.data_checksums(start, decision.shards, REHEARSED) & {0, decision.data_checksum}:
            earlier = (loader.first_slice_checksum(start, decision.shards, REHEARSED, slices) for slices in SLICES)
            if decision.data_checksum not in earlier:
                self._steps.exactness.found = OTHER_DATA
