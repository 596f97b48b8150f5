"""The checkpoint that the members write when training ends or is stopped.

No later checkpoint can replace this one. So each member keeps its state until the checkpoint is complete, and can write
the part of a member that dies meanwhile.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from orch_core.contracts.ids import ViewNumber, WorkerId
from orch_runtime.checkpoints import manifests
from orch_runtime.protocol.checkpoint.part_writers import News, SaveAgreement, Writers, alone
from orch_runtime.protocol.checkpoint.records import Trust
from orch_runtime.worker.checkpoint.checkpoint_part import Part
from orch_runtime.worker.checkpoint.comparison_record import ComparisonRecord
from orch_runtime.worker.checkpoint.copy_memory import CopyMemory
from orch_runtime.worker.checkpoint.local_copy import LocalCopy
from orch_runtime.worker.checkpoint.part_builder import PartBuilder
from orch_runtime.worker.checkpoint.pool_writer import PoolWriter
from orch_runtime.worker.checkpoint.retention_policy import RetentionPolicy
from orch_runtime.worker.checkpoint.store_connection import StoreConnection
from orch_runtime.worker.checkpoint.write_queue import WriteQueue
from orch_runtime.worker.state.snapshot import Snapshot

FAILED_STEP = 0x7FFE  # names the files of `save_failed_step`, since an ordinary save of that step may be under way


@dataclass(eq=False, repr=False)
class FinalCheckpoint:
    """The part of a worker that queues its share of the job's last checkpoint."""

    connection: StoreConnection
    queue: WriteQueue
    parts: PartBuilder
    comparisons: ComparisonRecord
    local_copy: LocalCopy
    policy: RetentionPolicy
    news: Callable[[], News]
    agreement: SaveAgreement
    pool: PoolWriter
    memory: CopyMemory
    worker: WorkerId
    is_stopped: bool = False  # `stop` has been called
    _steps: int = 0  # the global steps that were done after the last barrier

    def note_barrier(self, steps: int) -> None:
        """Record the number of global steps that are done, each time that the members finish a step."""
        self._steps = steps

    def stop(self, ended_in: ViewNumber, snapshot: Callable[[], Snapshot]) -> None:
        """Queue the final checkpoint of a job that stops early. `ended_in` is the view in which the last step ended.

        The script may run more code afterwards, but a job could not resume from any later state. The training state
        must stay unchanged while :meth:`needs_state` returns True. After that, call :meth:`release_state`.
        """
        if self.is_stopped:
            return
        self.is_stopped = True
        self._queue_final(ended_in, snapshot, copies=True)

    def needs_state(self) -> bool:
        """Return whether the script must still leave its training state unchanged.

        The state is needed until the final checkpoint is complete or the store stalls, because this member may have to
        write the share of a member that dies.

        If the store is failing, this call also writes the checkpoint to the job's folder. So all processes of the
        worker must make it.
        """
        is_needed = self.queue.needs_state() or (self.local_copy.make_part is not None and len(self.queue) > 0)
        self.local_copy.write_if_store_fails()
        return is_needed

    def release_state(self) -> None:
        """Stop using the script's own tensors for the final checkpoint, so that the script may modify them.

        Copies that were already made of those tensors are still written.
        """
        self.local_copy.make_part = None
        self.queue.release_state()

    def end(self, ended_in: ViewNumber, snapshot: Callable[[], Snapshot]) -> None:
        """Queue the final checkpoint for writing, now that the script's training loop has ended.

        This does nothing if the job was stopped early, because :meth:`stop` handles that case. The tensors are not
        copied, since nothing changes them until the worker has waited for the write in `CheckpointWriter.close`.
        """
        if not self.is_stopped:
            self._queue_final(ended_in, snapshot, copies=False)

    def wait(self) -> None:
        """Wait until the final checkpoint is written. If the store fails, write it to the job's folder instead."""
        self.local_copy.await_store()

    def save_failed_step(
        self, writers: Writers, snapshot: Snapshot, trust: Trust, is_intact: Callable[[], bool]
    ) -> None:
        """Write this member's share of the state with which a failed step began, and wait for the whole checkpoint.

        The tensors are written without being copied first. The callback `is_intact` returns whether they are still
        unchanged. If it returns False, the write is abandoned.
        """
        part, size = self.parts.own_part(writers, snapshot, trust=trust)
        part = replace(part, last=True, alone=FAILED_STEP, is_tagged=True)
        self.queue.is_final_state_intact = is_intact
        self.queue.add(self.parts.queued(self._with_takeover(part, snapshot), size))
        self.queue.wait_until_empty(is_intact)

    def _queue_final(self, ended_in: ViewNumber, snapshot: Callable[[], Snapshot], *, copies: bool) -> None:
        due = self.agreement.take()
        self.queue.has_ended = True
        if self._is_untested_update():
            return
        if (writers := self.agreement.last(ended_in)) is None:
            self._inherit(ended_in, snapshot)
            return
        state = snapshot()
        if due is not None:  # a member that has learned of the end later may have begun that save
            self.parts.reserve_untagged_names(due.view, state)
        part, size = self._final_part_of(writers, state)
        comparable = self.comparisons.comparable
        if writers.count > 1 and comparable is not None:  # no barrier follows, so the parts carry the digests
            captured = comparable()
            others = None if self.is_stopped else captured.header_digest()  # members may stop at different lines
            part = replace(
                part, state_digest=captured.tensor_digest(), others_digest=others, agreed_at=self.comparisons.agreed_at
            )
            if (blocks := self.comparisons.blocks) is not None:
                part = replace(part, block_digests=blocks.final_digests(is_urgent=self.news().is_stopped))
        if copies:
            part = self.pool.fingerprinted(part, may_fail=False).copied(self.memory.take)
        else:
            part = replace(part, ends_training=True)
            self.memory.release()
        self.queue.add(self.parts.queued(part, size))

    def _is_untested_update(self) -> bool:
        """Return whether this worker runs code from `orch update` that has not trained a step yet.

        If training ends in that situation, the job returns to the old code.

        The step count is checked as well as the leader's information, because local ranks above 0 may learn late that
        the update has succeeded. A worker that has trained a step does not continue until the update is done.
        """
        news = self.news()
        return news.is_trying_update and self._steps <= news.rollbacks[-1].step

    def _inherit(self, ended_in: ViewNumber, snapshot: Callable[[], Snapshot]) -> None:
        """Prepare a worker that joined after the last step to write the final checkpoint if the older members die.

        Nothing is queued unless this worker has the whole training state.
        """
        writers = self.agreement.heir(ended_in, self.worker) if self.connection.is_started else None
        if writers is None or (state := snapshot()).owned:
            return
        name = manifests.name_of(self.policy.started_at, state.global_step, ended_in)
        self.queue.heir_of = name, partial(self.agreement.inherits, self.worker)
        self.queue.add(self.parts.queued(*self._final_part_of(writers, state)))

    def _final_part_of(self, writers: Writers, snapshot: Snapshot) -> tuple[Part, int]:
        """Return this member's share of the final checkpoint, and the size of the whole state in bytes.

        This also keeps `snapshot` available for two emergencies. If another member dies, this one can write its share.
        If the store fails, this member can save to a local folder.
        """
        part, size = self.parts.own_part(writers, snapshot, ended_by_script=not self.news().is_stopped)
        is_untagged = self.parts.reserve_untagged_names(writers.view, snapshot, last=True)
        part = replace(part, last=True, is_tagged=not is_untagged)

        def make_copy() -> Part:
            """Build the checkpoint data to write to the job's folder if the store fails.

            Normally that is the whole training state. If optimizer state or table rows are divided among the members,
            it is only this member's share.
            """
            copy_writers = part.writers if snapshot.owned else alone(self.worker, part.writers.view)
            return self.parts.any_part(copy_writers, snapshot, part.save_request, part.manifest)

        self.local_copy.make_part = None if self.local_copy.folder is None else make_copy
        return self._with_takeover(part, snapshot), size

    def _with_takeover(self, part: Part, snapshot: Snapshot) -> Part:
        """Enable the writer thread to write the final checkpoint's files in place of members that die.

        Returns `part`, this member's share of the checkpoint, extended by its backup copies of the table rows or
        optimizer state that other members are expected to write, and by the changed rows of its own blocks.
        """
        bare = replace(snapshot, shards={}, apart=())
        metadata = self.policy.run_metadata

        def make_part(index: int) -> Part:
            """Build the share of the final checkpoint that the dead member number `index` should have written.

            A strategy that compresses gradients may keep state for each shard. The dead member's state of that kind is
            lost, so it is left out.
            """
            dead = replace(part.writers, index=index)
            other = self.parts.any_part(dead, bare, part.save_request, metadata)
            other = replace(other, alone=part.alone, extra=0 if snapshot.owned else None)
            # An event recorded in the writer thread would not wait for the script's work on the device.
            return replace(other, last=True, is_tagged=part.is_tagged, ready=part.ready)

        self.queue.make_final_part = make_part
        part = part.with_increments(lambda table, blocks: snapshot.changes[table].for_final(blocks))
        return replace(part, spare={unit.header[1]: unit for unit in snapshot.spare})
