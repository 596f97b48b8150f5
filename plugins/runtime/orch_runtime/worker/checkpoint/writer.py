"""A worker's entry point for checkpoints. It writes the worker's share (*part*) of each while training continues.

::

    script's thread   open() ... start(names) ... save_vote(), decide(), begin(step) in every step ... close()
    writer thread     opens the store; writes one part after the other

The script waits only while the part's tensors are copied. Frozen tensors that have not changed need no copy
(`PoolWriter`), and neither do the unchanged rows of tables (`BaseWriter`). Store errors are reported to the leader, and
training continues without the checkpoint. Requests for checkpoints are numbered, and an argument called `save_request`
is always such a number.

`CheckpointWriter` itself writes the checkpoints during training. Its attributes handle the other cases:

* `final` writes the checkpoint at the end of the job.
* `lone` saves the whole state when one worker must exit and no other worker will keep the state.
* `joint` saves together with the other members when the job fails and no worker has the whole state.
* `reader` loads checkpoints.

They rely on these classes:

* `SaveSchedule` decides when to save, and `PartBuilder` selects what this worker writes.
* `WriteQueue` passes that data to the writer thread, which `PartWriter` runs.
* `StoreConnection` opens the store, and `LocalCopy` saves to the job's folder if the store fails at the end.
* `ComparisonRecord` remembers when the members last found their states equal.
* `Annotations` records how the run began, and queues other small writes.
* `CheckpointReporter` tells the leader the results.

If a worker has several processes, all of them make the same calls. They wait for each other in `open`, `start` and
`reader.read`.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Unpack, cast

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import Step, ViewNumber, WorkerId
from orch_runtime.checkpoints import starts
from orch_runtime.dataplane.step.step_results import Results
from orch_runtime.local import local_ranks
from orch_runtime.protocol.checkpoint.manifest_types import RunMetadata, ScriptEntries
from orch_runtime.protocol.checkpoint.part_writers import News, SaveAgreement, Writers
from orch_runtime.protocol.checkpoint.records import Start
from orch_runtime.protocol.checkpoint.retention import Rule
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.checkpoint import doubt_marks, stored_blocks
from orch_runtime.worker.checkpoint.annotations import Annotations
from orch_runtime.worker.checkpoint.checkpoint_part import Part
from orch_runtime.worker.checkpoint.comparison_record import ComparisonRecord
from orch_runtime.worker.checkpoint.copy_memory import CopyMemory
from orch_runtime.worker.checkpoint.final_checkpoint import FinalCheckpoint
from orch_runtime.worker.checkpoint.joint_save import JointSave
from orch_runtime.worker.checkpoint.local_copy import LocalCopy
from orch_runtime.worker.checkpoint.local_layout import LocalLayout
from orch_runtime.worker.checkpoint.logged_metrics import LoggedMetrics
from orch_runtime.worker.checkpoint.lone_save import LoneSave
from orch_runtime.worker.checkpoint.other_places import NOWHERE, OtherPlaces
from orch_runtime.worker.checkpoint.part_builder import PartBuilder
from orch_runtime.worker.checkpoint.part_writer import PartWriter
from orch_runtime.worker.checkpoint.pool_writer import PoolWriter
from orch_runtime.worker.checkpoint.reader import CheckpointReader
from orch_runtime.worker.checkpoint.reporter import CheckpointReporter, ReadUnwritten, UpdateStatus
from orch_runtime.worker.checkpoint.retention_policy import RetentionPolicy
from orch_runtime.worker.checkpoint.save_schedule import SaveSchedule
from orch_runtime.worker.checkpoint.store_connection import StoreConnection
from orch_runtime.worker.checkpoint.write_queue import WriteQueue
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.state.snapshot import Snapshot

HASHED_LATE_BYTES = 1 << 30  # about a second of hashing, which a worker can afford before it exits

logger = logging.getLogger(__name__)


class CheckpointWriter:
    """A worker's interface for saving and loading checkpoints.

    It receives the training state through the interface :class:`orch_runtime.worker.state.snapshot.Sink`. Normally only
    the script's thread calls its methods. After a script has raised an exception, the threads that save the state call
    them, too.

    Args:
        open_store: Opens the checkpoint store. None if the job has none.
        policy: When to write checkpoints, and which to keep.
        update_status: Updates the status that this worker sends to the leader.
        news: Returns the latest information from the leader.
        before_part: Called by the writer thread before it writes a part.
        read_unwritten: Returns the newest save that another local rank has failed to write, and the reason.
        worker: The id of this worker.
        elsewhere: The places that have checkpoints of the job apart from its store.
    """

    wants_results = False

    def __init__(
        self,
        open_store: Callable[[], CheckpointStore] | None = None,
        policy: RetentionPolicy | None = None,
        update_status: UpdateStatus = lambda **_: None,
        news: Callable[[], News] = News,
        before_part: Callable[[], None] = lambda: None,
        read_unwritten: ReadUnwritten = lambda: None,
        worker: WorkerId = WorkerId(""),
        elsewhere: OtherPlaces = NOWHERE,
    ) -> None:
        self._ranks = local_ranks.current()
        self._news = news
        self._elsewhere = elsewhere
        policy = policy or RetentionPolicy(cast("RunMetadata", {}), Rule())  # without a store, no manifest is written
        self._policy = policy
        self.measures = LoggedMetrics(policy.keep.best)
        self.origins: tuple[str, ...] = ()  # see Snapshot
        changed = threading.Condition()
        self._connection = StoreConnection(
            open_store, changed, one_host=policy.one_host, is_shared=elsewhere.folder_of_copies is not None
        )
        self._queue = WriteQueue(changed)
        self._agreement = SaveAgreement()
        self._memory = CopyMemory()
        self._schedule = SaveSchedule(policy)
        self._reporter = CheckpointReporter(update_status, read_unwritten)
        self.reader = CheckpointReader(self._connection, policy, news, self._ranks, elsewhere)
        self._pool = PoolWriter(self._reporter.warn)
        self._writer = PartWriter(
            self._connection,
            self._queue,
            self._schedule,
            self._reporter,
            policy,
            news,
            self._start_record,
            self._pool,
            before_part,
            lambda: self.comparisons.agreed_with_peers_at,
        )
        self._annotations = Annotations(self._writer, self._queue, self._reporter.warn, self.measures, news)
        local_copy = LocalCopy(
            elsewhere.folder_of_copies, self._queue, self._annotations, self._ranks, news, self._reporter.warn
        )
        self.comparisons = ComparisonRecord(self._annotations)
        self.parts = PartBuilder(policy, self._agreement, self.measures, news)
        self.final = FinalCheckpoint(
            self._connection,
            self._queue,
            self.parts,
            self.comparisons,
            local_copy,
            policy,
            news,
            self._agreement,
            self._pool,
            self._memory,
            worker,
        )
        self.lone = LoneSave(
            self._connection, self._queue, self.parts, self.comparisons, local_copy, policy, news, self.final
        )
        self.joint = JointSave(
            self._connection,
            self.comparisons,
            policy,
            news,
            self.final,
            lambda name: update_status(saved=(name, self.followed)),
        )
        self._connection.on_reopened = lambda store_id: update_status(reopened_store=store_id)
        self._connection.on_warning = self._reporter.warn
        self._has_observed = False
        self._has_prehashed = False
        self.paused_s = 0.0  # the total time for which copies of the state have held up training
        self.begun = 0  # saves during training for which this process has queued its part, if it has one
        self.copied = 0  # `followed` at the last point at which the state could be saved
        self.is_pending = False  # a checkpoint has been agreed on since that point
        self.is_interrupted = False  # a stop that the script has not asked for has ended its loop over batches early

    def open(self, is_starting: Callable[[], bool] = lambda: False) -> int:
        """Start the writer thread, which opens the checkpoint store. Return the store's id, or 0 if it is unusable.

        Members that use the same store get the same id.

        The callback `is_starting` returns True while no worker of the job is training yet. During that time, this
        method raises ConfigurationError if the store denies access to this host.
        """
        if not self._connection.is_configured:
            return 0
        self._writer.start()
        store_id = self._connection.agreed_id(self._ranks)
        if (why := self._connection.refusal) and is_starting():
            raise ConfigurationError(self._elsewhere.explain_refusal(why))
        return store_id

    def start(self, names: Sequence[str], prepared: Prepared | None = None, **script: Unpack[ScriptEntries]) -> None:
        """Record what all checkpoints need: the names of the models' tensors, and metadata about the script.

        `names` must be in the order of the training state, which begins with the models' tensors.

        `prepared` has the script's models and optimizers. It is required if a model may be split among several
        processes. Raises ConfigurationError if a checkpoint cannot represent the way it is split.
        """
        layout = None
        if prepared is not None and self._ranks.size > 1 and self._connection.is_configured:
            layout = LocalLayout.agreed(self._ranks, dict(zip(prepared.names, prepared.parameters, strict=True)))
        if prepared is not None:
            script.update(stored_blocks.manifest_entries(prepared))
        self.parts.start(names, script, layout)

    def close(self, at_most_s: float = math.inf) -> None:
        """Wait until all queued checkpoint data is written, and stop the background thread.

        If the store stalls or `at_most_s` seconds pass, give up the remaining data.
        """
        self._writer.close(at_most_s)

    def when_saved(self, callback: Callable[[str], None]) -> None:
        """Have the writer thread call `callback` with the name of each checkpoint that it completes."""
        self._reporter.on_saved = callback

    def put_in_doubt(self, after_step: int, last_view: ViewNumber) -> None:
        """Mark checkpoints as possibly corrupted, because the members' states differ, so that no job resumes from them.

        This applies to the run's checkpoints after step `after_step` that were written in view `last_view` or earlier.
        The call waits only a few seconds for the store, so as not to delay the report to the leader. If marking fails,
        the user gets a warning.
        """
        store = self._connection.store
        if store is not None and not self._ranks.rank:
            doubt_marks.put(store, self._policy.run_id, after_step, last_view, self._reporter.warn)

    # ---------------------------------------------------------------- agreeing on a checkpoint

    @property
    def followed(self) -> int:
        """The number of the latest request for a checkpoint that all members have agreed to carry out.

        A job numbers these requests in ascending order.
        """
        return self._agreement.followed

    @property
    def has_missed(self) -> bool:
        """Whether this member requests a new checkpoint to replace one that has failed."""
        return self._schedule.has_missed

    def adopt(self, followed: int, origins: tuple[str, ...] = (), steps: int = 0) -> None:
        """Set the checkpoint counters to match a training state that this worker has just received or loaded.

        `steps` is the number of steps that the state has completed. `followed` is the sequence number of the last
        checkpoint request that the members accepted. `origins` names the checkpoints from which training has been
        resumed so far.
        """
        self._agreement.followed = followed
        self.origins = origins
        self._schedule.saved_steps = steps

    def enter_view(self, plan: Plan, *, is_mean: bool = False) -> None:
        """Record the members of a new view, which determine this member's share of the following checkpoints.

        `is_mean` is true if gradients are simply averaged, so that there is no per-shard state to save.
        """
        self.parts.enter_view(is_mean=is_mean)
        self._schedule.view = plan.view.number
        self.comparisons.enter_view(plan)
        if self._connection.is_started:
            self._agreement.enter(plan)
            self._annotations.enter_view(plan, self._ranks.rank)

    def save_vote(
        self,
        requested: int,
        steps: int = 0,
        *,
        evaluates: bool = False,
        ends_epoch: bool = False,
        awaits_epoch: bool = False,
        replaces_missed: bool = False,
    ) -> int:
        """Return this member's vote on saving: the number of the newest checkpoint request that it would accept now.

        The members exchange their votes at the end of each step, and the lowest number wins. If the weights have a new
        best score, this method first waits until the previous checkpoint has been written.

        Args:
            requested: The number of the leader's newest request.
            steps: The number of global steps that will be done after this step.
            evaluates: True if an evaluation is ending, so that the weights may turn out to be the best.
            ends_epoch: True if the script's code between two epochs runs next. If saving is cheap, the state is saved
                first, so that an error in that code loses no training.
            awaits_epoch: True if no state can be saved before the next epoch starts. If saving is cheap, the state is
                saved at that point, because a stopped job would resume there.
            replaces_missed: True if, in the previous step, a member asked for a checkpoint to replace a failed one.
        """
        if self.measures.new_best is not None:  # no later checkpoint could make up for this one
            members = self._news().living
            self._queue.wait_until_empty(lambda: self._news().living == members)
        if self._schedule.is_near(steps) and self._queue.is_free:
            self._memory.prepare()
        if self._ranks.rank:  # rank 0 decides, since it may be the only one that logs; the others can only refuse
            return self._agreement.save_vote(requested, free=self._queue.is_free, wants=True)
        expects_score = self.measures.waits or (ends_epoch and self.measures.after_epochs)
        keeps_best = self._policy.keep.best is not None
        may_be_best = expects_score or (evaluates and keeps_best and self.parts.newest_at(steps) is None)
        is_due = replaces_missed or self._schedule.is_due(steps, ends_epoch=ends_epoch, awaits_epoch=awaits_epoch)
        wants = is_due or may_be_best
        if not wants and requested <= self.followed:
            return self.followed
        can_copy = self._queue.is_free and (self._schedule.can_afford_copy() or may_be_best)
        return self._agreement.save_vote(requested, free=can_copy and not self._news().is_trying_update, wants=wants)

    def decide(
        self, save_request: int, ended_in: ViewNumber, steps: int = 0, evaluated: Mapping[str, float] | None = None
    ) -> None:
        """Record whether the members voted for a checkpoint in the step that was just applied.

        Args:
            save_request: The result of the vote: the lowest checkpoint request number that any member voted for.
            ended_in: The view in which the members voted.
            steps: The number of global steps that are done.
            evaluated: The metrics if the step was an evaluation, and otherwise None.
        """
        self.final.note_barrier(steps)
        if evaluated is not None and self._policy.keep.best is not None and not self.measures.decides(evaluated):
            # All members offered to save, but the evaluation lacks the --keep-best metric.
            save_request = self.followed
        if save_request > self.followed:
            self.is_pending = True
            self._schedule.accepted(steps, ended_in)
            if self._connection.is_configured and not self._connection.store_id:
                self._reporter.unsaved(save_request, self._connection.error)
        self._agreement.decide(save_request, ended_in)
        self._annotations.record_run()

    def _start_record(self) -> Start:
        rollbacks = self._news().rollbacks
        return replace(
            starts.start_of(self._policy.run_id, self._policy.run_metadata, self.origins),
            generation=rollbacks[-1].generation if rollbacks else 0,
            returns=tuple((rollback.step, rollback.view) for rollback in rollbacks),
        )

    # ---------------------------------------------------------------- checkpoints during training

    def begin(self, step: Step, snapshot: Callable[[], Snapshot] | None, results: Results | None) -> None:
        """Start saving a checkpoint if the members have agreed to take one. Call this at the start of each step.

        This member's share of the training state is copied, and is then written in the background.
        """
        self._annotations.record_run()
        if snapshot is None:
            return
        self._schedule.clear_pending()
        self.copied = self.followed
        self.is_pending = False
        if (writers := self._agreement.take()) is not None:
            began = time.perf_counter()
            self._copy_and_queue(writers, snapshot())
            self.paused_s += time.perf_counter() - began
            self.begun += 1
        if not self._has_observed and self._connection.store_id:
            self._has_observed = True
            whole = self.parts.whole(snapshot(), self._schedule.view)
            self._pool.observe([whole.tensors[key] for key in whole.pooled])
        if not self._has_prehashed and self._schedule.saved_steps and self._connection.store_id:
            self._has_prehashed = True
            self._hash_in_advance(self.parts.whole(snapshot(), self._schedule.view))

    def _hash_in_advance(self, whole: Part) -> None:
        """Hash all frozen tensors in the background, unless they are small enough to be hashed quickly at exit.

        This worker may later have to save the whole state, or a dead member's share. It then needs each tensor's
        SHA-256 to find the copies that other members have already stored.
        """
        pooled = [whole.tensors[key] for key in whole.pooled]
        if sum(tensor.nbytes for tensor in pooled) > HASHED_LATE_BYTES:
            self._queue.add_optional(partial(self._pool.learn, tensor, whole.ready) for tensor in pooled)

    def save_scored(self, save_request: int, ended_in: ViewNumber, snapshot: Snapshot) -> None:
        """Save the state with which a step began, because that state has a ``--keep-best`` score.

        This is needed if the score was logged after the members' previous vote on saving, or if the store was busy at
        that time. Call it after the members have voted to save in this step, and before anything changes the state.
        """
        self.decide(save_request, ended_in, snapshot.global_step)
        self.begin(snapshot.step, lambda: replace(snapshot, saves=save_request), None)

    def note_hashed(self, took_s: float) -> None:
        """Record that training has also paused for `took_s` seconds to compare the tables of the newest checkpoint."""
        self.paused_s += took_s
        self._schedule.hashed(took_s)

    @property
    def is_writing(self) -> bool:
        """Whether this process still has checkpoint data that is queued or being written."""
        return bool(len(self._queue))

    @property
    def writing_s(self) -> float:
        """The total processor time that writing has taken in the background."""
        return self._writer.cpu_s

    def push(self, results: Results) -> None:
        pass

    def add_metrics(self, steps: int) -> None:
        """Add newly logged metrics to the newest checkpoint, if it holds the state after `steps` global steps.

        For example, the checkpoint at the end of an epoch is taken before that epoch's evaluation.

        The evaluation after an interrupted epoch does not count for ``--keep-best``. An undisturbed job never scores
        those weights, so they must not displace its best ones.
        """
        if self.is_interrupted and self._policy.keep.best is not None:
            return
        if (part := self.parts.newest_at(steps)) is None:
            return
        values = self.measures.take()
        if part.is_first:
            self._annotations.amend(part.name, values)

    def _copy_and_queue(self, writers: Writers, snapshot: Snapshot) -> None:
        began = time.monotonic()
        part, size = self.parts.own_part(writers, snapshot)
        part = replace(part, is_tagged=not self.parts.reserve_untagged_names(writers.view, snapshot))
        if not part.writers.has_part:
            self._memory.release()
            return
        if earlier := self._queue.current_name():  # its copy still occupies memory
            self._reporter.failed(part, f"its disk has hung since it began to write {earlier}")
            return
        may_fail = self._policy.keep.best is None  # no later checkpoint could make up for the best one
        part = part.with_increments(lambda table, blocks: snapshot.changes[table].take(blocks, may_fail=may_fail))
        part = self._pool.fingerprinted(part, may_fail=may_fail).copied(self._memory.take)
        took = time.monotonic() - began
        self._schedule.copied(began, took)
        logger.info("event=checkpoint-copied name=%s ms=%.1f tensors=%d", part.name, 1000 * took, len(part.tensors))
        self._queue.add(self.parts.queued(part, size, took))
        self.comparisons.note_queued(part, writers)
