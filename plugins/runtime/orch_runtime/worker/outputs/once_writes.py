"""The undoing of what a dead worker has added to files in ``run.once`` or a report, so that the call can run again.

What it removes stays in the job's folder. A call that has deleted an older file is not undone, because what it has
written may be the only copy of that file's data.
"""

import json
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.interrupted_block import APPENDS_KEPT
from orch_runtime.worker.outputs.log_marks import set_aside
from orch_runtime.worker.outputs.open_writers import size_of
from orch_runtime.worker.outputs.updated_files import LARGEST_BYTES, WRITES, is_by_script

CREATED = -1


class OnceWrites:
    """A record of the files' states before the call that is named `call`. All workers share its `file`.

    Only one worker at a time makes a call, and a second one makes it only after the first has left the job.
    """

    def __init__(self, file: Path, call: str) -> None:
        self._file = file
        self._call = call
        # A log's size (None if new), or the name of an updated file's copy ("" if it is too large), or `CREATED`.
        self._before: dict[str, int | str | None] = {}
        self._read: set[str] = set()
        self._began_at = time.time()
        self._is_older: dict[str, bool] = {}  # whether each path has data from before the call
        self._has_removed = False  # such a path

    def undo(self) -> tuple[list[str], list[str]]:
        """Restore the files that an earlier attempt of this call has changed.

        Returns the updated files that it cannot restore, and the new files that it leaves.
        """
        lost: list[str] = []
        left: list[str] = []
        with suppress(OSError, ValueError):
            call, states, has_removed = json.loads(self._file.read_bytes())
            for path, before in states.items() if call == self._call else ():
                if before == CREATED and not size_of(path):  # an empty marker is meant to survive
                    continue
                if isinstance(before, int) and before >= size_of(path):
                    continue
                if has_removed or before == "":
                    (left if before == CREATED else lost).extend([path] if os.path.exists(path) else [])
                else:
                    self._restore(path, before)
        return lost, left

    def _restore(self, path: str, before: int | str | None) -> None:
        if size_of(path):
            set_aside(self._file.parent, path, max(before, 0) if isinstance(before, int) else 0)
        if before is None or before == CREATED:
            Path(path).unlink(missing_ok=True)
        elif isinstance(before, int):
            os.truncate(path, before)
        else:
            shutil.copyfile(self._file.with_name(before), path)

    def observe(self, event: FileEvent) -> None:
        """Record the state of a file to which the call is about to append, or which it has read and now rewrites."""
        path = event.path
        if event.operation is Operation.READ:
            self._read.add(path)
            return
        with suppress(OSError):
            self._note_removal(event)
        if path in self._before:
            return
        was_read = event.given in self._read or event.operation is Operation.WRITE  # as with "r+"
        is_move = bool(event.source) and self._before.get(event.source) != CREATED  # its undoing would lose data
        has_room = len(self._before) < APPENDS_KEPT
        is_write = event.operation in WRITES and has_room and not (event.is_descriptor or event.link_target or is_move)
        with suppress(OSError):  # a full disk does not end training
            if event.operation is Operation.APPEND:
                self._note(path, size_of(path) if os.path.exists(path) else None)
            elif is_write and not os.path.lexists(path) and is_by_script():  # the repetition may read it if it exists
                self._note(path, CREATED)
            elif is_write and was_read and os.path.isfile(path) and is_by_script():
                copy = self._file.with_name(f"{self._file.name}-{len(self._before)}")
                self._note(path, Path(shutil.copyfile(path, copy)).name if size_of(path) <= LARGEST_BYTES else "")

    def _note_removal(self, event: FileEvent) -> None:
        path = event.source or event.path
        if path not in self._is_older:
            self._is_older[path] = (
                bool(size_of(path)) and os.path.isfile(path) and os.path.getmtime(path) <= self._began_at
            )
        if event.source:
            self._is_older[event.path] = self._is_older.pop(path)
        elif event.operation is Operation.REMOVE and self._is_older[path] and not self._has_removed:
            self._has_removed = True
            self._store()

    def _note(self, path: str, before: int | str | None) -> None:
        self._before[path] = before
        self._store()

    def _store(self) -> None:
        self._file.write_text(json.dumps([self._call, self._before, self._has_removed]))
