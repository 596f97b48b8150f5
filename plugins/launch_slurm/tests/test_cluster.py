"""`orch run --on slurm` with a real Slurm."""

import json
import re
import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster import BY_CORES, Cluster
from orch_testing.live import run_plain
from orch_testing.netns import Hosts, why_not
from tests.support.launched import SCRIPT, Launched, members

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


def test_a_job_goes_back_to_a_checkpoint_and_resumes_from_only_its_store(job: Launched) -> None:
    def run(*options: str, steps: int) -> dict:
        job.start("--on", "slurm", "--summary", "summary.json", *options, steps=steps)
        assert job.end() == 0, job.output()[-5000:]
        return json.loads((job.folder / "summary.json").read_text())

    store = ("--checkpoint", str(job.folder / "store"))
    (job.folder / "train.py").write_text(SCRIPT.replace("time.sleep(0.05)", "pass"))
    options = ("--workers", "1", "--seed", "7", "--checkpoint-every", "40", "--keep-best", "loss")
    whole = run(*store, *options, steps=100)

    skipped = run("--resume-from", "40", "--skip-steps", "50-60", steps=100)
    assert skipped["resumed_at"] == 40
    assert skipped["weights_sha256"] != whole["weights_sha256"]

    shutil.rmtree(job.folder / ".orch")
    continued = run(*store, "--resume", steps=200)  # with the seed, the workers and the skipped steps of the store
    alone = {"ORCH_SHARDS": "1", "ORCH_SKIP_STEPS": "50-60"}
    expected = run_plain(job.folder / "alone", job.folder / "train.py", "200", shards=1, env=alone).summary
    assert (continued["resumed_at"], continued["weights_sha256"]) == (100, expected["weights_sha256"])

    best = next(row["step"] for row in json.loads(job.orch("checkpoint", "ls", "--json")) if row["best"])
    assert run("--resume-from", "best", steps=200)["resumed_at"] == best


@pytest.mark.thorough
@pytest.mark.real_timeouts
@pytest.mark.timeout(400)
def test_a_preempted_agent_leaves_within_the_grace_time_until_the_limit_of_resubmissions(tmp_path: Path) -> None:
    def preempt() -> None:
        """Start a job in a higher partition on the agent's node. Slurm would end the agent after ten minutes."""
        node = job.wait_for(lambda status: members(status) and status["hosts"])["hosts"][0]["node"]
        job.run("sbatch", "--partition=high", f"--nodelist={node}", "--exclusive", "--wrap=true")

    preempting = (
        "PreemptType=preempt/partition_prio\nPreemptMode=CANCEL\n"
        "PartitionName=high Nodes=ALL PriorityTier=9\nPartitionName=low Nodes=ALL GraceTime=600\n"
    )
    with tempfile.TemporaryDirectory(prefix="slurm-") as folder, Hosts("abc") as hosts:
        cluster = Cluster(hosts, Path(folder), settings=BY_CORES + preempting)
        with Launched(hosts["a"], tmp_path, cluster.environment) as job:
            job.start("--on", "slurm", "--on-opt", "partition=low", "--workers", "1", "--max-resubmits", "1")
            preempt()
            job.wait_for(lambda status: members(status) == ["w0.2"])
            preempt()
            assert job.end() == 130, job.output()[-5000:]
            history = json.loads(job.orch("history", "--json"))
    assert (history["counts"]["lost_steps"], history["counts"]["lost_workers"]) == (0, 0)
    assert "no further host is requested, because of --max-resubmits" in job.output()
    assert re.search(r"w0 is assigned to host [bc] \(slurm-1\)", job.output())
    assert [(one["kind"], len(one["nodes"])) for one in history["incidents"]] == [("preemption", 1)] * 2
    assert "died" not in job.output()
