"""The end of a step on a worker: reporting to the other members, and applying the step's results.

The members exchange their reports in a barrier that follows the gradient reduction.

The results come from this view's reduction and barrier, from a member that has already applied the step, or, on a
joiner, from the member that it catches up with. Their effect is the same in all three cases.
"""

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

import msgspec

from orch_core import failpoints, telemetry
from orch_core.contracts.cursor import Cursor, ExchangeKind, Resharding, planned_resharding
from orch_core.contracts.errors import LoopError, ViewBroken
from orch_core.contracts.ids import Shard, ViewNumber
from orch_core.contracts.job import JobSpec
from orch_runtime.dataplane.step.barrier import BarrierPart
from orch_runtime.dataplane.step.step_results import Decision, Results, means_of
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.local import local_ranks
from orch_runtime.protocol.worker.stepper import REHEARSAL_SHARD, Stepper
from orch_runtime.protocol.worker.stepper_tasks import Fetch, Pass, Reduce
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.diagnostics.divergence_messages import StatesDiffer, describe_mismatch
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.sharded.local_agreement import combined_checksum
from orch_runtime.worker.state.leftover_gradients import MISSED
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step import state_transfers
from orch_runtime.worker.step.alignment import Alignment
from orch_runtime.worker.step.data_comparison import DataComparison
from orch_runtime.worker.step.gradient_collection import GradientCollection
from orch_runtime.worker.step.logged_means import LoggedMeans
from orch_runtime.worker.step.member_links import MemberLinks
from orch_runtime.worker.step.slow_exchange import SlowExchange
from orch_runtime.worker.step.state_comparison import StateComparison
from orch_runtime.worker.step.step_guard import ORDINARY, Locate, OpenedStep, Ruling, StepGuard
from orch_runtime.worker.step.training_state import TrainingState
from orch_runtime.worker.view.control_bridge import ControlBridge

VALUES = (0, 0)  # the key of the new parameter values in the results of an update

logger = logging.getLogger(__name__)


class StepWork(msgspec.Struct):
    """This worker's bookkeeping for one training step or evaluation. It is replaced when the next one begins."""

    ends_epoch: bool = False  # the epoch ends with this batch
    members_cursor: Cursor | None = None  # the members' cursor, if their results have already arrived
    before: Cursor | None = None  # the cursor to return to after a protocol step without gradients
    evaluated: Mapping[str, float] = {}  # the means, if it was an evaluation
    payload: str = ""  # the string that this worker sends in a gather
    found: list[str] = []  # the findings of its stream readers, which are sent to all members
    gathered: Sequence[str] = ()  # the payload or findings of every member
    outcomes: dict[Shard, bytes] = {}  # of its own passes; in the end, those of all shards
    task: Pass | None = None  # the newest pass
    began: float = 0.0  # when that pass began, by time.perf_counter()
    data_checksum: int = 0  # a checksum of part of shard 0's data, if this worker has read that shard
    rehearsed: bool = False  # shard 0 was read in a joiner's trial pass
    locate: Locate = lambda shard: ((), "no samples")  # for the guard
    micro_batches: int = 1  # how many micro-batches each pass's gradient sums up, including those of earlier steps
    is_local: bool = False  # the step exchanges no gradients
    passes: int = 0
    bytes_sent: int = 0
    waits: list[tuple[int, int]] = []  # waits for members, by time.perf_counter_ns()
    passes_s: float = 0.0  # the total duration of the finished passes

    def count_traffic(self, group: PeerGroup | None, sent_before: int) -> int:
        """Add the bytes sent and the time spent waiting for other members to this step's statistics.

        `group` holds the links to those members, and `sent_before` is an earlier value of its `bytes_sent` counter.
        Returns the number of bytes sent since then.
        """
        if group is None:
            return 0
        self.bytes_sent += (sent := group.bytes_sent - sent_before)
        self.waits += group.take_waits()
        return sent

    def record_data_checksum(self, data_checksum: int) -> None:
        """Record the checksum of the current pass's data, if the pass is over shard 0.

        Only that shard matters, because a joiner computes it as a test and compares its data with the members' data.
        """
        assert self.task is not None
        if self.task.shard == REHEARSAL_SHARD:
            self.data_checksum = data_checksum
            self.rehearsed = self.task.rehearsal


@dataclass(eq=False, repr=False)
class StepEnd:
    """The part of a worker that reports to the other members at the end of a step, and applies its results.

    The methods' `work` argument is this worker's bookkeeping for the current step.
    """

    _spec: JobSpec
    _bridge: ControlBridge
    _stepper: Stepper
    _prepared: Prepared
    _gradients: GradientCollection
    _state: TrainingState
    _links: MemberLinks
    _checkpoints: CheckpointWriter
    _guard: StepGuard

    def __post_init__(self) -> None:
        self.comparison = StateComparison(self._spec, self._bridge, self._prepared, self._state, self._checkpoints)
        self._data_comparison = DataComparison(self._state.data_position)
        self.slow_exchange = SlowExchange(self._state.reducer)
        self.alignment = Alignment(
            self._spec.check_every, self._prepared, self._state, self._links, self._checkpoints, self.comparison
        )
        self.had_gradient = False  # whether any shard of the newest training step had a gradient
        self._replaces_missed_save = False  # a member has asked for a checkpoint in place of a missed one

    # ---------------------------------------------------------------- around the reduction

    @property
    def view(self) -> ViewNumber:
        """The number of the current view."""
        assert self._stepper.plan is not None
        return self._stepper.plan.view.number

    def barrier_report(self, work: StepWork, *, stop: bool) -> BarrierPart:
        """Build the report that this member sends to all others at the end of a step.

        `stop` means that the script has called ``run.stop()``.

        On mixed hardware, some steps only copy one member's state to all others. In such a step, this method performs
        the copy first, and raises ViewBroken if the view ends meanwhile.
        """
        stepper = self._stepper
        state = self._state
        plan = self._stepper.plan
        assert plan is not None
        kind = state.cursor.kind
        irregular = state.history.irregular
        if kind is ExchangeKind.ALIGNMENT:  # an alignment decides nothing about stopping, resharding or saving
            digests = self.alignment.copy(plan, stepper.loop.next_step)
            saves = self._checkpoints.followed
            stamp = state.lineage.stamp
            return BarrierPart(
                digests=digests, cursor=state.cursor, pass_us=stepper.work.cost, saves=saves, stamp=stamp
            )
        is_step = kind is ExchangeKind.STEP
        is_survey = kind is ExchangeKind.SURVEY
        if is_step:
            self.slow_exchange.begin(work.passes_s)
        may_save = stepper.requests.update_hold is None and not (self._guard.holds_checkpoints or state.lineage.drifts)
        is_scored = is_step and may_save and state.parameter_changes.has_scored_weights
        stop = stop or (state.blocks is not None and bool(state.blocks.owners.why_too_large))
        votes_to_end = stepper.requests.votes_to_end(stepper.loop.next_step, wanted=stop)
        interrupts = stepper.requests.interrupts(stepper.loop.next_step, wanted=stop)
        digests = self.comparison.digests(plan) if is_step else None
        return BarrierPart(
            outcomes=dict(work.outcomes) if is_step or kind is ExchangeKind.EVALUATION else {},  # others reuse `work`
            is_scored=is_scored,
            missed_save=self._checkpoints.has_missed,
            stop=votes_to_end and not is_survey,  # a script expects a step in each epoch
            interrupts=interrupts,
            digests=digests,
            rewritten=self.comparison.rewritten(digests),
            logged_outside=state.differing_logs.uncompared if is_step else {},
            compares=is_scored or ((is_step or state.lineage.drifts) and self.comparison.requests),
            stamp=state.lineage.stamp,
            cursor=state.cursor,
            slow_exchange=self.slow_exchange.report,
            resharding=stepper.requests.resharding,
            pass_us=stepper.work.cost,
            data_checksum=work.data_checksum,
            data_probe=self._data_comparison.report(plan),
            gradient_checksum=state.exactness.gradient_checksum,
            inexact=state.exactness.found,
            leftovers=self._prepared.leftovers.report if is_step else "",
            payload="\n".join(work.found) if is_step or is_survey else work.payload,
            saves=self._checkpoints.save_vote(
                stepper.requests.save,
                state.global_step + is_step,
                evaluates=kind is ExchangeKind.EVALUATION,
                ends_epoch=is_step and work.ends_epoch and not irregular,
                awaits_epoch=irregular,
                replaces_missed=self._replaces_missed_save,
            ),
        )

    def push_to_holders(self, task: Reduce) -> Callable[[BarrierPart], BarrierPart] | None:
        """Return a function that sends the gradients of a table's rows to the members that hold those rows.

        The same goes for any other weights that are divided among members. Returns None if the model has no such
        weights, or if the current operation is not a training step.
        """
        blocks = self._state.blocks
        if blocks is None or self._state.cursor.kind is not ExchangeKind.STEP:
            return None
        return partial(blocks.push, task, self._links.group)

    def before_barrier(self) -> None:
        """Record that this member has all summed gradients, before the members exchange their end-of-step reports.

        If each member's optimizer updates only some parameters, an extra step distributes the new values. In such a
        step, this method exchanges those values first.

        Raises ViewBroken if the view has ended, which keeps this member from sending its report.
        """
        cursor = self._state.cursor
        if cursor.kind is ExchangeKind.UPDATE:
            self._state.owners.exchange(self._links.group, self._stepper.loop.next_step, cursor.checksum)
        with self._bridge as stepper:
            if not stepper.summed():
                raise ViewBroken("the view has ended before the barrier")

    # ---------------------------------------------------------------- three sources of results

    def apply_reduced(self, results: Decision, work: StepWork, *, keep: bool) -> None:
        """Apply the `results` of a step that this worker has completed together with the members of the current view.

        If `keep` is true, the results are also stored, so that they can be sent to a joiner.
        """
        advice = self.slow_exchange.end(results.parts) if self._state.cursor.kind is ExchangeKind.STEP else ""
        if advice and self._links.is_first:
            self._bridge.tell_now(slow_exchange=advice)
        if keep and self._state.cursor.kind is ExchangeKind.UPDATE:
            results = self._with_values(results)
        self._apply(results, work, keep=keep, may_compare=True)

    def apply_fetched(self, task: Fetch, work: StepWork) -> None:
        """Receive the step's results from a member that has already applied it, and apply them. Raises ViewBroken."""
        links = self._links.to_others
        reducer = self._state.reducer
        together = self._links.agreement.together
        blob = together("fetching a step's results", partial(state_transfers.fetch, links, task))
        keep = self._state.wants_results
        if task.whole:
            results = reducer.adopt_results(Results.decode(blob))
        else:
            results = reducer.adopt_decision(Decision.decode(blob))
            if (keep or task.forward_to) and self._state.cursor.kind is ExchangeKind.UPDATE:
                results = self._with_values(results)
            if task.forward_to:
                pass_on = partial(state_transfers.pass_on, links, task.step, results, task.forward_to)
                together("forwarding a step's results", pass_on)
        self._apply(results, work, keep=keep)

    def apply_received(self, results: Results, work: StepWork) -> None:
        """Apply a step's results on a joiner, which has received them from a member in order to catch up."""
        if work.rehearsed:
            self._compare_rehearsal(results, work)
        keep = self._state.wants_results
        self._apply(self._state.reducer.adopt_results(results), work, keep=keep, beside=True)

    def _compare_rehearsal(self, results: Results, work: StepWork) -> None:
        """Check that a joiner, which has computed a shard as a test, got the same data and gradient as the members.

        The data can differ if the joiner's script has derived it from its initial state, before the members' state
        arrived. Such a joiner must not compute shards yet, so it does not become a member before the next epoch starts.
        """
        ranks = local_ranks.current()
        data_checksum = ranks.combined("comparing a trial pass", work.data_checksum, combined_checksum)
        if ranks.rank:
            return  # a barrier carries only rank 0's gradient checksum
        if data_checksum and results.data_checksum not in (0, data_checksum):
            logger.info("event=held-back step=%d why='reads other data than the members'", self._stepper.loop.next_step)
            with self._bridge as stepper:
                stepper.catch_up.read_other_data()
        elif not self._spec.mixed_hardware and work.micro_batches == 1 and self._state.blocks is None:
            # A joiner's pass lacks the gradients of earlier micro-batches, and the values of partitioned weights.
            lost = self._state.exactness.compare(results)
            if lost:
                self._bridge.give_way(f"it computes another gradient than the others from the same data: {lost}")

    def _with_values(self, results: Decision) -> Results:
        """Return `results` with the updated parameter values added, for a worker that has missed their exchange.

        This is needed when each member's optimizer updates only some of the parameters.
        """
        return Results.of(results, (), {VALUES: self._state.owners.values()})

    # ---------------------------------------------------------------- applying results

    def _apply(
        self, results: Decision, work: StepWork, *, keep: bool, beside: bool = False, may_compare: bool = False
    ) -> None:
        """Apply a step's results to this worker. If the view has ended, leave that to the next view.

        `keep` is true if a joiner needs the results afterwards. `beside` is true if this
        worker is a joiner, which receives results without being in a view. `may_compare` is true if all members are
        finishing the step together right now, so that they can still exchange hashes of their states.

        Raises StatesDiffer if the members are at different positions in the data, or have different data.
        :meth:`StateComparison.apply` handles differences between their training states.
        """
        plan = self._stepper.plan
        state = self._state
        reducer = self._state.reducer
        step = results.step
        global_step = state.global_step
        ended_in = ViewNumber(results.ended_in)
        if results.strays and plan is not None:
            raise StatesDiffer(describe_mismatch(results, plan.view.workers, global_step))
        if may_compare and results.difference is None:  # different states may be the cause of different data
            self._data_comparison.check(results, partial(self._gather_again, results))
        if self._prepared.leftovers.has_missed:
            self._leave_for_lack_of_gradients(results)
        results, ruling = self._judge(results, work, may_compare=may_compare)
        requested_saves = results.saves
        is_scored = requested_saves > self._checkpoints.followed and all(part.is_scored for part in results.parts)
        scored_snapshot = state.snapshot() if is_scored else None
        shards = reducer.state_shards_when_applied
        resharding = self._next_resharding(results)
        if ruling.drops_staged_state and not reducer.has_shard_state:
            shards = reducer.state_shards
        costs = results.costs
        stop = results.stop
        interrupts = stop and results.interrupts
        kind = state.cursor.kind
        is_step = kind is ExchangeKind.STEP
        aligns = kind is ExchangeKind.ALIGNMENT
        if is_step and state.blocks is not None:
            state.blocks.prepare_commit(self._gradients.left)

        def advance(stepper: Stepper) -> bool:
            if beside:
                stepper.apply_catch_up_step(
                    step,
                    costs,
                    stop=stop,
                    interrupts=interrupts,
                    now=time.monotonic(),
                    resharding=resharding,
                    ended_in=ended_in,
                )
            elif not stepper.apply(
                step,
                shards,
                costs,
                stop=stop,
                interrupts=interrupts,
                resharding=resharding,
                ended_in=ended_in,
                keeps=keep,
            ):
                return False
            if not is_step:  # under the same lock, or a status could count this exchange as a training step
                self._bridge.tell(cursor=self._cursor_after_exchange(work))
            return True

        if beside:
            with self._bridge as stepper:
                advance(stepper)
        elif not self._bridge.agreed("applying a step", advance):
            return
        self._links.agree()
        self._data_comparison.apply(results)
        if scored_snapshot is not None:
            self._checkpoints.save_scored(requested_saves, ended_in, scored_snapshot)
        state.lineage.apply(results.stamps, step, aligns=aligns)
        evaluated = None
        work.gathered = [part.payload for part in results.parts]
        work.outcomes = results.outcomes
        values = results.rounds.get(VALUES) if kind is ExchangeKind.UPDATE and isinstance(results, Results) else None
        if isinstance(values, tuple):
            state.owners.take(values)
        if is_step:
            self._write_results(results, ruling, keep=keep)
        else:
            state.data_position.move_to(self._cursor_after_exchange(work))
        if kind is ExchangeKind.EVALUATION:
            evaluated = work.evaluated = LoggedMeans(results.totals).means
            state.record_evaluation(evaluated)
        state.report_restarted(reducer.apply(results, keep=keep, drops_staged=ruling.drops_staged_state))
        saves = self._checkpoints.followed if self._guard.holds_checkpoints else requested_saves
        self._replaces_missed_save = saves <= self._checkpoints.followed and results.missed_save
        self._checkpoints.decide(saves, ended_in, state.global_step, evaluated)
        if self._stepper.shards != reducer.shards:
            state.reshard()
        with self._bridge as stepper:
            stepper.share.strategy_advanced(stateful=reducer.has_shard_state)
        state.exactness.apply(results, aloud=bool(self._links.is_first))
        self._report_reassignment(results)
        state.push_results()
        failpoints.reach("applied", step)
        if is_step or aligns:
            self.comparison.apply(results, global_step, plan)

    def _judge(self, results: Decision, work: StepWork, *, may_compare: bool) -> tuple[Decision, Ruling]:
        """Check the step for problems such as NaN or a loss spike. Return its results and what to do with the step.

        If the step looks bad and `may_compare` is true, the members may exchange hashes of their states to rule out a
        damaged worker. The returned results then include those hashes.

        Raises BadStep if the job must stop, and ViewBroken if the view ends during the exchange.
        """
        if self._state.cursor.kind is not ExchangeKind.STEP:
            return results, ORDINARY
        plan = self._stepper.plan
        workers = plan.view.workers if plan is not None and plan.view.number == results.ended_in else ()

        def states_differ() -> bool:
            nonlocal results
            if may_compare and len(results.parts) > 1 and not self._spec.mixed_hardware:
                results = self._compared(results)
            return results.difference is not None

        ruling = self._guard.judge(results, OpenedStep(work.locate, workers, states_differ))
        return results, ruling

    def _compared(self, results: Decision) -> Decision:
        """Return a step's `results`, completed with each member's checksums of its training state.

        If any member's checksums are missing, the members compute and exchange them now. Raises ViewBroken if the view
        ends meanwhile.
        """
        plan = self._stepper.plan
        assert plan is not None
        if any(part.digests is None for part in results.parts):
            digests = self.comparison.measure(plan, self._state.comparable())
            reducer = self._state.reducer
            results = reducer.exchange_digests(results, plan.index, digests, self.before_barrier, self._links.lockstep)
        if results.difference is None:
            self.comparison.note_equal(results, self._state.global_step)
        return results

    def _gather_again(self, results: Decision, payload: str) -> list[str]:
        """All-gather `payload` after the barrier that has produced `results`. Raises ViewBroken."""
        assert self._stepper.plan is not None
        me = self._stepper.plan.index
        own = BarrierPart(me, results.parts[me].shards, payload=payload)
        parts = self._state.reducer.repeat_barrier(own, self.before_barrier, self._links.lockstep)
        return [part.payload for part in parts]

    def _leave_for_lack_of_gradients(self, results: Decision) -> NoReturn:
        """Exit before the step counts, because the script has used old gradients that this worker's state lacked.

        If another member still has them, a replacement can receive them. Otherwise this raises LoopError.
        """
        if any(part.leftovers and part.inexact != MISSED for part in results.parts):
            self._bridge.give_way("it lacks the gradients of the previous step")
        raise LoopError(f"{MISSED}, because it had never used any before: give --resume-from an earlier checkpoint")

    def _cursor_after_exchange(self, work: StepWork) -> Cursor:
        """Return the position in the data at which the script continues after an evaluation or all-gather.

        The epoch and batch are the same as before the operation. A position also counts such operations, and this count
        goes up by one.
        """
        assert work.before is not None
        return replace(work.before, shards=self._state.cursor.shards, evaluations=work.before.evaluations + 1)

    def _write_results(self, results: Decision, ruling: Ruling, *, keep: bool) -> None:
        """Give the script a step's mean gradients, buffers and logged means, and advance the data position.

        If the step is skipped as bad, the script gets zero gradients. It still sees the step's logged values, but they
        are left out of longer averages, such as the epoch's mean loss.
        """
        state = self._state
        reducer = self._state.reducer
        before = self._state.cursor
        totals = results.totals
        means = means_of(totals)
        self.had_gradient = bool(results.presence or results.sparse_presence)
        state.data_position.advance()
        self._bridge.applied(means, state.cursor)
        state.history.means = means
        state.history.outer = results.sync_means
        for warning in state.differing_logs.compare([part.logged_outside for part in results.parts]):
            if self._links.is_first:
                result_warnings.warn(warning)
        self._checkpoints.measures.step(state.global_step - 1, {} if ruling.skips else means)
        counted = dict.fromkeys(totals, (0.0, 0.0)) if ruling.skips else totals
        state.epoch.totals.add(counted, before.size / results.shards)
        self._gradients.leave_pass()
        self._prepared.leftovers.apply([part.leftovers for part in results.parts])
        state.carried.apply(() if ruling.skips and not state.carried.holds_results else reducer.carried(results))
        write = reducer.write_zeros if ruling.skips else reducer.write
        self._gradients.write_mean(lambda parameters, left: write(results, parameters, left, keep=keep))
        if state.blocks is not None and not ruling.skips:
            state.blocks.commit(results)
        reducer.write_buffers(results, self._prepared.buffer_tensors(), self._prepared.put_buffer)
        self._guard.apply(ruling)

    def _next_resharding(self, results: Decision) -> Resharding:
        """Return the setting for how many shards the next step has.

        If the ``--shards`` option schedules a change for that step, the schedule decides. Otherwise the result is the
        newest setting that all members have received.
        """
        cuts = self._spec.cuts
        planned = cuts and planned_resharding(cuts, self._state.cursor, results.step, self._stepper.resharding_number)
        return planned or results.resharding

    def _report_reassignment(self, results: Decision) -> None:
        if self._stepper.last_step.reassigned:
            if self._links.is_first:
                telemetry.DEAL_CHANGES.add(1)  # only one member counts the change
            own_shards = len(self._stepper.assigned_shards(self._stepper.loop.next_step))
            costs = list(results.costs)
            logger.info(
                "event=deal-changed step=%d mine=%d costs_us=%s", self._stepper.loop.next_step, own_shards, costs
            )
