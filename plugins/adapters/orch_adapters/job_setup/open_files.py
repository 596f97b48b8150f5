"""The files that a piece of the script has left open, without those that other threads use meanwhile.

A process's descriptors do not say which thread has opened them, and background threads open files at any moment:
TensorBoard's writer does so for every event. The calls of ``open`` are therefore recorded with their threads. A new
descriptor from any other source, such as a C library, counts as the watching thread's.
"""

import io
import os
import stat
import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

WRAPS_FILE_CALLS = True  # the pinning of files skips the frames of this module when it looks for the caller
MOST_PATHS = 1000

_calls: dict[object, tuple[int, object]] = {}  # the thread and the file of each call in progress
_watches: set["OpenFileWatch"] = set()


def open_watched(plain: Callable[..., Any], file: Any, *args: Any, **options: Any) -> Any:
    """Call `plain`, the function ``open``. The watches learn of the call before its descriptor exists."""
    key, thread = object(), threading.get_ident()
    _calls[key] = thread, file  # first, so that a watch that begins now finds the call there
    try:
        for watch in _watches.copy():
            watch.note_call(thread, file)
        opened = plain(file, *args, **options)
    finally:
        del _calls[key]
    for watch in _watches.copy():
        watch.note_result(thread, opened)
    return opened


class OpenFileWatch:
    """A context that notices the regular files which its thread leaves open."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()
        self._before: set[str] = set()
        self._own: weakref.WeakSet[io.IOBase] = weakref.WeakSet()
        self._of_others: deque[str] = deque(maxlen=MOST_PATHS)  # the latest paths

    def __enter__(self) -> Self:
        _watches.add(self)
        for thread, file in _calls.copy().values():  # each earlier call is among these, or has ended
            self.note_call(thread, file)
        self._before = _open_paths()
        return self

    def __exit__(self, *_: object) -> None:
        _watches.discard(self)

    def note_call(self, thread: int, file: object) -> None:
        if thread != self._thread and isinstance(file, str | bytes | os.PathLike):
            self._of_others.append(os.fsdecode(file))

    def note_result(self, thread: int, opened: object) -> None:
        if thread == self._thread and isinstance(opened, io.IOBase):
            self._own.add(opened)

    def has_left_file_open(self) -> bool:
        if any(map(_is_open_and_regular, self._own)):
            return True
        new = _open_paths() - self._before
        return bool(new and new.difference(map(os.path.realpath, self._of_others.copy())))


def _is_open_and_regular(file: io.IOBase) -> bool:
    try:
        return stat.S_ISREG(os.fstat(file.fileno()).st_mode)
    except (OSError, ValueError):
        return False


def _open_paths() -> set[str]:
    """Return the real paths of the regular files that this process has open."""
    paths = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # another thread has closed it
            if descriptor.is_file():
                paths.add(os.readlink(descriptor))
    return paths
