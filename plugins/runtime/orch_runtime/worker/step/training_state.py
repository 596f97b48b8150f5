"""This worker's training state, and the code that copies it for others or replaces it with a received state.

The notation State(s) means the state at the start of step s, where operations such as evaluations count as steps too.

A worker can receive a state from a member or from a checkpoint. That state is loaded into the script's model and
optimizers when the next batch begins, so that code which the script runs earlier cannot alter it.
`task_runner.py` and `checkpoint_restore.py` obtain such a state, and pass it to :meth:`TrainingState.adopt`.
"""

import logging
from collections.abc import Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from torch import Tensor

from orch_core.contracts.cursor import Cursor, ExchangeKind
from orch_core.contracts.ids import GlobalStep, Shard, Step, WorkerId
from orch_core.contracts.job import JobSpec
from orch_runtime.dataplane.step.barrier import STATE_LOST
from orch_runtime.dataplane.step.gradient_reducer import GradientReducer
from orch_runtime.dataplane.step.step_results import Results
from orch_runtime.dataplane.tensors.buffer_pool import empty, release_free_memory
from orch_runtime.local import local_ranks
from orch_runtime.protocol.worker.lineage import Lineage, number_of
from orch_runtime.protocol.worker.loop_progress import INTERRUPTED
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.checkpoint.storage_format import Stored
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.diagnostics.differing_logs import DifferingLogs
from orch_runtime.worker.diagnostics.reproducibility import Reproducibility
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.servers.owners import Owners
from orch_runtime.worker.state.capture import Captured, Start, capture
from orch_runtime.worker.state.carried_values import CarriedValues
from orch_runtime.worker.state.history import LoopHistory
from orch_runtime.worker.state.leftover_gradients import MISSED
from orch_runtime.worker.state.live_tensors import ContentChanged, LiveTensors
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.state.snapshot import Sink, Snapshot
from orch_runtime.worker.step.comparison_log import ComparisonLog
from orch_runtime.worker.step.curve_recorder import CurveRecorder
from orch_runtime.worker.step.data_position import DataPosition
from orch_runtime.worker.step.incoming_state import IncomingState
from orch_runtime.worker.step.logged_means import EpochLog
from orch_runtime.worker.step.parameter_changes import ParameterChanges
from orch_runtime.worker.step.sparse_updates import SparseUpdates
from orch_runtime.worker.view.control_bridge import ControlBridge

if TYPE_CHECKING:  # only jobs with tables import their support
    from orch_runtime.worker.servers.block_training import BlockTraining

RELEASE_AFTER = 3  # steps; until then a join's last results and the previous view's buffers may be in use
EVALUATED_BEFORE = "a step ran out of memory after an evaluation, whose last bits a repeated job may not reproduce"
DECISION_S = 3.0  # the longest wait for the leader to record that joiners need copies

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class TrainingState:
    """The training state that one worker holds, with the operations that copy and replace it."""

    _spec: JobSpec
    _bridge: ControlBridge
    _stepper: Stepper
    _prepared: Prepared
    _checkpoints: CheckpointWriter
    carried: CarriedValues
    _curves: CurveRecorder
    reducer: GradientReducer = field(init=False)  # this and `owners` exist after StepDriver.start()
    owners: Owners = field(init=False)
    blocks: BlockTraining | None = field(init=False, default=None)  # if the models have partitioned weights

    def __post_init__(self) -> None:
        self.exactness = Reproducibility(self._prepared, lambda: self._bridge.news)
        self.data_position = DataPosition(self._spec.shards)
        self.lineage = Lineage(self._spec.mixed_hardware)
        self.epoch = EpochLog()
        self.sparse_updates = SparseUpdates()
        self.differing_logs = DifferingLogs()
        self.arrival = IncomingState()
        self.resumed_at = GlobalStep(0)  # the global step of the checkpoint that this worker has restored
        self.comparison_log = ComparisonLog(self._bridge, self._checkpoints)
        self.parameter_changes = ParameterChanges(self._prepared)
        self._checkpoints.comparisons.comparable = self.comparable
        self._start: Start | None = None  # what passes change, as of the step's start; None between two batches
        self._newcomer = False  # this worker joined in the middle of an epoch, and has not begun one itself
        self._members: set[WorkerId] = set()
        self._release_in = 0  # steps until free memory is returned to the kernel; 0 if no release is pending
        self._sinks: tuple[Sink, ...] = (self._bridge.feeds, self._checkpoints)

    @property
    def history(self) -> LoopHistory:
        return self.data_position.history

    @property
    def cursor(self) -> Cursor:
        """The position in the data of the current step, or of the next one if no step is running."""
        return self.data_position.history.cursor

    @property
    def global_step(self) -> GlobalStep:
        """The number of training steps completed so far."""
        return self.data_position.history.cursor.global_step(self._stepper.loop.next_step)

    @property
    def end_reason(self) -> str:
        """The reason why training is over, or "" if it is not.

        While gradients are being accumulated locally, training continues until they have been exchanged.
        """
        return "" if self.data_position.history.accumulates else self._stepper.loop.end_reason

    @property
    def may_exchange(self) -> bool:
        """Whether the other members still take part in evaluations and all-gathers.

        After a stop from outside, all scripts run on to their next request for a batch. What they compute until then
        must be right, because the last checkpoint follows that code.
        """
        is_on_way_to_stop = self.end_reason == INTERRUPTED and not self._checkpoints.final.is_stopped
        return not self.end_reason or is_on_way_to_stop

    @property
    def is_joinable(self) -> bool:
        """Whether a joiner could start from this worker's current position in the data.

        That is impossible in three places:

        * Between two steps on the same batch. The joiner would lack what the script has computed since the first step.
        * Inside an epoch whose steps orch cannot predict. Counters in the joiner's script would be wrong.
        * During gradient accumulation. The joiner would lack the gradients that the members have not exchanged yet.
        """
        return self.is_joinable_at(self.cursor)

    def is_joinable_at(self, cursor: Cursor) -> bool:
        history = self.data_position.history
        return not history.accumulates and (cursor.is_epoch_start or not (cursor.trip or history.irregular))

    @property
    def hardware(self) -> int:
        """A number that identifies this worker's kind of CPU and accelerator, or 0 if that is not known yet."""
        announcement = self._bridge.read().status.announcement
        return number_of("" if announcement is None else announcement.hardware)

    @property
    def repeats(self) -> bool:
        """Whether the script is fast-forwarding to the middle of an epoch, after joining or resuming."""
        return self.epoch.is_fast_forwarding and not self.cursor.is_epoch_start

    # ---------------------------------------------------------------- as the script advances

    def leave_batches(self) -> None:
        """Note that the script has ended a loop over batches, and load any training state received in the meantime.

        The values recorded at the start of the last step no longer apply. Until the next batch begins, a snapshot reads
        the current values of the script's models and other objects.
        """
        self.leave_step()
        self.install()
        self._prepared.leftovers.watch()

    def leave_step(self) -> None:
        """Make later snapshots of the training state show the script's objects as they are at that moment.

        Until this call, snapshots show the state from the start of the latest step.
        """
        self._start = None
        self.owners.put_back()
        self.sparse_updates.restore()
        if self.blocks is not None:
            self.blocks.leave_step()

    def move_to(self, cursor: Cursor) -> None:
        """Move to `cursor`, the position at which the script wants to begin its next step."""
        self.leave_step()
        self.epoch.begin_step()
        self._prepared.leftovers.watch()
        self.data_position.move_to(cursor)
        if cursor.is_epoch_start and self._newcomer:
            self._set_newcomer(newcomer=False)

    def install(self) -> None:
        """Load the training state received from a member or a checkpoint into the script's objects, if there is one."""
        if self.arrival.state is not None:
            self.arrival.install(self._prepared)
            self._prepared.leftovers.watch()
        self.arrival.report()

    def begin(self, step: Step, *, sums: bool = True) -> None:
        """Begin `step`, and let joiners and the checkpoint writer copy the training state with which it starts.

        `sums` says whether the step sums gradients. It is false for an evaluation.
        """
        self._prepared.check()
        self._release_memory_after_joins()
        prepared = self._prepared
        self.reducer.open(step, prepared.buffer_tensors(), self.global_step, sums=sums, parameters=prepared.parameters)
        self._start = Start.of(prepared, self.reducer.start_buffers)
        self.parameter_changes.begin_step()
        self.exactness.begin_step()
        snapshot = self.snapshot if self.is_joinable else None
        for sink in self._sinks:
            sink.begin(step, snapshot, self.reducer.results)
        has_unsaved_score = sums and snapshot is not None and bool(self._checkpoints.measures.waits)
        self.parameter_changes.note_score(is_candidate=has_unsaved_score)

    def _release_memory_after_joins(self) -> None:
        """Return free memory to the kernel a few steps after a worker has joined. Call this once per step."""
        if self._bridge.feeds.has_joiners or self._stepper.plan is None:
            self._release_in = RELEASE_AFTER
        elif self._release_in:
            self._release_in -= 1
            if not self._release_in:
                release_free_memory()

    def settle_old_gradients(self) -> None:
        """Free the previous step's gradients before a step's first backward pass, unless the script has used them."""
        assert self._start is not None
        if (cleared := self._prepared.leftovers.settle(self._start.grads)) != self._start.omitted:
            self._start = replace(self._start, omitted=cleared)
        if self._prepared.leftovers.has_missed:
            self.exactness.found = self.exactness.found or MISSED

    def begin_exchange(self, step: Step) -> None:
        """Begin a collective operation without gradients, such as an all-gather.

        Unlike :meth:`begin`, this does not let joiners or the checkpoint writer copy the training state.
        """
        self.reducer.open(step, sums=False)
        for sink in self._sinks:
            sink.begin(step, None, self.reducer.results)

    @property
    def wants_results(self) -> bool:
        """Whether the current step's results must be kept for a joiner."""
        return any(sink.wants_results for sink in self._sinks)

    def push_results(self) -> None:
        """Pass the finished step's results, such as its summed gradients, to the joiners.

        Do nothing if none has asked for them. The results are moved to the CPU first, because they stay in memory
        throughout the next step, when the device may have no room for them.
        """
        if self.reducer.results is not None:
            self.reducer.decision = self.reducer.results = results = _on_host(self.reducer.results)
            for sink in self._sinks:
                sink.push(results)

    def report_evaluated(self, values: Mapping[str, float]) -> None:
        """Report metrics of the current weights, such as a validation loss, for the job's status and its plots."""
        self._bridge.evaluated(values, self.global_step)
        if not self.repeats:
            self._curves.evaluation(self.global_step, values)

    def record_evaluation(self, evaluated: Mapping[str, float]) -> None:
        """Record the means of an evaluation for display, for joiners and for choosing the best checkpoint."""
        self.report_evaluated(evaluated)
        self.epoch.remember(evaluated)
        self._checkpoints.measures.evaluate(evaluated)
        self._checkpoints.add_metrics(self.global_step)

    def enter_view(self, plan: Plan, lost: Sequence[Shard]) -> None:
        """Adapt the training state to a new view.

        `lost` lists the shards whose own state, such as compression residuals, was lost with a dead worker.
        """
        self.lineage.start(self.hardware)
        before = self._members
        self._members = {*plan.view.workers}
        if before and self._members - before:  # the others had more shards meanwhile, and buffers of other sizes
            self._release_in = RELEASE_AFTER
        if plan.donor != plan.me:
            self.arrival.drop_remarks()
        self._checkpoints.enter_view(plan, is_mean=self.reducer.strategy.is_mean)
        self.owners.enter(plan)
        if self._stepper.shards != self.reducer.shards:  # training restarts with another count than the first time
            self.reshard()
        if lost:
            self.reducer.restart_strategy(lost)

    @property
    def prints_for_all(self) -> bool:
        """Whether this process prints the warnings that concern all members alike."""
        plan = self._stepper.plan
        return (plan is None or plan.me == plan.view.workers[0]) and not local_ranks.current().rank

    def report_restarted(self, names: Sequence[str]) -> None:
        """Warn that some state of the gradient synchronization, such as compression residuals, was reset to zeros.

        This happens when gradients are grouped into new buckets in order to leave out frozen parameters. `names` lists
        the state that was reset. Only one member prints the warning.
        """
        if names and self.prints_for_all:
            result_warnings.warn(
                f"the gradient buckets now cover other parameters, because frozen ones are left out; the state "
                f"{', '.join(map(repr, names))} of --sync {self.reducer.name} restarts from zeros at step "
                f"{self.global_step}"
            )

    def reshard(self) -> None:
        """Split batches into the newly agreed number of shards from the next step on.

        State that is kept per shard, such as compression residuals, is lost.
        """
        shards = self._stepper.shards
        lost = self.reducer.has_shard_state
        self.reducer.reshard(shards)
        self.carried.reshard(shards)
        self.data_position.reshard(shards, self.global_step)
        logger.info(
            "event=cut-anew step=%d shards=%d strategy_state_lost=%s", self._stepper.loop.next_step, shards, lost
        )

    def reshard_open_step(self) -> None:
        """Like :meth:`reshard`, but for a step whose number of shards had already been settled."""
        if self.global_step in dict(self.history.cuts) and not self.reducer.strategy.is_mean:
            # Lost in a resharding that the history no longer shows.
            self.exactness.why = self.exactness.why or STATE_LOST
        self.reshard()

    def fall_back(self) -> None:
        """Split the current batch into more, smaller shards, because a pass has run out of memory.

        New workers then receive this worker's training state, and repeat the step with the smaller shards.
        """
        before = None if self.reducer.decision is None else self.reducer.decision.parts[0].cursor
        if before is not None and before.kind is ExchangeKind.EVALUATION:  # `--shards` would give it the new count
            self.exactness.why = self.exactness.why or EVALUATED_BEFORE
        self.reshard_open_step()
        self._bridge.tell_now(cursor=self.cursor, activity="keeps the state for a new worker, which repeats this step")

    # ---------------------------------------------------------------- copies of the state

    def capture(self) -> Captured:
        """Return the state of the script's models, optimizers and other registered objects.

        During a step, this is their state at the start of that step.

        If a state has arrived and is not installed yet, that state is returned instead.
        """
        if (state := self.arrival.state) is not None:  # pass on what has arrived
            self.arrival.check()
            return Captured(state.header, list(state.tensors), [])
        return capture(self._prepared, self._start or Start.of(self._prepared), self.owners.names)

    def comparable(self, *, with_found: bool = True) -> Captured:
        """Return the training state in the form in which the members compare it.

        Gradients that the previous step has left in `.grad` are excluded. A member keeps them only if its script uses
        them, so they may differ between members. For `with_found`, see :func:`capture`; digests do not depend on it.
        """
        if self.arrival.state is not None:
            return self.capture()
        start = self._start or Start.of(self._prepared)
        start = replace(start, grads=[None] * len(start.grads), omitted=(), habit="")
        return capture(self._prepared, start, self.owners.names, with_found=with_found)

    def snapshot(self, cursor: Cursor | None = None) -> Snapshot:
        """Return the whole training state at the start of the current or next step, for a joiner or a checkpoint.

        `cursor` overrides the position in the data.
        """
        history = self.history.at(cursor or self.cursor)
        totals, evaluations = self.epoch.logged(history.cursor)
        reducer = self.reducer
        shards_with_state = reducer.state_shards if reducer.has_shard_state else ()
        return Snapshot(
            step=self._stepper.loop.next_step,
            history=history,
            cut_order=self._stepper.resharding_number,
            saves=self._checkpoints.followed,
            decision=reducer.decision,
            end_reason=self._stepper.loop.end_reason,
            inexact=self.exactness.why,
            totals=totals,
            heads=evaluations,
            state=self.capture().blob(),
            strategy=reducer.export_state(),
            shards={shard: reducer.export_shard(shard) for shard in shards_with_state},
            owned=self.owners.names,
            apart=self.owners.to_write(),
            origins=self._checkpoints.origins,
            stamp=self.lineage.stamp,
            versions={} if self.blocks is None else self.blocks.owners.versions,
            agreed_at=None if self.blocks is None else self.comparison_log.last_agreement,
            changes={} if self.blocks is None else self.blocks.owners.changes,
            spare=self.owners.spare(),
            earlier_totals=self.epoch.earlier_totals(history.cursor),
            first_rates=self.epoch.first_rates if history.cursor.epoch == self.epoch.number else (),
        )

    # ---------------------------------------------------------------- replacing the state

    def adopt(self, snapshot: Snapshot, stored: Stored | None = None) -> None:
        """Make `snapshot` this worker's training state, but do not load its tensors into the script's objects yet.

        `stored` is the checkpoint from which the snapshot was read, or None if a member has sent it.
        """
        history = snapshot.history
        self.data_position.adopt(history)
        self.arrival = IncomingState(snapshot.state, history.training, check=partial(self._check_live, snapshot.live))
        self._release_in = RELEASE_AFTER
        self.comparison_log.start_from(snapshot)
        # A checkpoint has the optimizer state of all owners, whereas a member's snapshot has none of it.
        self.owners.have(snapshot.step, everything=stored is not None)
        if self.blocks is not None:
            self.blocks.owners.adopt(snapshot.step, snapshot.versions, None if stored is None else stored.blocks)
        if history.cursor.shards != self.reducer.shards:
            self.reducer.reshard(history.cursor.shards)
            self.carried.reshard(history.cursor.shards)
        self.reducer.import_state(snapshot.strategy)
        self._checkpoints.adopt(snapshot.saves, snapshot.origins, snapshot.global_step)
        # A member that is one step behind may ask this worker for the previous step's reports, but not for its sums.
        self.reducer.decision = snapshot.decision
        self.reducer.results = None
        barrier = () if snapshot.decision is None else snapshot.decision.stamps
        self.lineage.receive(snapshot.stamp, self.hardware, snapshot.step, barrier)
        self.exactness.why = self.exactness.why or snapshot.inexact
        self.epoch.take(snapshot.totals, snapshot.heads, snapshot.earlier_totals)
        self.epoch.first_rates = snapshot.first_rates
        self._set_newcomer(newcomer=not history.cursor.is_epoch_start)

    def _check_live(self, live: LiveTensors) -> None:
        """Exit if the script has changed one of the frozen weights in `live`.

        This joiner already had those weights, so its received state only refers to the script's tensors. A change
        therefore corrupts that state. The leader is told first, so that later joiners copy such weights instead.
        """
        try:
            live.check([*self._prepared.model.values()] if live.tensors else ())
        except ContentChanged as error:
            self._bridge.tell_now(writes_frozen=True)
            self._bridge.own_tensors.must_copy.wait(DECISION_S)
            self._bridge.give_way(str(error))

    def _set_newcomer(self, *, newcomer: bool) -> None:
        """Record and report whether this worker has joined in the middle of the current epoch."""
        self._newcomer = newcomer
        self._bridge.tell_now(newcomer=newcomer)


def _on_host(results: Results) -> Results:
    """Return a copy of a step's results in host memory, for sending to other workers.

    The copy has the sums that the members have exchanged. Its `gradients` field is empty, because the receivers do not
    need it.
    """

    def moved(tensor: Tensor) -> Tensor:
        return tensor if tensor.is_cpu else empty(tensor.shape, tensor.dtype).copy_(tensor)

    rounds = {
        key: moved(result) if isinstance(result, Tensor) else tuple(map(moved, result))
        for key, result in results.rounds.items()
    }
    return replace(results, gradients=(), rounds=rounds)
