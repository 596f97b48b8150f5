"""Groups of agents, and requests for GPUs, with a real Slurm whose nodes pretend to have 8 GPUs."""

import os
import re
import shlex
import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from cluster import Cluster
from orch_core.contracts.launch import AgentCommand, AgentState
from orch_launch_slurm import job_list
from orch_launch_slurm.commands import Commands
from orch_launch_slurm.plugin import orch_make_launcher
from orch_testing.live import HANG_S
from orch_testing.netns import Hosts, why_not
from orch_testing.polling import wait_until
from tests.support.launched import Launched, members
from tests.support.launcher_examples import examples

pytestmark = [
    pytest.mark.live,
    pytest.mark.thorough,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(
        shutil.which("slurmctld") is None or shutil.which("munged") is None,
        reason="Slurm is not installed (Debian: slurm-wlm munge)",
    ),
]

NODES = "bcde"
SIZE = "CPUs=112 RealMemory=2000000 Gres=gpu:8"
SETTINGS = """\
SelectTypeParameters=CR_Core_Memory
GresTypes=gpu
SlurmdParameters=config_overrides
DefMemPerCPU=4000
PartitionName=gpu Nodes=ALL DefCpuPerGPU=12
PartitionName=small Nodes=ALL MaxNodes=1
"""
AGENT = """#!/bin/sh
trap 'sleep 1; echo left; exit' TERM
echo "$ORCH_MACHINE $CUDA_VISIBLE_DEVICES"
(trap 'echo a worker got SIGTERM' TERM; sleep 600 & wait) &
while :; do sleep 600 & wait; done  # Slurm may signal the worker first, and its end must not end the agent
"""


def slurm_says(*command: str) -> str:
    return Commands(os.environ).run(*command)


def until(truth):
    return wait_until(
        truth,
        lambda: slurm_says("squeue", "--steps") + slurm_says("squeue", "--states=all"),
        timeout_s=HANG_S,
        interval_s=0.2,
    )


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    monkeypatch.setattr(job_list, "ASK_S", 0.0)
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder, Hosts(f"a{NODES}") as found:
        for index in range(8):
            Path(folder, f"gpu{index}").symlink_to(os.devnull)
        Path(folder, "gres.conf").write_text(f"Name=gpu File={folder}/gpu[0-7] Flags=nvidia_gpu_env\n")
        monkeypatch.setenv("SLURM_CONF", Cluster(found, Path(folder), SIZE, SETTINGS).environment["SLURM_CONF"])
        idle = ["idle"] * len(NODES)
        found["a"].call(lambda: until(lambda: slurm_says("sinfo", "-hN", "-pmain", "-o%t").split() == idle))
        yield found


@pytest.fixture
def command(tmp_path: Path) -> AgentCommand:
    folder = tmp_path / "it's a folder"
    folder.mkdir()
    (folder / "agent").write_text(AGENT)
    (folder / "agent").chmod(0o755)
    (folder / "token").write_text("0123\n")
    return AgentCommand(
        "job", str(folder / "agent"), (), str(folder), folder / "token", folder / "agents", job_folder=folder
    )


def output(command: AgentCommand, name: str) -> str:
    path = command.outputs / f"{name}.out"
    return path.read_text() if path.exists() else ""


def running(slurm, command: AgentCommand) -> list[str]:
    return [name for name, state in slurm.agents().items() if state is AgentState.RUNNING and output(command, name)]


def lose_first_node(hosts: Hosts) -> None:
    """Lose the node of a group's batch script and of every srun."""
    hosts.isolate({"b"})
    for process in hosts["b"].pids():
        with suppress(ProcessLookupError):
            os.kill(process, signal.SIGKILL)
    slurm_says("scontrol", "update", "NodeName=b", "State=DOWN", "Reason=lost")  # as after SlurmdTimeout


def test_a_group_starts_together_and_its_members_end_one_by_one(hosts: Hosts, command: AgentCommand) -> None:
    def scenario() -> None:
        slurm, names = orch_make_launcher("", {"gpus": "8"}, command), [f"slurm-2-{index}" for index in range(4)]
        slurm_says("sbatch", "--gres=gpu:1", "--output=/dev/null", "--wrap=sleep 600")
        slurm.start_group(4, 8)
        until(lambda: "Resources" in slurm.why_pending())
        assert slurm.agents() == dict.fromkeys(names, AgentState.PENDING)
        slurm_says("scancel", "1")
        until(lambda: running(slurm, command) == names)
        assert [output(command, name) for name in names] == [f"{node} 0,1,2,3,4,5,6,7\n" for node in NODES]

        other = orch_make_launcher("", {"gpus": "8"}, command)
        other.take_over()  # its trial submission uses up the number 3
        other.stop(names[2])
        until(lambda: other.agents() and other.is_dead(names[2]))
        assert output(command, names[2]).splitlines()[1:] == ["left"]
        other.start(1, 8)  # only the node that the group has given back has free GPUs
        until(lambda: "slurm-4" in running(other, command))
        assert output(command, "slurm-4").startswith("d ")

        lose_first_node(hosts)
        until(lambda: other.is_dead(names[0]))
        assert sorted(running(other, command)) == [names[1], names[3], "slurm-4"]

        other.stop(names[1])
        other.stop(names[3])
        until(lambda: [*other.agents()] == ["slurm-4"])
        assert slurm_says("squeue", "--noheader", "--states=R", "--format=%i").split() == ["4"]
        assert [output(command, name).splitlines()[1:] for name in (names[1], names[3])] == [["left"]] * 2
        other.close()

    hosts["a"].call(scenario)


def test_only_the_agent_is_warned_of_the_time_limit_also_without_the_first_node(hosts: Hosts, command) -> None:
    def scenario() -> None:
        orch_make_launcher("", {"time": "1"}, command).start_group(2, 1)  # Slurm's next check, within 30 s, warns it
        until(lambda: output(command, "slurm-1-0") and output(command, "slurm-1-1"))
        lose_first_node(hosts)
        until(lambda: "left" in output(command, "slurm-1-1"))
        assert "SIGTERM" not in output(command, "slurm-1-1")

    hosts["a"].call(scenario)


def test_the_members_of_a_cancelled_group_have_time_to_leave(hosts: Hosts, command: AgentCommand) -> None:
    def scenario() -> None:
        slurm = orch_make_launcher("", {"gpus-per-task": "8"}, command)
        slurm.start_group(2, 8)
        until(lambda: running(slurm, command) == ["slurm-1-0", "slurm-1-1"])
        slurm_says("scancel", "1")
        until(lambda: slurm.is_dead("slurm-1-0") and slurm.is_dead("slurm-1-1"))
        assert ["left" in output(command, f"slurm-1-{index}") for index in range(2)] == [True, True]

    hosts["a"].call(scenario)


def test_agents_get_processors_and_memory_for_their_gpus_and_avoid_a_node_that_is_set_aside(
    hosts: Hosts, command: AgentCommand
) -> None:
    def granted(**options: str) -> tuple[str, int]:
        slurm = orch_make_launcher("", {"gres": "gpu:8", **options}, command)
        slurm.exclude("bce")
        slurm.start(1, 8)
        [name] = until(lambda: running(slurm, command))
        shown = slurm_says("scontrol", "show", "job", "--details", name.removeprefix("slurm-"))
        slurm.close()
        until(lambda: slurm.is_dead(name))
        assert output(command, name).startswith("d ")
        return re.findall(r"NumCPUs=(\d+)", shown)[0], int(re.findall(r" Mem=(\d+)", shown)[0])

    found = hosts["a"].call(lambda: [granted(), granted(partition="gpu"), granted(**{"cpus-per-gpu": "10"})])
    assert found == [("32", 32 * 4000), ("96", 96 * 4000), ("80", 80 * 4000)]


def test_a_job_starts_in_a_partition_that_allows_one_node_for_each_job(hosts: Hosts, tmp_path: Path) -> None:
    with Launched(hosts["a"], tmp_path, os.environ) as job:
        where = ("--on", "slurm", "--on-opt", "partition=small")
        job.start(*where, "--workers", "2", "--min-workers", "2", "--coordinators", "1")
        begun = job.wait_for(lambda status: len(members(status)) == 2 and status["step"])
        assert {worker["host"] for worker in begun["workers"]} == {"slurm-2", "slurm-3"}
        job.orch("stop")
        assert job.end() == 0, job.output()
        job.until(lambda: not job.run("squeue", "--noheader").strip())


def test_slurm_accepts_the_examples_of_the_readme(hosts: Hosts, tmp_path: Path) -> None:
    with Launched(hosts["a"], tmp_path, os.environ) as job:
        for words in examples("slurm"):
            _, *options = shlex.split(job.run(*words).splitlines()[0])
            assert "--nodes=4" in options
            assert " on nodes " in job.run("sbatch", "--test-only", *options)


def test_a_job_replaces_one_host_of_its_group(hosts: Hosts, tmp_path: Path) -> None:
    with Launched(hosts["a"], tmp_path, os.environ) as job:
        job.start("--on", "slurm", "--workers", "2", "--min-workers", "2", "--coordinators", "1")
        begun = job.wait_for(lambda status: len(members(status)) == 2 and status["step"])
        assert {worker["host"] for worker in begun["workers"]} == {"slurm-1-0", "slurm-1-1"}
        steps = dict(line.split() for line in job.run("squeue", "--noheader", "--steps", "--format=%j %i").splitlines())
        job.run("scancel", steps["orch-1"])
        job.wait_for(lambda status: {one["host"] for one in status["workers"]} == {"slurm-1-0", "slurm-2"})
        job.wait_for(lambda status: len(members(status)) == 2)
        job.orch("stop")
        assert job.end() == 0, job.output()
        assert job.orch("logs").count("| hello") == 3
        job.until(lambda: not job.run("squeue", "--noheader").strip())
