"""A small site with real hosts of one launcher and an S3 server, and a script for jobs on it."""

import importlib.util
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import torch

import kubelet
from cluster import Cluster
from control_plane import PROGRAMS, ControlPlane
from orch_testing.netns import Hosts
from ray_cluster import RayCluster
from ssh_servers import SSHD, start_servers
from tests.support import scratch_launcher
from tests.support.launched import JOB, Launched, Status, members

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


class Site(ExitStack):
    """A submitting host `a`, the nodes `b` and `c` of a launcher, and the host `s3` with a bucket.

    The submitting host has the bucket's variables, with `secret_key`. The engine's own files are in `engine_folder`.
    """

    def __init__(self, launcher: str, folder: Path, monkeypatch: pytest.MonkeyPatch, secret_key: str = "none") -> None:
        super().__init__()
        self.hosts, self.signals, self.project = (
            self.enter_context(Hosts(("a", "b", "c", "s3"))),
            folder,
            folder / "project",
        )
        short, nodes = Path(self.enter_context(tempfile.TemporaryDirectory())), [self.hosts[name] for name in "abc"]
        self.engine_folder = short
        environment: Mapping[str, str]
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
            Launched(self.hosts["a"], self.project, {**environment, **self._serve_bucket(folder, secret_key)})
        )
        (self.project / "train.py").write_text(SCRIPT)

    def _serve_bucket(self, folder: Path, secret_key: str) -> dict[str, str]:
        (folder / "s3" / "bucket").mkdir(parents=True)
        host = self.hosts["s3"]
        words = [sys.executable, "-m", "localbucket", str(folder / "s3"), "--host", host.address, "--port", "9000"]
        host.popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        secrets = {"AWS_ACCESS_KEY_ID": "none", "AWS_SECRET_ACCESS_KEY": secret_key}
        return {"AWS_ENDPOINT_URL": f"http://{host.address}:9000", "AWS_REGION": "us-east-1", **secrets}

    def end(self, code: int) -> Any:
        """Wait for the job to exit with `code` and for its agents to be gone, and return its summary."""
        assert self.job.end() == code, self.job.output()[-5000:]
        self.job.until(lambda: not self.agents())
        return json.loads((self.home / JOB / "summary.json").read_text())

    def agents(self) -> list[int]:
        found: list[int] = []
        for pid in (pid for host in self.hosts for pid in host.pids()):
            with suppress(OSError):
                words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
                found += [pid] if words[1:4] == ["-Pm", "orch_core.cli.main", "agent"] else []
        return found

    def printed(self, pattern: str) -> list[str]:
        """Return the words of the last command that the job has printed after `pattern`, without `orch`."""
        return shlex.split(re.findall(rf"{pattern}: orch (.*)", self.job.output())[-1])

    def export(self, *name: str) -> tuple[int, Any]:
        """Export a checkpoint, and return its step and its weights."""
        said = self.job.orch("checkpoint", "export", str(file := self.signals / "exported.pt"), *name)
        assert (step := re.search(r"optimizers of \w+-step-(\d+)", said)), said
        return int(step[1]), torch.load(file)["model"]

    def trains_beyond(self, step: int) -> Status:
        return self.job.wait_for(
            lambda now: now["status"] == "running" and len(members(now)) == 2 and now["step"] > step
        )
