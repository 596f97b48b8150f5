"""File system helpers that tolerate missing features, as on SMB shares and many FUSE file systems."""

import errno
import os
from pathlib import Path

CANNOT = {errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EBADF, errno.EISDIR, errno.ENOTTY}
FORBIDDEN = {errno.EACCES, errno.EPERM}


def flush_folder(folder: Path) -> None:
    """Fsync a directory, so that the names of new or renamed files in it survive a power failure.

    Does nothing if the file system or the permissions do not allow that. Raises OSError for other errors.
    """
    try:
        handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        if error.errno in FORBIDDEN:
            return  # the directory may be writable without being readable
        raise
    try:
        os.fsync(handle)
    except OSError as error:
        if error.errno not in CANNOT | FORBIDDEN:
            raise
    finally:
        os.close(handle)


def free_bytes(folder: Path) -> int | None:
    """Return the free space of the file system that contains `folder`, or None if it reports no size.

    Raises OSError if the file system cannot be queried.
    """
    system = os.statvfs(folder)
    return system.f_bavail * system.f_frsize if system.f_blocks else None
