"""Tests that a job of `orch run --on ssh:...` does not depend on any single host, with a real sshd on each host."""

import json
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest

from orch_runtime.cluster.output.status_lines import reports_no_leader
from orch_runtime.protocol.agent.fleet_size import ORPHAN_S
from orch_testing.netns import Hosts, why_not
from ssh_servers import SSHD, start_servers
from tests.support import lost_hosts
from tests.support.launched import JOB, Launched, members

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)"),
]


def on(hosts: Hosts, names: str, folder: Path, private: Path | None = None) -> list[str]:
    """Start sshd on the named hosts, and return the options that select them."""
    known = start_servers([hosts[name] for name in names], folder, private=private)
    given = [word for name, value in known.items() for word in ("--on-opt", f"{name}={value}")]
    return ["--on", f"ssh:{','.join(hosts[name].address for name in names)}", *given]


@pytest.mark.clock
@pytest.mark.thorough
def test_a_job_survives_the_loss_of_its_submitting_host_its_leader_and_a_worker(tmp_path: Path) -> None:
    with Hosts("abcdefz") as hosts, Launched(hosts["a"], tmp_path) as job:
        lost_hosts.submit(job, *on(hosts, "bcdef", tmp_path))
        assert "survives the loss of any host" in job.output()
        lost_hosts.lose_three_hosts(job, hosts, hosts["a"], hosts["z"])


def agents_on(hosts: Hosts, names: str) -> str:
    """Return the names of those hosts on which an agent runs."""

    def is_agent(pid: int) -> bool:
        try:
            return b"orch_core.cli.main\0agent" in Path(f"/proc/{pid}/cmdline").read_bytes()
        except OSError:
            return False

    return "".join(name for name in names if any(map(is_agent, hosts[name].pids())))


@pytest.mark.thorough
def test_a_job_continues_by_itself_after_two_hosts_with_coordinators_have_rebooted(tmp_path: Path) -> None:
    def kinds() -> set[str]:
        events = map(json.loads, (tmp_path / ".orch" / JOB / "events.jsonl").read_text().splitlines())
        return {event["kind"] for event in events}

    def logs() -> set[str]:
        return {path.name.removeprefix("coordinator-") for path in tmp_path.glob(".orch/*/coordinator-*")}

    with Hosts("abcd") as hosts, Launched(hosts["a"], tmp_path) as job:
        lost_hosts.submit(job, *on(hosts, "bcd", tmp_path))
        before = job.wait_for(lambda status: lost_hosts.is_whole(status, hosts, set()))
        addresses = {row["address"].partition(":")[0] for row in before["coordinators"]}
        rebooted = "".join(name for name in "bcd" if hosts[name].address in addresses)
        assert len(rebooted) == 2
        lost: set[str] = set()
        hosts.isolate({*rebooted})  # at the same moment, so that neither is replaced first
        for name in rebooted:
            lost_hosts.power_off(hosts, lost, hosts[name])
        job.wait_for(lambda status: not status["quorum"])
        outputs = tmp_path / ".orch" / JOB / "agents"
        job.until(lambda: any(reports_no_leader(file.read_bytes()) for file in outputs.glob("*.out")))
        hosts.heal()
        on(hosts, rebooted, tmp_path)

        after = job.wait_for(
            lambda status: status["term"] > before["term"] and lost_hosts.is_whole(status, hosts, set())
        )
        old, new = ({row["id"] for row in status["coordinators"]} for status in (before, after))
        assert len(old & new) >= 2, "the coordinator that returns last may have been replaced"
        job.until(lambda: logs() == new)
        lost_hosts.finish(job)
        assert "revived" not in kinds()
        job.until(lambda: not agents_on(hosts, "bcd"))


def test_an_agent_restarts_the_only_coordinator_after_the_submitting_host_has_rebooted(tmp_path: Path) -> None:
    with Hosts("abc") as hosts, Launched(hosts["a"], tmp_path, {**os.environ, "HF_HOME": "/models"}) as job:
        lost_hosts.submit(job, *on(hosts, "bc", tmp_path), "--shards", "2", workers=1)
        job.move_to(hosts["c"])
        before = job.wait_for(lambda status: status["step"])
        lost_hosts.power_off(hosts, set(), hosts["a"])
        hosts.heal()
        job.until(lambda: not hosts["a"].pids())
        restart = "attach", f"--restart-run={before['started_at']!r}"
        assert "cannot listen" in job.orch(*restart), "another machine only shares the folder"
        job.move_to(hosts["a"])
        assert not job.orch("attach", "--restart-run=1.5"), "an agent of an earlier run"

        on(hosts, "a", tmp_path)
        after = job.wait_for(lambda status: status["quorum"] and status["term"] > before["term"])
        assert [row["id"] for row in after["coordinators"]] == ["c0"]
        assert not job.orch(*restart), "it runs already"
        job.orch("scale", "2")
        grown = job.wait_for(lambda status: len(members(status)) == 2)
        for worker in grown["workers"]:
            assert b"HF_HOME=/models\0" in Path(f"/proc/{worker['pid']}/environ").read_bytes()
        lost_hosts.finish(job, workers=2)
        job.until(lambda: not agents_on(hosts, "bc"))
        assert not job.orch(*restart), "the job has ended"


def test_a_job_resumes_on_the_host_with_its_only_checkpoint_although_another_is_ready(tmp_path: Path) -> None:
    (home := tmp_path / ".orch").mkdir()
    with Hosts("abc") as hosts, Launched(hosts["a"], tmp_path) as job:
        lost_hosts.submit(job, *on(hosts, "bc", tmp_path, home), "--checkpoint-every", "5", workers=1)
        before = job.wait_for(lambda status: status["checkpoint"])
        (used,) = agents_on(hosts, "bc")
        hosts.isolate({used})
        for pid in hosts[used].pids():
            with suppress(OSError):
                if b"orch_" in Path(f"/proc/{pid}/cmdline").read_bytes():  # sshd keeps the host's disk
                    os.kill(pid, signal.SIGKILL)
        job.until(lambda: agents_on(hosts, "bc".replace(used, "")))
        hosts.heal()
        after = job.wait_for(lambda status: members(status) not in ([], members(before)))
        assert after["view"]["members"][0]["address"].startswith(f"{hosts[used].address}:")
        (tmp_path / "enough").touch()
        summary = job.wait_for(lambda status: status.get("summary"))["summary"]
        assert (summary["status"], summary["steps"] > before["checkpoint"]["step"]) == ("finished", True)


@pytest.mark.thorough
def test_a_job_is_not_disturbed_by_a_stopped_agent_or_a_host_that_cannot_reach_the_coordinator(tmp_path: Path) -> None:
    def trains_for(seconds: float) -> None:
        until = time.monotonic() + seconds
        job.wait_for(lambda status: status["views"] > 1 or time.monotonic() > until)

    with Hosts("abc") as hosts, Launched(hosts["a"], tmp_path) as job:
        lost_hosts.submit(job, *on(hosts, "bc", tmp_path), "--coordinators", "1", "--max-restarts", "0", workers=2)
        job.wait_for(lambda status: len(members(status)) == 2)
        agent = int((tmp_path / ".orch" / f"{JOB}@{hosts['c'].address}.agent" / "pid").read_text())
        os.kill(agent, signal.SIGSTOP)
        trains_for(ORPHAN_S + 5)
        os.kill(agent, signal.SIGCONT)
        hosts.cut("a", "c")
        trains_for(6)
        hosts.heal()
        job.wait_for(lambda status: not status["partitions"])
        summary = lost_hosts.finish(job, workers=2)
        assert (len(summary["views"]), summary["restarts"]) == (1, 0)


@pytest.mark.proves("orch attach")
def test_a_job_is_found_without_a_shared_folder_after_its_coordinators_have_moved(tmp_path: Path) -> None:
    (home := tmp_path / ".orch").mkdir()
    with Hosts("abc") as hosts, Launched(hosts["a"], tmp_path) as job:
        (tmp_path / "paced.py").write_text(lost_hosts.SCRIPT)
        job.start_script(*on(hosts, "bc", tmp_path, home), "--workers", "2", "--summary", "copy.json", "paced.py")
        job.wait_for(lambda status: status["step"] and status["survives"] == 1)
        assert job.signal(signal.SIGHUP) == 129
        known = {name: (home / JOB / name).read_bytes() for name in ("job.json", "cluster-state.json")}

        os.kill(job.agent_pid(), signal.SIGTERM)  # as a host does that shuts down
        left = job.wait_for(lambda status: len(status["coordinators"]) == 1 and not status["stale"])
        assert left["coordinators"][0]["id"] != "c0"
        job.until(lambda: not Path(f"/proc/{job.agent_pid()}/fd/0").exists())
        for name, text in known.items():  # this host knows only ports on which nothing listens any more
            (home / JOB / name).write_bytes(text.replace(left["coordinators"][0]["address"].encode(), b"10.77.0.2:1"))
        found = json.loads(job.orch("status", "--json"))
        assert (found["status"], found["stale"], len(members(found))) == ("running", False, 2)

        (tmp_path / "enough").touch()
        job.until(lambda: not agents_on(hosts, "bc"))
        summary = lost_hosts.finish(job, workers=2)
        assert summary == json.loads((tmp_path / "copy.json").read_text())
        assert job.orch("logs").splitlines()[:4] == ["w0.1 | hello", "w0.1 | goodbye", "w1.1 | hello", "w1.1 | goodbye"]
        job.attach()
        assert job.end() == 0
        assert summary["weights_sha256"] in job.output()


@pytest.mark.thorough
def test_a_partition_leaves_no_surplus_agents_and_attach_continues_after_a_power_cut(tmp_path: Path) -> None:
    with Hosts("abcde") as hosts, Launched(hosts["a"], tmp_path) as job:
        lost_hosts.submit(job, *on(hosts, "bcde", tmp_path), "--checkpoint-every", "20", workers=2)
        used = agents_on(hosts, "bcde")
        job.move_to(hosts[used[0]])
        hosts.isolate({"a"})
        job.wait_for(lambda status: status["manager"] != "submitter" and len(status["coordinators"]) == 1)
        hosts.heal()
        back = job.wait_for(lambda status: status["manager"] == "submitter" and status["survives"] == 1)
        job.wait_for(lambda status: status["step"] > back["step"] + 30)  # several rounds of the fleet
        job.wait_for(lambda status: status["checkpoint"] and status["checkpoint"]["step"] > back["step"])
        assert (agents_on(hosts, "bcde"), back["views"]) == (used, 1)

        for host in hosts:
            lost_hosts.power_off(hosts, set(), host)
        hosts.heal()
        on(hosts, "bcde", tmp_path)
        job.move_to(hosts["a"])
        job.attach()
        again = job.wait_for(lambda status: (status["views"] or 0) > 1 and len(members(status)) == 2 and status["step"])
        assert again["step"] > back["step"], "from a checkpoint"
        events = (tmp_path / ".orch" / JOB / "events.jsonl").read_text().splitlines()
        assert "revived" not in {json.loads(line)["kind"] for line in events}, "the old coordinators have their logs"
        assert job.signal(signal.SIGINT) == 130
        assert "ends after its current step" in job.orch("stop"), "Ctrl-C has only detached"
        assert job.wait_for(lambda status: status.get("summary"))["status"] == "stopped"
