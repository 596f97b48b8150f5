"""The removal of the lines that a script's set-up appends once more whenever a worker runs it, such as a header.

Only a block that is repeated as a whole is removed, and it is kept in the job's folder. Once training has begun, the
other workers append to files of their own instead of the main worker's logs (:mod:`.shared_logs`).
"""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from orch_core.contracts.ids import MAIN
from orch_runtime.local import log_lines
from orch_runtime.local.kept_files import is_text, shown
from orch_runtime.local.log_lines import without_clock
from orch_runtime.local.output_record import OutputRecord
from orch_runtime.worker.outputs.differences import tells_workers_apart
from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.interrupted_block import FailAtEnd
from orch_runtime.worker.outputs.log_marks import set_aside
from orch_runtime.worker.outputs.open_writers import OpenWriters, size_of

SETUP = "set-up"  # the moment under which the record lists the processes that have appended, with the file's size
DOUBLED = (
    "every new worker runs the script's set-up, which has therefore appended the same data to {path} again: write that "
    'file with the mode "w", or before the job'
)
MAY_BE_DOUBLED = "every worker runs the script's set-up, so {path} may have the set-up's lines more than once"


class SetupAppends:
    """An observer of the files to which the set-up of one `process` appends.

    Attributes:
        begun_anew: The paths that the set-up has deleted or overwritten. What it appends to them repeats nothing.
    """

    def __init__(
        self,
        outputs: Path,
        record: OutputRecord,
        process: str,
        writers: OpenWriters,
        warn: Callable[[str], None],
        fail_at_end: FailAtEnd,
    ) -> None:
        self._outputs = outputs
        self._warn = warn
        self._record = record
        self._process = process
        self._writers = writers
        self._fail_at_end = fail_at_end
        self._is_later = record.has_trained  # this set-up is not among the job's first ones
        self._repeated: dict[str, int] = {}  # the earlier sizes of the files that the job has written before
        self._first: set[str] = set()  # the other files
        self.begun_anew: set[str] = set()
        self._read: set[str] = set()  # after the append

    def observe(self, event: FileEvent) -> None:
        """Record a file operation of the set-up, which the job's record must not have yet."""
        path = event.path
        record = self._record
        is_appended = path in self._repeated or path in self._first
        if event.operation is Operation.READ:
            self._read.update([path] if is_appended else [])
        elif event.operation is not Operation.APPEND:
            self.begun_anew.add(path)
            self._repeated.pop(path, None)
            self._first.discard(path)
        elif not (is_appended or event.is_descriptor or path in self.begun_anew or record.is_library_cache(path)):
            if self._is_later and record.use_of(path):
                self._repeated[path] = size_of(path)
            else:
                self._first.add(path)
                record.add_writer(path, SETUP, f"{size_of(path)} {self._process}")

    def drop_repeated(self) -> None:
        """Remove what this set-up has appended, if an earlier one has appended exactly that too."""
        repeated, self._repeated = self._repeated, {}
        for path, size in repeated.items():
            with suppress(OSError):
                if self._record.slot == MAIN or {*self._record.uses[path]} == {self._record.slot}:
                    self._drop(path, size)
                else:
                    self._check(path, size)

    def drop_copies(self, *, is_late: bool) -> dict[str, bool]:
        """Leave one copy of the lines that each of the job's first workers has appended.

        Returns whether each of the files that they share has changed.

        That is the main worker's task. A worker that `is_late` has missed it, because training has begun without it.
        """
        first, self._first = self._first, set()
        self._record.refresh()
        shared = [path for path in first if len(self._record.writers[path][SETUP]) > 1 and not tells_workers_apart()]
        is_changed = dict.fromkeys(shared, False)
        for path in shared:
            sizes = {writer.split()[1]: int(writer.split()[0]) for writer in self._record.writers[path][SETUP]}
            with suppress(OSError):
                if self._record.slot == MAIN:
                    is_changed[path] = self._drop(path, min(sizes.values()), copies=len(sizes))
                elif is_late:
                    self._check(path, sizes[self._process])
        return is_changed

    def _check(self, path: str, start: int) -> None:
        """Give a notice if the line at the offset `start` is an old one. The main worker may be writing that log."""
        with open(path, "rb") as file:
            file.seek(start)
            if without_clock(file.readline()) in _lines_before(path, start) and not tells_workers_apart():
                self._warn(MAY_BE_DOUBLED.format(path=shown(path)))

    def _drop(self, path: str, start: int, *, copies: int = 1) -> bool:
        """Remove the repetition after the offset `start`, where `copies` workers have appended, and return success."""
        if not is_text(path):  # it has no lines to remove
            content = Path(path).read_bytes() if size_of(path) <= log_lines.LARGEST_BYTES else b""
            added = content[start:]
            is_multiple = copies > 1 and added == added[: len(added) // copies] * copies
            if added and (is_multiple or (copies == 1 and added in content[:start])):
                self._fail_at_end(DOUBLED.format(path=shown(path)), [path])
            return False
        with self._writers.rewritten([path]), open(path, "r+b") as file:
            file.seek(start)
            lines = file.readlines()
            kept = _one_copy(lines, copies) if copies > 1 else _unless_repeated(lines, path, start)
            if kept == lines:
                texts = [*map(without_clock, lines)]
                if texts and (
                    texts.count(texts[0]) == copies if copies > 1 else texts[0] in _lines_before(path, start)
                ):
                    self._warn(MAY_BE_DOUBLED.format(path=shown(path)))
                return False
            if path in self._read:  # the script has used the doubled data
                self._fail_at_end(DOUBLED.format(path=shown(path)), [path])
                return False
            set_aside(self._outputs, path, start)
            file.seek(start)
            file.writelines(kept)
            file.truncate()
        return True


def _one_copy(lines: list[bytes], copies: int) -> list[bytes]:
    """Return one worker's share of `lines`, or all of them if the `copies` workers cannot have written the same."""
    totals = Counter(map(without_clock, lines))
    if any(total % copies for total in totals.values()):
        return lines
    seen = Counter[bytes]()
    kept = []
    for line in lines:
        seen[text := without_clock(line)] += 1
        if seen[text] <= totals[text] // copies:
            kept.append(line)
    return kept


def _unless_repeated(lines: list[bytes], path: str, start: int) -> list[bytes]:
    """Return `lines`, or none if the log has all of them as one block before the offset `start`."""
    block = b"".join([b"\n", *lines])
    ends = {min(start, log_lines.LARGEST_BYTES), start}
    return [] if any(block in b"".join([b"\n", *log_lines.read(path, stop=end)]) for end in ends) else lines


def _lines_before(path: str, stop: int) -> set[bytes]:
    """Return the lines of a log up to the offset `stop`, without their times. A large log's middle is left out."""
    ends = {min(stop, log_lines.LARGEST_BYTES), stop}
    return {without_clock(line) for end in ends for line in log_lines.read(path, stop=end)}
