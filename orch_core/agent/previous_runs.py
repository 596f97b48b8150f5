"""The files of a job's earlier runs, which make way in its folder when the next one starts.

::

    previous/             of the run before: logs, events, the summary
    previous-1/ -2/ ...   of those before that, the oldest first, until one of them has finished
    previous.new/         on their way to previous/

So the logs of a training that is interrupted again and again stay until it is over. Checkpoints stay where they are:
:mod:`orch_core.checkpoints.runs` tells those of several runs apart.
"""

import json
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

from orch_core.checkpoints.manifests import MANIFEST

DESCRIPTION, EVENTS, SUMMARY = "job.json", "events.jsonl", "summary.json"
OUTCOME = "outcome.json"  # the same as SUMMARY, as far as a coordinator knows it that was started by hand
PREVIOUS, LEAVING = "previous", "previous.new"


def make_way(path: Path, lock: str, made: Iterable[Path]) -> Path | None:
    """Move a run's files to ``previous/``, even if this is cut off and begun again. Its description stays here, too,
    until a new one replaces it. `lock`: a file that stays. `made`: folders that each start makes; if no run has come
    from it, there is nothing else."""
    previous, leaving = path / PREVIOUS, path / LEAVING
    bring_back(path)
    if not leaving.exists():
        if not (path / EVENTS).exists():
            for entry in made:
                shutil.rmtree(entry, ignore_errors=True)
            return None
        leaving.mkdir(mode=0o700)
    for entry in [*path.iterdir()]:
        if entry.name == DESCRIPTION:
            shutil.copy2(entry, leaving)
        elif entry.name != lock and not entry.name.startswith(PREVIOUS) and not _has_checkpoints(entry):
            os.replace(entry, leaving / entry.name)
    numbers = sorted(int(entry.name.partition("-")[2]) for entry in path.glob(f"{PREVIOUS}-*"))
    if _has_finished(leaving) or _has_finished(previous):
        for entry in (previous, *(path / f"{PREVIOUS}-{number}" for number in numbers)):
            shutil.rmtree(entry, ignore_errors=True)
    elif previous.exists():
        os.replace(previous, path / f"{PREVIOUS}-{max(numbers, default=0) + 1}")
    os.replace(leaving, previous)
    return previous


def keeps_checkpoints(path: Path) -> bool:
    """Earlier releases moved checkpoints to ``previous/``, too."""
    return (path / PREVIOUS).exists() and any(map(_has_checkpoints, (path / PREVIOUS).iterdir()))


def bring_back(path: Path) -> None:
    """Put those where they are found."""
    if keeps_checkpoints(path):
        _merge(path / PREVIOUS, path)


def _merge(source: Path, target: Path) -> None:
    for entry in [entry for entry in source.iterdir() if _has_checkpoints(entry)]:
        place = target / entry.name
        if not place.exists():
            os.replace(entry, place)
        elif not (entry / MANIFEST).exists():
            _merge(entry, place)


def _has_checkpoints(entry: Path) -> bool:
    """Also a folder that somebody has named with ``--checkpoint``."""
    return entry.is_dir() and next(entry.rglob(MANIFEST), None) is not None


def _has_finished(path: Path) -> bool:
    try:
        return bool(json.loads((path / SUMMARY).read_bytes())["status"] == "finished")
    except (OSError, ValueError, LookupError, TypeError):
        return False  # it was cut off
