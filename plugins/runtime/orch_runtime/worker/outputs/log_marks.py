"""The removal of the rows that a script has appended to its logs in steps that are going to run again.

A job that continues from a checkpoint repeats the code since then, and that code appends its rows a second time. So
whenever a log grows, a *mark* records its new size and the point in the loop whose code has written the rows. When the
main worker begins at an earlier point, it takes the later rows out of the log, and keeps them in the job's folder.

Only bytes that the job is known to have appended are removed. Each mark has a checksum of the bytes before it, which
reveals an edited file. If anything else appends to the log, its marks begin anew, so that older rows stay.
"""

import hashlib
import os
import shutil
import struct
import sys
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from orch_runtime.local.kept_files import PIECE_BYTES, shown
from orch_runtime.worker.outputs.loop_points import BEFORE_TRAINING, Point
from orch_runtime.worker.outputs.main_progress import Reached
from orch_runtime.worker.outputs.open_writers import OpenWriters, size_of

FOLDER = "log-marks"
REMOVED = "removed-rows"
LAYOUT = struct.Struct("<qqBqI?")
CHECKED_BYTES = 64
UNMARKED_S = 600.0  # rows that a killed worker could not mark were written at most this long after its last point


class Mark(NamedTuple):
    """The size to which the code at `point` has brought a log. If `is_open`, the writer may have added more."""

    point: Point
    size: int
    checksum: int
    is_open: bool


class LogMarks:
    """One process's access to the marks of the job's logs, which are in the folder `outputs`.

    Attributes:
        point: The last point that the script has passed.
    """

    def __init__(self, outputs: Path, root: str, writers: OpenWriters) -> None:
        self._outputs = outputs
        self._root = root
        self._writers = writers
        self.point = BEFORE_TRAINING
        self._open: set[str] = set()  # the logs whose last mark is open, and is from this process
        self._at_start: dict[str, os.stat_result] = {}
        self._sizes_at_loop: dict[str, int] | None = None

    # ---------------------------------------------------------------- while the script trains

    def begin_append(self, path: str, size: int) -> None:
        """Record that the script may append to the log `path`, which has `size` bytes so far."""
        if path in self._open:
            return
        self._open.add(path)
        last = next(self._newest_first(path), None)
        if last is None or not size:
            self._write(path, BEFORE_TRAINING, size, is_open=False, is_first=True)
        elif last.size != size:  # something else has changed it
            self._write(path, self.point, size, is_open=False, is_first=True)
        self._write(path, self.point, size, is_open=True)

    def end_append(self, path: str, *, stays_open: bool) -> None:
        """Record the size that the log `path` has now. `stays_open` is true if the script can still write to it."""
        if path in self._open:
            self._write(path, self.point, size_of(path), is_open=stays_open)
        if not stays_open:
            self._open.discard(path)

    @property
    def open_logs(self) -> list[str]:
        return [*self._open]

    def keep_rows(self, path: str) -> None:
        """Make sure that the rows that the log `path` has now are never removed."""
        self._open.discard(path)
        if self._marks_of(path).exists():
            self._write(path, self.point, size_of(path), is_open=False, is_first=True)

    def forget(self, path: str) -> None:
        """Delete the marks of a log that the script begins anew."""
        self._open.discard(path)
        with suppress(OSError):
            self._marks_of(path).unlink()

    # ---------------------------------------------------------------- when a main worker begins

    def note_start(self, logs: list[str]) -> None:
        """Record the state of the job's logs before this process's script has run."""
        for path in logs:
            with suppress(OSError):
                self._at_start[path] = os.stat(path)

    def note_loop(self, emptied: Callable[[], Collection[str]]) -> None:
        """Record the logs' sizes when the script reaches its loop. Only the first call counts.

        `emptied` returns the logs whose rows another worker's set-up has yet to put back.
        """
        if self._sizes_at_loop is None:
            self._writers.find()
            self._writers.flush()
            left_out = {*emptied()}
            sizes = {path: size_of(path) for path in self._at_start}
            self._sizes_at_loop = {path: sizes[path] for path in sizes.keys() - left_out - {*emptied()}}

    def rewind(self, path: str, earlier: Reached, data: str) -> bool:
        """Remove the rows of the log `path` that the job writes again from the present point on.

        `earlier` is the last record of the previous main worker. `data` is the file that has the rows now, which may be
        a backup. Returns False if such rows may remain.
        """
        if (at_start := self._at_start.get(path)) is None:
            return False
        if data == path:
            self._drop_repeated_top(path, earlier)
        marks = self._newest_first(path)
        base = last = next(marks, None)
        later_marks = 0
        while base is not None and base.point >= self.point:
            base = next(marks, None)
            later_marks += 1
        if base is None or last is None or not (_fits(data, base) and _fits(data, last)):
            is_rewritten = base is not None and last is not None and _fits(data, last)  # in place, like a status file
            self.keep_rows(path)
            return is_rewritten or (base is not None and size_of(data) <= base.size)  # a set-up may trim its log
        marked_at = self._marks_of(path).stat().st_mtime
        was_here = bool(later_marks) or earlier.point >= self.point
        has_unmarked_rows = last.is_open and at_start.st_mtime < max(earlier.at, marked_at) + UNMARKED_S
        stop = at_start.st_size if was_here and has_unmarked_rows else last.size
        try:
            if base.size < stop <= size_of(data):
                self._remove(path, data, base.size, stop)
            marks_file = self._marks_of(path)
            os.truncate(marks_file, (size_of(str(marks_file)) // LAYOUT.size - later_marks) * LAYOUT.size)
        except OSError:
            return False
        # Whatever follows now belongs to the log, such as the rows of a predecessor that has died before this point.
        point = base.point if was_here else max(base.point, earlier.point)
        self._write(path, point, size_of(data), is_open=False, data=data)
        return True

    def _drop_repeated_top(self, path: str, earlier: Reached) -> None:
        """Remove what the top of the epoch has appended on this worker's way to the middle of that epoch."""
        size = (self._sizes_at_loop or {}).get(path)
        has_run_top = earlier.point.epoch >= self.point.epoch and earlier.point.step >= self.point.step - 1
        if size is not None and size < size_of(path) and has_run_top:
            with suppress(OSError), self._writers.rewritten([path]):
                os.truncate(path, size)

    def _remove(self, path: str, data: str, start: int, stop: int) -> None:
        """Move the bytes from `start` to `stop` out of a log, and to the end of a file in the job's folder."""
        copy = self._outputs / REMOVED / os.path.basename(path)
        copy.parent.mkdir(exist_ok=True)
        lines = 0
        with self._writers.rewritten([data]) as in_use, open(data, "r+b") as log:
            with open(copy, "ab") as removed:
                for piece in _pieces(log, start, stop):
                    removed.write(piece)
                    lines += piece.count(b"\n")
            with open(data, "rb") as rest:
                rest.seek(stop)
                log.seek(start)
                shutil.copyfileobj(rest, log, PIECE_BYTES)
            if not (log.truncate() or in_use):  # a script may write a header only into a new file
                os.unlink(data)
        rows = "line" if lines == 1 else "lines"
        print(
            f"orch: {shown(path)} had {lines} {rows} from code that runs again; they are now in {shown(str(copy))}",
            file=sys.stderr,
            flush=True,
        )

    # ---------------------------------------------------------------- the files of marks

    def _marks_of(self, path: str) -> Path:
        name = os.fsencode(path.removeprefix(f"{self._root}/"))
        return self._outputs / FOLDER / hashlib.sha256(name).hexdigest()[:32]

    def _newest_first(self, path: str) -> Iterator[Mark]:
        with suppress(OSError), open(self._marks_of(path), "rb") as file:
            for number in reversed(range(os.fstat(file.fileno()).st_size // LAYOUT.size)):
                step, epoch, place, *fields = LAYOUT.unpack(os.pread(file.fileno(), LAYOUT.size, number * LAYOUT.size))
                yield Mark(Point(step, epoch, place), *fields)

    def _write(
        self, path: str, point: Point, size: int, *, is_open: bool, is_first: bool = False, data: str = ""
    ) -> None:
        marks_file = self._marks_of(path)
        try:
            if is_first:
                marks_file.parent.mkdir(exist_ok=True)
            with open(marks_file, "wb" if is_first else "ab", buffering=0) as file:
                file.write(LAYOUT.pack(*point, size, _checksum(data or path, size), is_open))
        except OSError:  # a full disk does not end training, and incomplete marks must not be used
            self.forget(path)


def set_aside(outputs: Path, path: str, start: int = 0) -> None:
    """Add what the file `path` has after the offset `start` to the removed rows in the folder `outputs`.

    A whole file gets a copy of its own, because it may be binary.
    """
    copy = outputs / REMOVED / os.path.basename(path)
    copy.parent.mkdir(exist_ok=True)
    while not start and copy.exists():
        copy = copy.with_name(f"{copy.name}~")
    with open(path, "rb") as file, open(copy, "ab") as removed:
        file.seek(start)
        shutil.copyfileobj(file, removed, PIECE_BYTES)


def _pieces(file: BinaryIO, start: int, stop: int) -> Iterator[bytes]:
    for offset in range(start, stop, PIECE_BYTES):
        yield os.pread(file.fileno(), min(PIECE_BYTES, stop - offset), offset)


def _checksum(path: str, size: int) -> int:
    """Return a checksum of the last bytes of a file before the offset `size`. Raises OSError."""
    if not size:
        return 0
    with open(path, "rb", buffering=0) as file:
        return zlib.crc32(b"".join(_pieces(file, max(0, size - CHECKED_BYTES), size)))


def _fits(path: str, mark: Mark) -> bool:
    """Return whether the log `path` still has the bytes with which it ended at `mark`."""
    try:
        return _checksum(path, mark.size) == mark.checksum
    except OSError:
        return False
