"""Memory that an agent shares with one of its workers. What the worker has written there survives its death."""

import fcntl
import mmap
import os
from typing import Self

from orch_core.local import syscalls

_F_ADD_SEALS, _F_SEAL_SHRINK = 1033, 2  # some builds of Python have no names for them
_SHARED_MEMORY = "/dev/shm"


class Shared:
    """The agent's end, filled with zeros. The memory is freed when both processes have closed it."""

    def __init__(self, name: str, size: int) -> None:
        """`size`: in bytes. Raises OSError."""
        self._file = memory_file(name)
        try:
            os.ftruncate(self._file, size)
            try:
                fcntl.fcntl(self._file, _F_ADD_SEALS, _F_SEAL_SHRINK)  # a smaller file would crash the other end
            except OSError:  # it is in /dev/shm
                os.posix_fallocate(self._file, 0, size)  # if that is full, this is an error and not a crash later
            self.memory = mmap.mmap(self._file, size)
        except OSError:
            os.close(self._file)
            raise

    @property
    def path(self) -> str:
        """The path at which a child of this process can open it."""
        return f"/proc/{os.getpid()}/fd/{self._file}"

    def close(self) -> None:
        """Idempotent."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1
            self.memory.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def memory_file(name: str) -> int:
    """A descriptor of an empty file in memory, which is freed when nobody has it open. `name`: for people.

    Where the kernel gives none, it is a file without a name in /dev/shm. Raises OSError.
    """
    try:
        return syscalls.memfd_create(name)
    except OSError:
        return os.open(_SHARED_MEMORY, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)


def attach(path: str, size: int) -> mmap.mmap:
    """The worker's end. Raises OSError."""
    file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        return mmap.mmap(file, size)
    finally:
        os.close(file)
