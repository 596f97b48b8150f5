"""Tests of what an agent asks of Slurm when training in the user's own sbatch job has ended."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from orch_core.contracts.cluster_state import ClusterState, Partition, Replica
from orch_core.contracts.ids import SUBMITTER
from orch_core.contracts.job import ClusterSpec, JobSpec, JobStatus
from orch_runtime.agent import slurm_job_end
from orch_runtime.protocol.job_summary import summarize

PROGRAMS = {
    "squeue": 'for name in StateCompact BatchFlag BatchHost NodeList; do case "$*" in *$name*) cat $name;; esac; done',
    "scontrol": 'case "$1" in show) echo "$3" | tr , " ";; *) echo "$1" >>requests;; esac',
    "scancel": "echo cancel >>requests",
}
SPEC = JobSpec("job", "train.py", cluster=ClusterSpec("slurm", "allocation=7", scheduler_job="7 0"))
AGENTS = {"c0": SUBMITTER, "c1": "c", "c2": "d"}  # by coordinator
ALL_NODES, WITHOUT_FIRST = "b,c,d", "c,d"
ALLOCATED, ENDING = ["R", "SI", "RS", "ST", "S"], ["CG", "CA", "TO", "PR", "RQ", "PD"]


@pytest.fixture(autouse=True)
def _fake_slurm(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    for name, text in PROGRAMS.items():
        Path(name).write_text(f"#!/bin/sh\n{text}\n")
        Path(name).chmod(0o755)


def requests_after_training(state, nodes, *, wants_requeue):
    """Return the requests that Slurm gets after an interrupted job, whose batch script has started on node `b`."""
    for field, value in {"StateCompact": state, "BatchFlag": "1", "BatchHost": "b", "NodeList": nodes}.items():
        Path(field).write_text(f"{value}\n")
    Path("requests").touch()
    summary = summarize(SPEC, None, None, JobStatus.INTERRUPTED, 0.0, 1.0)
    saved = replace(summary, steps=5, final_checkpoint="checkpoints/step-5")
    slurm_job_end.requeue_or_cancel(SPEC, saved, print, wants_requeue=wants_requeue)
    return Path("requests").read_text().split()


@pytest.mark.parametrize("nodes", [ALL_NODES, WITHOUT_FIRST])
@pytest.mark.parametrize("state", ALLOCATED)
def test_a_slurm_job_is_requeued_in_every_state_in_which_it_keeps_its_nodes(state, nodes):
    assert requests_after_training(state, nodes, wants_requeue=True) == ["requeue"]


@pytest.mark.parametrize("wants_requeue", [True, False])
@pytest.mark.parametrize("state", ENDING)
def test_a_slurm_job_that_slurm_ends_or_requeues_is_left_alone(state, wants_requeue):
    assert requests_after_training(state, WITHOUT_FIRST, wants_requeue=wants_requeue) == []


@pytest.mark.parametrize("state", ALLOCATED)
def test_a_slurm_job_is_cancelled_only_if_it_has_lost_its_batch_script(state):
    assert requests_after_training(state, ALL_NODES, wants_requeue=False) == []
    assert requests_after_training(state, WITHOUT_FIRST, wants_requeue=False) == ["cancel"]


@pytest.mark.parametrize(
    ("manager", "silent", "status", "expected"),
    [
        (SUBMITTER, [], JobStatus.INTERRUPTED, [SUBMITTER]),
        (SUBMITTER, ["c1", "w0"], JobStatus.INTERRUPTED, [SUBMITTER]),
        ("d", ["c0"], JobStatus.INTERRUPTED, ["d"]),
        (SUBMITTER, ["c0"], JobStatus.INTERRUPTED, [SUBMITTER, "c"]),  # the manager may be alive after all
        (None, ["c0"], JobStatus.FINISHED, ["c"]),
        (SUBMITTER, ["c0"], JobStatus.RUNNING, [SUBMITTER]),  # the other hosts may still be training
    ],
)
def test_one_other_agent_acts_for_a_manager_that_is_lost_when_the_job_ends(manager, silent, status, expected):
    state = ClusterState(
        SPEC,
        started_at=0.0,
        status=status,
        manager=manager,
        coordinators=tuple(Replica(name, agent, agent, "", "") for name, agent in AGENTS.items()),
        partitions=tuple(Partition((end,), since=0.0) for end in silent),
    )
    assert [agent for agent in AGENTS.values() if slurm_job_end.is_responsible(agent, state)] == expected
