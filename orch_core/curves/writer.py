"""Appending of rows to a run's curves.

A row is appended with one system call, so it survives the death of the process. No file is mapped: a page fault would
wait for the disk with the GIL held, and would be fatal on a full one. Every worker records, so no duty has to move when
one dies. To save the cost of writing each step once per worker, the workers of a host mark written steps in a table.
"""

import logging
import os
import time
import weakref
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from orch_core.curves.file_format import EVALUATION, RESUME, STEP, VERSION, Block, encode

FILE_BYTES = 256 * 1024  # a writer then begins its next file, and the agent merges the full one
TABLE, SLOTS, MARK_BYTES = "written", 64, 8

logger = logging.getLogger(__name__)


class _File:
    """A descriptor that is closed with this object. The file and its folder are created. Raises OSError."""

    def __init__(self, path: Path, flags: int) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self.fd = os.open(path, flags | os.O_CREAT, 0o600)
        weakref.finalize(self, os.close, self.fd).atexit = False


class OpenFiles:
    """The series of files to which one writer appends. No other process may use the same `name` in `folder`."""

    def __init__(self, folder: Path, name: str) -> None:
        self._folder, self._name = folder, name
        self._file: _File | None = None
        self._number, self._size = 0, 0
        self._is_torn = False  # the file may end within a line

    def append(self, lines: bytes) -> None:
        """Append whole lines. Raises OSError, after which the next call can still succeed."""
        if self._file is None or self._size >= FILE_BYTES:
            path = self._folder / f"open-{self._name}-{self._number:06d}.jsonl"
            self._file, self._number, self._size = _File(path, os.O_WRONLY | os.O_APPEND), self._number + 1, 0
        rest, self._is_torn = b"\n" + lines if self._is_torn else lines, True
        while rest:
            rest = rest[os.write(self._file.fd, rest) :]
        self._size, self._is_torn = self._size + len(lines), False


class CurveWriter:
    """The recorder of one worker, for a run's `folder`. It never raises, because training matters more than curves."""

    def __init__(self, folder: Path, worker: str) -> None:
        self._files = OpenFiles(folder, f"{worker}-{os.getpid()}")
        self._table: _File | None = None  # without it, every worker writes
        with suppress(OSError):
            self._table = _File(folder / TABLE, os.O_RDWR)
        self._resumes = b""  # not written yet; they link this run to earlier ones, so each write tries again
        self._has_warned = False

    def step(self, view: int, step: int, values: Mapping[str, float], *, leads: bool = False) -> None:
        """Record the values of a training step, unless another worker of this host has recorded these names.

        The worker that `leads` the view always records, and its values count where workers differ.
        """
        if not values:
            return
        key = hash((view, step, *values))  # all workers have the same PYTHONHASHSEED
        mark, offset = key.to_bytes(MARK_BYTES, "little", signed=True), key % SLOTS * MARK_BYTES
        with suppress(OSError):
            if not leads and self._table is not None and os.pread(self._table.fd, MARK_BYTES, offset) == mark:
                return
        line = encode(Block(VERSION, STEP, view, [step], [time.time()], _columns(values), leads=leads))
        if self._write(step, line) and self._table is not None:
            with suppress(OSError):
                os.pwrite(self._table.fd, mark, offset)  # only now: a death in between leaves a duplicate, not a gap

    def evaluation(self, view: int, steps: int, values: Mapping[str, float]) -> None:
        """Record values that describe the weights after `steps` steps."""
        if values:
            self._write(steps, encode(Block(VERSION, EVALUATION, view, [steps], [time.time()], _columns(values))))

    def resume(self, steps: int, checkpoint: str) -> None:
        """Record that this worker has restored `checkpoint`, which has the state after `steps` steps."""
        self._resumes += encode(Block(VERSION, RESUME, 0, [steps], [time.time()], {}, checkpoint))
        self._write(steps, b"")

    def _write(self, step: int, line: bytes) -> bool:
        try:
            self._files.append(self._resumes + line)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning("event=curves-not-recorded step=%d why=%r", step, str(error))
            return False
        self._resumes = b""
        return True


def _columns(values: Mapping[str, float]) -> dict[str, list[float]]:
    return {name: [value] for name, value in values.items()}
