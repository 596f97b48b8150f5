"""A job keeps its result with every launcher and both kinds of store, however it ends."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys

import pytest
import torch

from orch_runtime.checkpoints import tensor_pool
from orch_testing.netns import why_not
from tests.support.launched import JOB, ORCH, members
from tests.support.launcher_site import IS_INSTALLED, STEPS, Site

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(900),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
]

CASES = [
    pytest.param(
        launcher,
        store,
        marks=[
            *([] if launcher == "scratch" else [pytest.mark.thorough, pytest.mark.real_timeouts]),
            *([pytest.mark.thorough] if store == "folder" else []),
            pytest.mark.skipif(not is_installed, reason=f"{launcher} is not installed"),
        ],
    )
    for launcher, is_installed in IS_INSTALLED.items()
    for store in ("folder", "bucket")
]


def has_best_score(folder):
    """Return whether the checkpoint of step 4 has its score, which is added to the manifest in the background."""
    manifests = folder.rglob("*-step-000000004-*/manifest.json")
    return any('"measured": {"error"' in path.read_text() for path in manifests)


@pytest.mark.proves("results of vanishing hosts")
@pytest.mark.parametrize(("launcher", "store"), CASES)
def test_training_state_outlives_the_hosts_when_a_job_is_stopped_preempted_fails_or_finishes(
    tmp_path, monkeypatch, launcher, store
):
    with Site(launcher, tmp_path, monkeypatch) as site:
        job, script = site.job, ["train.py", str(site.signals)]
        options = [*site.on, "--workers", "2", "--shards", "2", "--seed", "7", "--keep-best", "error"]
        options += ["--checkpoint", "s3://bucket/runs"] if store == "bucket" else []
        if store == "bucket" and launcher != "slurm":  # Slurm passes all variables on
            job.start_script(*options, *script)
            assert site.end(2)["steps"] == 0
            options += shlex.split(re.findall(r"send them with (--secret '.*?')", " ".join(job.output().split()))[0])
        (site.project / "model.pt").write_text("of another experiment")

        job.start_script(*options, *script)
        site.trains_beyond(12)
        if store == "bucket":
            job.until(lambda: has_best_score(tmp_path / "s3"))
        site.hosts.isolate({"s3"})
        job.orch("stop")
        stopped = site.end(0)
        assert (stopped["status"], site.export()[0]) == ("stopped", stopped["steps"])
        assert f"saved: step {stopped['steps']}\n" in job.orch("status")
        site.hosts.heal()
        if store == "bucket":
            upload = site.printed("to upload the final checkpoint")
            assert any(shlex.join(upload) in warning for warning in stopped["warnings"])
            assert "is copied to s3://bucket/runs" in job.run(*ORCH, *upload)
            assert not [*(site.home / JOB / "unsent").glob("*/*/manifest.json")]
            assert "to upload" not in job.orch("status")

        job.start_command(*site.printed("to continue"))
        before = site.trains_beyond(stopped["steps"])
        for pid in site.agents():
            os.kill(pid, signal.SIGTERM)
        job.wait_for(lambda now: len({*members(now)} - {*members(before)}) == 2)
        site.trains_beyond(job.wait_for(lambda now: now["step"])["step"])
        (site.signals / "fail").touch()
        failed = site.end(1)
        assert (failed["resumed_at"], failed["lost_steps"]) == (stopped["steps"], 0)
        assert f"saved: step {(saved := site.export()[0])}\n" in job.orch("status")
        assert saved > before["step"]

        (site.signals / "fail").rename(site.signals / "hurry")
        job.start_command(*site.printed("to continue"))
        finished = site.end(0)
        assert (finished["status"], finished["resumed_at"], finished["warnings"]) == ("finished", saved, [])
        assert f"-step-{STEPS:09d}-" in finished["final_checkpoint"]
        assert site.export("best")[0] == 4
        step, weights = site.export()
        torch.testing.assert_close(torch.load(site.saved_files / "model.pt"), weights, rtol=0, atol=0)
        tensors = [*site.home.glob("*/checkpoints/tensors/*")]  # with Ray, that folder is deleted with the site
    pooled = [tensor_pool.sha256_of(f"{tensor_pool.POOL}{one.name}") for one in tensors]
    assert len({*pooled}) == len(pooled) >= (store == "folder"), "each frozen tensor is stored once"
    if launcher in ("scratch", "kubernetes"):
        assert "of another experiment" in [one.read_text("latin-1") for one in site.home.glob("*/replaced/*/model.pt")]
    (alone := tmp_path / "alone").mkdir()
    plain = {**os.environ, "ORCH_SEED": "7", "ORCH_SHARDS": "2"}
    subprocess.run([sys.executable, site.project / "train.py", site.signals], cwd=alone, env=plain, check=True)
    assert step == STEPS
    torch.testing.assert_close(torch.load(alone / "model.pt"), weights, rtol=0, atol=0)


@pytest.mark.thorough
@pytest.mark.real_timeouts
@pytest.mark.skipif(not IS_INSTALLED["kubernetes"], reason="kubernetes is not installed")
@pytest.mark.parametrize("command", ["status", "attach", "stop"])
def test_kubernetes_pods_keep_their_results_until_the_submitting_hosts_killed_agent_is_restarted(
    tmp_path, monkeypatch, command
):
    with Site("kubernetes", tmp_path, monkeypatch) as site:
        job = site.job
        job.start_script(*site.on, "--workers", "2", "--coordinators", "1", "--detach", "train.py", str(site.signals))
        assert job.end() == 0, job.output()
        step = site.trains_beyond(12)["step"]
        os.kill(job.agent_pid(), signal.SIGKILL)  # and the only coordinator with it
        if command != "stop":
            (site.signals / "hurry").touch()
            pods = job.run("kubectl", "get", "pods", "--output=name").split()
            job.until(lambda: all("keeps trying" in job.run("kubectl", "logs", pod) for pod in pods))
        said = job.orch(command)
        job.until(lambda: not site.agents())
        summary = json.loads((site.home / JOB / "summary.json").read_text())
        assert (summary["status"], summary["warnings"]) == ("stopped" if command == "stop" else "finished", []), said
        assert min(summary["steps"], site.export()[0]) >= (step if command == "stop" else STEPS)
        assert command == "stop" or (site.project / "model.pt").exists()


@pytest.mark.thorough
@pytest.mark.real_timeouts
@pytest.mark.skipif(not IS_INSTALLED["kubernetes"], reason="kubernetes is not installed")
def test_results_are_delivered_after_the_submitting_host_has_changed_its_address(tmp_path, monkeypatch):
    with Site("kubernetes", tmp_path, monkeypatch) as site:
        job = site.job
        job.start_script(*site.on, "--workers", "2", "--detach", "train.py", str(site.signals))
        assert job.end() == 0, job.output()
        site.trains_beyond(12)
        job.wait_for(lambda now: now["survives"] == 1)
        os.kill(job.agent_pid(), signal.SIGKILL)
        job.move_to(site.hosts["s3"])
        job.attach()
        job.wait_for(
            lambda now: any(one["address"].startswith(site.hosts["s3"].address) for one in now["coordinators"])
        )
        (site.signals / "hurry").touch()
        assert site.end(0)["warnings"] == []
        assert site.export()[0] == STEPS
