"""Callbacks for the moments at which the script reaches a line, or leaves a statement.

`sys.monitoring` reports single lines at no cost to other code. The end of a statement is found with `sys.settrace`,
which slows all Python code down, and is set only while that statement runs. Nothing is traced under a debugger.
"""

import gc
import os
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import CodeType, FrameType, FunctionType
from typing import Any

from orch_runtime.api.patches import Patch
from orch_runtime.api.training import calling_frames

PATCH = Patch(
    "sys.settrace",
    "sys.monitoring.register_callback",
    reason="Notices where main-only code or a `while` loop ends, and main-only code that does not ask the framework.",
    off="--no-integrations",
)
SPARE_TOOLS = (3, 4)  # the ids that PEP 669 does not reserve


class LineEvents:
    """A tracer that calls back when the thread that created it reaches one of the given source lines.

    Args:
        lines: The lines to report, as pairs of a file and a line number.
        modules: The global variables of the modules that have these lines. Running functions are found without them.
        reached: Gets the frame that is about to run one of `lines`.
    """

    def __init__(
        self,
        lines: Collection[tuple[str, int]],
        modules: Iterable[Mapping[str, Any]],
        reached: Callable[[FrameType], None],
    ) -> None:
        self._lines = lines
        self._modules = [*modules]
        self._reached = reached
        self._thread = threading.get_ident()
        self._codes: dict[int, CodeType] = {}  # by id, because a code object's hash is slow
        self._is_started = self._is_following = False
        self._tool: int | None = None

    def install(self) -> None:
        """Prepare tracing by finding the functions that contain the source lines that this tracer reports.

        The functions are registered with `sys.monitoring`. If other tools have taken its ids, no line is reported.
        """
        tool = next((tool for tool in SPARE_TOOLS if sys.monitoring.get_tool(tool) is None), None)
        if not self._lines or tool is None:
            return
        self._tool = tool
        referrers = gc.get_referrers(*self._modules) if self._modules else ()
        functions = (referrer for referrer in referrers if type(referrer) is FunctionType)
        outer = [
            *(function.__code__ for function in functions),
            *(caller.f_code for caller in calling_frames(sys._getframe())),
        ]
        self._codes = {id(code): code for outer_code in outer for code in _nested(outer_code) if self._has_lines(code)}
        os.register_at_fork(after_in_child=self.stop)
        sys.monitoring.use_tool_id(tool, "orch")
        PATCH.hook(sys.monitoring.register_callback, tool, sys.monitoring.events.LINE, self._on_line)
        for code in self._codes.values():
            sys.monitoring.set_local_events(tool, code, sys.monitoring.events.LINE)

    def uninstall(self) -> None:
        """Stop reporting lines, and let another tool have the id."""
        tool, self._tool = self._tool, None
        if tool is not None:
            sys.monitoring.free_tool_id(tool)

    def can_report(self, file: str, lines: range) -> bool:
        """Return whether this tracer can notice when execution reaches `lines` of `file`.

        It cannot if another tool, such as a debugger, is tracing. It also cannot if :meth:`install` did not find the
        function with these lines. That can happen after `gc.freeze()`, which hides functions from the search.
        """
        codes = (code for code in self._codes.values() if code.co_filename == file)
        return self.can_trace and any(line in lines for code in codes for _, _, line in code.co_lines())

    @property
    def can_trace(self) -> bool:
        """Whether no other tool, such as a debugger, has set a trace function."""
        return sys.gettrace() is None

    def start(self) -> None:
        """Start invoking the callback whenever the script reaches one of the watched source lines."""
        self._is_started = True

    def stop(self) -> None:
        self._is_started = False

    def follow(self, frame: FrameType, lines: range, done: Callable[[], None]) -> None:
        """Call `done` when execution in `frame` leaves the source `lines` without an exception.

        The caller must have checked `can_trace`.
        """
        last_event = ""

        def trace(frame: FrameType, event: str, _: object) -> None:
            nonlocal last_event
            if event != "return" and frame.f_lineno in lines:
                last_event = event
                return
            sys.settrace(None)
            frame.f_trace = None
            self._is_following = False
            if last_event != "exception":
                done()

        frame.f_trace = trace
        self._is_following = True
        PATCH.hook(sys.settrace, lambda *_: None)

    def _has_lines(self, code: CodeType) -> bool:
        return any((code.co_filename, line) in self._lines for _, _, line in code.co_lines())

    def _on_line(self, code: CodeType, line: int) -> object:
        if (code.co_filename, line) not in self._lines:
            return sys.monitoring.DISABLE
        if self._is_started and not self._is_following and threading.get_ident() == self._thread:
            self._reached(sys._getframe(1))
        return None


def _nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested(constant)
