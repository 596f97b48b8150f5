"""Tests of the leader's response to a new main worker which reports that code of the main worker was skipped."""

import json
from dataclasses import replace

import pytest

from orch_core.contracts.job import JobStatus
from orch_runtime.messages.status import MissedWork
from orch_runtime.protocol.leader.decisions import FLAW
from orch_runtime.protocol.leader.missed_work import REPEATS, REPEATS_WORK, YOUNG_S, respond
from orch_runtime.protocol.leader.next_cluster_state import command
from tests.protocol.test_differences import AT_50, AT_100, AT_150, restarted, saved
from tests.protocol.test_next_cluster_state import A, B, finished, running

WALL = 1000.0


def missed(step=120, *, latest=None, **more):
    return MissedWork(step, step if latest is None else latest, "log.csv", **more)


def report(job, work, *, worker=None, generation=None):
    """Let the main worker, or `worker`, report `work`, and return the leader's answer."""
    generation = job.cluster_state.generation if generation is None else generation
    job.says(worker or job.members[0], applied=150, generation=generation, missed_work=work)
    job.cluster_state = respond(job.cluster_state, job.observed, WALL)
    return job.cluster_state


def changed(job, **changes):
    job.cluster_state = replace(job.cluster_state, **changes)
    return job


def old(job):
    return changed(job, first_step_at=WALL - YOUNG_S)


@pytest.mark.parametrize(("latest", "checkpoint"), [(120, AT_100), (100, AT_100), (99, AT_50)])
def test_the_job_returns_to_the_newest_checkpoint_that_precedes_the_skipped_code(latest, checkpoint):
    state = report(saved(A, B), missed(latest=latest))
    (rollback,) = state.rollbacks
    assert (rollback.checkpoint, rollback.reason, state.checkpoints[-1]) == (checkpoint, REPEATS_WORK, checkpoint)
    assert (state.dead_set, state.deferred_failure) == ({A, B}, None)
    assert f"after step 120: new workers repeat the steps from checkpoint {checkpoint} on" in state.events[-1].text


@pytest.mark.parametrize(
    "job",
    [
        lambda: running(A, B),
        lambda: saved(A, B, names=(AT_150,)),
        lambda: old(saved(A, B, names=())),
    ],
    ids=["young", "young with a later checkpoint", "before its first checkpoint"],
)
def test_a_job_without_an_earlier_checkpoint_begins_anew_if_that_costs_little(job):
    state = report(job(), missed())
    assert (state.rollbacks[-1].step, state.checkpoints, state.deferred_failure) == (0, (), None)
    assert "from the first step on" in state.events[-1].text


@pytest.mark.parametrize(
    "job",
    [
        lambda: old(running(A, B)),
        lambda: old(saved(A, B, names=(AT_150,))),
        lambda: changed(saved(A, B, names=(AT_150,)), resumed_at=150),
    ],
    ids=["old", "old with a later checkpoint", "resumed"],
)
def test_any_other_job_without_an_earlier_checkpoint_trains_on_and_is_going_to_fail(job):
    state = report(job(), missed())
    assert (state.rollbacks, state.failure, state.stop) == ((), None, "")
    assert "there is no checkpoint from before it" in state.deferred_failure.message
    assert "log.csv" in state.deferred_failure.message


@pytest.mark.parametrize(("trained_s", "begins_anew"), [(YOUNG_S - 1, True), (YOUNG_S, False)])
def test_a_resumed_job_begins_anew_if_the_earlier_run_has_missed_the_code_soon_after_step_0(trained_s, begins_anew):
    state = report(changed(saved(A, B, names=(AT_150,)), resumed_at=150), missed(trained_s=trained_s))
    assert [rollback.step for rollback in state.rollbacks] == [0] * begins_anew
    assert (state.deferred_failure is None) == begins_anew


def test_code_that_has_changed_its_own_input_is_not_repeated():
    state = report(saved(A, B), missed(obstacle_step=100, obstacle="it has moved data.csv"))
    assert state.rollbacks == ()
    assert "because it has moved data.csv" in state.deferred_failure.message


def test_such_code_is_no_obstacle_if_it_precedes_the_checkpoint():
    state = report(saved(A, B), missed(obstacle_step=99, obstacle="it has moved data.csv"))
    assert (state.rollbacks[-1].checkpoint, state.deferred_failure) == (AT_100, None)


def test_the_same_code_is_repeated_only_a_few_times():
    job = saved(A, B)
    for _ in range(REPEATS):
        report(job, missed())
        restarted(job)
    state = report(job, missed())
    assert state.generation == REPEATS
    assert f"{REPEATS} repetitions have not helped" in state.deferred_failure.message


@pytest.mark.parametrize("job", [lambda: saved(A, B), lambda: old(running(A, B))], ids=["repeated", "refused"])
def test_a_report_is_answered_once(job):
    job = job()
    answered = report(job, missed())
    assert respond(answered, job.observed, WALL) is answered


def test_only_a_living_main_worker_of_the_present_generation_can_report():
    job = saved(A, B)
    before = job.cluster_state
    assert report(job, missed(), worker=B) is before
    assert report(job, missed(), generation=1) is before
    assert report(changed(job, dead=(A,)), missed()).rollbacks == ()


def test_a_job_that_is_being_stopped_does_not_go_back():
    job = saved(A, B)
    job.cluster_state = command(job.cluster_state, "stop", {}, WALL)
    assert report(job, missed()).rollbacks == ()


def test_a_job_that_could_not_go_back_fails_only_after_its_script_has_ended():
    job = old(running(A, B))
    report(job, missed())
    assert finished(job, A, B).cluster_state.status is JobStatus.RUNNING
    state = job.dies(A, code=0).dies(B, code=0).decides().cluster_state
    assert (state.status, state.failure.exit_code) == (JobStatus.FAILED, 1)
    assert state.failure.message.startswith(REPEATS_WORK)


@pytest.mark.parametrize("main_code", [0, -9], ids=["the main worker ends", "the main worker dies"])
def test_a_job_with_a_wrong_file_fails_however_its_main_worker_ends(main_code):
    job = changed(running(A, B), decisions=((f"{FLAW}log.csv has a row twice", json.dumps(A)),))
    state = finished(job, A, B).dies(A, code=main_code).dies(B, code=0).decides().cluster_state
    assert state.status is JobStatus.FAILED
    assert state.failure.message.startswith("log.csv has a row twice")
