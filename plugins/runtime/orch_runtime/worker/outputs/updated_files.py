"""The undoing of updates to files that the training loop reads, changes and writes back, such as `results.json`.

Code that runs again would find its own later results in such a file, and would add them twice. So the main worker keeps
the content from before each update. When the job returns to an earlier point, the file gets the content that it had
there, and what it has now is kept in the job's folder.

Checksums from before and after each update reveal whether anything else has changed the file. It is then left alone,
as is one whose earlier content is unknown. If the repeated code adds to such a file, the job fails at its end.
"""

import os
import shutil
import sqlite3
import sys
import time
import traceback
import weakref
import zlib
from collections import defaultdict
from contextlib import suppress
from functools import cached_property
from itertools import count, pairwise
from pathlib import Path
from typing import Any, NamedTuple

from orch_runtime.local.kept_files import PIECE_BYTES, is_text, shown
from orch_runtime.local.own_code import is_orch_module
from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.interrupted_block import FailAtEnd
from orch_runtime.worker.outputs.log_marks import REMOVED
from orch_runtime.worker.outputs.loop_points import BEFORE_TRAINING, Point
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.user_code.script_code import is_own_module

FILE = "updates.db"
INCOMPLETE = "updates.incomplete"  # an empty file, for which even a full disk has room
LARGEST_BYTES = 4 << 20  # of a file whose updates can be undone
KEPT_BYTES = 64 << 20  # of earlier contents that one process adds; it then drops the oldest
PASS_ON = ("joblib", "numpy", "omegaconf", "pandas", "torch")  # they write what their caller names
LOADS_SAMPLES = ("torch.utils.data.", "orch_runtime.worker.data.", "orch_streams.")
WRITES = Operation.TRUNCATE, Operation.WRITE, Operation.RENAME
WRITING_S = 5.0  # an update that a death has interrupted has ended within this time
TOO_LARGE = -1  # in place of a checksum
NEW_FILES_KEPT = 8  # for each point: code that creates more writes samples or a checkpoint

_SCHEMA = """
PRAGMA synchronous = OFF;
PRAGMA journal_mode = TRUNCATE;
CREATE TABLE IF NOT EXISTS updates (path, run, at, step, epoch, place, before, content, after);
"""


class Update(NamedTuple):
    """A change to a file, with its checksums and its earlier content.

    `before` is None if the change has created the file, and `after` if the worker has died too early to record it.
    `content` is None if it is too large or too old to keep.
    """

    point: Point
    row: int
    at: float  # in Unix seconds
    before: int | None
    content: bytes | None
    after: int | None


class Extent(NamedTuple):
    """A file's checksum, and a number that grows with each entry: a text's commas and lines, or else its size."""

    checksum: int
    entries: int


class UpdatedFiles:
    """The main worker's record of such updates, in the folder `outputs`.

    Paths are stored relative to `root`, so that a copy of the project leaves the original's files alone. `run` and
    `first_run` are the Unix times at which this run and the job have started.
    """

    def __init__(self, outputs: Path, root: str, run: float, fail_at_end: FailAtEnd, *, first_run: float) -> None:
        self._fail_at_end = fail_at_end
        self._outputs = outputs
        self._root = root
        self._run = run
        self._first_run = first_run - 0.001  # it is rounded
        self._open: dict[str, int] = {}  # the rows of the present point's changes, by path
        self._moved: dict[str, bytes | None] = {}  # the contents of the files that its code has moved or deleted
        self._kept: dict[int, int] = {}  # the sizes of the contents that this process has added, by row
        self._kept_bytes = 0
        self._created: dict[str, int] = {}  # the rows of the files that training has created and never read, by path
        self._unrestored: dict[str, Point] = {}  # the files that have kept later updates, with the last one's point
        self._restored: dict[str, Point] = {}  # the other files, with the point of the first update that was undone
        self._unrecorded_until = BEFORE_TRAINING  # the code before this point may have made updates without a record
        self._expected: dict[str, Extent] = {}  # of the files that the present point's code should leave unchanged

    def record(self, event: FileEvent, point: Point, *, was_read: bool) -> bool:
        """Record a file operation of the code at `point`, and return whether it can be undone.

        `was_read` says whether that code has read the file.
        """
        path = event.path
        leaving = path if event.operation is Operation.REMOVE and was_read else event.source
        if leaving and leaving not in self._open:
            self._moved[leaving] = _content(leaving)
        if event.is_descriptor or event.link_target or event.operation not in WRITES:
            return False
        if path in self._open:
            return self._open[path] in self._kept or path in self._created
        if not is_by_script():
            return False
        try:
            return self._record_write(event, point, was_read=was_read)
        except OSError, sqlite3.Error:  # a full disk does not end training
            with suppress(OSError):
                (self._outputs / INCOMPLETE).touch()
            return False

    def _record_write(self, event: FileEvent, point: Point, *, was_read: bool) -> bool:
        path = event.path
        if path in self._moved:  # the script has only made room for the new version
            return self._moved[path] is not None and self._record_update(path, point, self._moved[path])
        if not os.path.lexists(path):
            return self._record_creation(path, point, was_read=was_read)
        if was_read or event.operation is Operation.WRITE:
            return os.path.isfile(path) and self._record_update(path, point, _content(path))
        self._unrestored.pop(path, None)  # the script overwrites it without a look
        if path in self._created:
            self._execute("DELETE FROM updates WHERE rowid = ?", self._created.pop(path))
        return False

    def _record_creation(self, path: str, point: Point, *, was_read: bool) -> bool:
        self._unrestored.pop(path, None)
        is_temporary = path in self._created
        if not was_read and (is_temporary or len(self._open) >= NEW_FILES_KEPT):
            return False
        self._created[path] = self._add(path, point, None, None)
        return True

    def _has_own_result(self, path: str, point: Point) -> bool:
        """Return whether the file `path` still has the update that the code at `point` is about to make again."""
        if path in self._unrestored:
            return point <= self._unrestored[path]
        return point < min(self._unrecorded_until, self._restored.get(path, self._unrecorded_until))

    def _record_update(self, path: str, point: Point, content: bytes | None) -> bool:
        before = TOO_LARGE if content is None else zlib.crc32(content)
        if self._has_own_result(path, point) and (extent := _extent(path)) is not None:
            self._expected.setdefault(path, extent)
        self._created.pop(path, None)
        row = self._add(path, point, before, content)
        if content is None:
            return False
        self._kept[row] = len(content)
        self._kept_bytes += len(content)
        while self._kept_bytes > KEPT_BYTES:
            oldest = next(iter(self._kept))
            self._kept_bytes -= self._kept.pop(oldest)
            self._execute("UPDATE updates SET content = NULL WHERE rowid = ?", oldest)
        return True

    def end_point(self) -> None:
        """Record what the code of the present point has left in the files that it has changed."""
        self._moved.clear()
        if not (self._open or self._expected):
            return
        changed, self._open = self._open, {}
        for path, row in changed.items():
            with suppress(sqlite3.Error):  # the update then counts as interrupted
                self._execute("UPDATE updates SET after = ? WHERE rowid = ?", _checksum(path), row)
        expected, self._expected = self._expected, {}
        for path, before in expected.items():
            after = _extent(path) or before
            problem = f"code that updates {shown(path)} has run twice, and orch could not undo its first run"
            if after.entries > before.entries:
                self._fail_at_end(f"{problem}, so entries may be there twice: correct that file", [path])
            elif after != before:  # a time or an older model would be harmless, but a counter would not
                result_warnings.doubt(f"{problem}, so its numbers may differ")

    def rewind(self, point: Point, reached: Point, *, has_restored: bool) -> None:
        """Give the updated files the contents that they had at `point`, if the job has returned there from `reached`.

        A worker that `has_restored` no checkpoint may instead have joined members that have never left that point.
        """
        if has_restored and (self._outputs / INCOMPLETE).exists():
            self._unrecorded_until = reached
        if not (self._outputs / FILE).exists():
            return
        later = "FROM updates WHERE run >= ? AND (step, epoch, place) >= (?, ?, ?)"
        if not (has_restored or self._execute(f"SELECT 1 {later} AND step > ?", self._first_run, *point, point.step)):
            return
        updates = defaultdict[bytes, list[Update]](list)
        columns = "path, step, epoch, place, rowid, at, before, content, after"
        for name, *values in self._execute(f"SELECT {columns} {later} ORDER BY rowid", self._first_run, *point):
            updates[name].append(Update(Point(*values[:3]), *values[3:]))
        for name, of_file in updates.items():
            path = os.path.join(self._root, os.fsdecode(name))
            if all(update.before is None for update in of_file):
                # Nothing shows yet that the script reads it, and it may be a marker that is meant to survive.
                self._created[path] = of_file[-1].row
                self._unrestored[path] = of_file[-1].point
                continue
            if self._undo(path, of_file):
                self._restored[path] = of_file[0].point
            else:
                self._unrestored[path] = of_file[-1].point
            self._execute(f"DELETE {later} AND path = ?", self._first_run, *point, name)

    def _undo(self, path: str, updates: list[Update]) -> bool:
        """Give the file `path` its content from before the `updates`, and return whether that was possible."""
        first = updates[0]
        checksum = _checksum(path)
        if checksum == first.before != TOO_LARGE or os.path.islink(path):
            return True
        is_kept = first.before is None or first.content is not None
        if not (is_kept and _is_unbroken(path, updates, checksum)):
            return False
        self._set_aside(path)
        _put_back(path, first.content)
        return True

    def _set_aside(self, path: str) -> None:
        folder = self._outputs / REMOVED
        folder.mkdir(exist_ok=True)
        copies = (folder / f"{number}-{os.path.basename(path)}" for number in count(1))
        copy = next(copy for copy in copies if not copy.exists())
        with suppress(FileNotFoundError):
            shutil.copyfile(path, copy)
            text = f"{shown(path)} had changes from code that runs again; that version is now {shown(str(copy))}"
            print(f"orch: {text}", file=sys.stderr, flush=True)

    def _add(self, path: str, point: Point, before: int | None, content: bytes | None) -> int:
        values = os.fsencode(path.removeprefix(f"{self._root}/")), self._run, time.time(), *point, before, content
        [(row,)] = self._execute("INSERT INTO updates VALUES (?, ?, ?, ?, ?, ?, ?, ?, NULL) RETURNING rowid", *values)
        self._open[path] = row
        return int(row)

    def _execute(self, statement: str, *values: object) -> list[Any]:
        return self._database.execute(statement, values).fetchall()

    @cached_property
    def _database(self) -> sqlite3.Connection:
        # The main worker is the only writer, and locks do not work on every network file system.
        address = f"{(self._outputs / FILE).absolute().as_uri()}?nolock=1"
        database = sqlite3.connect(address, uri=True, autocommit=True, check_same_thread=False)
        weakref.finalize(self, database.close)
        database.executescript(_SCHEMA)
        return database


def _is_unbroken(path: str, updates: list[Update], checksum: int | None) -> bool:
    """Return whether the `updates` alone have led to the file `path`, which has `checksum` now."""
    last = updates[-1]
    if not all(earlier.after in (None, later.before) for earlier, later in pairwise(updates)):
        return False
    if last.after is not None:
        return last.after == checksum
    return checksum is None or os.path.getmtime(path) < last.at + WRITING_S


def _put_back(path: str, content: bytes | None) -> None:
    """Give the file `path` this `content` in one step, or delete it for None."""
    if content is None:
        Path(path).unlink(missing_ok=True)
        return
    part = Path(f"{path}.orch-part")
    part.write_bytes(content)
    with suppress(FileNotFoundError):
        shutil.copymode(path, part)
    part.replace(path)


def is_by_script() -> bool:
    """Return whether the script's own code makes the present call. A library's files must fit its state in memory."""
    for frame, _ in traceback.walk_stack(None):
        module = frame.f_globals.get("__name__", "")
        package = module.partition(".")[0]
        if not (package in PASS_ON or package in sys.stdlib_module_names or is_orch_module(module)):
            return is_own_module(module)
    return False


def is_loading_samples() -> bool:
    """Return whether a data set's code is running. Each worker loads other samples, and so has rows of its own."""
    return any(frame.f_globals.get("__name__", "").startswith(LOADS_SAMPLES) for frame, _ in traceback.walk_stack(None))


def _content(path: str) -> bytes | None:
    """Return the content of the file `path`, or None if it is missing, too large, or no regular file."""
    with suppress(OSError):
        if os.path.isfile(path) and os.path.getsize(path) <= LARGEST_BYTES:
            return Path(path).read_bytes()
    return None


def _checksum(path: str) -> int | None:
    """Return the checksum of the file `path`, or None if it is missing."""
    if (content := _content(path)) is None:
        return TOO_LARGE if os.path.lexists(path) else None
    return zlib.crc32(content)


def _extent(path: str) -> Extent | None:
    """Measure the file `path`, however large it is. Return None if it cannot be read."""
    checksum = separators = 0
    with suppress(OSError), open(path, "rb") as file:
        while piece := file.read(PIECE_BYTES):
            checksum = zlib.crc32(piece, checksum)
            separators += piece.count(b",") + piece.count(b"\n")
        return Extent(checksum, separators if is_text(path) else file.tell())
    return None
