"""Tests of one worker's step state machine. The simulator covers the interaction of several workers."""

import ast
import re
from copy import replace
from pathlib import Path

import pytest

import orch_runtime
from orch_core.contracts.cluster_state import Cause, View, ViewMember
from orch_core.contracts.ids import BEFORE_FIRST_STEP, Shard, Step, ViewNumber, WorkerId
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker.catch_up_progress import CATCH_UP_GRACE_S
from orch_runtime.protocol.worker.step_progress import VIEW_FORMATION_US
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.stepper_tasks import (
    ApplyCatchUpStep,
    End,
    EnterView,
    Fetch,
    LeaveLoops,
    LoadCatchUpState,
    Open,
    Pass,
    ReceiveState,
    Reduce,
    SaveAlone,
    SendState,
    Wait,
)
from orch_runtime.protocol.worker.view_plan import make_plan

ME, OTHER = WorkerId("w0.1"), WorkerId("w1.1")
SHARDS = 8


def plan(positions, number=1, me=ME, *, fresh=False, min_workers=1):
    members = tuple(ViewMember(worker, "host:1") for worker in positions)
    view = View(ViewNumber(number), members, Cause.START, "a test's", Step(0), 0.0, fresh=fresh)
    return make_plan(view, me, positions, SHARDS, min_workers)


def enter(steps, positions=None, number=1, **options):
    """Make the stepper adopt a plan in which the other members have the given `positions`."""
    mine = steps.position if steps.plan is None or steps.view.ready_in else steps.close()
    steps.view.offer(plan({ME: mine, **(positions or {})}, number, **options))
    assert isinstance(steps.next(0.0), EnterView)
    return steps


@pytest.fixture
def steps():
    """Return a stepper that is alone in view 1, in the inner loop of step 4."""
    made = Stepper(SHARDS)
    made.resume_from(Step(4), stateful=False, end_reason="")
    enter(made)
    assert made.next(0.0) == Open(Step(4))
    made.enter()
    return made


def compute(steps, *shards, us=VIEW_FORMATION_US):
    for shard in shards:
        assert steps.next(0.0) == Pass(Shard(shard))
        steps.work.pass_finished(Shard(shard), us)


class TestStepLifecycle:
    def test_a_member_computes_its_shards_reduces_the_gradients_applies_the_step_and_begins_the_next_one(self, steps):
        compute(steps, *range(SHARDS))
        task = steps.next(0.0)
        assert task == Reduce(Step(4), (tuple(range(SHARDS)),), 0)
        assert steps.apply(Step(4), (), (1,), stop=False)
        assert (steps.loop.applied, steps.loop.entered) == (4, None)
        steps.begin()
        assert steps.next(0.0) == Open(Step(5))

    def test_the_script_is_offered_the_same_step_again_until_it_starts_iterating_over_the_steps_shards(self, steps):
        steps.begin()
        assert steps.next(0.0) == steps.next(0.0) == Open(Step(4))

    def test_a_member_exits_the_training_loop_after_a_step_in_which_the_members_agreed_to_stop(self, steps):
        compute(steps, *range(SHARDS))
        steps.next(0.0)
        steps.apply(Step(4), (), (1,), stop=True)
        steps.begin()
        assert steps.next(0.0) == LeaveLoops()

    def test_training_ends_at_a_previously_agreed_last_step(self, steps):
        steps.begin()
        steps.requests.end_agreed(4)
        assert steps.next(0.0) == LeaveLoops()
        assert steps.loop.end_reason == "stop"

    def test_once_a_last_step_is_agreed_a_member_votes_to_stop_at_that_step_and_not_earlier(self, steps):
        assert steps.requests.votes_to_end(steps.loop.next_step, wanted=True)
        assert not steps.requests.votes_to_end(steps.loop.next_step, wanted=False)
        steps.requests.end_agreed(6)
        assert not steps.requests.votes_to_end(steps.loop.next_step, wanted=True)
        steps.requests.end_agreed(5)
        assert steps.requests.votes_to_end(steps.loop.next_step, wanted=False)

    def test_applying_a_step_out_of_order_is_an_error(self, steps):
        with pytest.raises(AssertionError, match="step 6 was applied after 3"):
            steps.apply(Step(6), (), (1,), stop=False)


class TestSavingBeforeExit:
    @pytest.mark.parametrize("entrance", [True, False])
    def test_a_worker_that_must_exit_keeps_training_until_it_reaches_a_step_that_the_job_can_resume_from(
        self, steps, entrance
    ):
        steps.begin(entrance=False, may_end=False)
        steps.enter(learns=False)  # an evaluation
        steps.view.offer(replace(plan({ME: steps.close()}, 2), alone=True))
        assert isinstance(steps.next(0.0), EnterView)
        compute(steps, *range(SHARDS))
        steps.apply(Step(4), (), (1,), stop=False)
        steps.begin(entrance=entrance)
        steps.departure.demand_save(gives_up=False)
        assert steps.next(0.0) == SaveAlone(Step(5))
        assert steps.next(0.0) == (Wait() if entrance else Open(Step(5)))


class TestWhileAViewForms:
    def test_during_a_view_change_a_member_runs_only_the_passes_that_it_has_promised_its_peers(self, steps):
        steps.work.pass_finished(Shard(0), VIEW_FORMATION_US // 3)
        steps.work.pass_finished(Shard(0), VIEW_FORMATION_US // 3)
        assert steps.next(0.0) == Pass(Shard(1))
        said = steps.close()
        assert (said.computing, said.promised) == (1, (2, 3, 4))
        steps.work.pass_finished(Shard(1), VIEW_FORMATION_US // 3)
        compute(steps, 2, 3, 4, us=VIEW_FORMATION_US // 3)
        assert steps.next(0.0) == Wait()

    def test_during_a_view_change_a_member_with_slow_passes_promises_its_peers_exactly_one_more_pass(self, steps):
        compute(steps, 0, 1, us=100 * VIEW_FORMATION_US)
        steps.next(0.0)
        assert steps.close().promised == (3,)

    def test_in_a_second_view_change_a_member_announces_only_the_unfinished_passes_that_it_announced_in_the_first(
        self, steps
    ):
        compute(steps, 0, 1, us=VIEW_FORMATION_US // 2)
        steps.next(0.0)
        steps.close()
        steps.work.pass_finished(Shard(2), VIEW_FORMATION_US // 2)
        assert steps.next(0.0) == Pass(Shard(3))
        said = steps.close()
        assert (said.partials, said.computing, said.promised) == (((0, 1), (2,)), 3, (4,))

    def test_during_a_view_change_a_member_neither_applies_a_step_nor_loads_a_received_training_state(self, steps):
        steps.close()
        assert not steps.apply(Step(4), (), (1,), stop=False)
        assert not steps.adopt_state(Step(9), stateful=False, end_reason="")
        assert steps.loop.applied == 3

    def test_a_member_applies_no_step_until_it_has_entered_a_pending_new_view(self, steps):
        steps.view.offer(plan({ME: steps.close()}, 2))
        assert not steps.apply(Step(4), (), (1,), stop=False)
        assert isinstance(steps.next(0.0), EnterView)
        assert steps.apply(Step(4), (), (1,), stop=False)

    def test_a_member_enters_a_new_view_as_soon_as_it_is_ready_even_if_it_still_has_passes_to_run(self, steps):
        steps.next(0.0)
        said = steps.close()
        steps.work.pass_finished(Shard(0), 1)
        steps.view.offer(plan({ME: said}, 2))
        assert isinstance(steps.next(0.0), EnterView)


class TestEnteringAndLeavingAView:
    def test_a_member_is_ready_in_a_new_view_only_after_it_has_sent_lagging_members_the_state_that_they_lack(self):
        steps = Stepper(SHARDS)
        steps.resume_from(Step(4), stateful=False, end_reason="")
        steps.last_step.ended_in = 7
        enter(steps, {OTHER: Position(Step(2), summed_in=7), WorkerId("w2.1"): Position()})
        assert steps.view.ready_in is None
        assert steps.next(0.0) == SendState(Step(4), (1,), (2,))
        steps.state_sent()
        assert steps.view.ready_in == 1
        assert steps.next(0.0) == Open(Step(4))

    def test_a_member_that_is_one_step_behind_fetches_that_steps_results_when_its_script_asks_for_a_shard(self):
        steps = Stepper(SHARDS)
        steps.resume_from(Step(4), stateful=False, end_reason="")
        enter(steps, {OTHER: Position(Step(4), keeps=True)})
        assert steps.next(0.0) == Open(Step(4))
        steps.enter()
        assert steps.next(0.0) == Fetch(Step(4), 1, whole=True)
        assert steps.view.ready_in is None
        assert steps.apply(Step(4), (), (0, 0), stop=False)
        assert steps.view.ready_in == 1

    def test_a_lagging_member_that_already_has_the_gradient_sums_forwards_them_to_a_peer_and_does_not_fetch_them(
        self, steps
    ):
        compute(steps, *range(SHARDS))
        steps.next(0.0)
        assert steps.summed()
        enter(steps, {OTHER: Position(Step(4), ended_in=1), WorkerId("w2.1"): Position(Step(3))}, 2)
        assert steps.next(0.0) == Fetch(Step(4), 1, forward_to=(2,))
        assert steps.apply(Step(4), (), (1,), stop=False, ended_in=1)
        assert steps.view.ready_in == 2
        assert (steps.position.ended_in, steps.position.summed_in) == (1, 0)

    def test_a_member_does_not_confirm_having_the_gradient_sums_if_they_arrive_after_its_view_has_ended(self, steps):
        compute(steps, *range(SHARDS))
        steps.next(0.0)
        said = steps.close()
        assert not steps.summed()
        assert (said.summed_in, steps.position.summed_in) == (0, 0)

    def test_gradient_sums_are_recomputed_in_a_view_that_has_lost_state_of_the_sync_strategy(self, steps):
        steps.share.strategy_advanced(stateful=True)
        steps.share.shards = tuple(range(SHARDS))
        compute(steps, *range(SHARDS))
        steps.next(0.0)
        steps.summed()
        steps.share.shards = ()
        enter(steps, number=2)
        assert steps.position.summed_in == 0

    def test_a_member_sends_the_training_state_to_a_member_that_has_none(self):
        steps = Stepper(SHARDS)
        enter(steps, {OTHER: Position(Step(3))})
        assert steps.next(0.0) == ReceiveState(Step(4), 1)
        assert steps.adopt_state(Step(4), stateful=True, end_reason="")
        assert (steps.loop.applied, steps.view.ready_in, steps.position.shard_state) == (3, 1, ())

    def test_in_the_first_view_a_member_starts_at_step_zero_without_fetching_training_state_from_a_peer(self):
        steps = enter(Stepper(SHARDS), {OTHER: Position()}, fresh=True)
        assert (steps.loop.applied, steps.view.ready_in) == (BEFORE_FIRST_STEP, 1)
        assert steps.next(0.0) == Open(Step(0))

    def test_a_view_with_too_few_members_finishes_its_step_and_pauses(self, steps):
        enter(steps, number=2, min_workers=2)
        compute(steps, *range(SHARDS))
        assert isinstance(steps.next(0.0), Reduce)
        steps.apply(Step(4), (), (1,), stop=False)
        steps.begin()
        assert steps.next(0.0) == Wait(paused=True)
        steps.requests.stop = True
        assert steps.next(0.0) == Open(Step(5))

    def test_a_new_view_lists_the_shards_whose_sync_strategy_state_is_lost(self):
        steps = Stepper(SHARDS)
        steps.resume_from(Step(4), stateful=True, end_reason="")
        steps.view.offer(plan({ME: steps.position}))
        assert steps.next(0.0).lost == tuple(range(SHARDS))
        steps.share.strategy_advanced(stateful=False)
        steps.view.offer(plan({ME: steps.close()}, 2))
        assert steps.next(0.0).lost == ()

    def test_a_view_ends_as_soon_as_the_script_thread_finds_a_broken_link(self, steps):
        assert steps.view.mark_broken()
        assert not steps.view.mark_broken()
        assert steps.next(0.0) == Wait()


class TestAJoiner:
    @pytest.fixture
    def joiner(self):
        steps = Stepper(SHARDS)
        assert steps.queue_state(Step(4), "a state")
        assert steps.position == Position(Step(3))
        assert steps.next(0.0) == LoadCatchUpState(Step(4), "a state")
        steps.resume_from(Step(4), stateful=False, end_reason="")
        assert steps.next(0.0) == Wait()
        return steps

    def follow(self, steps, step, now=0.0, *, first=False):
        assert steps.queue_results(Step(step), "results")
        assert steps.next(now) == Open(Step(step), "results")
        steps.enter()
        if first:
            assert steps.next(now) == Pass(Shard(0), rehearsal=True)
        assert steps.next(now) == ApplyCatchUpStep(Step(step), "results")
        steps.apply_catch_up_step(Step(step), (1, 1), stop=False, now=now)
        steps.begin()

    def test_a_joiner_applies_received_steps_and_runs_one_warm_up_pass(self, joiner):
        self.follow(joiner, 4, first=True)
        self.follow(joiner, 5)
        assert joiner.position == Position(Step(5), shards=8, applied_shards=8)

    def test_a_joiner_counts_queued_steps_in_its_handshake_and_applies_them_before_it_enters_the_view(self, joiner):
        for step in (4, 5):
            joiner.queue_results(Step(step), "results")
        said = joiner.close()
        assert said == Position(Step(5))
        assert not joiner.queue_results(Step(6), "results")
        joiner.view.offer(plan({ME: said, OTHER: Position(Step(5))}))
        assert joiner.next(0.0) == Open(Step(4), "results")

    def test_a_joiner_has_caught_up_after_applying_a_step_with_no_more_steps_in_transit(self, joiner):
        assert not joiner.catch_up.is_caught_up
        joiner.catch_up.expect(Step(5))
        self.follow(joiner, 4, first=True)
        joiner.next(0.0)
        assert not joiner.catch_up.is_caught_up, "members would wait for the rest of step 5"
        self.follow(joiner, 5)
        joiner.next(0.0)
        assert joiner.catch_up.is_caught_up

    def test_a_joiner_whose_data_differs_from_the_members_data_counts_as_caught_up_only_when_an_epoch_starts(
        self, joiner
    ):
        joiner.catch_up.read_other_data()
        self.follow(joiner, 4, first=True)
        joiner.next(0.0)
        assert not joiner.catch_up.is_caught_up
        joiner.begin(starts_epoch=True)
        joiner.next(0.0)
        assert joiner.catch_up.is_caught_up

    @pytest.mark.parametrize("behind", [1, 2])
    def test_after_a_grace_period_a_joiner_counts_as_caught_up_if_it_is_one_step_behind_but_not_if_it_is_two(
        self, joiner, behind
    ):
        joiner.catch_up.expect(Step(4 + behind))
        self.follow(joiner, 4, first=True)
        joiner.next(CATCH_UP_GRACE_S)
        assert joiner.catch_up.is_caught_up is (behind == 1)

    def test_a_joiner_that_reaches_the_end_of_training_waits_until_the_leader_commits_that_end(self, joiner):
        joiner.loop.leave_loops("steps")
        assert joiner.next(0.0) == Wait()
        joiner.end_committed()
        assert joiner.next(0.0) == End()


def test_code_that_uses_the_step_state_machine_never_assigns_its_fields():
    """The worker and the simulator share only those rules that are in the stepper's methods."""
    field = re.compile(rf"(.*\.)?_?(stepper|steps|machine)\.({'|'.join(Stepper.__slots__)})(\.\w+)?")
    folders = Path(orch_runtime.__file__).parent, Path(__file__).parents[1] / "simulator"
    assigned = [
        f"{path}:{node.lineno}"
        for folder in folders
        for path in folder.rglob("*.py")
        if re.search(r"[sS]tepper|\.steps\.", source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and field.fullmatch(ast.unparse(node))
    ]
    assert assigned == []
