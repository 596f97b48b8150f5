"""A plugin's violation of a rule, and the search for the line of the plugin's code that causes it."""

import linecache
from dataclasses import dataclass
from traceback import walk_tb
from types import FrameType, TracebackType
from typing import Self


@dataclass(frozen=True, slots=True)
class Line:
    """One line of source code."""

    file: str
    number: int

    @classmethod
    def of(cls, frame: FrameType) -> Self:
        return cls(frame.f_code.co_filename, frame.f_lineno)

    @property
    def source(self) -> str:
        return linecache.getline(self.file, self.number).strip()

    def __str__(self) -> str:
        return f"{self.file}:{self.number}: {self.source}"


@dataclass(frozen=True, slots=True)
class Broken:
    """A rule violation by a plugin: a message, and the source line that causes or exemplifies it."""

    sentence: str
    line: Line | None = None

    def __str__(self) -> str:
        return self.sentence if self.line is None else f"{self.sentence}\n    {self.line}"


def is_of(frame: FrameType, package: str) -> bool:
    """Return whether `frame` runs code of the top-level `package`, which may have been started with ``python -m``."""
    return any(str(frame.f_globals.get(key)).partition(".")[0] == package for key in ("__name__", "__package__"))


def line_of(frame: FrameType | None, package: str) -> Line | None:
    """Return the innermost line of `package` in the stack of `frame`, or None if there is none."""
    while frame is not None:
        if is_of(frame, package):
            return Line.of(frame)
        frame = frame.f_back
    return None


def raised_in(trace: TracebackType | None, package: str) -> Line | None:
    """Return the innermost line of `package` in a traceback, or None if there is none."""
    lines = [Line(frame.f_code.co_filename, number) for frame, number in walk_tb(trace) if is_of(frame, package)]
    return lines[-1] if lines else None
