"""Tests that a job on a real Slurm cluster outlives its hosts while nobody is attached."""

import json
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import Cluster
from orch_testing.netns import Hosts, why_not
from tests.support import lost_hosts, updates
from tests.support.launched import JOB, ORCH, Launched, Status, members

pytestmark = [
    pytest.mark.live,
    pytest.mark.real_timeouts,
    pytest.mark.timeout(500),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(
        shutil.which("slurmctld") is None or shutil.which("munged") is None,
        reason="Slurm is not installed (Debian: slurm-wlm munge)",
    ),
]


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    """Yield the controller `z`, five nodes, and the submitting host `a`."""
    with Hosts("zbcdefa") as found:
        yield found


@pytest.fixture
def job(hosts: Hosts, tmp_path: Path) -> Iterator[Launched]:
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder:
        cluster = Cluster([*hosts][:-1], Path(folder))
        with Launched(hosts["a"], tmp_path, cluster.environment) as one:
            yield one
        hosts.close()


def allocations(job: Launched, states: str = "PD,R") -> set[str]:
    return {*job.run("squeue", "--noheader", "--format=%i", f"--states={states}").split()}


@pytest.mark.thorough
@pytest.mark.clock
def test_a_job_survives_the_loss_of_its_submitting_host_its_leader_and_a_worker(hosts: Hosts, job: Launched) -> None:
    lost_hosts.submit(job, "--on", "slurm")
    lost_hosts.lose_three_hosts(job, hosts, hosts["a"], hosts["z"])
    job.until(lambda: not allocations(job))


@pytest.mark.thorough
@pytest.mark.parametrize("submitting_host", ["lost", "stays"])
def test_a_job_outlives_the_time_limit_of_all_its_hosts(hosts: Hosts, job: Launched, submitting_host: str) -> None:
    def end_all_allocations() -> set[str]:
        """Move the time limits so close that Slurm's next check, which is at most 30 s away, warns all agents."""
        running = allocations(job, "R")
        for number in running:
            job.run("scontrol", "update", f"JobId={number}", "EndTime=now+90")
        return {f"slurm-{number}" for number in running}

    def has_replaced(status: Status, old: set[str]) -> bool:
        rows = (*status["workers"], *status["coordinators"])
        return len(members(status)) == 2 and status["survives"] == 1 and old.isdisjoint(row["host"] for row in rows)

    lost_hosts.submit(job, "--on", "slurm", "--on-opt", "time=60", "--spare-hosts", "1", workers=2)
    job.move_to(hosts["z"])
    job.wait_for(lambda status: status["survives"] == 1 and len(status["hosts"]) == 3)
    if submitting_host == "lost":
        lost_hosts.power_off(hosts, set(), hosts["a"])
        job.wait_for(lambda status: has_replaced(status, set()) and "c0" not in str(status["coordinators"]))

    first = end_all_allocations()  # with free nodes
    job.wait_for(lambda status: has_replaced(status, first))

    job.run("scontrol", "update", "PartitionName=main", "State=DOWN")  # with a queue that is longer than the warning
    second = end_all_allocations()
    job.until(lambda: not allocations(job, "R,CG"))
    assert len(allocations(job, "PD")) == 3
    if submitting_host == "lost":
        assert "0 of the job's agents run, and 3 wait for a host" in job.orch("status")
    job.run("scontrol", "update", "PartitionName=main", "State=UP")
    job.wait_for(lambda status: has_replaced(status, second))

    summary = lost_hosts.finish(job, workers=2)
    assert summary["history"]["lost_workers"] == 0, job.orch("history")
    assert not any("died" in view["reason"] for view in summary["views"])
    job.until(lambda: not allocations(job, "PD,R,CG"))


@pytest.mark.thorough
def test_a_job_without_its_submitting_host_outlives_the_time_limit_of_its_group(hosts: Hosts, job: Launched) -> None:
    def trains_without(status: Status, old: str) -> bool:
        rows = (*status["workers"], *status["coordinators"])
        return len(members(status)) == 2 and status["survives"] == 1 and all(old not in row["host"] for row in rows)

    options = ("--on-opt", "time=60", "--min-workers", "2", "--spare-hosts", "1")
    lost_hosts.submit(job, "--on", "slurm", *options, workers=2)
    job.move_to(hosts["z"])
    job.wait_for(lambda status: status["survives"] == 1 and len(status["hosts"]) == 3)
    lost_hosts.power_off(hosts, set(), hosts["a"])
    job.wait_for(lambda status: trains_without(status, "slurm-0") and "c0" not in str(status["coordinators"]))

    job.run("scontrol", "update", "PartitionName=main", "State=DOWN")  # a queue that is longer than the warning
    for number in allocations(job, "R"):
        job.run("scontrol", "update", f"JobId={number}", "EndTime=now+90")
    job.until(lambda: not allocations(job, "R,CG"))
    job.run("scontrol", "update", "PartitionName=main", "State=UP")
    job.wait_for(lambda status: trains_without(status, "slurm-1-"))

    lost_hosts.finish(job, workers=2)
    job.until(lambda: not allocations(job, "PD,R,CG"))


@pytest.mark.thorough
def test_an_update_keeps_the_allocations_and_gives_the_weights_of_a_resume(job: Launched) -> None:
    script, changed = (
        job.folder / "updated.py",
        updates.SCRIPT.replace("# AFTER A STEP", "model[0].bias.data.mul_(0.9)"),
    )
    script.write_text(updates.SCRIPT)
    options = ("--on", "slurm", "--workers", "2", "--per-host", "1", "--shards", "2", "--seed", "7")
    job.start_script(*options, "--summary", "summary.json", script.name, updates.OLD_RATE)
    job.wait_for(lambda status: len(members(status)) == 2 and status["step"] > 2)
    before = allocations(job, "R")
    script.write_text(changed)
    assert "runs code" in job.run(*ORCH, "update", "--job", JOB, "--", updates.NEW_RATE)
    step = job.wait_for(lambda status: status["step"] > status["update"]["step"] + 3)["update"]["step"]
    assert before <= allocations(job, "R")
    assert {row["host"] for row in job.wait_for(members)["workers"]} <= {f"slurm-{number}" for number in before}
    job.orch("stop")
    assert job.end() == 0, job.output()[-5000:]
    summary = json.loads((job.folder / "summary.json").read_text())
    expected = updates.weights_after_resuming(
        job.folder / "plain", step, summary["steps"], shards=2, new_script=changed
    )
    assert (summary["weights_sha256"], summary["lost_steps"], summary["restarts"]) == (expected, 0, 0)
    job.until(lambda: not allocations(job, "PD,R,CG"))
