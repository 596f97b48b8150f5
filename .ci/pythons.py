"""Test training with common Python builds, for `make compat-pythons`: conda-forge's with its PyTorch, and uv's.

    pythons.py WHEEL...

The wheels are orch and the plugins that a run needs. Each Python gets a temporary environment. Builds that cannot be
installed are reported and skipped. Needs micromamba and uv.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

SCRIPT = Path(__file__).parents[1] / "tests/scripts/small.py"
CONDA, UV = ("3.11", "3.13"), ("3.12",)
MISSING = "import os; print(*[name for name in ('pidfd_open', 'memfd_create') if not hasattr(os, name)] or ['nothing'])"


def from_conda(version: str, folder: Path, wheels: Sequence[str]) -> None:
    packages = [f"python={version}", "pytorch-cpu", "pip"]
    _run("micromamba", "create", "--yes", "--quiet", "--prefix", folder, "--channel", "conda-forge", *packages)
    _run(folder / "bin/python", "-m", "pip", "install", "--quiet", *wheels)


def from_uv(version: str, folder: Path, wheels: Sequence[str]) -> None:
    _run("uv", "venv", "--quiet", "--managed-python", "--python", version, folder)
    _run("uv", "pip", "install", "--quiet", "--torch-backend", "cpu", "--python", folder / "bin/python", *wheels)


def train(folder: Path) -> str:
    """Train with one worker and with two, and return "" if the weights match, or else a description of the failure."""
    found = set()
    for workers in ("1", "2"):
        summary = folder / f"{workers}.json"
        options = ["--workers", workers, "--shards", "4", "--summary", summary]
        try:
            _run(folder / "bin/orch", "run", *options, SCRIPT, cwd=folder)
        except subprocess.CalledProcessError as error:
            return str(error.output)
        found.add(json.loads(summary.read_text())["weights_sha256"])
    return "" if len(found) == 1 else "two workers end with other weights than one"


def main(wheels: Sequence[str]) -> int:
    failed = False
    for whose, versions, install in (("conda-forge", CONDA, from_conda), ("uv", UV, from_uv)):
        for version in versions:
            with tempfile.TemporaryDirectory() as scratch:
                folder = Path(scratch) / "environment"
                try:
                    install(version, folder, wheels)
                except (OSError, subprocess.CalledProcessError) as error:
                    said = f"not tried: {_last_line(error)}"
                else:
                    why = train(folder)
                    failed = failed or bool(why)
                    said = f"FAILED: {why}" if why else f"works; os lacks {_run(folder / 'bin/python', '-c', MISSING)}"
                print(f"{whose}'s Python {version}: {said}", flush=True)
    return int(failed)


def _run(*words: str | Path, cwd: Path | None = None) -> str:
    """Run a command without PYTHON* variables and return its output. Raise CalledProcessError if it fails."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    command, both = [str(word) for word in words], {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(command, cwd=cwd, env=env, text=True, check=True, **both).stdout.strip()


def _last_line(error: OSError | subprocess.CalledProcessError) -> str:
    if isinstance(error, OSError):
        return str(error)
    return str(error.output).strip().splitlines()[-1] if error.output else str(error)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
