"""A progress line for subcommands that read large checkpoints. It appears on a terminal's stderr after one second."""

import os
import sys
import time
from types import TracebackType
from typing import Self

QUIET_S = 1.0
REFRESH_S = 0.25
CLEAR = "\r\x1b[2K"


class ReadProgress:
    """A context manager that shows a progress line. Call it with the number of bytes read since the previous call."""

    def __init__(self, what: str, whole: int) -> None:
        self._what, self._whole = what, whole
        self._done = 0
        self._began = time.monotonic()
        self._shown_at = self._began + QUIET_S - REFRESH_S
        self._is_shown = False
        self._is_terminal = sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb"

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._is_shown:
            self._write(CLEAR)

    def __call__(self, size: int) -> None:
        self._done += size
        now = time.monotonic()
        if self._is_terminal and now - self._shown_at >= REFRESH_S:
            self._shown_at, self._is_shown = now, True
            speed = self._done / (now - self._began)
            # Bytes are counted when read, before they are written and flushed, so 100 % may be shown for a while.
            share = self._done / max(1, self._whole)
            self._write(f"{CLEAR}\x1b[2m{self._what}: {share:.0%} of {sized(self._whole)}, {sized(speed)}/s\x1b[0m")

    def _write(self, text: str) -> None:
        print(text, end="", file=sys.stderr, flush=True)


def sized(size: float) -> str:
    """Format a number of bytes in kB, MB or GB."""
    for unit, bytes_ in (("GB", 1e9), ("MB", 1e6)):
        if size >= bytes_:
            return f"{size / bytes_:,.1f} {unit}"
    return f"{size / 1e3:,.1f} kB"
