"""The wait for the threads and exit handlers that a script leaves behind when it ends.

Python joins every thread that is not a daemon, and then runs the exit handlers. A worker lets it do that, because such
code may still store a result. But a thread that waits for ever would keep the job's machines, often unattended. So
code that has done nothing for a long time is ended, and the job then fails, because its work may be missing.
"""

import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from orch_runtime.local import proc
from orch_runtime.local.own_code import is_installed_file

LOOK_S = 3.0  # between two looks at the threads, and before the user is told of the wait
IDLE_S = 90.0
BUSY_BYTES = 1 << 20  # orch's own threads read and write less than this in IDLE_S
WAITING = "orch: the script has ended, and the job waits for {what}\n"
ENDED = (
    "the script has ended, but {what} has done nothing for {idle_s:g} s since then, so orch has ended it, and its work "
    "may be incomplete: let the script end it, or start it with daemon=True if nothing depends on it"
)


def watch(give_up: Callable[[str], None]) -> None:
    """Report from a background thread what keeps this process alive. Call this when the script has ended.

    If that code is idle for `IDLE_S` seconds, `give_up` is called with an error message. It must end the process.
    """
    threading.Thread(target=_watch, args=(give_up,), name="orch-leftovers", daemon=True).start()


def _watch(give_up: Callable[[str], None]) -> None:
    reported: set[threading.Thread] = set()
    active_at = time.monotonic()
    ticks = _cpu_ticks()
    transferred = _transferred_bytes()
    while time.monotonic() < active_at + IDLE_S:
        time.sleep(LOOK_S)
        if not reported.issuperset(_awaited()):
            reported.update(_awaited())
            with suppress(OSError):
                os.write(2, WAITING.format(what=_described()).encode(errors="backslashreplace"))
        if _cpu_ticks() != ticks or _transferred_bytes() >= transferred + BUSY_BYTES:
            active_at = time.monotonic()
            ticks = _cpu_ticks()
            transferred = _transferred_bytes()
    give_up(ENDED.format(what=_described(), idle_s=IDLE_S))


def _awaited() -> list[threading.Thread]:
    """Return the threads that Python has yet to join, or else the main thread, which then runs the exit handlers."""
    main = threading.main_thread()
    return [thread for thread in threading.enumerate() if not thread.daemon and thread is not main] or [main]


def _described() -> str:
    """Return a text that names the first awaited thread or exit handler, and the line that it is running."""
    first, *others = _awaited()
    what = "an exit handler" if first is threading.main_thread() else f"the thread {first.name!r}"
    frame = sys._current_frames().get(first.ident or 0)
    stack = [] if frame is None else traceback.extract_stack(frame)
    lines = [line for line in stack if not is_installed_file(line.filename)] or stack
    where = f" at {os.path.basename(lines[-1].filename)}:{lines[-1].lineno}" if lines else ""
    return what + where + (f" (and {len(others)} more)" if others else "")


def _cpu_ticks() -> dict[int, list[bytes]]:
    """Return the CPU time of each awaited thread, and of each thread of this process's descendants."""
    own = {*map(int, os.listdir("/proc/self/task"))}
    descendants = {*proc.threads(os.getpid())} - own
    ticks = {}
    for task in descendants | {thread.native_id or 0 for thread in _awaited()}:
        with suppress(OSError):  # it has ended
            ticks[task] = proc.fields(Path(f"/proc/{task}/task/{task}/stat").read_bytes())[proc.CPU_TIMES]
    return ticks


def _transferred_bytes() -> int:
    """Return a number that grows while this process reads or writes data, or 0 if Linux does not provide it.

    It is the sum of all counters in /proc/self/io, because only some of them advance during one long system call.
    """
    with suppress(OSError):
        return sum(map(int, Path("/proc/self/io").read_text().split()[1::2]))
    return 0
