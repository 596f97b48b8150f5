"""The rule that only the main worker appends to the script's logs, so that they have each row once.

A script for one process needs no test for the main process around ``open("scores.csv", "a")``. But every worker runs
that line, with the same values. So the other workers get the null device in place of the file.
"""

import builtins
import io
import os
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from orch_runtime.api.patches import Patch
from orch_runtime.api.script_source import is_own_module
from orch_runtime.api.training import calling_frames

PATCH = Patch(
    "{builtins,io}.open",
    reason="Discards what a script for one process appends to a file on a worker other than the main one.",
    off="--no-integrations",
)
PASS_ON = ("pandas", "numpy", "pathlib", "codecs", "gzip", "jsonlines")  # they open what their caller names


def discard_while(is_same_on_all: Callable[[], bool], discarded: Callable[[str], None]) -> None:
    """Discard the appends of this process's script whenever `is_same_on_all()` says that the main worker makes them.

    `discarded` gets the path of each.
    """

    def open_file(original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        only_appends = "a" in mode and "+" not in mode
        is_path = isinstance(file, str | os.PathLike)
        if only_appends and is_path and _is_by_script(sys._getframe(1)) and is_same_on_all():
            discarded(os.fsdecode(file))
            file = os.devnull
        return original(file, mode, *args, **options)

    PATCH.replace_function("open", open_file, builtins, io)


def _is_by_script(caller: FrameType) -> bool:
    """Return whether the script opens the file, and not orch or a library for its own purposes, such as a lock."""
    modules = (str(frame.f_globals.get("__name__")) for frame in calling_frames(caller))
    return is_own_module(next((name for name in modules if not name.startswith(PASS_ON)), "builtins"))
