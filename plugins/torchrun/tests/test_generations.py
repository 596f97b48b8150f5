"""Tests of the leader's decisions, in directed and in random schedules of a simulated job."""

import contextlib
from dataclasses import replace

import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_torchrun.leader import generations, placement
from orch_torchrun.leader.draft import Presence
from orch_torchrun.settings import Settings
from simulated_job import BAD, Job, started

SEEDS = 60


def finish(job):
    job.run(lambda: job.cluster.status.final)
    return job.cluster.status


def disturb(job):
    """Make one random thing happen."""
    pick, agent = job.random.random(), job.agents[job.random.choice(sorted(job.agents))]
    if pick < 0.2 and agent.living and agent.seen == job.generation.number:
        job.exit(job.random.choice(agent.living), -9)
    elif pick < 0.3:
        agent.is_up = False
    elif pick < 0.4:
        agent.is_leaving = True
    elif pick < 0.55:
        job.add(agent.name)  # its agent is started again
    elif pick < 0.6:
        agent.is_paused = not agent.is_paused
    elif pick < 0.7:
        agent.is_cut_off = not agent.is_cut_off
    elif pick < 0.75:
        for one in job.agents.values():
            one.is_cut_off = one.name in job.hosts
    elif pick < 0.9:
        job.elect()
    else:
        with contextlib.suppress(ConfigurationError):
            job.command("scale", workers=str(2 * job.random.randint(1, 3)))


def is_healthy(agent):
    return agent.is_up and not (agent.is_leaving or agent.is_paused or agent.is_cut_off)


def random_schedule(seed):
    job = started(
        "abcd", low=1 + seed % 2, high=2 + seed % 3 // 2, seed=seed, lag=0.3, restart_limit=999, last_call_s=2
    )
    job.notices = 0.5 if seed % 5 else 0.0
    job.agents["b"].raises = BAD if seed % 7 == 3 else None
    healthy = []  # in each tick, the hosts that could take over from b
    for _ in range(160):
        if job.random.random() < 0.1 and not job.cluster.status.final:
            disturb(job)
        healthy.append({name for name in "acd" if is_healthy(job.agents[name])})
        job.tick()
        if job.cluster.failure is not None:  # the script keeps raising on b
            assert "times in a row" in job.cluster.failure.message
            assert len(set.intersection(*healthy[-12:])) < 1 + seed % 2, (
                "the job has failed although it could do without b"
            )
            return
    for agent in list(job.agents.values()):
        agent.is_cut_off, agent.is_paused, agent.raises = False, False, None
        if agent.is_leaving or not agent.is_up:
            job.add(agent.name)
    assert finish(job) == "finished"


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(SEEDS), pytest.param(range(SEEDS, 3000), marks=pytest.mark.thorough)], ids=str)
@pytest.mark.timeout(1800)
def test_random_schedules_keep_the_invariants_and_finish_once_the_faults_end(seeds):
    for seed in seeds:
        try:
            random_schedule(seed)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}") from error


def trusts_silence(monkeypatch):
    real = generations.Draft.presence
    monkeypatch.setattr(
        generations.Draft, "presence", lambda *args: Presence.DEAD if real(*args) is Presence.SILENT else real(*args)
    )


def trusts_any_exit_code(monkeypatch):
    def has_completed(draft, member):
        report = draft.report_of(member)
        return report is not None and sum(bool(r.exit and r.exit.code == 0) for r in report.ranks) == member.processes

    monkeypatch.setattr(generations, "_has_completed", has_completed)


def forgets_the_order(monkeypatch):
    real = placement._candidates
    monkeypatch.setattr(placement, "_candidates", lambda draft: sorted(real(draft)))


@pytest.mark.parametrize(
    ("mutate", "violation"),
    [(trusts_silence, "two generations"), (trusts_any_exit_code, "not completed"), (forgets_the_order, "their order")],
)
def test_the_random_schedules_kill_a_mutant(monkeypatch, mutate, violation):
    mutate(monkeypatch)
    with pytest.raises(AssertionError, match=violation):
        list(map(random_schedule, range(SEEDS)))


@pytest.mark.parametrize("seed", range(10))
def test_one_failure_costs_one_restart_and_is_named_despite_skewed_clocks_and_follow_up_errors(seed):
    job = started(seed=seed, lag=0.3)
    job.run_to(17)
    job.exit(3, 1, *BAD)
    assert finish(job) == "finished"
    assert job.texts("died") == ["rank 3 raised ValueError: bad at train.py:7"]
    assert (job.cluster.restarts, job.cluster.lost_steps, job.cluster.finished.steps) == (1, 7, 40)
    assert [(one.step, one.repeated_steps) for one in job.cluster.recoveries] == [(10, 7)]
    assert job.computed == 47


def test_a_rank_that_ends_its_script_early_is_named():
    job = started(restart_limit=0)
    job.run_to(5)
    job.exit(2, 0)
    assert finish(job) == "failed"
    assert job.cluster.failure.message.startswith("rank 2 ended its script while others still needed it")


@pytest.mark.parametrize("limit", [None, 100])
def test_a_script_that_fails_in_the_same_way_each_time_ends_the_job_however_long_it_trains_first(limit):
    job = started(steps=1000, every=0, restart_limit=limit)
    for number in range(1, 5):
        job.run_to(150)
        job.exit(1, 1, *BAD)
        job.run(lambda number=number: job.cluster.is_ending or job.generation.number > number)
    assert finish(job) == "failed"
    assert "4 times in a row" in job.cluster.failure.message
    assert (job.cluster.failure.traceback, job.cluster.restarts) == (BAD[1], 3)
    assert job.cluster.lost_steps == 3 * 150


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "apart", "restarts", "status"),
    [(None, 20, 3, "failed"), (None, 110, 6, "finished"), (5, 110, 5, "failed"), (0, 20, 0, "failed")],
)
def test_the_restart_limit_is_orchs_rule_or_else_torchruns_total(limit, apart, restarts, status):
    job = started(steps=700, restart_limit=limit)
    for number in range(1, 7):
        if not job.cluster.is_ending:
            job.run_to(number * apart + 1)
            job.exit(0, 1, *BAD)
            job.run(lambda number=number: job.cluster.is_ending or job.generation.number > number)
    assert (finish(job), job.cluster.restarts) == (status, restarts)


def test_a_job_shrinks_at_once_and_grows_when_the_host_is_back_and_the_oldest_host_has_rank_0():
    job = started("abc", low=2, steps=1000)
    job.run_to(5)
    job.agents["a"].is_up, lost_at = False, job.now
    job.run(lambda: job.hosts == ["b", "c"])
    assert job.now - lost_at <= 3.5
    assert job.texts("died") == ["host a does not answer"]
    job.add("a")
    job.run(lambda: job.hosts == ["b", "c", "a"], ticks=8)


def test_a_new_leader_waits_for_members_that_have_not_found_it_yet():
    job = started("abc", low=1)
    job.run_to(5)
    job.exit(0, -9)
    job.tick()
    assert (job.generation.number, job.generation.ending.cause) == (1, "death")
    job.elect()
    job.agents["c"].is_cut_off, until = True, job.now + 2
    job.run(lambda: job.now >= until)
    job.agents["c"].is_cut_off = False
    job.run(lambda: job.generation.number == 2)
    assert job.hosts == ["a", "b", "c"]


def test_a_spare_does_not_replace_hosts_that_may_all_be_training_until_the_user_declares_them_dead():
    job = started("ab", high=1, steps=1000)
    job.run_to(5)
    job.agents["a"].is_up = False
    job.run(lambda: job.now > 60)
    assert (job.hosts, job.cluster.status) == (["a"], "waiting")
    assert "orch evict w0.1 --dead" in job.texts("waiting")[0]
    job.command("evict", worker="w0.1")
    job.run(lambda: job.hosts == ["b"])


def test_a_host_that_is_evicted_although_it_is_alive_is_used_again():
    job = started("a")
    job.run_to(5)
    job.command("evict", worker="w0")
    assert (finish(job), job.cluster.restarts) == ("finished", 1)


def test_a_host_that_has_completed_the_script_is_no_longer_needed():
    job = started(steps=1000)
    job.run_to(5)
    job.completed |= {(1, rank) for rank in range(4)}
    for rank in (2, 3):
        job.exit(rank, 0)
    job._train = lambda _: None  # rank 0 writes the final model
    job.tick()
    job.agents["b"].is_up = False
    job.elect()
    job.run(lambda: job.now > 30)
    for rank in (0, 1):
        job.exit(rank, 0)
    assert (finish(job), job.cluster.restarts) == ("finished", 0)


def test_node_ranks_order_the_hosts_and_a_second_host_with_the_same_rank_is_not_used():
    job = Job(Settings(1, 3, 3, join_timeout_s=60))
    for name, rank in (("a", 2), ("b", 0), ("c", 0)):
        job.add(name, rank)
    job.run(lambda: job.now > 10)
    assert job.generation is None
    job.add("d", 1)
    job.run(lambda: job.generation)
    assert job.hosts == ["b", "d", "a"]


def test_a_job_that_lacks_hosts_fails_after_the_join_timeout():
    job = Job(Settings(1, 2, 2, join_timeout_s=60))
    job.add("a")
    assert finish(job) == "failed"
    assert "the job needs 2 hosts and has 1 after 60 s" in job.cluster.failure.message


def test_a_stopped_job_is_not_finished_although_its_script_exits_with_code_0():
    job = started()
    job.run_to(5)
    job.command("stop")
    assert finish(job) == "stopped"


def test_a_script_that_exits_with_code_0_on_a_signal_which_its_agent_gets_later_has_not_finished():
    job = started("ab", low=1, steps=1000)
    job.run_to(5)
    for rank in range(4):
        job.exit(rank, 0)
    job.agents["b"].is_leaving = True
    job.run(lambda: job.generation.number == 2)
    assert job.hosts == ["a"]


def test_a_pause_of_all_agents_restarts_nothing():
    job = started(steps=100)
    job.run_to(5)
    for agent in job.agents.values():
        agent.is_cut_off = True
    job.run_to(40)
    for agent in job.agents.values():
        agent.is_cut_off = False
        job.tick()
    assert (finish(job), job.cluster.restarts) == ("finished", 0)


def test_a_host_that_has_left_in_order_is_no_failure_however_long_the_others_take_to_exit():
    job = started("ab", low=1, steps=1000, restart_limit=0)
    job.run_to(5)
    real, job._train = job._end, lambda _: None
    job._end = lambda agent: agent.name == "a" or real(agent)
    job.agents["b"].is_leaving = True
    job.tick()
    job.agents["b"].is_up, until = False, job.now + 10
    job.run(lambda: job.now >= until)
    job._end = real
    job.run(lambda: job.generation.number == 2)


def test_failures_that_alternate_without_progress_end_the_job():
    job = started(steps=1000, every=0)
    for number in range(1, 5):
        job.run_to(150)
        job.exit(1, 1 + number % 2)
        job.run(lambda number=number: job.cluster.is_ending or job.generation.number > number)
    assert finish(job) == "failed"


def test_scale_takes_whole_hosts_and_other_commands_are_refused():
    job = started("abc", low=1, steps=1000)
    with pytest.raises(ConfigurationError, match="allows 2, 4, 6"):
        job.command("scale", workers="3")
    for name in ("drain", "checkpoint"):
        with pytest.raises(ConfigurationError, match="under orch torchrun"):
            job.command(name)
    job.command("scale", workers="2")
    job.run(lambda: job.hosts == ["a"])
    job.command("scale", workers="6")
    job.run(lambda: job.hosts == ["a", "b", "c"])
    assert not job.texts("died")


def test_a_resume_that_cannot_be_placed_is_reported_as_unknown():
    job = started()
    job.run_to(17)
    job.exit(0, -9)
    job.run(lambda: job.generation.number == 2)
    real = job._report

    def without_evidence(agent):
        agent.evidence = agent.evidence and replace(agent.evidence, optimizer_steps=0)
        real(agent)

    job._report = without_evidence
    assert finish(job) == "finished"
    assert "repeated steps is unknown" in job.texts("restart")[0]
    assert (job.cluster.recoveries[0].repeated_steps, job.cluster.lost_steps, job.generation.steps_behind) == (
        None,
        0,
        0,
    )
