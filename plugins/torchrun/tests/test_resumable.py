"""Tests that only a script which can resume is restarted, and that a restart from scratch destroys nothing."""

from dataclasses import replace

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_torchrun.restart_args import Match
from orch_torchrun.settings import HOW_TO_RESTART
from simulated_job import BAD, started
from torchrun_jobs import OURS, PATIENCE_S, SCRIPTS, run, summary

NEVER_RESUMES = str(SCRIPTS / "never_resumes.py")


def finish(job):
    job.run(lambda: job.cluster.status.final)
    return job.cluster.status


def fail_at(job, step):
    number = job.generation.number
    job.run_to(step)
    job.exit(0, -9)
    job.run(lambda: job.generation.number > number and job.generation.first_step is not None)


def hang(job):
    job.is_evaluating = True
    job.agents["a"].ranks[0] = replace(job.agents["a"].ranks[0], stopped_s=60.0)


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (lambda job: job.exit(3, 1, *BAD), "rank 3 raised ValueError: bad at train.py:7"),
        (lambda job: setattr(job.agents["b"], "is_up", False), "host b does not answer"),
        (lambda job: setattr(job.agents["b"], "raises", BAD), "rank 2 raised"),
        (hang, "the script hung"),
    ],
)
def test_by_default_any_failure_ends_the_job_and_says_how_to_get_restarts(fault, reason):
    job = started("abc", low=1, high=2, restart_args=())
    job.run_to(15)
    fault(job)
    assert (finish(job), job.cluster.restarts) == ("failed", 0)
    assert job.cluster.failure.message.startswith(reason)
    assert job.cluster.failure.message.endswith(HOW_TO_RESTART)


def test_by_default_a_leaving_host_interrupts_the_job():
    job = started("ab", low=1, restart_args=())
    job.run_to(15)
    job.agents["b"].is_leaving = True
    assert (finish(job), job.cluster.restarts) == ("interrupted", 0)
    assert HOW_TO_RESTART in job.texts("stop")[0]


def test_by_default_a_job_neither_grows_nor_scales():
    job = started("a", low=1, high=2, last_call_s=1, restart_args=())
    job.run_to(5)
    job.add("b")
    with pytest.raises(ConfigurationError, match="to get restarts"):
        job.command("scale", workers="2")
    assert (finish(job), job.cluster.restarts, len(job.texts("scale"))) == ("finished", 0, 1)


def test_a_script_that_calls_should_save_is_restarted():
    job = started("a", restart_args=())
    job.run_to(15)
    job.agents["a"].saves = replace(job.agents["a"].saves, serial=1, can_resume=True)
    job.exit(0, -9)
    assert (finish(job), job.cluster.restarts) == ("finished", 1)


def test_autosave_does_not_restart_a_script_that_it_does_not_cover():
    job = started("a", autosave="saves")
    job.bad_rank = 0
    assert (finish(job), job.cluster.restarts) == ("failed", 0)
    assert "has imported transformers" in job.cluster.failure.message


def test_each_restart_from_scratch_must_catch_up_with_the_furthest_generation():
    job = started("a", every=0)
    fail_at(job, 30)
    assert job.generation.steps_behind == 30
    fail_at(job, 5)
    assert job.generation.steps_behind == 30


@pytest.mark.parametrize(("written_at", "status"), [(1000.0, "failed"), (0.0, "finished")])
def test_a_script_that_ignores_a_trained_checkpoint_in_restart_args_is_ended_at_once(written_at, status):
    job = started("a", every=0, restart_args=("{newest:*.pt}",))
    job.agents["a"].matches = (Match("last.pt", written_at),)
    fail_at(job, 30)
    assert finish(job) == status


@pytest.mark.live
@pytest.mark.timeout(PATIENCE_S)
@pytest.mark.parametrize(
    "way", ["torch", *(pytest.param(way, marks=pytest.mark.thorough) for way in ("rename", "safetensors", "shell"))]
)
def test_a_restart_from_scratch_ends_before_it_overwrites_a_later_checkpoint(tmp_path, way):
    code, output = run(OURS, tmp_path, "--max-restarts=3", NEVER_RESUMES, way, "7")
    assert (code, summary(tmp_path)["restarts"]) == (2, 1), output
    assert "has begun from scratch" in output
    assert (tmp_path / "last").read_bytes() == (tmp_path / "failed").read_bytes()


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.timeout(PATIENCE_S)
def test_a_restart_from_scratch_before_the_first_checkpoint_finishes(tmp_path):
    code, output = run(OURS, tmp_path, "--max-restarts=3", NEVER_RESUMES, "torch", "2")
    assert (code, summary(tmp_path)["restarts"], summary(tmp_path)["steps"]) == (0, 1, 9), output
