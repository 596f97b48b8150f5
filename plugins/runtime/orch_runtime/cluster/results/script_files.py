"""The search for the files that a script has written without ``run.save``, on a host whose disk is about to vanish.

The job's record lacks the files of native code and subprocesses, such as safetensors. So this also searches the working
directory, and the folders that the job has created or declared, for files changed since the main worker began.
"""

import functools
import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from orch_core.contracts.ids import MAIN
from orch_core.contracts.job import JobFile
from orch_runtime.checkpoints.runs import STORED
from orch_runtime.local.kept_files import outputs_folder
from orch_runtime.local.output_record import CLOCK_LAG_S, OutputRecord, Use, folders_above, is_within
from orch_runtime.local.saved_files import SavedFile
from orch_runtime.local.temporary_places import hosts_vanish, may_vanish

SETUP_BYTES = 16 << 20  # of all files that only the set-up has written: more is likely to be a download
OWN_FOLDER = Use.CREATED | Use.CREATED_IN_SETUP | Use.DECLARED  # any other, such as /tmp, has other programs' files


class ScriptFiles:
    """The script's files that would be lost with the host whose agent has the folder `job_folder`."""

    def __init__(self, job: JobFile, job_folder: Path) -> None:
        self._job = job
        self._store = os.path.realpath(job.spec.checkpoint_url(str(job_folder.parent)).removeprefix("file://"))
        self._home = os.path.realpath(job_folder.parent)
        self._record = OutputRecord(outputs_folder(job_folder, job.spec.name), "", job.started_at, resumes=False)
        self._folder_may_vanish = functools.cache(lambda folder: may_vanish(job, Path(folder)))

    def found(self) -> Iterator[SavedFile]:
        """Yield the files of training, and the set-up's small files beside them."""
        if not hosts_vanish(self._job.spec):
            return
        self._record.refresh()
        files = {path for path in self._candidates() if os.path.isfile(path)}
        plain = {path for path in files if not os.path.islink(path)}
        of_training = {*filter(self._is_of_training, plain)}
        links = {path for path in files - plain if os.path.realpath(path) in of_training}
        for path in sorted({*of_training, *links, *self._of_setup(plain - of_training, of_training)}):
            with suppress(FileNotFoundError):
                yield _described(path, self._record)

    def recorded(self) -> list[SavedFile]:
        """Return those files that the main worker's training is known to have written. This needs no search."""
        self._record.refresh()
        files = []
        for path in self._record.paths(Use.WRITTEN | Use.DIRECT, MAIN):
            with suppress(FileNotFoundError):
                files += [_described(path, self._record)] if os.path.isfile(path) and self._is_result(path) else []
        return files

    def is_recorded(self, path: str) -> bool:
        return bool(self._record.use_of(path))

    def may_vanish(self, file: str) -> bool:
        return self._folder_may_vanish(os.path.dirname(file))

    def _is_ignored(self, path: str) -> bool:
        is_stored = is_within(path, self._store) and bool(STORED.match(path.removeprefix(f"{self._store}/")))
        return is_stored or is_within(path, self._home) or self._record.is_library_cache(path) or "/__pycache__" in path

    def _is_result(self, path: str) -> bool:
        """Return whether `path` may be a result that is at risk. A tracker's login writes `.netrc` even in training."""
        return not (_is_dotfile(path) or self._is_ignored(path)) and self.may_vanish(path)

    def _is_searched(self, folder: str) -> bool:
        return not self._is_ignored(folder) and self._folder_may_vanish(folder)

    def _candidates(self) -> set[str]:
        record = self._record
        since = record.main_started_at
        paths = {*record.paths(Use.NONE)}
        tops = {path for path in paths if record.use_of(path) & OWN_FOLDER}
        for top in filter(self._is_searched, filter(os.path.isdir, {record.root, *tops})):
            for folder, inner, names in os.walk(top):
                inner[:] = [name for name in inner if folder != "/" and self._is_searched(os.path.join(folder, name))]
                paths.update(path for name in names if _changed_at(path := os.path.join(folder, name)) > since)
        return {path for path in paths if self._is_result(path)}

    def _is_of_training(self, path: str) -> bool:
        if use := self._record.use_of(path):
            return Use.WRITTEN in use or (Use.WRITTEN_IN_SETUP not in use and self._has_changed_in_training(path))
        return not self._is_hidden(path) and self._has_changed_in_training(path)

    def _has_changed_in_training(self, path: str) -> bool:
        return any(self._record.was_training(path, _changed_at(path) + lag) for lag in (0.0, CLOCK_LAG_S))

    def _is_hidden(self, path: str) -> bool:
        """Return whether `path` is in a hidden folder, where programs keep their credentials."""
        record = self._record
        inner = takewhile(
            lambda top: top != record.root and Use.DECLARED not in record.use_of(top), folders_above(path)
        )
        return any(map(_is_dotfile, inner))

    def _of_setup(self, files: set[str], of_training: set[str]) -> Iterator[str]:
        """Yield those of the set-up's `files` that are beside training's. A folder is sent whole, or not at all."""
        record = self._record
        results = (path for path in of_training if not path.endswith(".lock"))
        above = {folder for path in results for folder in folders_above(path)}
        in_use = {
            folder for folder in above if record.use_of(folder) or is_within(os.path.dirname(folder), record.root)
        }
        groups = defaultdict[str, list[str]](list)
        for path in (path for path in files if not self._is_hidden(path)):
            nearest = next((folder for folder in folders_above(path) if folder in in_use), "")
            if os.path.dirname(path) == record.root:
                groups[path].append(path)
            elif nearest:
                inner = (folder for folder in folders_above(path) if os.path.dirname(folder) == nearest)
                groups[next(inner, nearest)].append(path)
        room = SETUP_BYTES
        for size, group in sorted((sum(map(_size_of, paths)), group) for group, paths in groups.items()):
            if (room := room - size) >= 0:
                yield from groups[group]


def _described(path: str, record: OutputRecord) -> SavedFile:
    use = record.use_of(path)
    is_of_run_once = Use.WRITTEN in use and Use.DIRECT not in use
    is_copy = bool(use) and not (is_of_run_once or record.use_of(path, MAIN))
    status = os.stat(path)
    relative = os.path.relpath(path, record.root) if is_within(path, record.root.rstrip("/")) else ""
    call = (0, -1, 0 if is_copy else status.st_mtime_ns)
    is_log = Use.LOG in use and Use.REWRITTEN not in use
    return SavedFile(path, relative, call, status.st_size, status.st_mtime_ns, is_copy, is_log)


def _is_dotfile(path: str) -> bool:
    return os.path.basename(path).startswith(".")


def _size_of(path: str) -> int:
    with suppress(OSError):
        return os.path.getsize(path)
    return 0


def _changed_at(path: str) -> float:
    with suppress(OSError):
        return os.path.getmtime(path)
    return 0.0
