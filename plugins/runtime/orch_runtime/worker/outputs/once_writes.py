"""The undoing of what a dead worker has added to files in ``run.once`` or a report, so that the call can run again."""

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.interrupted_block import APPENDS_KEPT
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

    def undo(self) -> list[str]:
        """Restore the files that an earlier attempt of this call has changed, and return those that it cannot."""
        lost = []
        with suppress(OSError, ValueError):
            call, states = json.loads(self._file.read_bytes())
            for path, before in states.items() if call == self._call else ():
                if before is None or (before == CREATED and size_of(path)):  # an empty marker is meant to survive
                    Path(path).unlink(missing_ok=True)
                elif isinstance(before, int):
                    if 0 <= before < size_of(path):
                        os.truncate(path, before)
                elif before:
                    shutil.copyfile(self._file.with_name(before), path)
                else:
                    lost.append(path)
        return lost

    def observe(self, event: FileEvent) -> None:
        """Record the state of a file to which the call is about to append, or which it has read and now rewrites."""
        path = event.path
        if event.operation is Operation.READ:
            self._read.add(path)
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

    def _note(self, path: str, before: int | str | None) -> None:
        self._before[path] = before
        self._file.write_text(json.dumps([self._call, self._before]))
