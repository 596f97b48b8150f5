"""Tests of the rules that tell a hang from a long evaluation or checkpoint, and name the rank that differs."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest

from orch_torchrun.agent.stall_probe import is_dying
from orch_torchrun.reports import Stack
from simulated_job import started

BARRIER, BACKWARD = Stack("train.py:50 in main", True, "a", 50), Stack("train.py:30 in main", True, "b", 30)
SLEEP = Stack("train.py:9 in save", False, "c", 9)


def quiet(stack, for_s):
    return {"stack": stack, "quiet_s": for_s, "stalled_s": for_s}


def stalled(timeout_s):
    job = started(steps=1000)
    job.run_to(5)
    job.cluster = replace(job.cluster, job=replace(job.cluster.job, step_timeout_s=timeout_s))
    job._train = lambda _: None
    return job


def judged(odd, others, timeout_s=None, job=None):
    """Return whether the leader ends a generation whose rank 2 differs from the others, and its events."""
    job = job or stalled(timeout_s)
    for agent in job.agents.values():
        agent.ranks = {rank: replace(old, **(odd if rank == 2 else others)) for rank, old in agent.ranks.items()}
    job.tick()
    is_ended = job.generation.ending is not None
    job.tick()
    return is_ended, [event for event in job.cluster.events if event.kind in ("slow", "stuck")]


@pytest.mark.parametrize(
    ("odd", "others", "timeout_s", "text"),
    [
        ({"stopped_s": 10}, quiet(BACKWARD, 5), None, "rank 2 is stopped"),
        (quiet(BARRIER, 10), quiet(BACKWARD, 10), None, "rank 2 waits in a collective at train.py:50"),
        (quiet(SLEEP, 600), quiet(BACKWARD, 600), None, "rank 2 is at train.py:9 in save"),
        ({"stack": SLEEP, "stalled_s": 20}, quiet(BACKWARD, 20), 20, "rank 2 is at train.py:9 in save"),
    ],
)
def test_a_hang_ends_the_generation_and_names_the_rank_that_differs(odd, others, timeout_s, text):
    is_ended, (event,) = judged(odd, others, timeout_s)
    assert is_ended
    assert (event.kind, event.cause, event.worker) == ("stuck", "hang", "w2.1")
    assert event.text.partition(" s: ")[2].startswith(text)
    assert "ranks 0, 1, 3 wait in a collective at train.py:30" in event.text
    assert "ranks 0, 1, 3:\nb" in event.stacks


@pytest.mark.parametrize(
    ("odd", "others", "timeout_s", "reports"),
    [
        ({"stalled_s": 86_400}, quiet(BARRIER, 86_400), None, 0),  # one rank evaluates for a day
        ({"stalled_s": 86_400}, {"stalled_s": 86_400}, None, 0),  # all do
        (quiet(SLEEP, 50), quiet(BARRIER, 50), None, 0),  # one waits for slow storage
        (quiet(SLEEP, 500), quiet(BARRIER, 500), None, 1),
        (quiet(BARRIER, 50), quiet(BARRIER, 50), None, 0),  # a large transfer on a slow network
        (quiet(SLEEP, 86_400), quiet(SLEEP, 86_400), None, 1),  # all wait for data
        ({"stopped_s": 5}, quiet(BACKWARD, 5), None, 0),  # a profiler
        ({"stopped_s": 500}, quiet(BACKWARD, 500), 0, 1),  # --step-timeout off
    ],
)
def test_a_pause_that_may_be_work_is_at_most_reported_once(odd, others, timeout_s, reports):
    is_ended, events = judged(odd, others, timeout_s)
    assert (is_ended, len(events)) == (False, reports)
    assert all(event.kind == ("stuck" if "stopped_s" in odd else "slow") for event in events)


def test_repeated_pauses_are_reported_as_slow_once_and_a_later_hang_still_is():
    job = stalled(timeout_s=0)
    for seconds in (70, 0, 90, 0, 70, 600, 700):
        _, events = judged(quiet(SLEEP, seconds), quiet(BARRIER, seconds), job=job)
    assert [(e.kind, e.cause, e.step) for e in events] == [("slow", "script", 5), ("stuck", "hang-kept", 5)]


@pytest.mark.parametrize("code", [0, 3])
def test_only_a_process_that_exits_with_a_failure_counts_as_dying(code):
    with subprocess.Popen(
        [sys.executable, "-S", "-c", f"input(); raise SystemExit({code})"], stdin=subprocess.PIPE
    ) as one:
        assert not is_dying(one.pid)
        os.write(one.stdin.fileno(), b"\n")
        os.waitid(os.P_PID, one.pid, os.WEXITED | os.WNOWAIT)
        assert is_dying(one.pid) == bool(code)
