"""The files that the script keeps open for writing, whose buffers would die with the process."""

import fcntl
import gc
import io
import os
import stat
import weakref
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any

BUFFERED = frozenset({io.BufferedWriter, io.BufferedRandom})
FILES_KEPT = 64


def open_for_writing() -> dict[int, str]:
    """Return the paths of the regular files that this process has open for writing, by descriptor."""
    found = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # another thread has closed it
            if stat.S_ISREG(os.fstat(descriptor).st_mode) and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE:
                found[descriptor] = os.readlink(f"/proc/self/fd/{descriptor}")
    return found


class OpenWriters:
    """The script's file objects that stay open between steps."""

    def __init__(self) -> None:
        self._files: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._sizes: dict[str, int] = {}
        self._opened: dict[str, int] = {}  # paths that may have an unknown object, with their size at the opening

    def __bool__(self) -> bool:
        return bool(self._opened or self._sizes)

    def note_open(self, path: str, size: int) -> None:
        self._opened[path] = size

    def find(self) -> set[str]:
        """Find the objects of the newly opened files that are still open, and return their paths."""
        opened, self._opened = self._opened, {}
        if not opened:
            return set()
        wanted = {number: path for number, path in open_for_writing().items() if path in opened}
        if wanted and len(self._files) < FILES_KEPT:  # the search of all objects is slow, and rarely needed
            for one in [one for one in gc.get_objects() if type(one) in BUFFERED or type(one) is io.TextIOWrapper]:
                with suppress(OSError, ValueError):
                    if type(getattr(one, "buffer", one)) in BUFFERED and one.fileno() in wanted:
                        path = self._files[one] = wanted[one.fileno()]
                        self._sizes[path] = opened[path]
        return {*wanted.values()}

    def flush(self) -> list[str]:
        """Flush the files, and return those whose size has changed since the last call."""
        before, self._sizes = self._sizes, {}
        for file, path in [*self._files.items()]:
            if _is_closed(file):
                del self._files[file]
                continue
            with suppress(OSError, ValueError):
                file.flush()
                self._sizes[path] = os.fstat(file.fileno()).st_size
        return [path for path, size in self._sizes.items() if size != before.get(path, size)]

    @property
    def sizes(self) -> dict[str, int]:
        """The sizes of the open files at the last flush."""
        return dict(self._sizes)

    @contextmanager
    def rewritten(self, paths: Collection[str]) -> Iterator[set[str]]:
        """Let the block rewrite `paths`, and yield those that are open. The script then continues at their ends."""
        self.find()
        self.flush()
        before = {number: (path, os.fstat(number)) for number, path in open_for_writing().items() if path in paths}
        yield {path for path, _ in before.values()}
        for number, (path, status) in before.items():
            if not os.path.samestat(status, now := os.stat(path)):
                replacement = os.open(path, fcntl.fcntl(number, fcntl.F_GETFL))
                os.dup2(replacement, number, inheritable=os.get_inheritable(number))
                os.close(replacement)
            elif now.st_size == status.st_size:
                continue
            os.lseek(number, 0, os.SEEK_END)
            for file in [file for file, own in self._files.items() if own == path]:
                file.seek(0, os.SEEK_END)
        self.flush()


def _is_closed(file: io.IOBase) -> bool:
    try:
        return file.closed
    except ValueError:  # it has been detached from its buffer
        return True
