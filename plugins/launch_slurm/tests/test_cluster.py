"""`orch run --on slurm` with a real Slurm."""

import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import Cluster
from orch_testing.netns import Hosts, why_not
from tests.support.launched import Launched, members

pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
    pytest.mark.skipif(
        shutil.which("slurmctld") is None or shutil.which("munged") is None,
        reason="Slurm is not installed (Debian: slurm-wlm munge)",
    ),
]


@pytest.fixture
def job(tmp_path: Path) -> Iterator[Launched]:
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder, Hosts(("a", "b", "c")) as hosts:
        cluster = Cluster(hosts, Path(folder))
        with Launched(hosts["a"], tmp_path, cluster.environment) as one:
            yield one


@pytest.mark.proves("launch_slurm")
def test_a_job_on_a_cluster(job: Launched) -> None:
    job.start("--on", "slurm", "--workers", "1")
    job.wait_for(lambda status: status["checkpoint"])

    job.orch("scale", "2")
    job.run("scancel", "--full", "--signal=KILL", "1")  # as if the node had lost its power
    both = job.wait_for(lambda status: len(members(status)) == 2)
    assert {worker["host"] for worker in both["workers"]} == {"slurm-2", "slurm-3"}
    assert both["step"] >= 100, "from a checkpoint, because nobody had the state any more"

    job.orch("scale", "1")
    job.wait_for(lambda status: len(members(status)) == 1)
    assert job.signal(signal.SIGINT) == 130
    assert not job.run("squeue", "--noheader", "--states=PD,CF,R,S").strip()
    job.until(lambda: not job.run("squeue", "--noheader").strip())  # Slurm lists a job until it has cleaned up

    job.start("--on", "slurm", "--workers", "1", "--resume")
    assert job.wait_for(lambda status: status["status"] == "running" and status["step"])["step"] >= both["step"]
    job.orch("stop")
    assert job.end() == 0
