"""Detection of the script's arrival at a loop without `range`, such as `while`, and jumps into or past that loop.

Both use Python's interface for debuggers. Tracing ends before the first step, and never begins under a debugger.
"""

import ast
import sys
import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any

from orch_adapters import Patch, script_frames
from orch_integration_transformers.training_loop_detection import Loop, following

PATCH = Patch(
    "sys.settrace",
    reason="Lets a new worker continue an Accelerate loop over steps, such as a `while` loop. Ends before training.",
    off="--no-integrations",
)


class LoopEntrance:
    """A trace function that calls `reached` before the first line of certain loops."""

    def __init__(self, reached: Callable[[FrameType, Loop], None]) -> None:
        self._reached = reached
        self._loops: dict[str, dict[int, Loop]] = {}

    def begin(self, frame: FrameType, loops: Mapping[str, Iterable[Loop]]) -> None:
        """Watch `loops`, which are given by file, in the callers of `frame` and in functions that are called later."""
        self._loops |= {
            file: lines for file, file_loops in loops.items() if (lines := {loop.lineno: loop for loop in file_loops})
        }
        if self._loops and sys.gettrace() in (None, self._trace):
            PATCH.hook(sys.settrace, self._trace)
            for caller in script_frames(frame):
                caller.f_trace = self._trace

    def end(self) -> None:
        self._loops = {}
        if sys.gettrace() == self._trace:
            sys.settrace(None)

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if (loops := self._loops.get(frame.f_code.co_filename)) is None:
            return None
        if event == "line" and frame.f_lineno in loops:
            self._reached(frame, loops[frame.f_lineno])
        return self._trace


def jump_into(frame: FrameType, loop: ast.While) -> None:
    """Skip the condition of the loop that `frame` has reached. Only `reached` may call this."""
    _jump(frame, loop.body[:1])


def jump_past(frame: FrameType, loop: Loop) -> None:
    """Leave the loop that `frame` has reached, if Python allows that. Only `reached` may call this."""
    inner = {
        node for child in ast.walk(loop) if child is not loop and isinstance(child, Loop) for node in ast.walk(child)
    }
    exits = [node for node in ast.walk(loop) if isinstance(node, ast.Break | ast.Return) and node not in inner]
    breaks = [node for node in exits if isinstance(node, ast.Break)]
    if breaks == exits and not loop.orelse:
        _jump(frame, [*following(frame.f_code.co_filename, loop)[:1], *breaks])
    elif len(exits) == 1 and isinstance(loop, ast.While) and isinstance(loop.test, ast.Constant):
        _jump(frame, exits)


def _jump(frame: Any, targets: Iterable[ast.stmt]) -> None:
    for target in targets:
        with suppress(ValueError), warnings.catch_warnings(action="ignore"):  # Python warns of unset variables
            frame.f_lineno = target.lineno
            return
