"""Tests of agents that hear no leader, or that find the next job at their endpoint."""

from dataclasses import replace

import pytest

from orch_core.contracts.cluster_state import Failure, Replica
from orch_core.contracts.job import ClusterSpec, JobStatus
from orch_runtime.messages.status import AgentStatus
from orch_runtime.protocol.leader import log_recovery
from orch_runtime.protocol.leader.failure_detector import Observed, hear
from orch_runtime.protocol.leader.next_cluster_state import initial_cluster_state
from orch_torchrun.agent.cut_off import CutOff
from orch_torchrun.leader.draft import Draft
from orch_torchrun.reports import Exit, HostReport, RankReport
from simulated_job import started

TRAINING = RankReport(0, 1, 0.0)
STALLED, FAILED = replace(TRAINING, stalled_s=10.0), replace(TRAINING, exit=Exit(1, 0.0))


def silent_for(seconds):
    cut_off = CutOff(10.0)
    cut_off.hear(1.0)
    cut_off.advance(seconds)
    cut_off.hear(1.0)
    return cut_off


@pytest.mark.parametrize(
    ("backend", "ranks", "kills"),
    [
        ("", [STALLED, STALLED], True),
        ("", [STALLED, TRAINING], False),
        ("", [FAILED, TRAINING], True),
        ("slurm", [STALLED, STALLED], False),  # without its only coordinator, nothing replaces this host
        ("slurm", [FAILED, STALLED], True),
    ],
)
def test_an_agent_without_a_leader_kills_ranks_that_cannot_train(backend, ranks, kills):
    state = started().cluster
    state = replace(state, job=replace(state.job, cluster=ClusterSpec(backend)))
    assert silent_for(10).must_kill(state, ranks) == kills
    assert not silent_for(9).must_kill(state, ranks)


def test_an_agent_without_a_leader_spares_ranks_whose_steps_take_longer_than_its_limit():
    slow = replace(TRAINING, steps_per_s=1 / 20, stalled_s=20.0)
    assert not silent_for(60).must_kill(started().cluster, [slow])
    assert silent_for(60).must_kill(started().cluster, [replace(slow, stalled_s=50.0)])


def test_a_leader_that_is_heard_again_ends_the_silence():
    cut_off = silent_for(10)
    cut_off.hear(2.0)
    assert not cut_off.must_kill(started().cluster, [STALLED])


@pytest.mark.parametrize(
    ("change", "status", "is_recalled"),
    [
        ({}, JobStatus.RUNNING, True),
        ({"script": "stage2.py"}, JobStatus.RUNNING, False),
        ({"args": ("--stage=2",)}, JobStatus.RUNNING, False),
        ({}, JobStatus.FINISHED, False),
    ],
)
def test_a_new_command_continues_only_an_unfinished_job_with_its_own_command_line(change, status, is_recalled):
    old = replace(started().cluster, status=status, lineage=(("old", 0),))
    own = replace(initial_cluster_state(replace(old.job, **change), -5.0), lineage=(("new", 0),))  # its clock is behind
    memory = log_recovery.Memory(alone=True)
    memory.hear("b", old, own, 0.0)
    assert (memory.recall(own, Observed({}, {}), 10.0, 10.0, "x") is not None) == is_recalled


@pytest.mark.parametrize(("follows", "is_recalled"), [(7.0, False), (3.0, True)])
def test_the_same_command_line_does_not_continue_a_job_whose_end_its_host_has_seen(follows, is_recalled):
    old = replace(started().cluster, started_at=7.0, lineage=(("old", 0),))
    spec = replace(old.job, cluster=ClusterSpec("", follows=follows))
    own, memory = replace(initial_cluster_state(spec, 9.0), lineage=(("new", 0),)), log_recovery.Memory(alone=True)
    memory.hear("b", old, own, 0.0)
    assert (memory.recall(own, Observed({}, {}), 10.0, 10.0, "x") is not None) == is_recalled


@pytest.mark.parametrize(("before", "is_recalled"), [("SLURM_JOB_ID=1", False), ("SLURM_JOB_ID=2", True), ("", True)])
def test_the_same_command_line_does_not_continue_the_job_of_another_scheduler_job(before, is_recalled):
    def state(scheduler_job, name):
        spec = replace(started().cluster.job, cluster=ClusterSpec("", scheduler_job=scheduler_job))
        return replace(initial_cluster_state(spec, 9.0), lineage=((name, 0),))

    own, memory = state("SLURM_JOB_ID=2", "new"), log_recovery.Memory(alone=True)
    memory.hear("b", state(before, "old"), own, 0.0)
    assert (memory.recall(own, Observed({}, {}), 10.0, 10.0, "x") is not None) == is_recalled


@pytest.mark.parametrize(
    ("unheard", "silent_s", "is_silent"), [("c0", 2.1, True), ("c0", 1.9, False), ("c1", 2.9, False)]
)
def test_a_host_is_lost_sooner_if_its_coordinator_does_not_answer_either(unheard, silent_s, is_silent):
    state = replace(started().cluster, coordinators=(Replica("c0", "a", "a", "", ""), Replica("c1", "b", "b", "", "")))
    assert Draft(state, Observed(unheard=frozenset({unheard})), silent_s, 0.0).is_silent("a") == is_silent


def test_a_new_command_on_a_host_that_has_completed_the_script_runs_it_before_the_job_finishes():
    job = started(steps=1000)
    job.run_to(5)
    job._train = lambda _: None
    for rank in (0, 1):
        job.exit(rank, 0)
    job.run(lambda: job.generation.completed)
    job.add("a")
    for rank in (2, 3):
        job.exit(rank, 0)
    job.run(lambda: job.generation.number == 2)


@pytest.mark.parametrize("request_", [{"stop": "interrupted"}, {"failure": Failure("agent", "host", "replaced")}])
def test_an_agent_of_the_previous_job_cannot_end_the_next_one(request_):
    job = started()
    report = HostReport("boot", "old", 2, job_started_at=-60.0).encode()
    job.heard["old"] = hear(None, AgentStatus("old", 1, "old", mode_report=report, **request_), job.now)
    job.run(lambda: job.cluster.status.final)
    assert job.cluster.status == "finished"
