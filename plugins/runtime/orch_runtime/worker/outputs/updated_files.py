"""The undoing of updates to files that the training loop reads, changes and writes back, such as `results.json`.

Code that runs again would find its own later results in such a file, and would add them twice. So the main worker keeps
the content from before each update. When the job returns to an earlier point, the file gets the content that it had
there, and what it has now is kept in the job's folder.

Checksums from before and after each update reveal whether anything else has changed the file. It is then left alone.
"""

import os
import shutil
import sqlite3
import sys
import traceback
import weakref
import zlib
from collections import defaultdict
from contextlib import suppress
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from orch_runtime.local.kept_files import shown
from orch_runtime.local.own_code import is_orch_module
from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.interrupted_block import FailAtEnd
from orch_runtime.worker.outputs.log_marks import REMOVED
from orch_runtime.worker.outputs.loop_points import Point
from orch_runtime.worker.process import result_warnings
from orch_runtime.worker.user_code.script_code import is_own_module

FILE = "updates.db"
LARGEST_BYTES = 4 << 20  # of a file whose updates can be undone
KEPT_BYTES = 64 << 20  # of earlier contents that one process adds; it then drops the oldest
PASS_ON = ("joblib", "numpy", "omegaconf", "pandas", "torch")  # they write what their caller names
TOO_LARGE = -1  # in place of a checksum
NEW_FILES_KEPT = 8  # for each point: code that creates more writes samples or a checkpoint

_SCHEMA = """
PRAGMA synchronous = OFF;
PRAGMA journal_mode = TRUNCATE;
CREATE TABLE IF NOT EXISTS updates (path, run, step, epoch, place, before, content, after);
"""


class Update(NamedTuple):
    """A change to a file, with its checksums and its earlier content.

    `before` is None if the change has created the file, and `after` if the worker has died too early to record it.
    `content` is None if it is too large or too old to keep.
    """

    before: int | None
    content: bytes | None
    after: int | None


class UpdatedFiles:
    """The main worker's record of such updates, in the folder `outputs`.

    `run` and `first_run` are the Unix times at which this run and the job have started.
    """

    def __init__(self, outputs: Path, run: float, fail_at_end: FailAtEnd, *, first_run: float) -> None:
        self._outputs = outputs
        self._run = run
        self._first_run = first_run - 0.001  # it is rounded
        self._fail_at_end = fail_at_end
        self._open: dict[str, int] = {}  # the rows of the present point's changes, by path
        self._kept: dict[int, int] = {}  # the sizes of the contents that this process has added, by row
        self._kept_bytes = 0
        self._created: dict[str, int] = {}  # the rows of the files that training has created and never read, by path
        self._too_early: set[str] = set()  # of those, the files that exist although their code has yet to run again
        self._expected: dict[str, int] = {}  # the checksums that the present point's code must leave unchanged

    def record(self, event: FileEvent, point: Point, *, was_read: bool) -> bool:
        """Record a file operation of the code at `point`, and return whether it can be undone.

        `was_read` says whether that code has read the file.
        """
        path = event.path
        if event.is_descriptor or event.operation not in (Operation.TRUNCATE, Operation.WRITE, Operation.RENAME):
            return False
        if path in self._open:
            return self._open[path] in self._kept or path in self._created
        if not _is_by_script():
            return False
        with suppress(OSError, sqlite3.Error):  # a full disk does not end training
            if not os.path.lexists(path):
                self._too_early.discard(path)
                is_temporary = path in self._created
                if not was_read and (is_temporary or len(self._open) >= NEW_FILES_KEPT):
                    return False
                self._created[path] = self._add(path, point, None, None)
                return True
            if was_read or event.operation is Operation.WRITE:
                return self._record_update(path, point)
            if path in self._created:  # the script overwrites it without a look
                self._too_early.discard(path)
                self._execute("DELETE FROM updates WHERE rowid = ?", self._created.pop(path))
        return False

    def _record_update(self, path: str, point: Point) -> bool:
        if not os.path.isfile(path):
            return False
        content = _content(path)
        before = TOO_LARGE if content is None else zlib.crc32(content)
        if path in self._too_early:
            self._too_early.remove(path)
            self._expected[path] = before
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
        changed, self._open = self._open, {}
        for path, row in changed.items():
            checksum = _checksum(path)
            with suppress(sqlite3.Error):
                self._execute("UPDATE updates SET after = ? WHERE rowid = ?", checksum, row)
            if self._expected.pop(path, checksum) != checksum:
                self._fail_at_end(
                    f"code that runs again has read {shown(path)}, which the same code had created, and has changed "
                    f"it again: remove the entry that the file has twice",
                    [path],
                )

    def rewind(self, point: Point, *, has_restored: bool) -> None:
        """Give the updated files the contents that they had at `point`, if the job has returned there.

        A worker that `has_restored` no checkpoint may instead have joined members that have never left that point.
        """
        if not (self._outputs / FILE).exists():
            return
        later = "FROM updates WHERE run >= ? AND (step, epoch, place) >= (?, ?, ?)"
        if not (has_restored or self._execute(f"SELECT 1 {later} AND step > ?", self._first_run, *point, point.step)):
            return
        updates = defaultdict[str, dict[int, Update]](dict)
        for row, name, *fields in self._execute(
            f"SELECT rowid, path, before, content, after {later} ORDER BY rowid", self._first_run, *point
        ):
            updates[os.fsdecode(name)][row] = Update(*fields)
        for path, by_row in updates.items():
            if all(update.before is None for update in by_row.values()):
                # Nothing shows yet that the script reads it, and it may be a marker that is meant to survive.
                self._created[path] = max(by_row)
                self._too_early.add(path)
                continue
            self._undo(path, [*by_row.values()])
            self._execute(f"DELETE {later} AND path = ?", self._first_run, *point, os.fsencode(path))

    def _undo(self, path: str, updates: list[Update]) -> None:
        first = updates[0]
        present = Update(_checksum(path), None, None)
        if present.before == first.before != TOO_LARGE:
            return
        is_own = all(earlier.after in (None, later.before) for earlier, later in pairwise([*updates, present]))
        if not is_own or (first.before is not None and first.content is None):
            why = "orch has not kept its earlier content" if is_own else "something else has changed it too"
            result_warnings.doubt(f"code that updates {shown(path)} runs again, and may add its entries twice: {why}")
            return
        copy = self._outputs / REMOVED / os.path.basename(path)
        copy.parent.mkdir(exist_ok=True)
        with suppress(FileNotFoundError):
            shutil.copyfile(path, copy)
        if first.content is None:
            Path(path).unlink(missing_ok=True)
        else:
            Path(path).write_bytes(first.content)
        print(
            f"orch: {shown(path)} had changes from code that runs again; that version is now {shown(str(copy))}",
            file=sys.stderr,
            flush=True,
        )

    def _add(self, path: str, point: Point, before: int | None, content: bytes | None) -> int:
        values = os.fsencode(path), self._run, *point, before, content
        [(row,)] = self._execute("INSERT INTO updates VALUES (?, ?, ?, ?, ?, ?, ?, NULL) RETURNING rowid", *values)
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


def _is_by_script() -> bool:
    """Return whether the script's own code makes the present call. A library's files must fit its state in memory."""
    for frame, _ in traceback.walk_stack(None):
        module = frame.f_globals.get("__name__", "")
        package = module.partition(".")[0]
        if not (package in PASS_ON or package in sys.stdlib_module_names or is_orch_module(module)):
            return is_own_module(module)
    return False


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
