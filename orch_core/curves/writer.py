"""Appending of rows to a run's curves.

A row is copied into a mapped file, which takes no system call and survives the death of the process. Every worker
records, so no duty has to move when one dies. To save the cost of writing each step once per worker, the workers of a
host share a small table in which they mark the steps that they have written.
"""

import logging
import mmap
import os
import time
from collections.abc import Mapping
from pathlib import Path

from orch_core.curves.file_format import EVALUATION, RESUME, STEP, VERSION, Block, Kind, encode

FILE_BYTES = 256 * 1024  # a writer then begins its next file, and the agent merges the full one
TABLE, SLOTS = "written", 64

logger = logging.getLogger(__name__)


class OpenFiles:
    """The series of files to which one writer appends. No other process may use the same `name` in `folder`."""

    def __init__(self, folder: Path, name: str) -> None:
        self._folder, self._name = folder, name
        self._memory: mmap.mmap | None = None
        self._number, self._room = 0, 0

    def append(self, lines: bytes) -> None:
        """Append whole lines. Raises OSError, after which the next call can still succeed."""
        if self._memory is None or len(lines) > self._room:
            size = max(FILE_BYTES, len(lines))
            self._memory = _mapped(self._folder / f"open-{self._name}-{self._number:06d}.jsonl", size)
            self._number, self._room = self._number + 1, size
        self._room -= self._memory.write(lines)


class CurveWriter:
    """The recorder of one worker, for a run's `folder`. It never raises, because training matters more than curves."""

    def __init__(self, folder: Path, worker: str) -> None:
        self._files = OpenFiles(folder, f"{worker}-{os.getpid()}")
        self._written = _shared_table(folder)
        self._has_warned = False

    def step(self, view: int, step: int, values: Mapping[str, float]) -> None:
        """Record the values of a training step, unless another worker of this host has recorded them."""
        key = hash((view, step, *values))  # all workers have the same PYTHONHASHSEED
        if values and self._written[key % SLOTS] != key and self._write(STEP, view, step, values):
            self._written[key % SLOTS] = key  # only now: a death in between leaves a duplicate, not a gap

    def evaluation(self, view: int, steps: int, values: Mapping[str, float]) -> None:
        """Record values that describe the weights after `steps` steps."""
        if values:
            self._write(EVALUATION, view, steps, values)

    def resume(self, steps: int, checkpoint: str) -> None:
        """Record that this worker has restored `checkpoint`, which has the state after `steps` steps."""
        self._write(RESUME, 0, steps, {}, checkpoint)

    def _write(self, kind: Kind, view: int, step: int, values: Mapping[str, float], checkpoint: str = "") -> bool:
        columns = {name: [value] for name, value in values.items()}
        try:
            self._files.append(encode(Block(VERSION, kind, view, [step], [time.time()], columns, checkpoint)))
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning("event=curves-not-recorded step=%d why=%r", step, str(error))
            return False
        return True


def _shared_table(folder: Path) -> memoryview:
    """Map the host's table of written steps. If that fails, return a private one, with which every worker writes."""
    try:
        return memoryview(_mapped(folder / TABLE, 8 * SLOTS)).cast("q")
    except OSError:
        return memoryview(bytearray(8 * SLOTS)).cast("q")


def _mapped(path: Path, size: int) -> mmap.mmap:
    """Map a file of `size` bytes, which are zeros if it is new. Raises OSError."""
    path.parent.mkdir(parents=True, exist_ok=True)
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        while (missing := size - os.lseek(file, 0, os.SEEK_END)) > 0:
            os.write(file, bytes(missing))  # with a hole instead, a full disk would raise SIGBUS later
        return mmap.mmap(file, size)
    finally:
        os.close(file)
