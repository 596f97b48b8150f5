"""Periodic maintenance of a job folder, which keeps orch's own files small and detects a full disk.

It never touches the event log, the workers' output, checkpoints, training curves or the snapshots of the user's code.
"""

import contextlib
import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path

from orch_core.contracts.ids import slot_and_incarnation, worker_and_local_rank
from orch_core.filesystem import free_bytes
from orch_runtime.agent import start_reserve
from orch_runtime.agent.folder import check_space
from orch_runtime.local import bounded_log, own_files
from orch_runtime.local.crash_note import JOIN_PROBLEM

LOOK_S = 5.0
HUNG_S = 600.0  # work that has not begun by then is queued again
FULL_BYTES = 256 * 1024  # a disk is full with less free space than this
ROOM_BYTES = 4 * 1024 * 1024  # it then counts as full until it has this much
ABANDONED_S = 3600.0  # allows for a file server's clock
INCARNATIONS_KEPT = 3  # of each slot, in each of PROCESS_FOLDERS
PROCESS_FOLDERS = ("notes", "stacks", "failures")
HELPER_LOGS = ("logs/nursery.out", "logs/store.out", "dashboard.log", "messages")
DASHBOARD = "dashboard: "  # the start of the line in "messages" that `orch attach` shows even if it is old


class FolderUpkeep:
    """The component of an agent that regularly deletes old files from the job folder and checks for a full disk.

    `path` is the job folder. `in_background` is a function that runs this work on another thread, since it may block.
    """

    def __init__(self, path: Path, in_background: Callable[..., None]) -> None:
        self.disk_is_full = False
        self._path = path
        self._in_background = in_background
        self._due_at = float("-inf")

    def look(self, now: float) -> None:
        """Queue the folder's clean-up and free-space check if they are due. `now` is monotonic time."""
        if now >= self._due_at:
            self._due_at = now + HUNG_S
            self._in_background(self._work, now)

    def found_full(self) -> None:
        """Record that a write has failed for lack of disk space. Any thread may call this.

        An exceeded quota is detected only in this way, because the disk still reports free space.
        """
        self.disk_is_full = True

    def _work(self, now: float) -> None:
        self._due_at = now + LOOK_S
        tidy(self._path)
        with contextlib.suppress(OSError):
            free = free_bytes(self._path)
            if free is not None and free < FULL_BYTES:
                self.disk_is_full = True
            elif free is None or free >= ROOM_BYTES:
                if self.disk_is_full:
                    check_space(self._path)
                    self.disk_is_full = False
                start_reserve.keep(self._path)


def tidy(folder: Path) -> None:
    """Delete the files of long-dead workers and abandoned temporary files from a job folder, and rotate its logs.

    Errors are ignored.
    """
    with contextlib.suppress(OSError):
        for path in folder.glob(".*.tmp"):  # see `write_atomically`
            if time.time() - path.stat().st_mtime > ABANDONED_S:
                own_files.delete([path], own_files.RUN)
    for name in PROCESS_FOLDERS:
        with contextlib.suppress(OSError):
            for outdated in _outdated(folder / name):
                os.unlink(outdated)
    logs = [folder / name for name in HELPER_LOGS]
    with contextlib.suppress(OSError):
        logs += [coordinator / "log" for coordinator in own_files.entries(folder, own_files.COORDINATORS)]
    for log in logs:
        with contextlib.suppress(OSError):
            bounded_log.rotate(log, lasting=DASHBOARD)


def _outdated(folder: Path) -> Iterator[str]:
    """Yield the paths of the files in `folder` that long-dead workers have left, and that may be deleted.

    The files are grouped by slot, local rank and file extension. The newest INCARNATIONS_KEPT files of each group are
    kept. Older ones are no longer needed, because the agent reads a dead worker's files before it replaces the worker.

    Empty files form their own groups. Otherwise the empty stack dump files of healthy workers could cause the useful
    dump of a hung worker to be deleted.
    """
    kinds: defaultdict[object, list[tuple[int, str]]] = defaultdict(list)
    for entry in list(os.scandir(folder)):
        process = entry.name.removesuffix(".json").removesuffix(".view").removesuffix(JOIN_PROBLEM)
        with contextlib.suppress(ValueError, OSError):
            worker, local_rank = worker_and_local_rank(process)
            slot, incarnation = slot_and_incarnation(worker)
            kind = slot, local_rank, entry.name.removeprefix(process), entry.stat().st_size > 0
            kinds[kind].append((incarnation, entry.path))
    for files in kinds.values():
        yield from (path for _, path in sorted(files)[:-INCARNATIONS_KEPT])
