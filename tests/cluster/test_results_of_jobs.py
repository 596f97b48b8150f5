"""A job keeps its result with every launcher and both kinds of store, however it ends."""

import importlib.util
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import torch

import kubelet
from cluster import Cluster
from control_plane import PROGRAMS, ControlPlane
from orch_runtime.checkpoints import tensor_pool
from orch_testing.netns import Hosts, why_not
from ray_cluster import RayCluster
from ssh_servers import SSHD, start_servers
from tests.support import scratch_launcher
from tests.support.launched import JOB, ORCH, Launched, members

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(900),
    pytest.mark.skipif(why_not() is not None, reason=str(why_not())),
]

STEPS = 1000
#: Trains slowly until the test creates `hurry`, and fails once the test has created `fail`.
SCRIPT = f"""
import os, sys, time
import torch
import orch_core as orch

run = orch.init()
model = torch.nn.Sequential(torch.nn.Linear(4, 300).requires_grad_(False), torch.nn.Linear(300, 1))
optimizer = torch.optim.AdamW(model[1].parameters())
run.prepare(model, optimizer)
for epoch in run.epochs({STEPS} // 4):
    for (x,) in run.loader(torch.utils.data.TensorDataset(torch.arange(64.0).view(16, 4).sin()), batch_size=4):
        if os.path.exists(sys.argv[1] + "/fail"):
            raise RuntimeError("a bug")
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        time.sleep(0 if os.path.exists(sys.argv[1] + "/hurry") else 0.1)
    if epoch < 2:
        run.log(error=epoch + 1.0)
run.save("model.pt", model.state_dict())
"""
IS_INSTALLED = {
    "scratch": True,
    "ssh": SSHD is not None,
    "slurm": shutil.which("slurmctld") is not None,
    "kubernetes": all(map(shutil.which, PROGRAMS)),
    "ray": importlib.util.find_spec("ray") is not None,
}
CASES = [
    pytest.param(
        launcher,
        store,
        marks=[
            *([] if launcher == "scratch" else [pytest.mark.thorough, pytest.mark.real_timeouts]),
            pytest.mark.skipif(not is_installed, reason=f"{launcher} is not installed"),
        ],
    )
    for launcher, is_installed in IS_INSTALLED.items()
    for store in ("folder", "bucket")
]


class Site(ExitStack):
    """A submitting host `a`, the nodes `b` and `c` of a launcher, and the host `s3` with a bucket."""

    def __init__(self, launcher, folder, monkeypatch):
        super().__init__()
        self.hosts, self.signals, self.project = (
            self.enter_context(Hosts(("a", "b", "c", "s3"))),
            folder,
            folder / "project",
        )
        short, nodes = Path(self.enter_context(tempfile.TemporaryDirectory())), [self.hosts[name] for name in "abc"]
        environment, self.on, self.home = os.environ, ["--on", launcher], self.project / ".orch"
        self.saved_files = self.project
        match launcher:
            case "scratch":
                environment = {**os.environ, "PYTHONPATH": scratch_launcher.install(folder / "plugin")}
                self.on = ["--on", f"scratch:{short}", "--coordinators", "1"]
            case "ssh":
                known = start_servers(nodes[1:], folder)
                self.on = ["--on", f"ssh:{nodes[1].address},{nodes[2].address}"]
                self.on += [word for name, value in known.items() for word in ("--on-opt", f"{name}={value}")]
            case "slurm":
                environment = Cluster(nodes, short).environment
            case "kubernetes":  # whose pods do not see the project
                hidden = f"mount -t tmpfs none {self.project}\nshift\n"
                monkeypatch.setattr(kubelet, "MOUNTED", kubelet.MOUNTED.replace("shift\n", hidden))
                environment = self.enter_context(ControlPlane(nodes, short)).environment
                self.on += ["--on-opt", "image=here", "--send-folder"]
            case "ray":  # as under `ray job submit --working-dir`
                environment = RayCluster(nodes, short, without_room="a").environment
                self.project = folder / "runtime_resources" / "working_dir_files" / "_ray_pkg_1"
                self.home = Path(environment["HOME"], ".orch")
                self.saved_files = self.home / JOB / "files"
        self.project.mkdir(parents=True)
        self.job = self.enter_context(
            Launched(self.hosts["a"], self.project, {**environment, **self._serve_bucket(folder)})
        )
        (self.project / "train.py").write_text(SCRIPT)

    def _serve_bucket(self, folder):
        (folder / "s3" / "bucket").mkdir(parents=True)
        host = self.hosts["s3"]
        words = [sys.executable, "-m", "localbucket", str(folder / "s3"), "--host", host.address, "--port", "9000"]
        host.popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        secrets = dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "none")
        return {"AWS_ENDPOINT_URL": f"http://{host.address}:9000", "AWS_REGION": "us-east-1", **secrets}

    def end(self, code):
        """Wait for the job to exit with `code` and for its agents to be gone, and return its summary."""
        assert self.job.end() == code, self.job.output()[-5000:]
        self.job.until(lambda: not self.agents())
        return json.loads((self.home / JOB / "summary.json").read_text())

    def agents(self):
        found = []
        for pid in (pid for host in self.hosts for pid in host.pids()):
            with suppress(OSError):
                words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
                found += [pid] if words[1:4] == ["-Pm", "orch_core.cli.main", "agent"] else []
        return found

    def printed(self, pattern):
        """Return the words of the last command that the job has printed after `pattern`, without `orch`."""
        return shlex.split(re.findall(rf"{pattern}: orch (.*)", self.job.output())[-1])

    def export(self, *name):
        """Export a checkpoint, and return its step and its weights."""
        said = self.job.orch("checkpoint", "export", str(file := self.signals / "exported.pt"), *name)
        assert (step := re.search(r"optimizers of \w+-step-(\d+)", said)), said
        return int(step[1]), torch.load(file)["model"]

    def trains_beyond(self, step):
        return self.job.wait_for(
            lambda now: now["status"] == "running" and len(members(now)) == 2 and now["step"] > step
        )


@pytest.mark.proves("results of vanishing hosts")
@pytest.mark.parametrize(("launcher", "store"), CASES)
def test_the_state_outlives_the_hosts_after_a_stop_a_preemption_a_failure_and_the_end(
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
    pooled = [
        tensor_pool.sha256_of(f"{tensor_pool.POOL}{one.name}") for one in site.home.glob("*/checkpoints/tensors/*")
    ]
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
def test_pods_keep_the_results_for_a_submitting_host_that_has_lost_its_agent(tmp_path, monkeypatch, command):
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
        assert site.export()[0] >= (step if command == "stop" else STEPS)
        assert command == "stop" or (site.project / "model.pt").exists()


@pytest.mark.thorough
@pytest.mark.real_timeouts
@pytest.mark.skipif(not IS_INSTALLED["kubernetes"], reason="kubernetes is not installed")
def test_the_results_follow_a_submitting_host_to_another_address(tmp_path, monkeypatch):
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
