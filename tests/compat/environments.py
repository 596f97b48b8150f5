"""The installation of a cell's environment, in a folder that the caller deletes."""

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.compat.cells import Cell

TREE = Path(__file__).parents[2]
#: The distributions of orch that the scripts of a separate environment need.
PLUGINS = (
    "runtime adapters streams testing checkpoint_local consensus_raft guard sync_allreduce integration_transformers"
)
PIP = ("-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-input", "--no-compile")


def install(cell: Cell, folder: Path) -> tuple[Path, dict[str, str]]:
    """Install a cell, and return its Python and the variables that it needs. Raises CalledProcessError."""
    if not cell.is_separate:
        return Path(sys.executable), {"PYTHONPATH": str(overlay(cell, folder))} if cell.packages else {}
    prefix = folder / "environment"
    _run(cell.python or sys.executable, "-m", "venv", prefix)
    sources = [TREE, *(TREE / "plugins" / name for name in PLUGINS.split())]
    for source in sources:  # hatchling alone is much faster than a build front end
        _run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder, cwd=source)
    _run(prefix / "bin/python", *PIP, *folder.glob("*.whl"), *cell.packages)
    return prefix / "bin/python", {}


def overlay(cell: Cell, folder: Path) -> Path:
    """Install what a cell has in place of the present environment's packages, and return the folder for PYTHONPATH."""
    plan = json.loads(_run(sys.executable, *PIP, "--dry-run", "--upgrade", "--report", "-", *cell.packages))
    changes = [f"{one['metadata']['name']}=={one['metadata']['version']}" for one in plan["install"]]
    (target := folder / "overlay").mkdir()
    if changes:
        _run(sys.executable, *PIP, "--no-deps", "--target", target, *changes)
    return target


def _run(*words: str | Path, cwd: Path = TREE) -> str:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    return subprocess.run(words, cwd=cwd, env=environment, capture_output=True, text=True, check=True).stdout
