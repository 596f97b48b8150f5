"""The record of how far the main worker, `w0`, has come in the training loop.

Its successor learns from it which code has run: code that it must not repeat, or code that it must make up for. Each
run of a job has one file, whose only line is rewritten in place.
"""

import json
import math
import os
import time
import weakref
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from orch_core.contracts.codec import encode
from orch_runtime.local.output_record import CLOCK_LAG_S, PATHS_KEPT
from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.interrupted_block import READS_KEPT, obstacle_in
from orch_runtime.worker.outputs.loop_points import BEFORE_TRAINING, Point

PREFIX = "main-reached-"  # followed by the start of the run, in milliseconds


class Reached(NamedTuple):
    """What a main worker has recorded last.

    Attributes:
        point: The worker has completed all code before this point.
        at: The Unix time of the record.
        obstacle: The reason why the code at `obstacle_step` gives other files if it runs again, or "" if none does.
        began_at: The Unix time at which this run was at step 0, or None if it has continued from a checkpoint.
    """

    point: Point = BEFORE_TRAINING
    at: float = 0.0
    obstacle_step: int = -1
    obstacle: str = ""
    began_at: float | None = None


class MainProgress:
    """The main worker's writer of that record. `first_run` is the Unix time at which the job was first started.

    Attributes:
        run: The number of this run, which is its start in milliseconds.
        earlier: The last record of the previous main worker, from this run or an earlier one.
        is_frozen: Whether the record stays as it is, so that a resumed job still sees what is missing.
    """

    def __init__(self, folder: Path, started_at: float, *, first_run: float) -> None:
        self._folder = folder
        self.run = int(started_at * 1000)
        self._root = os.getcwd()
        self._first_run = round(first_run * 1000) - 1  # both times are rounded to milliseconds
        runs = sorted(int(file.name.removeprefix(PREFIX)) for file in folder.glob(f"{PREFIX}*"))
        self.earlier = next(filter(None, map(self.of_run, reversed(runs))), Reached())
        self.is_frozen = False
        self._newest = self.earlier
        self._began_at = (self.of_run(self.run) or Reached()).began_at
        self._read = set[str]()  # since the last point, like `_written`
        self._written = set[str]()
        self._older = set[str]()  # written before the last point
        self._file: int | None = None

    def of_run(self, run: int) -> Reached | None:
        """Return the last record of the run with the number `run`, or None if this job has left none here."""
        with suppress(OSError, ValueError):
            line = (self._folder / f"{PREFIX}{run}").read_bytes().partition(b"\n")[0]
            root, point, *fields = json.loads(line)
            if run >= self._first_run and root == self._root:
                return Reached(Point(*point), *fields)
        return None

    def reach(self, point: Point) -> None:
        """Record that all code before `point` is complete."""
        now = time.time()
        if point.step == 0:
            self._began_at = now
        obstacle_step, obstacle = self._newest.obstacle_step, self._newest.obstacle
        if obstacle_step > point.step:  # the job has returned to a checkpoint from before that code
            obstacle_step, obstacle = -1, ""
        self._read.clear()
        if len(self._older) < PATHS_KEPT:
            self._older |= self._written
        self._written.clear()
        self._write(Reached(point, now, obstacle_step, obstacle, self._began_at))

    def freeze(self, reached: Reached) -> None:
        """Make `reached`, the record of a main worker that has left code incomplete, this run's lasting record."""
        self._write(reached)
        self.is_frozen = True

    def has_read(self, event: FileEvent) -> bool:
        """Return whether the code since the last point has read the file of `event`, without having written it."""
        return not self._read.isdisjoint((event.path, event.given))

    def observe(self, event: FileEvent, *, is_undone: bool) -> None:
        """Record a file operation of the training loop if it changes the loop's own input for good.

        `is_undone` says that a return to a checkpoint restores the file.
        """
        if event.is_descriptor or event.operation is Operation.APPEND:
            return
        if event.operation is Operation.MAKE_FOLDER:
            self._written.update([] if os.path.lexists(event.path) else [event.path])
            return
        if event.operation is Operation.READ:
            if event.path not in self._written and len(self._read) < READS_KEPT:
                self._read.add(event.path)
            return
        newest = self._newest
        # Times cannot tell what belongs to the last few steps, but only they reveal the files of native writers.
        since = math.inf if event.source in self._older else newest.at - CLOCK_LAG_S
        if obstacle := obstacle_in(event, self._read, self._written, since=since, is_undone=is_undone):
            self._write(newest._replace(obstacle_step=newest.point.step, obstacle=obstacle))
        self._written |= {event.path, event.given}

    def _write(self, reached: Reached) -> None:
        self._newest = reached
        if self.is_frozen:
            return
        with suppress(OSError):  # a full disk does not end training
            if self._file is None:
                self._file = os.open(self._folder / f"{PREFIX}{self.run}", os.O_WRONLY | os.O_CREAT, 0o600)
                weakref.finalize(self, os.close, self._file)
            os.pwrite(self._file, encode((self._root, *reached)) + b"\n", 0)
