"""A progress line for subcommands that read large checkpoints. It appears on a terminal's stderr after one second."""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

QUIET_S = 1.0
REFRESH_S = 0.25
CLEAR = "\r\x1b[2K"


@contextmanager
def read_progress(what: str, whole: int) -> Iterator[Callable[[int], None]]:
    """Show a progress line during a `with` block. Yields a function that takes the bytes read since its last call."""
    is_terminal = sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb"
    began, done, is_shown = time.monotonic(), 0, False
    due_at = began + QUIET_S

    def count(size: int) -> None:
        nonlocal done, due_at, is_shown
        done += size
        if is_terminal and (now := time.monotonic()) >= due_at:
            due_at, is_shown = now + REFRESH_S, True
            # Bytes are counted when read, before they are written and flushed, so 100 % may be shown for a while.
            text = f"{what}: {done / max(1, whole):.0%} of {sized(whole)}, {sized(done / (now - began))}/s"
            print(f"{CLEAR}\x1b[2m{text}\x1b[0m", end="", file=sys.stderr, flush=True)

    try:
        yield count
    finally:
        if is_shown:
            print(CLEAR, end="", file=sys.stderr, flush=True)


def sized(size: float) -> str:
    """Format a number of bytes in kB, MB or GB."""
    for unit, bytes_ in (("GB", 1e9), ("MB", 1e6)):
        if size >= bytes_:
            return f"{size / bytes_:,.1f} {unit}"
    return f"{size / 1e3:,.1f} kB"
