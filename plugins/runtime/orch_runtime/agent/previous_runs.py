"""Archiving of earlier runs' files inside a job folder when the next run starts.

::

    previous/             the previous run's logs, events and summary
    previous-1/ -2/ ...   the runs before that, oldest first; after a run has finished, only its history stays
    previous.new/         staging directory that becomes previous/

The logs of a job that is interrupted repeatedly are thus kept until it finishes, but not orch's own larger files.
Checkpoints, curves and code are not moved, because their names distinguish those of different runs.
"""

import json
import os
import shutil
from collections.abc import Iterable
from pathlib import Path

from orch_core.contracts.job import SAVED_STATE
from orch_core.curves.file_format import FOLDER as CURVES
from orch_runtime.checkpoints.manifests import MANIFEST
from orch_runtime.local.code_versions import FOLDER as CODE
from orch_runtime.local.crash_note import last_step

DESCRIPTION, EVENTS, SUMMARY = "job.json", "events.jsonl", "summary.json"
REMOTE_EVENTS = "remote-events.jsonl"  # those that other hosts have printed, with repetitions
OUTCOME = "outcome.json"  # the summary as far as an `orch coordinator` process knows it
PREVIOUS, LEAVING = "previous", "previous.new"
HISTORY = (DESCRIPTION, EVENTS, REMOTE_EVENTS, SUMMARY, "notes")
THINNED = (
    "coordinator-*", "stacks", "saves", "main-first", "agent.log.1", "dashboard.log.1", "revived-*.json", SAVED_STATE,
)  # fmt: skip


def archive_last_run(path: Path, lock: str, empty_folders: Iterable[Path]) -> Path | None:
    """Move the last run's files to ``previous/``, and return that path, or None if there was no run.

    This can safely be interrupted and repeated. ``job.json`` is copied, so it stays until a new one replaces it. `lock`
    names a file that is not moved. `empty_folders` lists the directories that every start creates; they are deleted if
    the last start logged no events.
    """
    previous, leaving = path / PREVIOUS, path / LEAVING
    bring_back(path)
    if not leaving.exists():
        if not (path / EVENTS).exists():
            for entry in empty_folders:
                shutil.rmtree(entry, ignore_errors=True)
            return None
        leaving.mkdir(mode=0o700)
    staying = (lock, CURVES, CODE)
    for entry in [*path.iterdir()]:
        if entry.name == DESCRIPTION:
            shutil.copy2(entry, leaving)
        elif entry.name not in staying and not entry.name.startswith(PREVIOUS) and not _has_checkpoints(entry):
            os.replace(entry, leaving / entry.name)
    numbers = sorted(int(entry.name.partition("-")[2]) for entry in path.glob(f"{PREVIOUS}-*"))
    if _has_finished(leaving) or _has_finished(previous):
        runs = [previous, *(path / f"{PREVIOUS}-{number}" for number in numbers)]
        runs = [run for run in runs if not run.is_symlink()]  # the user has moved that one elsewhere
        is_continued = _has_resumed(leaving)
        _delete((one for run in runs for one in run.glob("*") if one.name not in HISTORY) if is_continued else runs)
    if previous.exists():
        _thin_out(previous)
        os.replace(previous, path / f"{PREVIOUS}-{max(numbers, default=0) + 1}")
    _delete(one for one in leaving.glob("coordinator-*/*") if one.stem != "log")  # no coordinator reads them again
    os.replace(leaving, previous)
    return previous


def keeps_checkpoints(path: Path) -> bool:
    """Return whether ``previous/`` contains checkpoints, which older releases moved there."""
    return (path / PREVIOUS).exists() and any(map(_has_checkpoints, (path / PREVIOUS).iterdir()))


def bring_back(path: Path) -> None:
    """Move any checkpoints from ``previous/`` back into the job folder, where resuming finds them."""
    if keeps_checkpoints(path):
        _merge(path / PREVIOUS, path)


def _thin_out(run: Path) -> None:
    """Delete the files of an older run that neither belong to the user nor tell the job's history."""
    _delete(entry for pattern in THINNED for entry in run.glob(pattern) if not _has_checkpoints(entry))
    _delete(sorted(run.glob("notes/*"), key=lambda note: -1 if (step := last_step(note)) is None else step)[:-1])


def _delete(entries: Iterable[Path]) -> None:
    for entry in list(entries):
        if entry.is_dir():
            shutil.rmtree(entry, ignore_errors=True)
        else:
            entry.unlink(missing_ok=True)


def _merge(source: Path, target: Path) -> None:
    for entry in [entry for entry in source.iterdir() if _has_checkpoints(entry)]:
        destination = target / entry.name
        if not destination.exists():
            os.replace(entry, destination)
        elif not (entry / MANIFEST).exists():
            _merge(entry, destination)


def _has_checkpoints(entry: Path) -> bool:
    """Return whether `entry` is a directory with a checkpoint manifest at any depth, whatever its name."""
    return entry.is_dir() and next(entry.rglob(MANIFEST), None) is not None


def _has_resumed(path: Path) -> bool:
    try:
        spec = json.loads((path / DESCRIPTION).read_bytes())["spec"]
        return bool(spec["resume"] or spec["auto_resume"])
    except (OSError, ValueError, LookupError, TypeError):
        return False


def _has_finished(path: Path) -> bool:
    try:
        return bool(json.loads((path / SUMMARY).read_bytes())["status"] == "finished")
    except (OSError, ValueError, LookupError, TypeError):
        return False  # the run was killed before it wrote a summary
