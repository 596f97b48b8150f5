"""The files of code that has run at a stop, and that the resumed job runs again: an epoch's end and the script's end.

Most scripts leave their loops normally at a stop. The rows that they then append describe an unfinished epoch or
training. So the resumed job prints and removes them, unless anything else has been written to the file since.
"""

import os
import shutil
import sys
import zlib
from collections.abc import Callable

from orch_runtime.local.kept_files import Clash, shown
from orch_runtime.worker.outputs.file_keeper import FileKeeper, files_in
from orch_runtime.worker.outputs.open_writers import OpenWriters, size_of
from orch_runtime.worker.outputs.output_record import OutputRecord, Provisional, Use, folders_above

REMOVED_BYTES = 16 << 10  # at most, from one file


class StoppedEpoch:
    """One worker's handling of what the script writes after a stop."""

    def __init__(
        self, record: OutputRecord, keeper: FileKeeper, writers: OpenWriters, warn: Callable[[str], None]
    ) -> None:
        self._record, self._keeper, self._writers, self._warn = record, keeper, writers, warn
        self._sizes: dict[str, int] = {}  # at the stop
        self.is_running = False
        self._folders = {path for path in record.paths(Use.CREATED_AT_STOP) if os.path.isdir(path)}  # of earlier runs

    def note(self, path: str, size: int) -> None:
        """Note that the script appends to a file of `size` bytes."""
        if self.is_running:
            self._sizes.setdefault(path, size)

    def close(self, step: int) -> None:
        """Record what has been noted, now that the script has ended."""
        self.is_running = False
        while self._sizes:
            path, start = self._sizes.popitem()
            self._record.add_provisional(path, Provisional(step, start, _checksum(path, start)))

    def remove_rows(self, step: int) -> None:
        """Remove the rows of the stopped run from their files, in a job that continues at `step`."""
        for path, rows in [*self._record.provisional.items()]:
            if not os.path.isfile(path):
                continue
            self._record.add_provisional(path, None)
            if rows.step != step or rows.checksum is None or rows.checksum != _checksum(path, rows.start):
                self._warn(f"{shown(path)} also has the lines that the script appended when the job was stopped")
                continue
            with open(path, "rb") as file:
                file.seek(rows.start)
                removed = file.read().decode(errors="replace")
            with self._writers.rewritten([path]) as in_use:
                os.truncate(path, rows.start) if rows.start or in_use else os.unlink(path)
            print(f"orch: {shown(path)} loses what the script appended at the stop: {removed!r}", file=sys.stderr)

    def make_room(self, folder: str) -> None:
        """Set a folder of the stopped run aside, so that the script can create it again.

        The files that the script does not write again return at the next step.
        """
        if folder not in self._folders:
            return
        self._folders.remove(folder)
        self._record.refresh()
        if Use.CREATED_AGAIN in self._record.use_of(folder) or not os.path.isdir(folder):
            return
        if not self.is_running:
            self._record.add(folder, Use.CREATED_AGAIN)
        for path in files_in(folder):
            self._keeper.keep(path, Clash.CONTINUE if Use.LOG in self._record.use_of(path) else Clash.DISCARD)
        shutil.rmtree(folder)

    def note_write(self, path: str) -> None:
        """Leave a folder of the stopped run in place from now on, because this run has written into it."""
        for folder in self._folders.intersection(folders_above(path)) if self._folders else ():
            self._folders.remove(folder)
            self._record.add(folder, Use.CREATED_AGAIN)


def _checksum(path: str, start: int) -> int | None:
    """Return the checksum of a file from `start` to its end, or None if that is too long or no file."""
    if not os.path.isfile(path) or not 0 <= size_of(path) - start <= REMOVED_BYTES:
        return None
    with open(path, "rb") as file:
        file.seek(start)
        return zlib.crc32(file.read())
