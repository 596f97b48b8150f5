"""Restoration of the files that a script's end-of-epoch code replaces when its job is stopped within an epoch.

That code then sees a model which an undisturbed job never evaluates. If the model happens to score best so far, the
script overwrites its file of the best model. The resumed job continues from the state before that code, with the
earlier best score. So it must get the earlier file back too.
"""

import hashlib
import json
import os
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from orch_core.filesystem import write_atomically
from orch_runtime.local.kept_files import Clash, KeptFiles, shown
from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.open_writers import OpenWriters

PREFIX = "replaced-at-stop-"  # followed by the start of the run, in milliseconds


class ReplacedAtStop:
    """The backups of the files that are overwritten, moved or deleted in the rest of a stopped epoch.

    All workers of a run share one folder of backups inside `outputs`. `started_at` is the Unix time at which the run
    began. Files are backed up only while `is_running` is true.
    """

    def __init__(self, outputs: Path, started_at: float, writers: OpenWriters, warn: Callable[[str], None]) -> None:
        self._outputs = outputs
        self._run = int(started_at * 1000)
        self._folder = outputs / f"{PREFIX}{self._run}"
        self._writers = writers
        self._warn = warn
        self._paths: set[str] = set()
        self.is_running = False

    def observe(self, event: FileEvent) -> None:
        """Back up what the file operation `event` is about to destroy. `StoppedEpoch` handles appends."""
        if not self.is_running or event.operation not in (Operation.TRUNCATE, Operation.RENAME, Operation.REMOVE):
            return
        for path in filter(None, (event.path, event.source)):
            try:
                self._keep(path, copies=event.operation is Operation.TRUNCATE)
            except OSError as error:
                self._warn(
                    f"the script replaces {shown(path)} after an unfinished epoch, and orch cannot keep the earlier "
                    f"version for the resumed job ({error.strerror})"
                )

    def _keep(self, path: str, *, copies: bool) -> None:
        # Several workers may write the same new file. The marker keeps one from backing up what another is writing.
        is_new = _beside_backup(self._folder, path, "new")
        if not os.path.lexists(path):
            self._folder.mkdir(mode=0o700, exist_ok=True)
            is_new.touch()
        elif not is_new.exists() and (os.path.isfile(path) or os.path.islink(path)):
            KeptFiles(self._folder).keep(path, Clash.KEEP_BESIDE, owner="", copies=copies, beside=str(self._folder))
            self._paths.add(path)

    def close(self) -> None:
        """Record the state in which the script has left each replaced file. Call this once the script has ended."""
        self.is_running = False
        for path in self._paths:
            with suppress(OSError):
                write_atomically(_beside_backup(self._folder, path, "stamp"), _stamp(path))

    def restore(self, *, first_run: float) -> None:
        """Put back the files that were replaced when an earlier run of this job was stopped.

        Backups from before the Unix time `first_run` belong to another job of the same name, and are deleted.
        """
        for folder in self._outputs.glob(f"{PREFIX}*"):
            run = int(folder.name.removeprefix(PREFIX))
            if run == self._run:
                continue
            files = KeptFiles(folder)
            is_of_this_job = run >= round(first_run * 1000) - 1  # both times are rounded to milliseconds
            for path in files.abandoned() if is_of_this_job else ():
                self._put_back(files, path, _beside_backup(folder, path, "stamp"))
            if not (is_of_this_job and files.abandoned()):
                shutil.rmtree(folder, ignore_errors=True)

    def _put_back(self, files: KeptFiles, path: str, stamp: Path) -> None:
        """Restore `path`. If it has changed since the stopped script ended, keep both versions and warn."""
        with self._writers.rewritten([path]):
            returned = files.put_back([path], is_obsolete=lambda: stamp.exists() and stamp.read_bytes() == _stamp(path))
        for file in returned:
            if file.difference:
                self._warn(file.difference)
            else:
                print(f"orch: {shown(path)} is back as it was before the stop within an epoch", file=sys.stderr)


def _beside_backup(folder: Path, path: str, kind: str) -> Path:
    return folder / f"{kind}-{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}"


def _stamp(path: str) -> bytes:
    """Return a value that changes when the file `path` is written."""
    if not os.path.lexists(path):
        return b""
    status = os.lstat(path)
    return json.dumps([status.st_size, status.st_mtime_ns]).encode()
