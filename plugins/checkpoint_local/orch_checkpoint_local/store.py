"""A checkpoint store that writes each object to a temporary file, flushes it, and renames it atomically.

A power failure at any moment leaves an object complete or absent: the file is flushed before the rename, and the folder
after it. A killed writer's temporary file has a hidden name and is never listed. It is deleted when the next folder is
created: a writer holds a lock on its file, which the kernel releases when the writer dies. On file systems without
locks, a temporary file counts as abandoned if it has not changed for a day. Some network file systems have locks that
other hosts do not see, so another host's file must also have been unchanged for ten minutes.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import re
import secrets
import socket
import time
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

from orch_checkpoint_local.pod_storage import PodLimits, PodStorage
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError
from orch_core.filesystem import flush_folder, free_bytes

TRIES = 100  # attempts to create a file while other processes remove its empty folder
UNTOUCHED_S = 24 * 3600.0
FOREIGN_UNTOUCHED_S = 600.0
_WRITER = re.compile(r"\.host-([0-9a-f]{8})\.tmp$")
_TEMPORARY = re.compile(r"\..+\.[0-9a-f]{16}\.host-[0-9a-f]{8}\.tmp")
_CHECKPOINT = re.compile(r"[0-9a-f]{11}-step-\d{9,}-\d+")  # any other empty folder may be the user's
_KEY = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._=@+-]*(/[A-Za-z0-9_][A-Za-z0-9._=@+-]*)*")

LACKING = {errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL}
AT_FDCWD = -100
RENAME_NOREPLACE = 1


class LocalStore(CheckpointStore):
    """A checkpoint store that keeps each object as a file, with its key as the relative path.

    Args:
        root: The folder for the files. It is created when the first object is written.
        limits: The storage limits of the Kubernetes pod in which this process runs, if any.
    """

    def __init__(self, root: Path, limits: PodLimits | None = None) -> None:
        self._root = root.expanduser().absolute()
        self._pod = None if limits is None else PodStorage(self._root, limits)

    def put(self, key: str, data: bytes | Iterator[bytes]) -> None:
        target = self._path(key)
        with self._written(target, data) as temporary:
            os.replace(temporary, target)

    def put_if_absent(self, key: str, data: bytes) -> bool:
        target = self._path(key)
        with self._written(target, data) as temporary:
            try:
                _rename_no_replace(temporary, target)
            except FileExistsError:
                return False
        return True

    def get(self, key: str, start: int = 0, stop: int | None = None) -> bytes:
        try:
            with self._path(key).open("rb") as file:
                file.seek(start)
                return file.read() if stop is None else file.read(max(0, stop - start))
        except (FileNotFoundError, IsADirectoryError) as error:
            raise KeyError(key) from error

    def list(self, prefix: str) -> Iterator[str]:
        found = []
        below = self._root / Path(prefix).parent if "/" in prefix else self._root
        for folder, _, names in os.walk(below, onerror=_unless_gone):
            inside = Path(folder).relative_to(self._root)
            found += [(inside / name).as_posix() for name in names if not name.startswith(".")]
        yield from sorted(key for key in found if key.startswith(prefix))

    def delete(self, key: str) -> None:
        target = self._path(key)
        target.unlink(missing_ok=True)
        self._remove_empty(target.parent)

    def free(self) -> int | None:
        on_disk = free_bytes(next(path for path in (self._root, *self._root.parents) if path.exists()))
        in_pod = None if self._pod is None else self._pod.free()
        return min((size for size in (on_disk, in_pod) if size is not None), default=None)

    def warnings(self) -> Sequence[str]:
        limit = None if self._pod is None else self._pod.limit()
        if limit is None:
            return ()
        return (
            f"Kubernetes evicts a pod that stores more than {limit / 2**20:,.0f} MiB, including its checkpoints, so "
            "orch writes only those that fit. If two do not fit, give --checkpoint a volume or a bucket, or raise "
            "--on-opt ephemeral-storage=SIZE or the emptyDir's sizeLimit",
        )

    def _path(self, key: str) -> Path:
        if not _KEY.fullmatch(key):
            raise ConfigurationError(f"{key!r} is not a valid key: use letters, digits and ._=@+- between slashes")
        return self._root / key

    @contextlib.contextmanager
    def _written(self, target: Path, data: bytes | Iterator[bytes]) -> Iterator[Path]:
        """Write `data` durably to a temporary file next to `target`, and yield its path.

        After the block, the folder is flushed and the temporary name is removed.
        """
        is_new = not target.parent.exists()
        temporary, file = self._create_temporary(target)
        try:
            with file:
                if is_new:
                    self._tidy(besides=target.parent)
                for piece in (data,) if isinstance(data, bytes) else data:
                    file.write(piece)
                file.flush()
                os.fsync(file.fileno())
                yield temporary
            flush_folder(target.parent)
        finally:
            temporary.unlink(missing_ok=True)

    def _create_temporary(self, target: Path) -> tuple[Path, BinaryIO]:
        """Create and lock a temporary file next to `target`, so that no other writer deletes it as abandoned."""
        for tries_left in reversed(range(TRIES)):
            temporary = target.with_name(f".{target.name}.{secrets.token_hex(8)}.host-{_host()}.tmp")
            try:
                self._make(target.parent)
                file = temporary.open("xb")
            except FileNotFoundError, FileExistsError:  # mkdir raises the latter if the folder vanishes
                if not tries_left:
                    raise
                continue
            with contextlib.suppress(OSError):  # there may be no locks
                fcntl.flock(file.fileno(), fcntl.LOCK_EX)
            if temporary.exists():
                return temporary, file
            file.close()
        raise OSError(f"what is written to {target.parent} is removed all the time")

    def _make(self, folder: Path) -> None:
        """Create `folder` and its parents, and flush each new entry so that it survives a power failure."""
        missing = [path for path in (folder, *folder.parents) if not path.exists()]
        folder.mkdir(parents=True, exist_ok=True)
        for path in missing:
            flush_folder(path.parent)

    def _remove_empty(self, folder: Path) -> None:
        """Remove `folder` and its parents below the root, as long as they are empty."""
        for path in (folder, *folder.parents):
            if path == self._root:
                return
            try:
                path.rmdir()
            except OSError:
                return  # not empty, or gone

    def _tidy(self, besides: Path) -> None:
        """Delete the temporary files of killed writers, and folders that held nothing else, except in `besides`.

        Other hosts may be writing there, and some network file systems do not show their locks. A checkpoint's empty
        folder is deleted too: a process was killed before it created the first file, or after it deleted the last.
        """
        for name, _, files in os.walk(self._root, topdown=False):
            folder = Path(name)
            if folder == besides:
                continue
            if not files and folder.parent == self._root and _CHECKPOINT.fullmatch(folder.name):
                self._remove_empty(folder)
            for file in filter(_TEMPORARY.fullmatch, files):
                _delete_if_abandoned(folder / file)
                self._remove_empty(folder)


def _rename_no_replace(temporary: Path, target: Path) -> None:
    """Atomically give the file `temporary` the name `target`, unless `target` exists. `temporary` may remain.

    A hard link does that in one step. exFAT, some SMB shares and many FUSE file systems have no hard links, but some of
    them support a rename that does not replace its target.

    Raises:
        FileExistsError: `target` already exists.
        ConfigurationError: The file system has neither hard links nor exclusive renames.
        OSError: The operation failed for another reason.
    """
    try:
        os.link(temporary, target)
    except OSError as error:
        if error.errno not in LACKING:
            raise
        _renameat2(temporary, target)


def _renameat2(temporary: Path, target: Path) -> None:
    """Rename a file with `RENAME_NOREPLACE`: see https://man7.org/linux/man-pages/man2/rename.2.html."""
    rename = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)  # C libraries other than glibc lack it
    if rename is not None:
        if rename(AT_FDCWD, os.fsencode(temporary), AT_FDCWD, os.fsencode(target), RENAME_NOREPLACE) == 0:
            return
        if (code := ctypes.get_errno()) not in LACKING:
            raise OSError(code, os.strerror(code), str(target))
    raise ConfigurationError(
        f"the file system of {target.parent} has neither hard links nor exclusive renames, by which several hosts find "
        f"out whether they share it: write checkpoints to another folder, or to a bucket by its URL"
    )


def _unless_gone(error: OSError) -> None:
    """Raise an `os.walk` error unless the folder has vanished, so that an unreadable folder does not look empty."""
    if not isinstance(error, FileNotFoundError):
        raise error


def _host() -> str:
    return f"{zlib.crc32(socket.gethostname().encode()):08x}"


def _delete_if_abandoned(path: Path) -> None:
    is_foreign = (writer := _WRITER.search(path.name)) is not None and writer[1] != _host()
    with contextlib.suppress(OSError), path.open("r+b") as file:
        if is_foreign and time.time() - os.fstat(file.fileno()).st_mtime < FOREIGN_UNTOUCHED_S:
            return
        if _is_abandoned(file.fileno()):
            path.unlink()


def _is_abandoned(file: int) -> bool:
    """Return whether the writer of an open temporary file is dead. Takes the file's lock if it is free."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:  # there are no locks
        return time.time() - os.fstat(file).st_mtime > UNTOUCHED_S
    return True
