"""The Slurm launcher with a real Slurm and agents that only wait."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import Cluster
from orch_core.contracts.launch import AgentCommand
from orch_launch_slurm import job_list, launcher
from orch_launch_slurm.commands import Commands, list_jobs
from orch_launch_slurm.plugin import orch_make_launcher
from orch_testing.live import HANG_S
from orch_testing.netns import Hosts, why_not
from orch_testing.polling import wait_until

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.thorough,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(
        shutil.which("slurmctld") is None or shutil.which("munged") is None,
        reason="Slurm is not installed (Debian: slurm-wlm munge)",
    ),
]


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    """Yield a controller `a` and three nodes with two processors each."""
    monkeypatch.setattr(job_list, "ASK_S", 0.0)
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder, Hosts(("a", "b", "c", "d")) as found:
        monkeypatch.setenv("SLURM_CONF", Cluster(found, Path(folder)).environment["SLURM_CONF"])
        yield found


@pytest.fixture
def command(tmp_path: Path) -> AgentCommand:
    (tmp_path / "agent").write_text("#!/bin/sh\necho started\nexec sleep 600\n")
    (tmp_path / "agent").chmod(0o755)
    (tmp_path / "token").write_text("0123\n")
    agent = str(tmp_path / "agent")
    return AgentCommand("job", agent, (), str(tmp_path), tmp_path / "token", tmp_path / "agents", job_folder=tmp_path)


def until(truth):
    return wait_until(truth, lambda: list_jobs(Commands(os.environ)), timeout_s=HANG_S, interval_s=0.2)


def submit(slurm, command, count):
    """Start `count` agents, wait until they run, and return their nodes."""
    before = slurm.agents()
    slurm.start(count, 1)
    new = sorted(slurm.agents().keys() - before.keys())
    outputs = [command.outputs / f"{name}.out" for name in new]
    until(lambda: slurm.agents() and all(path.exists() and path.read_text() for path in outputs))
    jobs = list_jobs(Commands(os.environ))
    return [jobs[name.removeprefix("slurm-")].node for name in new]


def wait_for_nodes() -> None:
    until(lambda: Commands(os.environ).table("sinfo", "--Node", fields="t") == [["idle"]] * 3)


def test_agents_get_nodes_of_their_own_and_avoid_a_lost_one(hosts: Hosts, command: AgentCommand) -> None:
    def scenario() -> None:
        wait_for_nodes()
        first = orch_make_launcher("", {}, command)
        assert first.default_grace_s() == 25
        lost, other = submit(first, command, 2)
        second = orch_make_launcher("", {}, command)
        second.take_over()
        assert {lost, other, *submit(second, command, 1)} == {"b", "c", "d"}
        hosts.isolate({lost})
        assert sorted(submit(second, command, 2)) == sorted({"b", "c", "d"} - {lost})
        first.close()
        until(lambda: first.is_dead("slurm-2"))
        first.stop("slurm-2")
        assert not first.agents()
        assert not first.is_dead("slurm-1"), "its node has not confirmed the end"

    hosts["a"].call(scenario)


def test_a_job_that_waits_for_its_node_takes_another(hosts: Hosts, command: AgentCommand, monkeypatch) -> None:
    def scenario() -> None:
        wait_for_nodes()
        reserve = ["scontrol", "create", "reservation", "starttime=now", "duration=60", "users=nobody", "nodes=c,d"]
        Commands(os.environ).run(*reserve)
        slurm = orch_make_launcher("", {}, command)
        assert submit(slurm, command, 2) == ["b", "b"]
        slurm.close()

    monkeypatch.setattr(launcher, "SPREAD_S", 1.0)
    hosts["a"].call(scenario)
