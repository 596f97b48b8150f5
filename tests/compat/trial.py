"""The trial of one script in the present environment: `python trial.py SCRIPT...` prints a JSON report.

A script trains once without orch. Under orch, its first worker kills itself in the middle of a step, the job is
stopped, and a second job resumes it. Both must end with the same weights, up to rounding. This file runs in
environments that have only orch and the script's libraries.
"""

import contextlib
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from importlib import metadata
from pathlib import Path

import torch

from orch_runtime.tested_versions import TESTED
from orch_runtime.worker.internals import version_checks
from orch_testing.live import LiveJob
from orch_testing.polling import wait_until

SCRIPTS = {name: f"with_{name}.py" for name in ("loop", "accelerate", "trainer", "sft", "lightning", "deepspeed")}
SCRIPTS["autosave"] = SCRIPTS["trainer"]
AUTOSAVED = ("autosave", "deepspeed")  # these run under `orch torchrun`
CLOSE = 1e-5
LIMIT_S = 300.0
ORCH = (sys.executable, "-m", "orch_core.cli.main")
VARIABLES = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""}
VARIABLES["DS_ACCELERATOR"] = "cpu"
#: Steps wait for the test from the kill on, and the last one never begins.
GATED = {"GATE": "never", "CRAWL_AT": "6", "KILL_AT": "5"}


def with_run(folder: Path, script: str) -> float:
    """Return how far the weights are from those of plain Python after a kill, a stop and a resume."""
    expected = _weights(folder, sys.executable, script, ORCH_SHARDS="2", ORCH_SEED="7")
    with LiveJob(folder, script, workers=2, shards=2, env=VARIABLES | GATED) as job:
        job.until("a step after the kill", lambda: (folder / "crawling").exists() or None, LIMIT_S)
        job.wait_out("w0.1", LIMIT_S)
        job.wait_step(job.wait_members(2, LIMIT_S)["step"] + 1)
        job.orch("stop")
        stopped = job.finish(LIMIT_S)
    assert (stopped.code, stopped.summary["lost_steps"], stopped.summary["restarts"]) == (0, 0, 1), stopped.output
    (folder / "weights.pt").unlink(missing_ok=True)
    with LiveJob(folder, script, workers=2, shards=2, options=["--resume"], env=VARIABLES) as job:
        resumed = job.finish(LIMIT_S)
    assert resumed.code == 0, resumed.output
    assert resumed.summary["steps"] > resumed.summary["resumed_at"] == stopped.summary["steps"], resumed.output
    return _distance(expected, folder)


def with_autosave(folder: Path, script: str) -> float:
    """Return how far the weights are from those of torchrun after SIGTERM, and a start from the autosave."""
    ranks = ("--standalone", "--nproc-per-node", "2")
    expected = _weights(folder, sys.executable, "-m", "torch.distributed.run", *ranks, script)
    command = (*ORCH, "torchrun", *ranks, "--autosave", "saves", script)
    environment = {**os.environ, **VARIABLES, **GATED, "KILL_AT": "-1"}
    with (folder / "out").open("w") as out, subprocess.Popen(command, cwd=folder, env=environment, stderr=out) as job:
        try:
            wait_until(lambda: (folder / "crawling").exists() or job.poll(), "no step", timeout_s=LIMIT_S)
        finally:
            job.send_signal(signal.SIGTERM)
    assert job.returncode == 130, (folder / "out").read_text()
    (folder / "weights.pt").unlink(missing_ok=True)
    assert "train() continues at step" in (output := _run(folder, *command)), output
    return _distance(expected, folder)


def _run(folder: Path, *command: str, **variables: str) -> str:
    both = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    environment = {**os.environ, **VARIABLES, **variables}
    done = subprocess.run(command, cwd=folder, env=environment, text=True, timeout=LIMIT_S, check=False, **both)
    assert done.returncode == 0, done.stdout
    return done.stdout


def _weights(folder: Path, *command: str, **variables: str) -> dict[str, torch.Tensor]:
    _run(folder, *command, **variables)
    weights = torch.load(folder / "weights.pt", weights_only=True)
    (folder / "weights.pt").unlink()
    return weights


def _distance(expected: dict[str, torch.Tensor], folder: Path) -> float:
    found = torch.load(folder / "weights.pt", weights_only=True)
    assert found.keys() == expected.keys()
    return float(torch.stack([(found[name] - expected[name]).abs().max() for name in expected]).max())


def _trial(name: str) -> dict[str, object]:
    with tempfile.TemporaryDirectory(prefix="compat-") as scratch:
        shutil.copytree(Path(__file__).with_name("scripts"), scratch, dirs_exist_ok=True)
        try:
            distance = (with_autosave if name in AUTOSAVED else with_run)(Path(scratch), SCRIPTS[name])
        except AssertionError, OSError, subprocess.TimeoutExpired:
            return {"passed": False, "error": traceback.format_exc()[-6000:]}
    return {"passed": distance <= CLOSE, "distance": distance}


def _versions() -> dict[str, str]:
    found = {"python": platform.python_version()}
    for library in TESTED:
        with contextlib.suppress(metadata.PackageNotFoundError):
            found.setdefault(library, metadata.version(library).partition("+")[0])
    return found


def _wrong_objections(scripts: list[str]) -> list[str]:
    """Return what the checks of behaviour, which a job runs only for untested versions, find wrong here."""
    found = [*version_checks.PYTHON.behaviour(), *version_checks.TORCH.behaviour()]
    if "trainer" in scripts:
        from orch_integration_transformers import version_checks as of_transformers

        found += [*of_transformers.TRAINER.behaviour(), *of_transformers.ACCELERATE.behaviour()]
    if "lightning" in scripts:
        from orch_integration_lightning import version_checks as of_lightning

        found += of_lightning.needs("lightning.pytorch").behaviour()
    return found


if __name__ == "__main__":
    results = {name: _trial(name) for name in sys.argv[1:]}
    print(json.dumps({"versions": _versions(), "scripts": results, "objections": _wrong_objections(sys.argv[1:])}))
