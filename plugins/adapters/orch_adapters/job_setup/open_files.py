"""The files that a piece of the script has left open, without those that other threads use meanwhile.

A process's descriptors do not say which thread has opened them, and background threads open files at any moment:
TensorBoard's writer does so for every event. Their calls of ``open`` are therefore recorded.
"""

import os
import threading
from collections import deque
from contextlib import suppress
from pathlib import Path

_of_other_threads: deque[str] = deque(maxlen=1000)  # the latest paths


def note_opening(file: object) -> None:
    """Record a call of ``open``. This must precede the call, so that no descriptor exists without its record."""
    if threading.get_ident() != threading.main_thread().ident and isinstance(file, str | bytes | os.PathLike):
        _of_other_threads.append(os.fsdecode(file))


def present() -> set[str]:
    """Return the real paths of the regular files that this process has open."""
    paths = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # another thread has closed it
            if descriptor.is_file():
                paths.add(os.readlink(descriptor))
    return paths


def has_opened_more(before: set[str]) -> bool:
    """Return whether the main thread has left a file open since `present` returned `before`."""
    new = present() - before
    return bool(new and new.difference(map(os.path.realpath, _of_other_threads.copy())))
