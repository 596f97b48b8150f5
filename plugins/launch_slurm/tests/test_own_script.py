"""Tests of orch in the user's own sbatch script, on a real Slurm. The scripts are those of the guide."""

import json
import os
import re
import shlex
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from cluster import BY_CORES, Cluster
from orch_testing.netns import Hosts, why_not
from tests.support import lost_hosts
from tests.support.launched import JOB, Launched, Status, members

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.timeout(600),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(
        shutil.which("slurmctld") is None or shutil.which("munged") is None,
        reason="Slurm is not installed (Debian: slurm-wlm munge)",
    ),
]

GUIDE = Path(__file__).parents[3] / "docs" / "guide" / "sbatch-scripts.md"
SEVERAL_NODES, ONE_NODE = re.findall(r"```bash\n(.*?)```", GUIDE.read_text(), re.DOTALL)
SOON = "SchedulerParameters=sched_interval=1,batch_sched_delay=0\n"
ENDED = ("CANCELLED", "COMPLETED", "FAILED", "NODE_FAIL", "TIMEOUT")


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    """Yield the login node `z`, which is also the controller, and four nodes."""
    with Hosts("zbcde") as found:
        yield found


@pytest.fixture
def job(hosts: Hosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Launched]:
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder:
        cluster = Cluster(hosts, Path(folder), settings=BY_CORES + SOON)
        with Launched(hosts["z"], tmp_path, cluster.environment) as one:
            for name in ("train.py", "paced.py"):
                (tmp_path / name).write_text(lost_hosts.SCRIPT)
            (tmp_path / "out").touch()
            yield one
        hosts.close()


def command_of(pid: int) -> bytes:
    with suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"/bin/orch", b"orch_")
    return b""


def submit(job: Launched, script: str, *options: str) -> None:
    assert '"train-$SLURM_JOB_ID"' in script
    (job.folder / "job.sh").write_text(script.replace('"train-$SLURM_JOB_ID"', JOB))
    assert "Submitted batch job 1" in job.run("sbatch", "--output=out", *options, "job.sh")


def slurm_job(job: Launched) -> dict[str, str]:
    printed = job.run("scontrol", "show", "job", "1")
    assert "JobState=" in printed, printed
    return dict(re.findall(r"(\w+)=(\S+)", printed))


def is_requeued(job: Launched, restarts: int) -> bool:
    """Return whether Slurm has requeued its job `restarts` times, and fail if that job has ended instead."""
    found = slurm_job(job)
    assert found["JobState"] not in ENDED, f"{found['JobState']}\n{agents_messages(job)}"
    return found["Restarts"] == str(restarts)


def agents_messages(job: Launched) -> str:
    """Return what the agents have said about the Slurm job. It does not reach `out` once the first node is lost."""
    outputs = (job.folder / ".orch" / JOB / "agents").glob("*.out")
    return "\n".join(line for output in outputs for line in output.read_text().splitlines() if "Slurm job" in line)


def trains(job: Launched, workers: int, after: Status | None = None) -> Status:
    """Wait until a run, which is later than that of the status `after`, has made a step with so many workers."""

    def is_training(status: Status) -> bool:
        is_new = after is None or status["started_at"] > after["started_at"]
        return is_new and len(members(status)) == workers and status["first_step_at"] and not status["stale"]

    found: list[Status] = []
    job.until(lambda: (status := job.status()) and is_training(status) and not found.append(status))
    return found[0]


def start_again(job: Launched, restarts: int) -> None:
    """Wait until the Slurm job is requeued, and spare it the two minutes for which Slurm would hold it."""
    job.until(lambda: is_requeued(job, restarts) and slurm_job(job)["JobState"] == "PENDING")
    assert not job.run("scontrol", "update", "JobId=1", "TimeLimit=60", "StartTime=now+3")


def shorten_time_limit(job: Launched) -> None:
    """Move the time limit so close that Slurm's next check, which is at most 30 s away, sends the warning signal."""
    assert not job.run("scontrol", "update", "JobId=1", "EndTime=now+110")


def continue_after_requeue(job: Launched, first: Status) -> None:
    """Wait for a requeue while Slurm has not noticed the loss of node `b`, and check the next run's weights."""
    job.until(lambda: is_requeued(job, 1))
    job.run("scontrol", "update", "NodeName=b", "State=DOWN", "Reason=test")
    start_again(job, 1)
    assert trains(job, 3, after=first)["step"] > first["step"]
    lost_hosts.finish(job, workers=3)


@pytest.mark.thorough
def test_the_guides_script_loses_its_first_node_and_passes_two_time_limits(hosts: Hosts, job: Launched) -> None:
    submit(job, SEVERAL_NODES, "--nodes=3")
    trains(job, 3)
    first = job.wait_for(lambda status: status["survives"] == 1)
    assert {row["node"] for row in first["hosts"]} == {"b", "c", "d"}

    lost_hosts.power_off(hosts, set(), hosts[slurm_job(job)["BatchHost"]])
    job.wait_for(lambda status: len(members(status)) == 2 and status["step"] > first["step"] + 20)
    shorten_time_limit(job)  # first, because Slurm refuses to update a job that has just lost a node
    job.run("scontrol", "update", "NodeName=b", "State=DOWN", "Reason=test")  # as after SlurmdTimeout
    start_again(job, 1)  # another node has to requeue the job

    second = trains(job, 3, after=first)
    assert {row["node"] for row in second["hosts"]} == {"c", "d", "e"}
    shorten_time_limit(job)
    start_again(job, 2)

    assert trains(job, 3, after=second)["step"] > second["step"]
    lost_hosts.finish(job, workers=3)
    job.until(lambda: slurm_job(job)["JobState"] == "COMPLETED")
    history = json.loads(job.orch("history", "--json"))
    assert (history["counts"]["runs"], history["counts"]["lost_steps"]) == (3, 0)
    assert [(one["kind"], one["nodes"]) for one in history["incidents"]] == [("host-lost", ["b"])]


@pytest.mark.thorough
def test_a_job_is_requeued_while_slurm_tries_to_warn_a_dead_node(hosts: Hosts, job: Launched) -> None:
    submit(job, SEVERAL_NODES, "--nodes=3")
    trains(job, 3)
    first = job.wait_for(lambda status: status["survives"] == 1)
    lost_hosts.power_off(hosts, set(), hosts["b"])
    job.wait_for(lambda status: len(members(status)) == 2 and status["step"] > first["step"] + 20)

    shorten_time_limit(job)  # Slurm has not noticed the loss, so the job's state becomes SIGNALING for several seconds
    continue_after_requeue(job, first)


@pytest.mark.thorough
def test_a_job_is_requeued_if_its_first_node_is_lost_just_before_the_warning(hosts: Hosts, job: Launched) -> None:
    submit(job, SEVERAL_NODES, "--nodes=3")
    trains(job, 3)
    first = job.wait_for(lambda status: status["survives"] == 1)
    lost_hosts.power_off(hosts, set(), hosts["b"])
    assert not job.run("scancel", "--ctld", "--signal=USR1", "1")  # the job stops before it gets a new manager
    continue_after_requeue(job, first)


@pytest.mark.thorough
def test_an_allocation_without_its_script_is_released_when_training_ends(hosts: Hosts, job: Launched) -> None:
    submit(job, SEVERAL_NODES, "--nodes=3")
    trains(job, 3)
    job.wait_for(lambda status: status["survives"] == 1)
    lost_hosts.power_off(hosts, set(), hosts["b"])
    job.wait_for(lambda status: len(members(status)) == 2)
    job.run("scontrol", "update", "NodeName=b", "State=DOWN", "Reason=test")
    lost_hosts.finish(job, workers=3)
    job.until(lambda: slurm_job(job)["JobState"] == "CANCELLED")


@pytest.mark.thorough
def test_a_job_in_an_allocation_continues_after_a_requeue_by_slurm_and_after_a_kill(
    hosts: Hosts, job: Launched
) -> None:
    submit(job, SEVERAL_NODES, "--nodes=2")
    first = trains(job, 2)
    job.run("scontrol", "requeue", "1")  # SIGTERM for every process, as on preemption
    start_again(job, 1)
    second = trains(job, 2, after=first)
    assert json.loads(job.orch("history", "--json"))["counts"]["lost_steps"] == 0

    for pid in (pid for host in hosts for pid in host.pids() if b"orch_" in command_of(pid)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    job.move_to(hosts["z"])  # the process that asks for the status is among them
    job.until(lambda: not job.run("squeue", "--noheader").strip())
    assert "Submitted" in job.run("sbatch", "--output=out", "--nodes=2", "job.sh")
    assert trains(job, 2, after=second)["step"] >= first["step"]
    assert json.loads(job.orch("history", "--json"))["counts"]["runs"] == 3
    assert "ends after its current step" in job.orch("stop")
    job.until(lambda: not job.run("squeue", "--noheader").strip())


@pytest.mark.thorough
def test_unequal_nodes_run_one_worker_for_each_gpu_with_the_variables_of_the_job(tmp_path: Path) -> None:
    names = "$SLURMD_NODENAME $CUDA_VISIBLE_DEVICES $SLURM_CPUS_PER_TASK $SLURM_GPUS $SLURM_NTASKS"
    (tmp_path / "sees.py").write_text(f"import os\nos.system('echo {names} >>seen')\n{lost_hosts.SCRIPT}")
    (tmp_path / "out").touch()
    orch = Path(sys.executable).with_name("orch")
    options = '--on slurm:allocation --job "train-$SLURM_JOB_ID" --coordinators 1 --min-workers 4 --max-resubmits 0'
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder, Hosts("zbcd") as hosts:
        for index in range(2):
            Path(folder, f"gpu{index}").symlink_to("/dev/null")
        Path(folder, "gres.conf").write_text(f"Name=gpu File={folder}/gpu[0-1]\n")
        settings = BY_CORES + SOON + "GresTypes=gpu\nSlurmdParameters=config_overrides\n"
        cluster = Cluster(hosts, Path(folder), "CPUs=2 RealMemory=1000 Gres=gpu:2", settings)
        with Launched(hosts["z"], tmp_path, cluster.environment) as job:
            submit(job, f"#!/bin/sh\nexec {orch} run {options} sees.py", "--nodes=3", "--gpus=4", "--cpus-per-task=2")
            first = trains(job, 4)
            job.wait_for(lambda status: status["step"] > first["step"] + 20)
            seen = sorted((tmp_path / "seen").read_text().splitlines())
            assert seen == ["b 0,1 2 4 1", "b 0,1 2 4 1", "c 0 2 4 1", "d 0 2 4 1"]
            assert "ends after its current step" in job.orch("stop")


def test_a_job_on_one_node_names_the_idle_node_and_says_how_to_reach_it(job: Launched) -> None:
    submit(job, ONE_NODE.replace("orch run", "orch run --workers 1 --max-resubmits 1"), "--nodes=2")
    job.until(lambda: list(job.folder.glob("times.*")) and "runs_on" in (job.status() or {}))
    assert re.search(r"Slurm job 1 .* c\b.*--on slurm:allocation", job.output())
    assert "runs on b" in (status := job.orch("status"))
    assert "QUORUM" not in status

    job.until(lambda: all(file.stat().st_size for file in job.folder.glob("times.*")))
    job.run("scancel", "--batch", "--signal=USR1", "1")
    start_again(job, 1)
    job.until(lambda: sum(bool(file.stat().st_size) for file in job.folder.glob("times.*")) == 2)
    job.run("scancel", "--full", "--signal=USR1", "1")  # every process receives it
    job.until(lambda: "keeps training; its Slurm job is not requeued again (--max-resubmits 1)" in job.output())

    command = job.orch("stop").partition("type: ")[2]
    assert "ends after its current step" in job.run(*shlex.split(command))
    job.until(lambda: slurm_job(job)["JobState"] == "COMPLETED")
    counts = json.loads(job.orch("history", "--json"))["counts"]
    assert (counts["runs"], counts["lost_steps"], counts["incidents"]) == (2, 0, 0)
