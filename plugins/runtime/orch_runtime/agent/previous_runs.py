"""Archiving of earlier runs' files inside a job folder when the next run starts.

::

    previous/             the previous run's logs, events and summary
    previous-1/ -2/ ...   the runs before that, oldest first; after a run has finished, only its history stays
    previous.new/         staging directory that becomes previous/

A run's history consists of a few small files, such as its events and summary. If a job is interrupted and resumed
repeatedly, the logs of all its runs are kept until it finishes. Larger internal files, such as stack dumps, are deleted
sooner.

Checkpoints, training curves and code snapshots are not moved, because their names differ from run to run.

The module `own_files` lists the files that orch creates. Any other file belongs to the user and is left alone. This
also holds inside ``previous*/``, because older releases of orch moved user files there.
"""

import json
import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path

from orch_core.contracts.job import SAVED_STATE
from orch_core.filesystem import exists
from orch_runtime.checkpoints.manifests import MANIFEST
from orch_runtime.local import own_files
from orch_runtime.local.crash_note import last_step

DESCRIPTION = "job.json"
EVENTS = "events.jsonl"
SUMMARY = "summary.json"
REMOTE_EVENTS = "remote-events.jsonl"  # those that other hosts have printed, with repetitions
OUTCOME = "outcome.json"  # the summary as far as an `orch coordinator` process knows it
PREVIOUS = "previous"
LEAVING = "previous.new"
HISTORY = (DESCRIPTION, EVENTS, REMOTE_EVENTS, SUMMARY, "notes")
THINNED = (
    "coordinator-*", "stacks", "saves", "main-first", "agent.log.1", "dashboard.log.1", "revived-*.json", SAVED_STATE,
)  # fmt: skip
SMALLEST_DATE = 1000  # from here on, the N of previous-N may be a year or a date that the user has chosen


def archive_last_run(path: Path, empty_folders: Iterable[Path]) -> Path | None:
    """Move the files of a job's last run from the job folder `path` to its subfolder ``previous/``.

    Return that subfolder. ``job.json`` is copied instead of moved, so that the job folder always has one. An
    interrupted call can safely be repeated.

    If the folder has no event log, there is no run to archive, and None is returned. A failed start may still have left
    files in the directories `empty_folders`, so orch's files in them are deleted.
    """
    previous = path / PREVIOUS
    staging = path / LEAVING
    bring_back(path)
    if not exists(staging):
        if not exists(path / EVENTS):
            own_files.delete(empty_folders, own_files.RUN)
            return None
        staging.mkdir(mode=0o700)
    if exists(path / DESCRIPTION):
        shutil.copy2(path / DESCRIPTION, staging)
    own_files.move(path, staging, own_files.RUN, staying=DESCRIPTION)
    if _has_finished(staging) or _has_finished(previous):
        kept = HISTORY if _has_resumed(staging) else ()
        for run in (*(path / f"{PREVIOUS}-{number}" for number in reversed(run_numbers(path))), previous):
            if not run.is_symlink():  # otherwise the user has moved that run elsewhere
                own_files.delete((entry for entry in run.glob("*") if entry.name not in kept), own_files.RUN)
                own_files.remove_if_empty(run)
    if os.path.lexists(previous):
        if not previous.is_symlink():
            _thin_out(previous)
        os.replace(previous, path / f"{PREVIOUS}-{max(run_numbers(path), default=0) + 1}")
    for coordinator in own_files.entries(staging, own_files.COORDINATORS):
        _delete(entry for entry in coordinator.glob("*") if entry.stem != "log")  # no coordinator reads them again
    os.replace(staging, previous)
    return previous


def run_numbers(path: Path) -> list[int]:
    """Return the numbers N of the folders ``previous-N`` that hold a job's earlier runs, in ascending order.

    A folder such as ``previous-2024`` may be the user's own. So a number of SMALLEST_DATE or more is included only if
    the number just before it is included too.
    """
    matches = (re.fullmatch(rf"{PREVIOUS}-([1-9][0-9]*)", entry.name) for entry in path.iterdir())
    numbers: list[int] = []
    for number in sorted(int(match[1]) for match in matches if match):
        if number < SMALLEST_DATE or numbers[-1:] == [number - 1]:
            numbers.append(number)
    return numbers


def run_folders(path: Path) -> list[Path]:
    """Return the folders with the files of each of a job's runs, oldest first. Some of them may not exist.

    Earlier runs are archived in subfolders of the job folder `path`. The latest run uses `path` itself.
    """
    numbers = run_numbers(path) if path.is_dir() else []
    return [*(path / f"{PREVIOUS}-{number}" for number in numbers), path / PREVIOUS, path]


def keeps_checkpoints(path: Path) -> bool:
    """Return whether there are checkpoints in ``previous/``, the last run's archive in the job folder `path`.

    Only older releases of orch moved checkpoints there.
    """
    return not (path / PREVIOUS).is_symlink() and any(map(_has_checkpoints, (path / PREVIOUS).glob("*")))


def bring_back(path: Path) -> None:
    """Move checkpoints out of the subfolder ``previous/`` into the job folder `path`, so that a resume finds them.

    Older releases of orch archived checkpoints in that subfolder, together with the previous run's logs.
    """
    if keeps_checkpoints(path):
        _merge(path / PREVIOUS, path)


def _thin_out(run: Path) -> None:
    """Free disk space in an earlier run's folder by deleting orch's internal files, such as stack dumps.

    The user's files are kept. So are the run's description, event log and summary.
    """
    own_files.delete((entry for pattern in THINNED for entry in run.glob(pattern)), own_files.RUN)
    if not (run / "notes").is_symlink():
        notes = own_files.entries(run / "notes", own_files.NOTES)
        notes.sort(key=lambda note: -1 if (step := last_step(note)) is None else step)
        own_files.delete(notes[:-1], own_files.NOTES)


def _delete(entries: Iterable[Path]) -> None:
    for entry in list(entries):
        if entry.is_dir():
            shutil.rmtree(entry, ignore_errors=True)
        else:
            entry.unlink(missing_ok=True)


def _merge(source: Path, target: Path) -> None:
    for entry in [entry for entry in source.iterdir() if _has_checkpoints(entry)]:
        destination = target / entry.name
        if not exists(destination):
            os.replace(entry, destination)
        elif not (entry.is_symlink() or exists(entry / MANIFEST)):
            _merge(entry, destination)


def _has_checkpoints(entry: Path) -> bool:
    """Return whether `entry` is a directory with a checkpoint manifest at any depth, whatever its name."""
    return entry.is_dir() and next(entry.rglob(MANIFEST), None) is not None


def _has_resumed(path: Path) -> bool:
    try:
        spec = json.loads((path / DESCRIPTION).read_bytes())["spec"]
        return bool(spec["resume"] or spec["auto_resume"])
    except OSError, ValueError, LookupError, TypeError:
        return False


def _has_finished(path: Path) -> bool:
    try:
        return bool(json.loads((path / SUMMARY).read_bytes())["status"] == "finished")
    except OSError, ValueError, LookupError, TypeError:
        return False  # the run was killed before it wrote a summary
