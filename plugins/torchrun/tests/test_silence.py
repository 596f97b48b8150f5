"""Tests that a silent agent restarts no healthy job, and that a lost host is noticed when the evidence allows it."""

import asyncio
import socket
from dataclasses import replace

import pytest

from orch_torchrun.agent import probes
from orch_torchrun.leader import silence
from orch_torchrun.state import Generation, Member
from simulated_job import started


def training(hosts="abc", **settings):
    job = started(hosts, low=2, steps=10_000, **settings)
    job.notices = 0.0
    job.run_to(5)
    return job


def seconds_until_restart(job):
    since = job.now
    job.run(lambda: job.generation.number == 2, ticks=4000)
    return job.now - since


def outlast(fault, *, elects=False):
    job = training()
    setattr(job.agents["b"], fault, True)
    job.wait(20)
    if elects:
        job.elect()
    job.wait(20)
    setattr(job.agents["b"], fault, False)
    job.wait(1)
    assert (job.generation.number, job.generation.ending) == (1, None), "a healthy job was restarted"
    return job


@pytest.mark.parametrize("elects", [False, True])
@pytest.mark.parametrize("fault", ["is_paused", "is_cut_off"])
def test_a_job_that_makes_steps_is_not_restarted_while_an_agent_is_silent(fault, elects):
    events = outlast(fault, elects=elects).cluster.events
    assert [(one.kind, one.host) for one in events if one.host] == [("host-silent", "b"), ("host-back", "b")]


def test_that_test_kills_a_mutant_which_ignores_the_steps(monkeypatch):
    monkeypatch.setattr(silence, "is_lost", lambda draft, member: draft.silent_s(member.agent) >= 15)
    with pytest.raises(AssertionError, match="a healthy job"):
        outlast("is_cut_off")


@pytest.mark.parametrize(("fault", "seconds"), [("is_paused", 120), ("is_cut_off", 14)])
def test_an_agent_may_be_silent_during_an_evaluation(fault, seconds):
    job = training()
    job.is_evaluating = True
    job.wait(30)
    setattr(job.agents["b"], fault, True)
    job.wait(seconds)
    assert (job.generation.number, job.generation.ending) == (1, None)


def test_a_paused_agent_is_awaited_while_its_ranks_are_the_last_to_end():
    job = training("ab")
    job._train = lambda _: None
    for rank in (2, 3):
        job.exit(rank, 0)
    job.run(lambda: job.generation.completed)
    job.agents["a"].is_paused = True
    job.wait(120)
    assert (job.generation.number, job.generation.ending) == (1, None)
    job.agents["a"].is_up = False
    job.run(lambda: job.generation.ending, ticks=2)


def test_a_short_pause_of_the_steps_does_not_end_a_long_silence():
    job = training()
    job.agents["b"].is_cut_off = True
    job.wait(30)
    job.is_evaluating = True
    job.wait(14)
    assert (job.generation.number, job.generation.ending) == (1, None)


@pytest.mark.parametrize(
    ("notices", "refuses", "settings", "seconds"),
    [(1.0, False, {}, 3), (0.0, True, {}, 3), (0.0, False, {}, 15), (0.0, False, {"keep_alive_s": 4}, 4)],
    ids=["closed connections", "refused probes", "no answer", "no answer with a lower limit"],
)
def test_a_lost_host_is_noticed_as_soon_as_the_evidence_allows(notices, refuses, settings, seconds):
    job = training(**settings)
    job.notices, job.agents["b"].is_up, job.agents["b"].refuses = notices, False, refuses
    assert seconds <= seconds_until_restart(job) <= seconds + 1
    assert (job.hosts, [(one.host, one.cause) for one in job.events("died")]) == (["a", "c"], [("b", "silence")])


@pytest.mark.slow
@pytest.mark.parametrize(("step_timeout_s", "seconds"), [(None, 120), (40, 40)])
def test_ranks_that_wait_for_a_paused_agent_are_restarted_like_any_that_hang(step_timeout_s, seconds):
    job = training(patience_s=2)
    job.cluster = replace(job.cluster, job=replace(job.cluster.job, step_timeout_s=step_timeout_s))
    job.agents["b"].is_paused = job.is_evaluating = True
    assert seconds <= seconds_until_restart(job) <= seconds + 1


@pytest.mark.parametrize("completed", [(), ("own",)], ids=["training", "completed"])
def test_probes_tell_a_store_that_answers_from_one_that_is_frozen_or_gone(monkeypatch, completed):
    monkeypatch.setattr(probes, "TIMEOUT_S", 60)

    async def answer(listener):
        with (await asyncio.get_running_loop().sock_accept(listener))[0] as connection:
            connection.send(b"1")

    async def probe(sockets):
        async with asyncio.timeout(60):
            silent = [Member(name, "", name, "127.0.0.1", 0, 1, one.getsockname()[1]) for name, one in sockets.items()]
            own = probes.Probes("own", valid_s=60)
            members = Member("own", "", "", "", 0, 1), *silent
            own.follow(Generation(1, members, 0, 0.0, completed=completed, silent=tuple(sockets)))
            await answer(sockets["alive"])
            while not (own.answering and own.refusing):  # noqa: ASYNC110 - the agent polls, too
                await asyncio.sleep(0.01)
            found = own.answering, own.refusing
            own.follow(None)
            assert (own.answering, own.refusing) == ((), ())
            return found

    free = ("127.0.0.1", 0)
    with socket.create_server(free) as alive, socket.create_server(free) as frozen, socket.socket() as gone:
        alive.setblocking(False)
        gone.bind(free)
        assert asyncio.run(probe({"alive": alive, "frozen": frozen, "gone": gone})) == (("alive",), ("gone",))
