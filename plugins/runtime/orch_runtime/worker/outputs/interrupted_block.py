"""Safe repetition of the code that the main worker, `w0`, was running when it died.

This concerns statements that only the main worker runs, and the code after training. Running such code again gives the
same files, provided that the first attempt did not change its own inputs. So orch records the file operations of each
attempt. It refuses to repeat code that has moved an already existing file, or has changed or deleted a file after
reading it.

orch repairs two side effects of a repetition:

* If both attempts append the same bytes to a file, one copy is removed.
* The second attempt may delete too much. For example, code that keeps the three newest checkpoints also counts the
  unfinished one from the first attempt. So orch restores the files that the second attempt deletes before it reaches
  the point at which the first one died.
"""

import json
import os
import time
import weakref
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from orch_runtime.local.kept_files import Clash, shown
from orch_runtime.worker.outputs.differences import listed
from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.file_keeper import FileKeeper
from orch_runtime.worker.outputs.open_writers import OpenWriters, size_of

END = "the script's end"
APPENDS_KEPT = 64
READS_KEPT = 100_000
COMPARED_BYTES = 16 << 20

type FailAtEnd = Callable[[str, Sequence[str]], None]  # takes a message, and the files that the user must correct


@dataclass
class Attempt:
    """A record of the file operations of a section of the script that only the worker in slot `w0` runs.

    If the worker dies in that section, the record tells its replacement whether the section is safe to run again.
    """

    name: str = ""
    step: int = -1
    run: float = 0.0  # the Unix time at which the job's run started
    sizes: dict[str, int] = field(default_factory=dict)  # of logs, before the block
    last: str = ""  # the newest operation and its path
    obstacle: str = ""  # why the block cannot be repeated


class InterruptedBlock:
    """A recorder of the file operations in blocks of code that only the main worker, `w0`, runs.

    If the worker dies in such a block, its replacement uses the recording to repeat the block safely. The recording is
    stored as one line in `file`.

    Attributes:
        earlier: The file operations of the last block that the previous main worker ran.
        present: The file operations of the block that is running now, or None outside of a block.
        logged_at: The most recent step after which this or a previous main worker appended to a log file.
    """

    def __init__(
        self,
        file: Path,
        run: float,
        keeper: FileKeeper,
        writers: OpenWriters,
        warn: Callable[[str], None],
        fail_at_end: FailAtEnd,
        *,
        first_run: float,
    ) -> None:
        self._path = file
        self._run = run
        self._keeper = keeper
        self._writers = writers
        self._warn = warn
        self._fail_at_end = fail_at_end
        self.earlier = Attempt(run=run)
        self.logged_at = -1
        with suppress(OSError, ValueError):
            fields, logged_at, root = json.loads(file.read_bytes().partition(b"\n")[0])
            if fields["run"] >= first_run and root == os.getcwd():
                self.earlier = Attempt(**fields)
                self.logged_at = logged_at
        self.present: Attempt | None = None
        self._root = os.getcwd()
        self._began_at = 0.0
        self._file: int | None = None
        self._read = set[str]()
        self._written = set[str]()
        self._repeated: dict[str, tuple[int, int]] = {}  # the bytes that the first attempt has appended to each log
        self._awaited = ""  # the first attempt's last operation, until the repetition has reached it

    def obstacle(self, name: str, step: int) -> str:
        """Return the reason why it is unsafe to repeat the code in which the previous main worker (`w0`) died.

        `name` and `step` identify the block of code and the step at which it ran. Returns "" if repeating it is safe.
        """
        return self.earlier.obstacle if (self.earlier.name, self.earlier.step) == (name, step) else ""

    def begin(self, name: str, step: int) -> None:
        attempt = Attempt(name, step, self._run, self._writers.sizes)
        self._began_at = time.time()
        self.present = attempt
        self._read = set()
        self._written = set()
        if (self.earlier.name, self.earlier.step) == (name, step):
            self.present = replace(self.earlier, run=self._run, sizes=self.present.sizes | self.earlier.sizes)
            self._repeated = {path: (size, size_of(path)) for path, size in self.earlier.sizes.items()}
            self._awaited = self.earlier.last
        if self.present.sizes:
            self._write()

    def observe(self, event: FileEvent) -> None:
        attempt = self.present
        path = event.path
        operation = event.operation
        if attempt is None or event.is_descriptor:
            return
        if operation is Operation.READ:
            if path not in self._written and len(self._read) < READS_KEPT:
                self._read.add(path)
            return
        if self._awaited and operation is Operation.REMOVE and path not in self._written:
            self._keeper.keep(path, Clash.DISCARD)
        attempt.obstacle = attempt.obstacle or self._obstacle_in(event)
        if operation is Operation.APPEND and path not in self._written:
            attempt.sizes.setdefault(path, size_of(path))
        elif operation not in (Operation.APPEND, Operation.MAKE_FOLDER):
            attempt.sizes.pop(path, None)
            self._repeated.pop(path, None)
            self._written |= {path, event.given}
        elif not os.path.lexists(path):
            self._written.add(path)
        if self._awaited in ("", f"{operation} {path}"):
            attempt.last = f"{operation} {path}"
            self._awaited = ""
        self._write()

    def end(self) -> None:
        """Stop recording the file operations of a block of code that only the main worker, `w0`, runs.

        The block may have run for the second time, because the previous main worker died in it. In that case, undo the
        side effects of running twice: restore files that were deleted in excess, and remove duplicate log lines.
        """
        if (attempt := self.present) is None:
            return
        if (paths := self._keeper.put_back()) and (self._awaited or attempt.name == END):
            self._warn(f"{attempt.name} has run twice, and has deleted {listed(paths)}; orch has put that back")
        if self._repeated:
            with self._writers.rewritten(self._repeated):
                doubled = [path for path, span in self._repeated.items() if not _drop_repetition(path, *span)]
            if doubled:
                text = f"{attempt.name} has run twice, so {listed(doubled)} has the lines of both runs: remove one set"
                self._fail_at_end(text, doubled)
        self.present = None
        self._repeated = {}
        self._awaited = ""

    def note_log(self, step: int) -> None:
        if step != self.logged_at:
            self.logged_at = step
            self._write()

    def _obstacle_in(self, event: FileEvent) -> str:
        assert self.present is not None
        if event.operation is Operation.APPEND and len(self.present.sizes) >= APPENDS_KEPT:
            self._written.add(event.path)
            return f"it had appended to more than {APPENDS_KEPT} files"
        return obstacle_in(event, self._read, self._written, since=self._began_at)

    def _write(self) -> None:
        line = json.dumps([vars(self.present or Attempt(run=self._run)), self.logged_at, self._root])
        with suppress(OSError):  # a full disk does not end training
            if self._file is None:
                self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
                weakref.finalize(self, os.close, self._file)
            os.pwrite(self._file, f"{line}\n".encode(), 0)


def obstacle_in(event: FileEvent, read: Set[str], written: Set[str], *, since: float, is_undone: bool = False) -> str:
    """Return why code that performs the file operation `event` must not run twice, or "" if it may.

    The code began at the Unix time `since`. It has `read` some files that it had not `written` itself.
    `is_undone` says that the file at the event's path gets its earlier content back before the second run.
    """
    if event.source and event.source not in written:
        with suppress(OSError):
            if os.path.isdir(event.source) or os.lstat(event.source).st_mtime < since:
                return f"it had already moved {shown(event.source)} to {shown(event.path)}"
    if is_undone:
        return ""
    was_read = not read.isdisjoint((event.path, event.given))
    if (was_read and not os.path.isdir(event.path)) or (event.operation is Operation.WRITE and size_of(event.path)):
        return f"it had already changed {shown(event.path)}, which it reads"
    return ""


def _drop_repetition(path: str, start: int, stop: int) -> bool:
    """Remove the duplicate data from a log file to which the same code has appended twice.

    The first execution wrote the bytes from offset `start` to `stop`. They are removed if the data after `stop` begins
    with the same bytes. Returns True if they were removed or there was nothing to remove. Returns False, and leaves the
    file unchanged, if the data differs or is too large to compare.
    """
    if stop <= start or size_of(path) <= stop:
        return True
    if size_of(path) - start > COMPARED_BYTES:
        return False
    with open(path, "r+b") as file:
        file.seek(start)
        first = file.read(stop - start)
        second = file.read()
        if is_repeated := second.startswith(first):
            file.seek(start)
            file.write(second)
            file.truncate()
    return is_repeated
