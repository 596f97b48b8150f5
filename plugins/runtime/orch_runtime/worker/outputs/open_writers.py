"""Tracking and flushing of the script's open output files, whose buffered data would be lost if the process died."""

import fcntl
import gc
import io
import os
import stat
import time
import weakref
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

BUFFERED = frozenset({io.BufferedWriter, io.BufferedRandom})
FILES_KEPT = 64
FREE_SEARCHES = 4
SEARCH_SHARE = 0.01  # later searches of all objects get at most this share of the time


def open_for_writing() -> dict[int, str]:
    """Return the paths of the regular files that this process has open for writing, by descriptor."""
    paths = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # another thread has closed it
            if stat.S_ISREG(os.fstat(descriptor).st_mode) and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE:
                paths[descriptor] = os.readlink(f"/proc/self/fd/{descriptor}")
    return paths


class OpenWriters:
    """The script's files that stay open between steps, and the objects that buffer them."""

    def __init__(self) -> None:
        self._files: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._sizes: dict[str, int] = {}
        self._unbuffered: dict[int, tuple[str, os.stat_result]] = {}  # the descriptors without a known object
        self._opened: dict[str, int] = {}  # paths that may have an unknown object, with their size at the opening
        self._offsets: dict[str, int] = {}  # of this process's descriptors at the last flush
        self.shared: set[str] = set()  # the open files to which something else has written since the last flush
        self._searches = 0
        self._next_search_at = 0.0

    def __bool__(self) -> bool:
        return bool(self._opened or self._sizes)

    def note_open(self, path: str, size: int) -> None:
        self._opened[path] = size

    def find(self) -> None:
        """Find the Python file objects of the files that the script has opened for writing since the last call.

        The objects are needed to flush the files later. Files that the script has already closed are ignored.
        """
        opened, self._opened = self._opened, {}
        if not opened or len(self._files) + len(self._unbuffered) >= FILES_KEPT:
            return
        wanted = {number: path for number, path in open_for_writing().items() if path in opened}
        self._sizes |= {path: opened[path] for path in wanted.values()}
        if wanted and (self._searches < FREE_SEARCHES or time.monotonic() >= self._next_search_at):
            self._find_objects(wanted)
        for number, path in wanted.items():
            if path not in self.buffered:  # as with `numpy.memmap`, or after `gc.freeze()`
                with suppress(OSError):
                    self._unbuffered[number] = path, os.fstat(number)

    def _find_objects(self, wanted: Mapping[int, str]) -> None:
        began = time.monotonic()
        for obj in [file for file in gc.get_objects() if type(file) in BUFFERED or type(file) is io.TextIOWrapper]:
            with suppress(OSError, ValueError):
                if type(getattr(obj, "buffer", obj)) in BUFFERED and obj.fileno() in wanted:
                    self._files[obj] = wanted[obj.fileno()]
        self._searches += 1
        self._next_search_at = began + (time.monotonic() - began) / SEARCH_SHARE

    def flush(self) -> list[str]:
        """Flush the script's open files, and return the paths of those that it has changed since the last call."""
        before, self._sizes = self._sizes, {}
        offsets_before, self._offsets = self._offsets, {}
        for file, path in [*self._files.items()]:
            if _is_closed(file):
                del self._files[file]
                continue
            with suppress(OSError, ValueError):
                file.flush()
                self._sizes[path] = os.fstat(file.fileno()).st_size
                self._offsets[path] = max(self._offsets.get(path, 0), os.lseek(file.fileno(), 0, os.SEEK_CUR))
        touched = self._check_unbuffered()
        sizes = self._sizes | {path: size_of(path) for path in before.keys() - self._sizes.keys()}
        changed = [path for path, size in sizes.items() if size != before.get(path, size) or path in touched]
        # Only this process's own writes move its offset.
        self.shared = {path for path in changed if self._offsets.get(path, sizes[path]) != sizes[path]}
        of_others = {path for path in self.shared if self._offsets[path] == offsets_before.get(path)}
        return [path for path in changed if path not in of_others]

    def _check_unbuffered(self) -> set[str]:
        """Check the script's open files that cannot be flushed because no Python file object was found for them.

        Stores their current sizes, and returns the paths of those that were modified since the last check.
        """
        earlier = self._unbuffered
        self._unbuffered = {}
        touched = set()
        for number, (path, before) in earlier.items():
            with suppress(OSError):  # closed
                if os.path.samestat(before, now := os.fstat(number)):
                    self._unbuffered[number] = (path, now)
                    self._sizes[path] = now.st_size
                    touched.update([path] if now.st_mtime_ns != before.st_mtime_ns else [])
        return touched

    @property
    def buffered(self) -> set[str]:
        """The paths of the open files whose Python file objects are known, and can therefore be flushed."""
        return {*self._files.values()}

    @property
    def sizes(self) -> dict[str, int]:
        """The sizes of the open files at the last flush."""
        return dict(self._sizes)

    def flags_of(self, path: str) -> int:
        """Return the flags, such as `os.O_APPEND`, with which the script has opened a file that is in `buffered`."""
        return fcntl.fcntl(self._objects_of(path)[0], fcntl.F_GETFL)

    def redirect(self, path: str, other: os.PathLike[str]) -> list[Any]:
        """Send whatever the script writes to its open file `path` to the file `other`, and return its file objects."""
        files = self._objects_of(path)
        with open(other, "a+b") as target:
            for file in files:
                file.flush()
                os.dup2(target.fileno(), file.fileno(), inheritable=False)
                del self._files[file]
        self._sizes.pop(path, None)
        return files

    def _objects_of(self, path: str) -> list[Any]:
        return [file for file, file_path in self._files.items() if file_path == path]

    @contextmanager
    def rewritten(self, paths: Collection[str], logs: Collection[str] = ()) -> Iterator[set[str]]:
        """Let the caller rewrite the files at `paths` in a `with` block, even if the script has them open.

        Yields the set of those paths that are open. After the block, the script's file descriptors are moved to the
        ends of the rewritten files, so that it can continue to write. Those of `logs` move even if the block has
        changed nothing, because another worker may have rewritten them just before.
        """
        self.find()
        self.flush()
        before = {number: (path, os.fstat(number)) for number, path in open_for_writing().items() if path in paths}
        yield {path for path, _ in before.values()}
        for number, (path, status) in before.items():
            with suppress(FileNotFoundError):  # another worker's set-up has deleted it, and will put it back
                self._continue_at_end(number, path, status, is_log=path in logs)
        self.flush()

    def _continue_at_end(self, descriptor: int, path: str, before: os.stat_result, *, is_log: bool) -> None:
        if not os.path.samestat(before, now := os.stat(path)):
            replacement = os.open(path, fcntl.fcntl(descriptor, fcntl.F_GETFL))
            os.dup2(replacement, descriptor, inheritable=os.get_inheritable(descriptor))
            os.close(replacement)
        elif now.st_size == before.st_size and not is_log:
            return
        os.lseek(descriptor, 0, os.SEEK_END)
        for file in self._objects_of(path):
            file.seek(0, os.SEEK_END)


def size_of(path: str) -> int:
    """Return the size of a file, or 0 if there is none."""
    try:
        return os.path.getsize(path)
    except OSError:
        return 0


def _is_closed(file: io.IOBase) -> bool:
    try:
        return file.closed
    except ValueError:  # it has been detached from its buffer
        return True
