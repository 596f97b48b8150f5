"""Simulated jobs that save before planned ends."""

from dataclasses import replace

import pytest

from orch_core.contracts.errors import ConfigurationError
from simulated_job import started


def saving(hosts="ab", sizes=(), **options):
    job = started(hosts, every=0, steps=400, autosave="saves", last_call_s=1, **options)
    job.sizes = sizes
    job.run_to(5)
    return job


def finish(job):
    job.run(lambda: job.cluster.status.final)


@pytest.mark.parametrize("seed", range(30))
def test_planned_ends_in_any_order_repeat_no_step(seed):
    job = saving("abc", sizes=(2, 4, 6, 12), low=1, high=4, seed=seed, lag=0.4)
    for name in "defghijk":
        match job.random.randrange(4):
            case 0:
                job.agents[job.random.choice(job.hosts)].is_leaving = True
                job.add(name)
            case 1:
                job.command("scale", workers=job.random.choice("246"))
            case 2:
                job.command("checkpoint")
            case 3:
                job.elect()
        job.wait(job.random.uniform(0, 3))
    finish(job)
    assert (job.cluster.status, job.computed, job.cluster.lost_steps) == ("finished", 400, 0)
    assert not job.events("checkpoint-failed") + job.events("died")


def test_a_leaving_host_gets_its_save_without_a_leader():
    job = saving()
    for agent in job.agents.values():
        agent.is_cut_off = True
    job.agents["b"].is_leaving = True
    job.wait(2)
    assert (job.saved, job.agents["b"].living) == (job.computed, [])


@pytest.mark.parametrize("obstacle", ["is_evaluating", "save_error"])
def test_growth_waits_for_a_save_however_long_that_takes(obstacle):
    job = saving("a", low=1, high=2)
    setattr(job, obstacle, "yes")
    job.add("b")
    job.wait(2 * job.cluster.job.grace_s)
    assert job.generation.ending is None
    setattr(job, obstacle, "")
    finish(job)
    assert (job.hosts, job.computed, job.cluster.warnings) == (["a", "b"], 400, ())


def test_only_numbers_of_hosts_that_keep_the_global_batch_are_used():
    job = saving("abcd", sizes=(2, 4, 8), low=1)
    with pytest.raises(ConfigurationError, match="choose one of 2, 4, 8"):
        job.command("scale", workers="6")
    job.agents["a"].is_leaving = True
    finish(job)
    assert (job.hosts, job.generation.number) == (["b", "c"], 2)


def test_a_job_that_starts_with_an_unfit_number_of_hosts_takes_fewer():
    assert saving("abc", sizes=(2, 4, 8), low=1).hosts == ["a", "b"]


def test_nobody_waits_for_a_save_after_a_crash_during_a_planned_end():
    job = saving(low=1)
    job.notices, job.is_evaluating, job.agents["b"].is_leaving = 0.0, True, True
    job.wait(1)
    job.exit(0, -9)
    job.wait(2)
    assert job.generation.number == 2
    assert job.texts("checkpoint-failed") == ["the script has ended with 5 unsaved steps: a rank has failed"]


def test_a_stop_whose_save_comes_too_late_fails_the_job():
    job = saving()
    job.is_evaluating = True
    job.command("stop")
    finish(job)
    assert (job.cluster.status, job.cluster.failure.kind) == ("failed", "checkpoint")
    assert "raise --shutdown-timeout" in job.cluster.failure.message


def test_a_stop_waits_for_a_save_that_silences_the_agent():
    job = saving("a")
    job.is_evaluating = True
    job.command("stop")
    job.wait(1)
    job.agents["a"].is_paused = True
    job.wait(5)
    job.agents["a"].is_paused = job.is_evaluating = False
    finish(job)
    assert (job.cluster.status, job.saved) == ("stopped", 5)


def test_without_autosave_another_number_of_ranks_gives_a_warning():
    job = started("ab", low=1)
    job.run_to(15)
    job.command("scale", workers="2")
    finish(job)
    assert ["from 4 to 2, so the script may skip or repeat samples" in one for one in job.cluster.warnings] == [True]


def test_a_loop_that_completes_its_script_within_the_grace_period_has_no_unsaved_steps():
    job = saving("a")
    job.agents["a"].is_leaving = True
    for rank in range(2):
        job.exit(rank, 0)
    job.run(lambda: job.generation.is_over)
    assert not job.events("checkpoint-failed")


def test_a_job_whose_result_is_not_saved_fails_after_its_script_has_ended():
    job = saving()
    job.save_error = "the disk is full"
    finish(job)
    assert (job.cluster.status, job.cluster.failure.exit_code, len(job.completed)) == ("failed", 1, 4)
    assert job.cluster.failure.message == "the result of train() is not saved: the disk is full"


@pytest.mark.parametrize(("own_steps", "status"), [(390, "failed"), (400, "finished")])
def test_a_script_that_exits_within_its_training_finishes_only_with_a_checkpoint_of_its_own(own_steps, status):
    job = saving()
    job.saves_result = False
    for agent in job.agents.values():
        agent.saves = replace(agent.saves, own_steps=own_steps, serial=agent.saves.serial + 1)
    finish(job)
    assert job.cluster.status == status
    assert status == "finished" or "10 unsaved steps: the script has left train()" in job.cluster.failure.message


@pytest.mark.parametrize(("trains_again", "status"), [(False, "failed"), (True, "stopped")])
def test_a_stop_after_a_crash_fails_the_job_unless_the_script_trains_again_and_saves(trains_again, status):
    job = saving()
    job.is_evaluating = True
    job.exit(0, -9)
    job.run(lambda: job.generation.number == 2)
    if trains_again:
        job.is_evaluating = False
        job.run_to(2)
    job.command("stop")
    finish(job)
    assert job.cluster.status == status
    assert trains_again or "5 unsaved steps" in job.cluster.failure.message


def test_a_job_that_fails_while_its_saves_fail_has_both_in_its_summary():
    job = saving(restart_limit=0)
    job.save_error = "the disk is full"
    job.command("checkpoint")
    job.wait(1)
    job.exit(0, 1, "ValueError: bad")
    finish(job)
    assert "ValueError" in job.cluster.failure.message
    assert [text.endswith("the disk is full") for text in job.cluster.warnings] == [True]


@pytest.mark.parametrize(("early_s", "warnings"), [(2.0, 0), (0.5, 1)])
def test_the_first_save_that_would_miss_the_grace_period_gives_a_warning(early_s, warnings):
    job = saving()
    for attempt in range(2):
        job.save_s = job.cluster.job.grace_s - early_s + attempt / 10
        job.command("checkpoint")
        job.wait(1)
        assert ["--shutdown-timeout" in text for text in job.cluster.warnings] == [True] * warnings
