"""The files that a piece of the script has left open, without those that other threads use meanwhile.

A process's descriptors do not say which thread has opened them, and background threads open files at any moment:
TensorBoard's writer does so for every event. The calls of ``open`` are therefore recorded with their threads.
"""

import os
import threading
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Self

MOST_PATHS = 1000  # of each kind in a watch, which keeps the latest

_calls: set["OpenCall"] = set()  # in progress
_watches: set["OpenFileWatch"] = set()


class OpenCall:
    """A context around a call of ``open``, which reports it to the watches before its descriptor exists."""

    def __init__(self, file: object) -> None:
        self.thread = threading.get_ident()
        self.path = os.fsdecode(file) if isinstance(file, str | bytes | os.PathLike) else ""

    def __enter__(self) -> None:
        _calls.add(self)  # first, so that a watch that begins now finds the call there
        for watch in _watches.copy():
            watch.note(self)

    def __exit__(self, *_: object) -> None:
        _calls.discard(self)


class OpenFileWatch:
    """A context that notices the files which its thread leaves open."""

    def __init__(self) -> None:
        self._thread = threading.get_ident()
        self._before: set[str] = set()
        self._own: deque[str] = deque(maxlen=MOST_PATHS)
        self._of_others: deque[str] = deque(maxlen=MOST_PATHS)

    def __enter__(self) -> Self:
        _watches.add(self)
        for call in _calls.copy():  # each earlier call is among these, or has ended before the next statement
            self.note(call)
        self._before = _present()
        return self

    def __exit__(self, *_: object) -> None:
        _watches.discard(self)

    def note(self, call: OpenCall) -> None:
        (self._own if call.thread == self._thread else self._of_others).append(call.path)

    def has_left_file_open(self) -> bool:
        """Return whether a further file is open, unless only other threads have opened it during the watch."""
        new = _present() - self._before
        return bool(new and new - (_real(self._of_others) - _real(self._own)))


def _real(paths: deque[str]) -> set[str]:
    return {os.path.realpath(path) for path in paths.copy()}


def _present() -> set[str]:
    """Return the real paths of the regular files that this process has open."""
    paths = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # another thread has closed it
            if descriptor.is_file():
                paths.add(os.readlink(descriptor))
    return paths
