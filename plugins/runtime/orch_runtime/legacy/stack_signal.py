"""Stack dumps on a signal, with which `orch torchrun` of commit 59abd4f0 finds a rank that hangs."""

import faulthandler
import os
from pathlib import Path

from orch_runtime.local import proc, stack_frames
from orch_runtime.local.stack_dumps import SIGNAL


def path_of(folder: Path, worker: str) -> Path:
    return folder / "stacks" / worker


def write_on_signal(path: Path) -> None:
    path.parent.mkdir(exist_ok=True)
    faulthandler.register(SIGNAL, os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666), all_threads=True)


def answers(pid: int) -> bool:
    return proc.catches(pid, SIGNAL)


def read(path: Path, since: int) -> tuple[str, str]:
    """Return the script's location and the main thread's stack, which is the last one in a dump."""
    try:
        main = path.read_bytes()[since:].decode(errors="replace").strip().rpartition("\n\n")[2]
    except OSError:
        main = ""
    return stack_frames.location(stack_frames.frames(main)), main
