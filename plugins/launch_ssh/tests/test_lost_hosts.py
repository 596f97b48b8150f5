"""Tests that a job of `orch run --on ssh:...` does not depend on any single host, with a real sshd on each host."""

import json
import os
import signal
from pathlib import Path

import pytest

from orch_testing.netns import Hosts, why_not
from ssh_servers import SSHD, start_servers
from tests.support import lost_hosts
from tests.support.launched import JOB, Launched, members

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(400),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(SSHD is None, reason="sshd is not installed (Debian: openssh-server)"),
]


def on(hosts: Hosts, names: str, folder: Path, private: Path | None = None) -> list[str]:
    """Start sshd on the named hosts, and return the options that select them."""
    known = start_servers([hosts[name] for name in names], folder, private=private)
    given = [word for name, value in known.items() for word in ("--on-opt", f"{name}={value}")]
    return ["--on", f"ssh:{','.join(hosts[name].address for name in names)}", *given]


@pytest.mark.clock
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
        assert "continues it from the saved cluster state" in job.output()
        assert job.signal(signal.SIGINT) == 130
        assert "ends after its current step" in job.orch("stop"), "Ctrl-C has only detached"
        assert job.wait_for(lambda status: status.get("summary"))["status"] == "stopped"
