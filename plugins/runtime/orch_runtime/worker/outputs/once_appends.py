"""The removal of the rows that a dead worker has appended in ``run.once`` or a report, so that it can run again."""

import json
import os
from contextlib import suppress
from pathlib import Path

from orch_runtime.worker.outputs.open_writers import size_of


class OnceAppends:
    """A record of the logs' sizes before the call that is named `call`. All workers share its `file`.

    Only one worker at a time makes a call, and a second one makes it only after the first has left the job.
    """

    def __init__(self, file: Path, call: str) -> None:
        self._file = file
        self._call = call
        self._sizes: dict[str, int | None] = {}  # None: the file did not exist

    def undo(self) -> None:
        """Restore the logs to which an earlier attempt of this call has appended."""
        with suppress(OSError, ValueError):
            call, sizes = json.loads(self._file.read_bytes())
            for path, size in sizes.items() if call == self._call else ():
                if size is None:
                    Path(path).unlink(missing_ok=True)
                elif size < size_of(path):
                    os.truncate(path, size)

    def note_append(self, path: str) -> None:
        """Record the size of the log `path`, which the call is about to open."""
        if path not in self._sizes:
            self._sizes[path] = size_of(path) if os.path.exists(path) else None
            with suppress(OSError):  # a full disk does not end training
                self._file.write_text(json.dumps([self._call, self._sizes]))
