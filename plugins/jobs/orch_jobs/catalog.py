"""Finding the jobs in a folder."""

from __future__ import annotations

import difflib
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from orch_core.contracts.errors import ConfigurationError
from orch_core.curves.file_format import FOLDER
from orch_jobs import job
from orch_jobs.job import Job
from orch_runtime.api.jobs import LOGS, collect, job_of, jobs_home, newest_first, read_description, read_summary

if TYPE_CHECKING:
    import pandas as pd

Home = str | os.PathLike[str] | None


def jobs(home: Home = None) -> list[Job]:
    """Return all jobs in a folder, newest first.

    Args:
        home: The folder that contains the jobs' folders. The default is ``$ORCH_HOME``, or else ``.orch``.
    """
    return Catalog(home).jobs()


def load(name: str, home: Home = None) -> Job:
    """Return the current state, settings and results of one job.

    If the job runs detached on other hosts (`orch run --on`), this function first fetches the newest values from them.

    Args:
        name: The job's name, as `orch jobs` lists it.
        home: The folder that contains the jobs' folders. The default is ``$ORCH_HOME``, or else ``.orch``.

    Raises:
        OrchError: The job does not exist, its files cannot be read, or its hosts cannot be reached.
    """
    catalog = Catalog(home)
    known = catalog.folders()
    if name not in known:
        near = difflib.get_close_matches(name, known, 1)
        hint = f"did you mean {near[0]!r}?" if near else "orch jobs lists them"
        raise ConfigurationError(f"there is no job called {name!r} in {catalog.home}: {hint}")
    collect(known[name][0])
    found = job.read(known[name][0], known[name][1:])
    if found.state == job.UNREADABLE:
        raise ConfigurationError(found.error)
    return found


def curves(name: str, home: Home = None) -> pd.DataFrame:
    """Return all values that a job has logged so far, including the values from before failures and resumes.

    Args:
        name: The job's name, as `orch jobs` lists it.
        home: The folder that contains the jobs' folders. The default is ``$ORCH_HOME``, or else ``.orch``.

    Returns:
        A DataFrame with the index ``step``, the column ``time`` in UTC, and a column for each logged name. Missing
        values are NaN. The columns of evaluation results begin with ``eval/``. The step of an evaluation is the number
        of training steps that were completed before it.

    Raises:
        OrchError: The job does not exist, its files cannot be read, or its hosts cannot be reached.
    """
    return load(name, home).curves()


class Catalog:
    """The jobs in the folder `home`, for repeated use: an ended job is read again only if its files have changed."""

    def __init__(self, home: Home = None) -> None:
        self.home = jobs_home() if home is None else Path(home).absolute()
        self._known: dict[str, tuple[object, Job]] = {}

    def folders(self) -> dict[str, list[Path]]:
        """Return the folders of each job, the newest job first. The first folder describes the job best."""
        found: defaultdict[str, list[Path]] = defaultdict(list)
        for path in newest_first(self.home):
            found[job_of(path)].append(path)
        return {name: sorted(paths, key=_rank) if paths[1:] else paths for name, paths in found.items()}

    def jobs(self, only: str | None = None, track: Callable[[Sequence[str]], Iterable[str]] = iter) -> list[Job]:
        """Return all jobs, the newest first, or the one called `only`. `track` can show progress through the names."""
        folders = self.folders()
        self._known = {name: known for name, known in self._known.items() if name in folders}
        return [self._job(name, folders[name]) for name in track([name for name in folders if only in (None, name)])]

    def _job(self, name: str, paths: Sequence[Path]) -> Job:
        files = _versions(paths)
        known = self._known.get(name)
        if known is None or known[0] != files or known[1].state in (job.RUNNING, job.DETACHED, job.UNREADABLE):
            known = self._known[name] = files, job.read(paths[0], paths[1:])
        return known[1]


def _rank(path: Path) -> tuple[float, bool, bool, bool]:
    """Sort a job's folders: the newest run's first, and of those the submitting host's, then an agent's that stayed."""
    with suppress(ConfigurationError):
        has_left = bool((read_summary(path) or {"left": True}).get("left"))
        return -read_description(path).started_at, "@" in path.name, not (path / LOGS).is_dir(), has_left
    return 0.0, True, True, True


def _versions(paths: Sequence[Path]) -> list[int]:
    """Return the modification times of a job's folders, which change when it starts, ends or gets files of curves."""
    with suppress(OSError):
        return [one.stat().st_mtime_ns for path in paths for one in (path, *path.glob(f"{FOLDER}/*"))]
    return []
