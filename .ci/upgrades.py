"""Check that checkpoints resume with the same and newer versions of torch, for `make compat-torch-upgrades`.

    upgrades.py [--keep FOLDER] WHEEL...

The weights must match an undisturbed run up to rounding. The wheels are orch and the plugins that a run needs. Each
version gets a temporary environment. Older ones take 5 GB unless pip has an index with CPU builds. --keep saves the
checkpoints.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import torch

ROOT = Path(__file__).parents[1]
SCRIPT = Path("tests/scripts/optimizers.py")
PINNED = next(
    line.partition("==")[2] for line in (ROOT / "constraints.txt").read_text().split() if line.startswith("torch==")
)
VERSIONS = ("2.9.1", "2.13.0", PINNED)  # oldest first
STEP = "step-000000005"  # within an epoch
CLOSE = 1e-5


class Environment:
    def __init__(self, folder: Path, version: str, wheels: list[Path]) -> None:
        self.version = version
        self._folder = folder / version
        self._python = self._folder / "bin" / "python"
        subprocess.run([sys.executable, "-m", "venv", self._folder], check=True)
        pip = [self._python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, f"torch=={version}", *wheels], check=True)

    def train(self, checkpoints: Path, kinds: tuple[str, ...] = (), **more: str) -> dict[str, torch.Tensor]:
        """Run the training script in this environment, and return the final weights by kind of optimizer."""
        weights = self._folder / "weights.pt"
        settings = {"ORCH_CHECKPOINT": str(checkpoints), "ORCH_CHECKPOINT_EVERY": "5", "ORCH_SHARDS": "2", **more}
        command = [self._python, SCRIPT, weights, *kinds]
        subprocess.run(command, cwd=ROOT, env={**os.environ, "OMP_NUM_THREADS": "1", **settings}, check=True)
        found: dict[str, torch.Tensor] = torch.load(weights, weights_only=True)
        return found


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("--keep", type=Path)
    parser.add_argument("wheels", type=Path, nargs="+")
    given = parser.parse_args()
    wrong = 0
    with tempfile.TemporaryDirectory(dir=os.environ.get("TMPDIR")) as scratch:
        written: dict[str, tuple[Path, tuple[str, ...]]] = {}  # by older versions
        for version in VERSIONS:
            environment = Environment(Path(scratch), version, given.wheels)
            checkpoints = Path(scratch) / f"torch-{version}"
            undisturbed = environment.train(checkpoints)
            for other in [path for path in checkpoints.glob("*/*-step-*") if STEP not in path.name]:
                shutil.rmtree(other)
            if given.keep is not None:
                shutil.copytree(checkpoints, given.keep / checkpoints.name)
            written[version] = checkpoints, tuple(undisturbed)
            for older, (source, kinds) in written.items():
                copy = Path(scratch) / "copy"
                shutil.copytree(source, copy)
                resumed = environment.train(copy, kinds, ORCH_RESUME="1")
                shutil.rmtree(copy)
                away = {kind: float((resumed[kind] - undisturbed[kind]).abs().max()) for kind in kinds}
                lost = [kind for kind, distance in away.items() if not distance < CLOSE]
                wrong += len(lost)
                said = f"wrong: {', '.join(lost)}" if lost else f"at most {max(away.values()):.0e} away"
                print(f"torch {older} -> {version}: {len(kinds)} optimizers, {said}", flush=True)
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
