"""Tests of the rule for bad hosts in a simulated job of `orch torchrun`."""

from dataclasses import replace

import pytest

from orch_core.contracts.cluster_state import Failure
from orch_torchrun.settings import Settings
from orch_torchrun.state import state_of
from simulated_job import BAD, RESUME, Job, started

ECC = ("RuntimeError: CUDA error: uncorrectable ECC error encountered", 'File "train.py", line 9, in main')
ROOM_FOR_TWO = pytest.mark.parametrize("high", [2, 3], ids=["spare", "elastic"])


def finish(job):
    job.run(lambda: job.cluster.status.final)
    return job.cluster.status


def charged(job):
    failures = state_of(job.cluster).failures
    return failures.total, len(failures.recent)


def set_aside(job):
    return [(event.host, event.cause) for event in job.events("host-set-aside")]


@ROOM_FOR_TWO
@pytest.mark.parametrize("limit", [None, 0, 1, 5])
@pytest.mark.parametrize("position", [0, 1])
def test_a_host_that_fails_at_every_start_is_set_aside_and_costs_no_restart_of_the_budget(position, limit, high):
    job = started("abc", low=2, high=high, restart_limit=limit, lag=0.3)
    bad = job.hosts[position]
    job.agents[bad].raises = ECC
    assert finish(job) == "finished"
    assert (set_aside(job), charged(job), bad in job.hosts) == ([(bad, "exception")], (0, 0), False)
    assert job.cluster.restarts == (1 if limit == 0 else 2)
    assert "uncorrectable ECC error" in job.texts("host-set-aside")[0]


def test_a_host_is_not_set_aside_without_another_for_its_ranks():
    job = started("ab")
    job.agents["b"].raises = ECC
    assert (finish(job), set_aside(job), job.cluster.restarts) == ("failed", [], 3)
    assert {event.host for event in job.events("died")} == {"b"}


@ROOM_FOR_TWO
@pytest.mark.parametrize("rank", [0, 3])
def test_a_failure_that_follows_its_rank_to_a_second_host_is_the_scripts(rank, high):
    job = started("abc", low=2, high=high)
    job.bad_rank = rank
    assert (finish(job), len(set_aside(job))) == ("failed", 1)
    assert [event.cause for event in job.events("host-in-service")] == ["cleared"]
    assert job.cluster.failure.message.startswith(f"rank {rank} raised ValueError")


@pytest.mark.parametrize(("limit", "restarts"), [(0, 1), (None, 7)])
def test_a_script_that_always_fails_after_hours_costs_one_host_and_then_ends_the_job(limit, restarts):
    job = started("abcdefgh", high=2, every=0, restart_limit=limit)
    for _ in range(restarts + 1):
        job.run_to(15)
        job.now += 7200
        job.elect()
        job.exit(0, 1, *BAD)
        job.wait(2)
    assert (job.cluster.status, len(set_aside(job)), job.cluster.restarts) == ("failed", 1, restarts)


def test_no_host_is_blamed_for_an_error_that_several_raise_at_once():
    job = started("abc", high=2, restart_limit=0)
    job.run_to(5)
    job.exit(0, 1, *BAD)
    job.exit(2, 1, *BAD)
    assert (finish(job), set_aside(job)) == ("failed", [])


@ROOM_FOR_TWO
def test_a_host_whose_process_cannot_be_killed_is_set_aside_and_the_hang_does_not_count(high):
    job = started("abc", low=2, high=high, restart_limit=0)
    job.run_to(5)
    job.is_evaluating = job.agents["b"].is_unkillable = True
    job.agents["b"].ranks[2] = replace(job.agents["b"].ranks[2], stopped_s=20.0)
    job.run(lambda: job.generation.number == 2)
    job.is_evaluating = False
    assert (finish(job), job.hosts) == ("finished", ["a", "c"])
    assert (set_aside(job), charged(job)) == ([("b", "unkillable")], (0, 0))


def test_another_hosts_failure_counts_although_it_reveals_a_process_that_cannot_be_killed():
    job = started("abc", high=2)
    job.run_to(5)
    job.agents["b"].is_unkillable = True
    job.exit(0, 1, *BAD)
    assert (finish(job), set_aside(job), charged(job)) == ("finished", [("b", "unkillable")], (1, 1))


def test_a_host_that_is_set_aside_returns_when_the_job_has_no_other():
    job = started("abc", high=2, steps=100)
    job.agents["b"].raises = ECC
    job.run_to(5)
    job.agents["b"].raises, job.agents["c"].is_up = None, False
    assert (finish(job), job.hosts) == ("finished", ["a", "b"])
    assert [event.cause for event in job.events("host-in-service")] == ["needed"]


def test_a_job_grows_when_the_user_restores_a_host():
    job = started("abc", low=2, steps=1000)
    job.agents["b"].raises = ECC
    job.run_to(5)
    job.agents["b"].raises = None
    job.command("restore", host="b")
    job.run(lambda: job.hosts == ["a", "c", "b"], ticks=8)


@pytest.mark.parametrize(("node_rank", "status"), [(1, "finished"), (0, "failed")])
def test_a_spare_with_a_node_rank_replaces_only_a_host_whose_place_it_can_take(node_rank, status):
    job = Job(Settings(1, 2, 2, restart_args=RESUME))
    for name, rank in (("a", 0), ("b", 1), ("c", node_rank)):
        job.add(name, rank)
    job.agents["b"].raises = ECC
    assert (finish(job), len(set_aside(job))) == (status, status == "finished")


@pytest.mark.parametrize(("hosts", "status"), [("abc", "finished"), ("ab", "failed")])
def test_an_agent_that_cannot_start_processes_ends_the_job_only_if_the_job_needs_it(hosts, status):
    job = Job(Settings(1, 2, 2))
    for name in hosts:
        job.add(name)
    job.agents["a"].failure = Failure("store", "exit", "the store cannot be started")
    assert finish(job) == status


def test_a_host_that_fails_the_health_check_gets_no_ranks():
    job = Job(Settings(1, 2, 2))
    for name in "abc":
        job.add(name)
    job.agents["a"].health = "GPU 3 has fallen off the bus"
    assert (finish(job), job.hosts, set_aside(job)) == ("finished", ["b", "c"], [("a", "health_check")])
