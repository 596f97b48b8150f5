"""Tests that real jobs send one message for each end and each stall, and keep the URL secret."""

import contextlib
import os
import signal
import time

import pytest

from orch_core.contracts.ids import SUBMITTER
from orch_runtime.agent.folder import is_living
from orch_testing.live import LiveJob, leader
from orch_testing.netns import Hosts, why_not
from ssh_servers import SSHD, start_servers
from tests.support import lost_hosts
from tests.support.launched import JOB, Launched
from tests.support.notifications import DIRECT, SCRIPT, SECRET, leaks, receiving
from torchrun_jobs import IN_NAMESPACES, Command, Here

pytestmark = pytest.mark.live
ON_HOSTS = pytest.mark.skipif(why_not() is not None or SSHD is None, reason=why_not() or "sshd is not installed")
STALLS = ("--stall-after", "10")


def on(hosts, names, folder):
    """Start sshd on the named hosts, and return the options that select them."""
    known = start_servers([hosts[name] for name in names], folder)
    addresses = ",".join(hosts[name].address for name in names)
    return [f"--on=ssh:{addresses}", *(f"--on-opt={name}={value}" for name, value in known.items())]


@pytest.mark.proves("notify")
def test_a_stall_a_failure_and_the_end_of_the_resumed_job_get_one_message_each(tmp_path):
    (tmp_path / "begin").touch()
    with receiving() as receiver:
        options = ["--notify", receiver.url, *STALLS, "--checkpoint-every", "2"]
        with LiveJob(tmp_path, SCRIPT, workers=1, shards=1, options=options, env=DIRECT) as job:
            job.wait("a checkpoint", lambda status: status["checkpoint"])
            job.kill(first := job.leader_pid())
            job.until("a message", lambda: receiver.messages)
            job.coordinator_pids()
            job.kill(second := job.wait_leader(other_than=first))
            job.wait_leader(other_than=second)
            printed = job.orch("status", "--json")
            (tmp_path / "fail").touch()
            ended = job.finish()
            assert (ended.code, ended.leftovers, receiver.subjects) == (1, (), ["stalled", "failed"]), ended.output
            stall, failure = (one["message"] for one in receiver.messages)
            assert "\nCause: " in stall and stall.endswith("--job live")
            assert "a bug in the script" in failure and "Next: orch resume live" in failure
            printed += job.orch("status") + job.orch("history") + job.orch("resume", "--dry-run")
            assert not leaks(tmp_path)

        (tmp_path / "fail").rename(tmp_path / "finish")
        options = ["--resume", "--stall-after", "600"]
        with LiveJob(tmp_path, SCRIPT, workers=1, shards=1, options=options, env=DIRECT) as job:
            assert job.finish().code == 0, job.output()
    assert receiver.subjects == ["stalled", "failed", "finished"]
    assert SECRET not in printed + str(receiver.messages) and not leaks(tmp_path)


@pytest.mark.clock
def test_a_receiver_that_hangs_delays_the_end_by_less_than_10_s_and_no_other_message(tmp_path):
    for name in ("begin", "finish"):
        (tmp_path / name).touch()
    with receiving() as hanging, receiving() as other:
        hanging.code, env = None, DIRECT | {"ORCH_NOTIFY": f"{hanging.url} {other.url}"}
        with LiveJob(tmp_path, SCRIPT, workers=1, shards=1, options=["--coordinators=1"], env=env) as job:
            job.until("the summary", job.summary_path.exists)
            ended_at = time.monotonic()
            ended = job.finish()
    assert job.began + ended.wall_s - ended_at < 10
    assert (ended.code, ended.leftovers, hanging.subjects, other.subjects) == (0, (), ["finished"], ["finished"])
    assert "observer notify: its time after the job's end is up" in ended.output and not leaks(tmp_path)


def test_orch_torchrun_reports_a_stall_and_a_failure_with_a_command_that_keeps_the_url(tmp_path):
    (tmp_path / "begin").touch()
    with receiving() as receiver, Command(Here(), tmp_path, os.environ | DIRECT) as job:
        job.begin(f"--notify={receiver.url}", *STALLS, "--step-timeout=off", "--max-restarts=0", str(SCRIPT))
        job.until(lambda: receiver.messages)
        (tmp_path / "fail").touch()
        assert (job.end(), receiver.subjects) == (1, ["stalled", "failed"]), job.output()
        assert "a bug in the script" in receiver.messages[1]["message"]
        assert receiver.messages[1]["message"].endswith(f"Next: orch resume {JOB}")
        assert SECRET not in job.orch("status") + job.orch("resume", "--dry-run") and not leaks(tmp_path)


@ON_HOSTS
@pytest.mark.parametrize("mode", ["run", pytest.param("torchrun", marks=pytest.mark.thorough)])
@pytest.mark.real_timeouts
def test_another_host_sends_the_messages_after_the_submitting_host_is_lost(tmp_path, mode):
    with (
        Hosts("abcz") as hosts,
        receiving(hosts["z"]) as receiver,
        Command(hosts["a"], tmp_path, os.environ | DIRECT) as job,
    ):
        others = [hosts[name].address for name in "bc"]
        words = on(hosts, "bc", tmp_path)
        words += ["--spare-hosts=1", "--step-timeout=off", "--notify", receiver.url, *STALLS, str(SCRIPT)]
        if mode == "run":
            job.start_script("--workers=1", *words)
        else:
            job.begin(*words)
        job.move_to(hosts["z"])
        job.wait_for(lambda status: status["survives"] == 1)
        lost_hosts.power_off(hosts, set(), hosts["a"])
        job.wait_for(lambda status: not status["stale"] and status["manager"] not in (None, SUBMITTER))
        (tmp_path / "begin").touch()
        job.until(lambda: receiver.messages)
        (tmp_path / "finish").touch()
        job.until(lambda: not any(map(is_living, tmp_path.glob(f".orch/{JOB}@*"))))
        assert receiver.subjects == ["stalled", "finished"]
        assert {one["sender"] for one in receiver.messages} <= {*others}
        assert SECRET not in job.orch("status", "--json") + job.orch("logs")
    assert not leaks(tmp_path)


@ON_HOSTS
@pytest.mark.thorough
@pytest.mark.real_timeouts
def test_a_job_that_has_lost_its_only_coordinator_reports_its_stall_and_its_end(tmp_path):
    (tmp_path / "begin").touch()
    with (
        Hosts("abz") as hosts,
        receiving(hosts["z"]) as receiver,
        Launched(hosts["a"], tmp_path, os.environ | DIRECT) as job,
    ):
        job.start_script(
            *on(hosts, "b", tmp_path), "--workers=1", "--notify", receiver.url, "--stall-after=25", str(SCRIPT)
        )
        job.wait_for(lambda status: status["step"] >= 4)
        job.until(lambda: any("first-step" in one.read_text() for one in tmp_path.glob(".orch/*@*/events.jsonl")))
        lost_hosts.power_off(hosts, set(), hosts["a"])
        job.until(lambda: receiver.messages)
        (tmp_path / "finish").touch()
        job.until(lambda: not any(map(is_living, tmp_path.glob(f".orch/{JOB}@*"))))
    assert receiver.subjects == ["stalled", "finished"] and "reaches no leader" in receiver.messages[0]["message"]


@ON_HOSTS
@pytest.mark.thorough
def test_only_the_submitting_host_sends_while_it_is_there(tmp_path):
    with (
        Hosts("abc") as hosts,
        receiving(hosts["a"]) as receiver,
        Launched(hosts["a"], tmp_path, os.environ | DIRECT) as job,
    ):
        words = on(hosts, "bc", tmp_path)
        job.start_script(*words, "--workers=1", "--spare-hosts=1", "--notify", receiver.url, *STALLS, str(SCRIPT))
        job.wait_for(lambda status: status["survives"] == 1)
        (tmp_path / "begin").touch()
        job.until(lambda: receiver.messages)
        (tmp_path / "fail").touch()
        assert (job.end(), receiver.subjects) == (1, ["stalled", "failed"]), job.output()
        assert {one["sender"] for one in receiver.messages} == {hosts["a"].address}
    assert not leaks(tmp_path)


@ON_HOSTS
@pytest.mark.thorough
def test_with_a_command_on_each_host_a_new_leader_repeats_no_message(tmp_path):
    with Hosts("abcz") as hosts, receiving(hosts["z"]) as receiver, contextlib.ExitStack() as stack:
        env = os.environ | IN_NAMESPACES | DIRECT
        jobs = [stack.enter_context(Command(hosts[name], tmp_path, env)) for name in "abc"]
        words = ["--nnodes=3", "--rdzv-backend=c10d", f"--rdzv-endpoint={hosts['a'].address}", "--step-timeout=off"]
        for job in jobs:
            job.begin(*words, "--notify", receiver.url, *STALLS, str(SCRIPT))
        job.wait_for(lambda status: status["survives"] == 1)
        job.until(lambda: job.output().count("| None") == 3)  # all ranks have imported torch
        (tmp_path / "begin").touch()
        job.until(lambda: receiver.messages)
        before = job.wait_for(leader)
        os.kill(leader(before)["pid"], signal.SIGKILL)
        job.wait_for(lambda status: not status["stale"] and status["term"] > before["term"])
        (tmp_path / "finish").touch()
        assert ([job.end() for job in jobs], receiver.subjects) == ([0, 0, 0], ["stalled", "finished"]), job.output()
    assert not leaks(tmp_path)
