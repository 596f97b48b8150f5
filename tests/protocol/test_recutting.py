"""Tests of the pure rules of `--recut-after`. The simulator tests how they work together."""

from copy import replace

import pytest

from orch_core.contracts.cluster_state import Cause, IncarnationState, Slot, Training, View, ViewMember
from orch_core.contracts.cursor import Fallback, Resharding, format_shards, parse_reshardings, with_resharding
from orch_core.contracts.job import JobSpec, JobStatus
from orch_runtime.messages.status import Phase, WorkerStatus
from orch_runtime.protocol.leader.next_cluster_state import Observed, command, hear, initial_cluster_state
from orch_runtime.protocol.leader.recutting import STRANDED, end_if_stranded, even_shards, fall_back, recut
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker.loop_progress import LoopProgress
from orch_runtime.protocol.worker.stepper import Stepper
from orch_runtime.protocol.worker.stepper_requests import Instructions, Requests
from orch_runtime.protocol.worker.view_plan import make_plan, stand

SPEC = JobSpec("job", workers=8, max_workers=16, shards=8, fixed_shards=False, recut_after_s=60.0)
NOBODY = Observed({}, {})


def view_of(count):
    return View(1, tuple(ViewMember(f"w{i}.1", "") for i in range(count)), Cause.START, "", 0, 0.0)


def with_members(count, state=None):
    view = view_of(count)
    places = tuple(Slot(worker[:-2], worker, IncarnationState.MEMBER) for worker in view.workers)
    state = state or initial_cluster_state(SPEC, 0.0)
    return replace(state, views=(view,), places=places, formed=1, formed_members=view.workers)


def reporting(**fields):
    return Observed({"w0.1": hear(None, WorkerStatus("w0.1", 1, 1, "", "", Phase.TRAINING, **fields), 0.0)}, {})


def after_waiting(state, observed=NOBODY):
    return recut(recut(state, observed, 1000.0)[0], observed, 1060.0)[0]


@pytest.mark.parametrize(
    ("full", "workers", "shards"), [(8, 7, 7), (8, 5, 5), (8, 4, 8), (8, 3, 6), (8, 1, 8), (32, 7, 28), (4, 7, 4)]
)
def test_resharding_for_fewer_workers_enlarges_the_shards_as_little_as_possible(full, workers, shards):
    assert even_shards(full, workers) == shards


def test_the_leader_requests_fewer_shards_once_a_worker_has_been_missing_long_enough():
    state, due = recut(with_members(7), NOBODY, 100.0)
    assert (state.cut, due) == (None, 160.0)
    assert recut(state, NOBODY, 159.0)[0] is state
    assert recut(state, NOBODY, 160.0)[0].cut == Resharding(1, 7)


def test_the_resharding_timer_restarts_each_time_a_worker_goes_missing():
    state, _ = recut(with_members(7), NOBODY, 100.0)
    state, _ = recut(with_members(8, state), NOBODY, 110.0)
    assert recut(with_members(7, state), NOBODY, 200.0)[1] == 260.0


def test_the_original_shard_count_is_requested_as_soon_as_the_missing_worker_is_back():
    assert recut(with_members(8, after_waiting(with_members(7))), NOBODY, 1061.0)[0].cut == Resharding(2, 8)


def test_draining_a_worker_reduces_the_shard_count_after_the_timeout():
    assert after_waiting(command(with_members(8), "drain", {"worker": "w3"}, 0.0)).cut.shards == 7


def test_a_worker_removed_by_scaling_down_does_not_count_as_missing():
    state = with_members(8, initial_cluster_state(replace(SPEC, fixed_shards=True), 0.0))
    assert after_waiting(command(state, "scale", {"workers": "7"}, 0.0)).cut is None


def test_with_automatic_resharding_orch_scale_also_sets_the_shard_count_to_the_new_worker_count():
    state = after_waiting(with_members(7))
    state = command(state, "scale", {"workers": "7"}, 0.0)
    assert Instructions.of(state).full_shards == 7
    state = after_waiting(command(state, "scale", {"workers": "10"}, 0.0))
    assert state.cut.shards == 7
    assert recut(with_members(10, state), NOBODY, 2000.0)[0].cut.shards == 10


def test_a_job_keeps_its_shard_count_unless_resharding_is_enabled():
    state = with_members(7, initial_cluster_state(replace(SPEC, recut_after_s=None), 0.0))
    assert after_waiting(state) is state


def test_a_resumed_job_requests_the_shard_count_that_it_was_configured_with():
    assert initial_cluster_state(replace(SPEC, resume=("name",)), 0.0).cut == Resharding(1, 8)


def test_a_job_with_unpredictable_epoch_lengths_keeps_its_shard_count_when_a_worker_is_missing_and_says_why():
    state = after_waiting(with_members(7), reporting(training=Training(1, 100, 10, regular=False)))
    assert state.cut is None
    assert ["irregular" in event.text for event in state.events] == [True]


def test_a_shard_count_that_ran_out_of_memory_is_not_requested_again():
    state = fall_back(after_waiting(with_members(7)), reporting(fallback=Fallback(8, too_few=7)), 0.0)
    assert (state.cut, state.draining) == (Resharding(2, 8), ("w0.1",))
    assert after_waiting(with_members(6, replace(state, draining=()))).cut == Resharding(2, 8)


def test_a_job_without_checkpoints_ends_if_its_only_worker_runs_out_of_memory_after_resharding():
    observed, waiting = reporting(fallback=Fallback(8, too_few=7)), with_members(1)
    assert end_if_stranded(waiting, observed, 0.0) is waiting
    assert end_if_stranded(replace(waiting, stop="stopped"), observed, 0.0).status is JobStatus.STOPPED
    assert end_if_stranded(replace(waiting, wanted=1), observed, 0.0).failure.message == STRANDED
    saving = replace(waiting, wanted=1, job=replace(SPEC, checkpoint="folder"))
    assert end_if_stranded(saving, observed, 0.0) is saving


def test_if_one_member_needs_smaller_shards_all_members_adopt_its_shard_count_and_recompute_the_step():
    working = Position(4, partials=((0,),), computing=1, shards=2, shard_state=(0,))
    positions = {"w0.1": working, "w1.1": Position(4, shards=2, fallback=Fallback(3, too_few=2))}
    plan = make_plan(view_of(2), "w0.1", positions, 3)
    assert (plan.step, plan.first_assignment, plan.first_moves) == (5, ((0,), (1, 2)), ())


@pytest.mark.parametrize("late", [Position(4, shards=2), Position(4, shards=3, fallback=Fallback(3))])
def test_a_lagging_member_gets_no_results_of_the_missed_step_if_its_shard_count_differs_or_has_just_changed(late):
    ahead = Position(5, shards=3, applied_shards=3, keeps=True)
    standing = stand({"w0.1": ahead, "w1.1": late, "w2.1": Position(4, shards=3)})
    assert (standing.overtaken, standing.lagging) == (("w1.1",), ("w2.1",))


def test_resharding_takes_effect_after_a_training_step_and_not_after_an_evaluation():
    stepper = Stepper(8, loop=LoopProgress(applied=0), requests=Requests(full_shards=8))
    for step, learns, shards in ((1, False, 8), (2, True, 7)):
        stepper.enter(learns=learns)
        stepper.apply_catch_up_step(step, (), stop=False, now=0.0, resharding=Resharding(1, 7))
        assert stepper.shards == shards


@pytest.mark.parametrize(
    ("before", "step", "shards", "after"),
    [("8,7@5", 9, 8, "8,7@5,8@9"), ("8,7@5", 5, 8, "8"), ("8,7@5,6@9", 9, 8, "8,7@5,8@9"), ("8", 0, 4, "4")],
)
def test_a_shard_count_that_is_replaced_before_any_step_used_it_is_dropped_from_the_history_of_shard_counts(
    before, step, shards, after
):
    assert format_shards(with_resharding(parse_reshardings(before), step, shards)) == after
