"""Stack dumps of a worker's threads, which the worker writes to a file when its agent sends a signal.

Python's faulthandler writes the dump in C, inside the signal handler. It therefore works while the script waits for a
lock, spins in an endless loop, or is in a C call that holds the GIL. The worker appends to a file in the job's folder,
and the agent reads the new part.
"""

import faulthandler
import os
import signal
import sysconfig
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import IO

from orch_core.contracts.status import STACKS_LIMIT
from orch_runtime.local import proc
from orch_runtime.local.own_code import is_orch_file

SIGNAL = signal.SIGRTMAX - 3  # SIGUSR1 and SIGUSR2 are left to the script and to batch schedulers
_READ_LIMIT = 1 << 20
_WAITING = ("/torch/distributed/", "/orch_runtime/local/local_ranks.py", "/orch_runtime/dataplane/")

_kept: list[IO[bytes]] = []


def path_of(folder: Path, worker: str) -> Path:
    return folder / "stacks" / worker


def write_on_signal(path: Path) -> None:
    """Make this worker append its threads' stacks to `path` on SIGNAL. Call once. Raises OSError."""
    path.parent.mkdir(exist_ok=True)
    file = open(path, "ab", buffering=0)  # noqa: SIM115 - as long as the process lives
    faulthandler.register(SIGNAL, file, all_threads=True)
    _kept.append(file)


def answers(pid: int) -> bool:
    """Return whether a process handles the stack dump signal, which would kill a process that does not."""
    return proc.catches(pid, SIGNAL)


def size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def read(path: Path, since: int) -> tuple[str, str]:
    """Parse the stack dump that begins at byte `since`, and return the script's innermost frame and all stacks.

    The main thread's stack comes first. Both strings are empty if there is no dump.
    """
    try:
        with path.open("rb") as file:
            file.seek(since)
            text = file.read(_READ_LIMIT).decode("utf-8", "replace")
    except OSError:
        return "", ""
    threads = [thread for thread in text.strip().split("\n\n") if thread]
    if not threads:
        return "", ""
    main = threads.pop()  # the newest thread comes first
    return _innermost(main), "\n\n".join([main, *threads])[:STACKS_LIMIT]


def waits_for_others(stacks: str) -> bool:
    """Return whether the result of :func:`read` shows a script in a call that waits for other processes."""
    calls = takewhile(_is_library, (file for file, _, _ in _frames(stacks.partition("\n\n")[0])))
    return any(part in file for file in calls for part in _WAITING)


def _is_library(file: str) -> bool:
    return "site-packages" in file or file.startswith((sysconfig.get_path("stdlib"), "<")) or is_orch_file(file)


def _innermost(thread: str) -> str:
    """Describe a stack's innermost frame of user code, or its innermost frame if all frames belong to libraries."""
    frames = list(_frames(thread))
    own = [frame for frame in frames if not _is_library(frame[0])]
    if not frames:
        return ""
    file, line, name = (own or frames)[0]
    return f"{os.path.basename(file)}:{line} in {name}"


def _frames(thread: str) -> Iterator[tuple[str, str, str]]:
    """Yield (file, line, function), innermost first, from lines like ``File "x.py", line 3 in f``."""
    for text in thread.splitlines():
        head, found, name = text.rpartition(" in ")
        file, _, line = head.strip().rpartition('", line ')
        if found and file.startswith('File "'):
            yield file.removeprefix('File "'), line, name
