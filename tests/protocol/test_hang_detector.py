"""Tests that distinguish workers that hang in user code from those that are only slow."""

import copy

import pytest

from orch_core.contracts.cluster_state import Cause
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.ids import Shard, Step, ViewNumber
from orch_core.contracts.job import JobStatus
from orch_runtime.messages.status import CrashNote, Phase, ProcessState, Stacks
from orch_runtime.protocol.leader import hang_detector
from orch_runtime.protocol.leader.event_recorder import EventRecorder
from orch_runtime.protocol.leader.hang_detector import PATIENCE_S, PATIENCE_STEPS, STACKS_S
from orch_runtime.protocol.leader.next_cluster_state import progress
from tests.protocol.test_next_cluster_state import A, B, C, running

FRAME = Stacks(Step(4), Shard(1), CrashNote(Step(4), Shard(1)), "train.py:33 in loss", "Thread 1 ...")


def at(job, worker, applied, entered=None, computing=None, **more):
    """Report a worker's step and shard in the current view."""
    place = {"applied": Step(applied), "entered": entered, "computing": computing, "view": ViewNumber(job.view.number)}
    job.says(worker, opened=place["view"], **place, **more)


def held_up(*, where=Shard(1), workers=(A, B, C), **spec):
    """Return a job in step 4 in which all workers except B have finished their passes."""
    job = running(*workers, **spec)
    for worker in workers:
        at(job, worker, 3, Step(4), where) if worker == B else at(job, worker, 3, Step(4))
    return job.decides()


def beats(job, *workers, seconds):
    """Advance time by `seconds` while `workers` repeat their last status."""
    for _ in range(round(seconds / 0.5)):
        job.now += 0.5
        for worker in workers:
            job.says(worker, **same(job.statuses[worker].status))
        job.agent()
        job.decides()
    return job


def same(status):
    kept = ("phase", "applied", "entered", "computing", "view", "opened", "steps_per_s", "left", "cursor", "doing")
    return {name: getattr(status, name) for name in (*kept, "in_trial")}


def told(job):
    return [e for e in job.cluster_state.events if e.kind in ("slow", "stuck")]


def test_a_worker_is_stuck_when_the_others_have_waited_too_long_for_it():
    job = held_up()
    assert not beats(job, A, B, C, seconds=PATIENCE_S - 0.5).cluster_state.stuck
    (entry,) = beats(job, A, B, C, seconds=0.5).cluster_state.stuck
    assert (entry.worker, entry.step, entry.shard, entry.replaced) == (B, 4, 1, False)


@pytest.mark.parametrize("spec", [{}, {"step_timeout_s": 2.0}])
def test_a_worker_that_runs_passes_as_a_self_check_counts_as_hung_only_if_one_pass_exceeds_a_longer_timeout(
    spec, monkeypatch
):
    monkeypatch.setattr(hang_detector, "TRIAL_PATIENCE_S", 3 * PATIENCE_S)
    job = held_up(where=None, **spec)
    for number in (1, 2):
        at(job, B, 3, doing=f"pass {number}", in_trial=True)
        assert not beats(job, A, B, C, seconds=3 * PATIENCE_S - 1).cluster_state.stuck
    (entry,) = beats(job, A, B, C, seconds=1).cluster_state.stuck
    assert entry.worker == B


def test_a_hang_event_waits_for_the_workers_stack_traces_and_includes_them():
    job = beats(held_up(), A, B, C, seconds=PATIENCE_S)
    assert not told(job)
    job.reports(B, ProcessState.RUNNING, stacks=FRAME).decides()
    (event,) = told(job)
    assert (
        event.text
        == "w1.1 is slow in shard 1 of step 4 (at least 10 s), at train.py:33 in loss: the others wait for it"
    )
    assert (event.worker, event.step, event.stacks) == (B, 4, FRAME.text)
    assert (event.kind, event.cause, event.host) == ("slow", "script", job.statuses[B].status.host)
    assert job.cluster_state.stuck[0].frame == FRAME.frame
    assert len(told(beats(job, A, B, C, seconds=30))) == 1


def test_a_worker_reported_as_slow_is_reported_again_only_if_it_delays_a_step_much_longer_than_before():
    job = running(A, B)
    for step in range(4, 9):
        at(job, A, step - 1, Step(step))
        at(job, B, step - 1, Step(step), Shard(1))
        beats(job.decides(), A, B, seconds=3 * PATIENCE_S)
    assert [event.step for event in told(job)] == [4]
    beats(job, A, B, seconds=7 * PATIENCE_S + STACKS_S)
    assert [(event.kind, event.step) for event in told(job)] == [("slow", 4), ("slow", 8)]


@pytest.mark.parametrize(("shard", "pauses"), [(None, 3), (Shard(0), 1)], ids=["one is slow", "then both are"])
def test_a_worker_that_delays_several_steps_is_reported_as_slow_once_but_each_delay_is_recorded_as_a_pause(
    shard, pauses
):
    job = running(A, B)
    recorder = EventRecorder(job.cluster_state)
    for step, seconds in enumerate([1, 1, 1, 1, 1, 30, 1, 1, 30, 1, 1, 30, 1], 4):
        at(job, A, step - 1, Step(step), shard if told(job) else None)
        at(job, B, step - 1, Step(step), Shard(1))
        for _ in range(seconds):
            state, wall = beats(job, A, B, seconds=1).cluster_state, 1000.0 + job.now
            recorder.timed(progress(state, job.observed, job.now), state, wall)
            job.cluster_state = recorder.record(state, state, job.observed, job.now, wall)
    resumed = [(event.cause, event.took_s) for event in job.cluster_state.events if event.kind == "resumed"]
    assert (len(told(job)), resumed) == (1, [("slow", 29.0)] * pauses)


def test_a_hang_is_reported_without_stacks_if_none_arrive_in_time():
    job = beats(held_up(), A, B, C, seconds=PATIENCE_S)
    job.decides(after=STACKS_S / 2)
    assert not told(job)
    assert job.again <= job.now + STACKS_S / 2
    (event,) = told(job.decides(after=STACKS_S / 2))
    assert event.text == "w1.1 is slow in shard 1 of step 4 (at least 10 s): the others wait for it"


def test_the_step_number_in_a_hang_event_does_not_count_evaluations():
    """The protocol step also counts three earlier evaluations, but the global step does not."""
    job = running(A, B, C)
    for worker, shard in ((A, None), (B, Shard(1)), (C, None)):
        at(job, worker, 6, Step(7), shard, cursor=Cursor(2, evaluations=3))
    [event] = told(beats(job.decides(), A, B, C, seconds=PATIENCE_S + STACKS_S))
    assert (event.step, event.text.split(" (")[0]) == (4, "w1.1 is slow in shard 1 of step 4")


def test_the_cluster_state_keeps_stack_traces_only_for_the_most_recently_reported_hang():
    job = beats(held_up(), A, B, C, seconds=PATIENCE_S)
    job.reports(B, ProcessState.RUNNING, stacks=FRAME).decides()
    at(job, B, 3, Step(4), Shard(2))
    assert not job.decides().cluster_state.stuck
    beats(job, A, B, C, seconds=hang_detector.next_report_s(PATIENCE_S))
    second = copy.replace(FRAME, shard=Shard(2), text="Thread 2 ...")
    job.reports(B, ProcessState.RUNNING, stacks=second).decides()
    assert [e.stacks for e in told(job)] == ["", "Thread 2 ..."]


def test_a_hang_report_does_not_use_stack_traces_taken_while_the_worker_computed_a_different_shard():
    job = beats(held_up(), A, B, C, seconds=PATIENCE_S)
    job.reports(B, ProcessState.RUNNING, stacks=copy.replace(FRAME, shard=Shard(9))).decides()
    assert not told(job)


def test_a_hang_event_names_the_shard_and_step_even_if_the_worker_holds_the_gil_and_cannot_report():
    """The worker's last status is from the previous step."""
    job = held_up(where=None)
    job.says(B, **same(job.statuses[B].status) | {"entered": None}).decides()
    beats(job, A, C, seconds=PATIENCE_S)
    stacks = copy.replace(FRAME, shard=None)
    (event,) = told(job.reports(B, ProcessState.RUNNING, stacks=stacks).decides())
    assert "in shard 1 of step 4 (" in event.text


def test_a_worker_that_holds_the_gil_counts_as_stuck_even_if_its_last_status_said_it_was_waiting_for_peers():
    job = running(A, B)
    at(job, A, 3, Step(4))
    at(job, B, 3, Step(4))
    assert not beats(job.decides(), A, B, seconds=60).cluster_state.stuck
    assert beats(job, A, seconds=PATIENCE_S).cluster_state.stuck[0].worker == B
    job.says(B, **same(job.statuses[B].status))
    assert not job.decides().cluster_state.stuck


def test_a_stopped_process_is_removed_as_silent_and_not_reported_as_stuck():
    job = running(A, B)
    at(job, A, 3, Step(4))
    at(job, B, 3, Step(4))
    job.reports(B, ProcessState.STOPPED)
    assert not beats(job.decides(), A, seconds=1.5).cluster_state.stuck
    assert beats(job, A, seconds=1).view.cause is Cause.SILENCE


def test_a_worker_that_keeps_its_peers_waiting_between_two_steps_is_reported_as_slow():
    job = running(A, B)
    at(job, A, 3, Step(4))
    at(job, B, 3)
    beats(job.decides(), A, B, seconds=PATIENCE_S)
    assert (job.cluster_state.stuck[0].worker, job.cluster_state.stuck[0].shard) == (B, None)
    assert "w1.1 is slow before step 4 (at least 10 s)" in told(job.decides(after=STACKS_S))[0].text


def test_no_worker_is_reported_as_stuck_as_long_as_no_other_worker_is_waiting_for_it():
    job = running(A, B, C)
    at(job, A, 3)
    at(job, B, 3, Step(4), Shard(0))
    at(job, C, 3, Step(4), Shard(1))
    assert not beats(job.decides(), A, B, C, seconds=300).cluster_state.stuck


def test_a_worker_counts_as_hung_between_steps_only_after_it_has_spent_twice_as_long_there_as_its_peer():
    job = running(A, B)
    at(job, A, 3)
    at(job, B, 3)
    beats(job.decides(), A, B, seconds=60)
    at(job, A, 3, Step(4), Shard(0))
    at(job, A, 3, Step(4))
    assert not beats(job.decides(), A, B, seconds=59).cluster_state.stuck
    assert beats(job, A, B, seconds=1).cluster_state.stuck


def test_slow_steps_extend_the_hang_timeout():
    job = running(A, B)
    at(job, A, 3, Step(4), steps_per_s=0.5)
    at(job, B, 3, Step(4), Shard(1))
    patience = 2 * PATIENCE_STEPS
    assert not beats(job.decides(), A, B, seconds=patience - 0.5).cluster_state.stuck
    assert beats(job, A, B, seconds=0.5).cluster_state.stuck


def test_the_hang_timeout_starts_when_another_worker_begins_to_wait():
    job = running(A, B)
    at(job, A, 3, Step(4), Shard(0))
    at(job, B, 3, Step(4), Shard(1))
    beats(job.decides(), A, B, seconds=8)
    at(job, A, 3, Step(4))
    assert not beats(job.decides(), A, B, seconds=PATIENCE_S - 0.5).cluster_state.stuck
    assert beats(job, A, B, seconds=0.5).cluster_state.stuck


@pytest.mark.parametrize("end", ["moves", "waits", "dies", "leaves"])
def test_a_worker_is_no_longer_listed_as_stuck_once_it_advances_dies_or_leaves(end):
    job = beats(held_up(), A, B, C, seconds=PATIENCE_S)
    assert job.cluster_state.stuck
    match end:
        case "moves":
            at(job, B, 3, Step(4), Shard(2))
        case "waits":
            at(job, B, 3, Step(4))
        case "dies":
            job.dies(B)
        case "leaves":
            job.says(B, Phase.TRAINING, applied=Step(3), left=Step(3), view=ViewNumber(1))
    assert not job.decides().cluster_state.stuck


def test_hangs_are_not_detected_until_the_view_is_formed():
    job = held_up()
    job.dies(C).decides()
    assert job.cluster_state.formed != job.view.number
    assert not beats(job, A, B, seconds=60).cluster_state.stuck


def test_a_new_leader_remembers_who_is_stuck():
    job = beats(held_up(), A, B, C, seconds=PATIENCE_S)
    job.statuses, job.agents = {}, {}
    assert job.decides().cluster_state.stuck


def test_a_worker_that_exceeds_the_step_timeout_is_killed_and_replaced():
    job = held_up(step_timeout_s=2.0)
    (entry,) = beats(job, A, B, C, seconds=2).cluster_state.stuck
    assert entry.replaced
    job.reports(B, ProcessState.RUNNING, stacks=FRAME).decides()
    assert told(job)[0].text.endswith("train.py:33 in loss: it is killed and replaced")
    assert [(event.kind, event.cause) for event in told(job)] == [("stuck", "hang")]
    job.dies(B, note=CrashNote(Step(4), Shard(1))).decides()
    assert (job.view.cause, job.members) == (Cause.DEATH, (A, C))
    assert [(d.worker, d.shard, d.stuck) for d in job.cluster_state.deaths] == [(B, 1, True)]


def test_stacks_are_reported_even_if_they_arrive_together_with_the_workers_death():
    job = beats(held_up(step_timeout_s=2.0), A, B, C, seconds=2)
    job.dies(B, note=CrashNote(Step(4), Shard(1)), stacks=FRAME).decides()
    kinds = [e.kind for e in job.cluster_state.events]
    assert kinds.index("stuck") < kinds.index("died")
    assert told(job)[0].stacks


def stuck_again(job, worker, *others):
    """Make `worker` hang in shard 1 of step 4 and be killed for it."""
    for other in others:
        at(job, other, 3, Step(4))
    at(job, worker, 3, Step(4), Shard(1))
    beats(job.decides(), worker, *others, seconds=2)
    assert [e.worker for e in job.cluster_state.stuck] == [worker]
    return job.dies(worker, note=CrashNote(Step(4), Shard(1))).decides()


def test_three_workers_that_hang_on_one_shard_fail_the_job():
    job = running(A, B, C, "w3.1", step_timeout_s=2.0)
    for worker, others in ((C, (A, B, "w3.1")), (B, (A, "w3.1"))):
        stuck_again(job, worker, *others)
        for other in others:
            at(job, other, 3, Step(4))
        job.decides()
    assert not job.cluster_state.status.final
    stuck_again(job, A, "w3.1")
    assert job.cluster_state.status is JobStatus.FAILED
    assert job.cluster_state.failure.kind == "poison"
    assert job.cluster_state.failure.message.startswith("3 workers in a row (")
    assert "hung or died in shard 1 of step 4" in job.cluster_state.failure.message


def test_the_job_fails_if_its_last_member_hangs_on_the_shard_on_which_another_worker_already_hung():
    job = stuck_again(running(A, B, step_timeout_s=2.0), B, A)
    at(job, A, 3, Step(4), Shard(0))
    beats(job.decides(), A, seconds=30)
    assert not job.cluster_state.status.final
    at(job, A, 3, Step(4), Shard(1))
    beats(job.decides(), A, seconds=1.5)
    assert not job.cluster_state.status.final
    beats(job, A, seconds=0.5)
    assert job.cluster_state.status is JobStatus.FAILED
    assert not job.cluster_state.stuck
    assert (
        "the last worker that has the state, hangs in shard 1 of step 4, as w1.1 did"
        in job.cluster_state.failure.message
    )


def test_the_only_worker_of_a_job_is_never_reported_as_stuck():
    job = running(A, step_timeout_s=2.0)
    at(job, A, 3, Step(4), Shard(1))
    beats(job.decides(), A, seconds=60)
    assert not job.cluster_state.stuck
    assert not job.cluster_state.status.final
