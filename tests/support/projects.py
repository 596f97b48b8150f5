"""Jobs of scripts that write files as real projects do, and the comparison of those files with another run's."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from orch_testing.live import Ended, LiveJob
from tests.support.warm import PROJECT_PATH

TRACKERS = Path(sys.prefix) / "trackers"
ENVIRONMENT = {
    "PYTHONPATH": PROJECT_PATH,
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "DO_NOT_TRACK": "true",
    "MLFLOW_ALLOW_FILE_STORE": "true",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_X_DISABLE_VIEWER": "true",
}

needs_trackers = pytest.mark.skipif(not TRACKERS.exists(), reason="run `make install-system-tools`")


def run_project(folder: Path, script: Path, *args: str, kills: str = "", options: str = "", **env: str) -> Ended:
    """Run a job in which a worker survives all `kills`, which are points of `kill_points` that must be reached."""
    words, given = (
        ["--coordinators", "1", "--max-restarts", "9", *options.split()],
        ENVIRONMENT | env | {"KILLS": kills},
    )
    with LiveJob(
        folder, script, *args, workers=3 if "w1@" in kills else 2, shards=None, options=words, env=given
    ) as job:
        ended = job.finish(300)
    assert [kill for kill in kills.split() if not (folder / f"killed-{kill}").exists()] == [], ended.output[-5000:]
    return ended


def run_alone(folder: Path, script: Path, *args: str, **env: str) -> Path:
    """Run a script without orch, and return its folder."""
    folder.mkdir(exist_ok=True)
    command, given = [sys.executable, str(script), *args], os.environ | ENVIRONMENT | env
    done = subprocess.run(command, cwd=folder, env=given, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    return folder


def assert_same_files(ours: Path, theirs: Path) -> None:
    """Check that the folders `out` have the same files, apart from times in names, and the same tensors and logs."""
    found, expected = _files(ours), _files(theirs)
    assert [name for name, _ in found] == [name for name, _ in expected], (found, expected)
    for (name, one), (_, other) in zip(found, expected, strict=True):
        if one.suffix == ".pt":
            torch.testing.assert_close(torch.load(one), torch.load(other), atol=1e-5, rtol=1e-4, msg=name)
        elif one.suffix in (".csv", ".log", ".json") and one.name != "trainer_state.json":
            assert _words(one) == pytest.approx(_words(other), abs=1e-4), name


def _files(folder: Path) -> list[tuple[str, Path]]:
    paths = (path for path in (folder / "out").rglob("*") if path.is_file() and "tfevents" not in path.name)
    return sorted((re.sub(r"\d{8,}", "TIME", str(path.relative_to(folder))), path) for path in paths)


def _words(path: Path) -> list[str | float]:
    words = re.split(r"[\s,]", path.read_text())
    return [float(word) if re.fullmatch(r"-?[\d.]+(e-?\d+)?", word) else word for word in words]
