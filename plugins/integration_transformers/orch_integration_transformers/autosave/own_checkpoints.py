"""The checkpoints that the Trainer writes to `output_dir` for the script, which a crash may have left incomplete."""

import json
import os
import zipfile
from pathlib import Path
from typing import Any, NamedTuple

from transformers.trainer_utils import get_last_checkpoint

WEIGHTS = ("*.safetensors", "*/*.safetensors", "*model*.bin", "*model*/.metadata", "global_step*/*model_states.pt")


class OwnCheckpoint(NamedTuple):
    """A complete checkpoint written by the Trainer. `has_stopped` is true if early stopping ended training there."""

    path: str
    step: int
    has_stopped: bool


def asked_for(start: Any, output_dir: str) -> str | None:
    """Return the folder that a value of `resume_from_checkpoint` stands for, if there is one."""
    if start is True:
        return get_last_checkpoint(output_dir) if os.path.isdir(output_dir) else None  # only rank 0 creates it
    return str(start) if start else None


def find_complete(asked: str, ranks: int) -> OwnCheckpoint | None:
    """Return the checkpoint `asked` if it is complete, and otherwise the newest complete one before it."""
    path = Path(asked)
    number = _number(Path(asked))
    earlier = [folder for folder in path.parent.glob("checkpoint-*") if 0 <= _number(folder) < number]
    checkpoints = (_read(folder, ranks) for folder in (path, *sorted(earlier, key=_number, reverse=True)))
    return next(filter(None, checkpoints), None)


def is_midway(path: str) -> bool:
    """Return whether a checkpoint is from an unfinished training: before the last step, and not stopped early."""
    state = _state_in(Path(path))
    return state["global_step"] < state["max_steps"] and not _has_stopped(state)


def lost_best(start: Any) -> str:
    """Return the `best_model_checkpoint` recorded in the checkpoint `start` if its weights are missing, else ""."""
    best = _state_in(Path(start)).get("best_model_checkpoint") if isinstance(start, str) else None
    return str(best) if best and not _has_weights(Path(best)) else ""


def _has_weights(path: Path) -> bool:
    return any(file for pattern in WEIGHTS for file in path.glob(pattern))


def _state_in(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((path / "trainer_state.json").read_bytes()))
    except OSError, ValueError:
        return {}


def _number(path: Path) -> int:
    digits = path.name.removeprefix("checkpoint-")
    return int(digits) if digits.isdecimal() else -1


def _read(path: Path, ranks: int) -> OwnCheckpoint | None:
    """Return a description of the checkpoint at `path`, or None if it is incomplete.

    This checks the files that are written last: the Trainer's state on rank 0, and the RNG states on the other ranks.
    """
    generators = ["rng_state.pth"] if ranks == 1 else [f"rng_state_{rank}.pth" for rank in range(ranks)]
    state = _state_in(path)
    archives = [path / name for name in generators]
    is_of_deepspeed = (path / "latest").exists()  # whose own files may have the scheduler
    if not is_of_deepspeed or (path / "scheduler.pt").exists():
        archives.append(path / "scheduler.pt")
    if not (state and _has_weights(path) and all(map(zipfile.is_zipfile, archives))):
        return None
    return OwnCheckpoint(str(path), state["global_step"], _has_stopped(state))


def _has_stopped(state: dict[str, Any]) -> bool:
    stoppers = (state.get("stateful_callbacks") or {}).get("EarlyStoppingCallback", [])
    return any(
        stopper["attributes"]["early_stopping_patience_counter"] >= max(1, stopper["args"]["early_stopping_patience"])
        for stopper in (stoppers if isinstance(stoppers, list) else [stoppers])
    )
