"""The rule that only the main worker appends to the script's logs, so that they have each row once.

A script for one process needs no test for the main process around ``open("scores.csv", "a")``. But every worker runs
that line, with the same values. So the other workers get an anonymous file in its place. The null device
would not do, because `os.fsync` fails on it.
"""

import builtins
import io
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

from orch_runtime.api.patches import Patch
from orch_runtime.api.script_source import is_own_module
from orch_runtime.api.training import calling_frames, unobserved

PATCH = Patch(
    "{builtins,io}.open",
    reason="Discards what a script for one process appends to a file on a worker other than the main one.",
    off="--no-integrations",
)
PASS_ON = ("pandas", "numpy", "pathlib", "codecs", "gzip", "jsonlines")  # they open what their caller names
LOADS_SAMPLES = ("torch.utils.data.", "orch_runtime.worker.data.", "orch_streams.")


def discard_while(is_same_on_all: Callable[[], bool], discarded: Callable[[str], None]) -> None:
    """Discard the appends of this process's script whenever `is_same_on_all()` says that the main worker makes them.

    `discarded` gets the path of each.
    """
    training_thread = threading.get_native_id()  # a forked process has another one

    def open_file(original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        is_path = isinstance(file, str | os.PathLike)
        is_candidate = "a" in mode and is_path and threading.get_native_id() == training_thread
        if is_candidate and _is_by_script(sys._getframe(1)) and is_same_on_all():
            discarded(os.fsdecode(file))
            with unobserved(), tempfile.TemporaryFile() as anonymous:
                if "+" in mode:  # the script may read the earlier rows
                    with suppress(FileNotFoundError), original(file, "rb") as log:
                        shutil.copyfileobj(log, anonymous)
                file = os.dup(anonymous.fileno())
        return original(file, mode, *args, **options)

    PATCH.replace_function("open", open_file, builtins, io)


def _is_by_script(caller: FrameType) -> bool:
    """Return whether the script opens the file, and not orch or a library for its own purposes, such as a lock.

    A data set's code does not count, because each worker loads other samples and so has rows of its own.
    """
    modules = [str(frame.f_globals.get("__name__")) for frame in calling_frames(caller)]
    if any(name.startswith(LOADS_SAMPLES) for name in modules):
        return False
    return is_own_module(next((name for name in modules if name.partition(".")[0] not in PASS_ON), "builtins"))
