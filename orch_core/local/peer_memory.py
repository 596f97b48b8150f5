"""Reads the memory of another process on this host.

A socket copies everything twice, and the kernel makes packets of it in between. Linux can also copy from one process to
another directly, in a quarter of the time.

::

    window = Window.open()            # tell it to the other process
    neighbour = reach(window)         # there; None if this process's memory cannot be read from there

    seal = Seal()                     # while it is whole, what is offered under it does not change
    offer = seal.offer(buffers)       # a few bytes that say where the buffers are
    neighbour.take(offer, views)      # there: copies them. Raises OSError
    seal.break_()                     # before the buffers may change

The kernel allows this where it allows one process to debug the other: for the same user, and where Yama restricts that,
for the processes of the agent that started this one.
"""

import ctypes
import errno
import os
import secrets
import struct
from collections.abc import Sequence
from dataclasses import dataclass

_PIECE = struct.Struct("=QQ")  # address and length, as the kernel's struct iovec has them
_WORD = 8  # bytes
MOST_PIECES = 1024  # that the kernel copies at once, the seal included
MOST_BYTES = 1 << 30  # at once; the kernel stops silently shortly before 2 GiB
_PR_SET_PTRACER = 0x59616D61
_libc = ctypes.CDLL(None, use_errno=True)
_copy = getattr(_libc, "process_vm_readv", None)
if _copy is not None:
    _copy.restype = ctypes.c_ssize_t
    _copy.argtypes = (ctypes.c_int, ctypes.c_char_p, ctypes.c_ulong, ctypes.c_char_p, ctypes.c_ulong, ctypes.c_ulong)


@dataclass(frozen=True, slots=True)
class Window:
    """Where a process has written which word. Whoever can read it there can read all its memory."""

    pid: int
    address: int
    word: int

    @classmethod
    def open(cls) -> "Window":
        """Of this process."""
        _libc.prctl(_PR_SET_PTRACER, ctypes.c_ulong(os.getppid()), 0, 0, 0)  # an error without Yama, which is fine
        seal = Seal()
        _lasting.append(seal)
        return cls(os.getpid(), seal.address, seal.word)


_lasting: "list[Seal]" = []


class Seal:
    """A word in this process's memory that is read together with what was offered."""

    def __init__(self) -> None:
        self.word = secrets.randbits(63) + 1
        self._memory = ctypes.c_uint64(self.word)
        self.address = ctypes.addressof(self._memory)

    def offer(self, buffers: Sequence[memoryview]) -> bytes | None:
        """Where they are; None if that cannot be told. They must stay where they are, and as they are."""
        try:
            pieces = _pieces(buffers)
        except TypeError:
            return None  # read-only memory, such as that of bytes
        return _PIECE.pack(self.address, self.word) + pieces

    def break_(self) -> None:
        """Any thread; idempotent."""
        self._memory.value = 0


def size_of_offer(buffers: int) -> int:
    """In bytes; `buffers`: their number."""
    return (buffers + 1) * _PIECE.size


class Neighbour:
    """Another process on this host, whose memory can be read. For one thread at a time."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._word = ctypes.c_uint64()
        self._own = _PIECE.pack(ctypes.addressof(self._word), _WORD)

    def take(self, offer: bytes | bytearray, views: Sequence[memoryview]) -> int:
        """Fill the views with what was offered, one after the other. Returns its size in bytes.

        Raises OSError if the process has gone or has broken the seal: then the views hold nonsense.
        """
        address, word = _PIECE.unpack_from(offer)
        to, source, size = _pieces(views), bytes(offer[_PIECE.size :]), sum(map(len, views))
        done = 0
        while size - done > MOST_BYTES:
            end = done + MOST_BYTES
            if self._read(_cut(to, done, end), _cut(source, done, end)) != MOST_BYTES:
                raise OSError(errno.EFAULT, "what it had offered is not there any more")
            done = end
        if done:
            to, source = _cut(to, done, size), _cut(source, done, size)
        rest = self._read(to + self._own, source + _PIECE.pack(address, _WORD))
        if self._word.value != word or done + rest != size + _WORD:
            raise OSError(errno.ESTALE, "what it had offered has changed meanwhile")
        return size

    def _read(self, to: bytes, source: bytes) -> int:
        """The seal is read last."""
        assert _copy is not None
        self._word.value = 0
        size = _copy(self._pid, to, len(to) // _PIECE.size, source, len(source) // _PIECE.size, 0)
        if size < 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        return int(size)

    def shows(self, window: Window) -> bool:
        """Whether it is the process that has opened this window."""
        try:
            self._read(self._own, _PIECE.pack(window.address, _WORD))
        except OSError:
            return False
        return self._word.value == window.word


def is_forbidden() -> bool:
    """Whether processes cannot read each other's memory here, whoever they are: a container's filter may refuse the
    call, even for a process's own memory."""
    seal = Seal()
    return reach(Window(os.getpid(), seal.address, seal.word)) is None


def reach(window: Window | None) -> Neighbour | None:
    """The process behind the window, if its memory can be read from here: a process of another host cannot."""
    if window is None or _copy is None:
        return None
    neighbour = Neighbour(window.pid)
    return neighbour if neighbour.shows(window) else None


def _pieces(buffers: Sequence[memoryview]) -> bytes:
    """Empty ones have no address, and are left out."""
    return b"".join(
        _PIECE.pack(ctypes.addressof(ctypes.c_char.from_buffer(buffer)), len(buffer))
        for buffer in buffers
        if len(buffer)
    )


def _cut(pieces: bytes, begin: int, end: int) -> bytes:
    """The part of them from one byte to another, counted over all."""
    found, at = [], 0
    for address, length in _PIECE.iter_unpack(pieces):
        first, last = max(begin, at), min(end, at + length)
        if first < last:
            found.append(_PIECE.pack(address + first - at, last - first))
        at += length
    return b"".join(found)
