"""Durable and atomic file operations that tolerate missing features, as on SMB shares and many FUSE file systems."""

import errno
import os
import secrets
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO

UNSUPPORTED_ERRNOS = {
    errno.EINVAL,
    errno.ENOTSUP,
    errno.EOPNOTSUPP,
    errno.ENOSYS,
    errno.EBADF,
    errno.EISDIR,
    errno.ENOTTY,
}
PERMISSION_ERRNOS = {errno.EACCES, errno.EPERM}


def flush_folder(folder: Path) -> None:
    """Fsync a directory, so that the names of new or renamed files in it survive a power failure.

    The call does nothing if the file system or the permissions do not allow syncing a directory.

    Args:
        folder: The directory to sync.

    Raises:
        OSError: If syncing fails for any other reason.
    """
    try:
        handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        if error.errno in PERMISSION_ERRNOS:
            return  # the directory may be writable without being readable
        raise
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in UNSUPPORTED_ERRNOS | PERMISSION_ERRNOS:
            raise
    finally:
        os.close(handle)


def exists(path: Path) -> bool:
    """Return whether `path` exists. Unlike `Path.exists`, this does not take a failing disk for a missing file.

    Args:
        path: The file or folder to look for.

    Raises:
        OSError: If the file system cannot tell.
    """
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def free_bytes(folder: Path) -> int | None:
    """Return the free space of the file system that contains `folder`.

    Args:
        folder: An existing directory.

    Returns:
        The number of bytes available to unprivileged users, or None if the file system reports no size.

    Raises:
        OSError: If the file system cannot be queried.
    """
    system = os.statvfs(folder)
    return system.f_bavail * system.f_frsize if system.f_blocks else None


def is_full(error: OSError) -> bool:
    """Return whether a write has failed because the disk is full or a quota is used up.

    Args:
        error: The exception that the write raised.
    """
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def copy_permissions(old: Path, new: Path) -> None:
    """Give a file that is about to replace another the same readers: its group, mode and access control list.

    Nothing happens if the old file does not exist, or the file system has no permissions.

    Args:
        old: The file that will be replaced.
        new: The file that will take its place.
    """
    with suppress(OSError):  # only members may give a file to a group
        os.chown(new, -1, old.stat().st_gid)
    with suppress(OSError):
        shutil.copystat(old, new)
        os.utime(new)


def write_atomically(
    path: Path,
    content: bytes | Callable[[IO[bytes]], object],
    *,
    mode: int | None = None,
    temporary: Path | None = None,
) -> None:
    """Replace the file at `path` atomically and durably: after a power failure it has its old or its new contents.

    A path that is not a regular file, such as /dev/stdout, is written in place.

    Args:
        path: The file to write.
        content: The bytes to write, or a function that writes them to the open file.
        mode: The permissions of the new file, before the umask. By default, it gets those of the file that it replaces.
        temporary: The temporary file, in the same folder. By default each call uses a name that is unique even among
            hosts that share the folder, and the file stays behind if the process is killed. A fixed path is overwritten
            by the next writer, but allows only one writer at a time.

    Raises:
        OSError: If the file cannot be written. Exceptions from `content` propagate, too.
    """
    if path.exists() and not path.is_file():
        with open(path, "wb") as file:
            _write(file, content)
        return
    temporary = temporary or path.with_name(f".{path.name}.{secrets.token_hex(8)}.tmp")
    inherits = mode is None and path.exists()
    if mode is None:
        mode = 0o600 if inherits else 0o666
    try:
        handle = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)
        with open(handle, "wb") as file:
            _write(file, content)
            file.flush()
            os.fsync(file.fileno())
        if inherits:
            copy_permissions(path, temporary)
        os.replace(temporary, path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    flush_folder(path.parent)


def _write(file: IO[bytes], content: bytes | Callable[[IO[bytes]], object]) -> None:
    if callable(content):
        content(file)
    else:
        file.write(content)
