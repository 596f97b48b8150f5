"""Direct reads from the memory of another process on this host, with process_vm_readv(2).

A socket copies all data twice and splits it into packets in between. A direct copy takes a quarter of the time.

::

    window = Window.open()            # owner: send this to the reader
    neighbour = reach(window)         # reader: None if the owner's memory cannot be read
    seal = Seal()                     # owner: offered buffers do not change while the seal is intact
    offer = seal.offer(buffers)       # owner: a few bytes that locate the buffers
    neighbour.take(offer, views)      # reader: copy the buffers. Raises OSError
    seal.break_()                     # owner: before the buffers may change

The kernel allows this wherever it allows one process to debug the other: for the same user and, where Yama restricts
debugging, for the processes of the agent that started the owner.
"""

import ctypes
import errno
import os
import secrets
import struct
from collections.abc import Sequence
from dataclasses import dataclass

from orch_runtime.local.syscalls import checked

_PIECE = struct.Struct("=QQ")  # address and length, as the kernel's struct iovec has them
_WORD = 8  # bytes
MOST_PIECES = 1024  # the most buffers that the kernel copies in one call, including the seal
MOST_BYTES = 1 << 30  # per call; the kernel silently stops shortly before 2 GiB
_PR_SET_PTRACER = 0x59616D61
_libc = ctypes.CDLL(None, use_errno=True)
_copy = getattr(_libc, "process_vm_readv", None)
if _copy is not None:
    _copy.restype = ctypes.c_ssize_t
    _copy.argtypes = (ctypes.c_int, ctypes.c_char_p, ctypes.c_ulong, ctypes.c_char_p, ctypes.c_ulong, ctypes.c_ulong)


@dataclass(frozen=True, slots=True)
class Window:
    """The location and value of a random word in a process's memory, with which a peer tests whether it has access.

    A peer that can read the word can read all memory of the process.
    """

    pid: int
    address: int
    word: int

    @classmethod
    def open(cls) -> Window:
        """Let sibling processes read this process's memory, and return a `Window` with which they can test that.

        All descendants of this process's parent get the permission.
        """
        _libc.prctl(_PR_SET_PTRACER, ctypes.c_ulong(os.getppid()), 0, 0, 0)  # an error without Yama, which is fine
        seal = Seal()
        _lasting.append(seal)
        return cls(os.getpid(), seal.address, seal.word)


_lasting: list[Seal] = []


class Seal:
    """A marker that tells another process whether the buffers that it has copied from this one were still valid.

    The marker is a random number in this process's memory, which is set to zero before the buffers change. The other
    process reads it after the buffers, and compares it with the expected number.
    """

    def __init__(self) -> None:
        self.word = secrets.randbits(63) + 1
        self._memory = ctypes.c_uint64(self.word)
        self.address = ctypes.addressof(self._memory)

    def offer(self, buffers: Sequence[memoryview]) -> bytes | None:
        """Return a message with the addresses of `buffers` for a peer to read, or None if one of them is read-only.

        The buffers must neither move nor change until :meth:`break_` is called.
        """
        try:
            pieces = _pieces(buffers)
        except TypeError:
            return None  # read-only memory, such as that of bytes
        return _PIECE.pack(self.address, self.word) + pieces

    def break_(self) -> None:
        """Withdraw the offered buffers, so that peers' reads of them fail from now on. Thread-safe and idempotent."""
        self._memory.value = 0


def size_of_offer(buffers: int) -> int:
    """Return the size in bytes of a message that tells another process where to read buffers in this one's memory.

    `buffers` is the number of non-empty buffers. :meth:`Seal.offer` creates such messages.
    """
    return (buffers + 1) * _PIECE.size


class Neighbour:
    """Another process on this host whose memory can be read. Only one thread at a time may use it."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._word = ctypes.c_uint64()
        self._own = _PIECE.pack(ctypes.addressof(self._word), _WORD)

    def take(self, offer: bytes | bytearray, views: Sequence[memoryview]) -> int:
        """Copy the other process's buffers that `offer` lists into `views`, in order, and return the number of bytes.

        Raises OSError if the process is gone or has withdrawn the buffers. The contents of `views` are then undefined.
        """
        address, word = _PIECE.unpack_from(offer)
        to = _pieces(views)
        source = bytes(offer[_PIECE.size :])
        size = sum(map(len, views))
        done = 0
        while size - done > MOST_BYTES:
            end = done + MOST_BYTES
            if self._read(_slice(to, done, end), _slice(source, done, end)) != MOST_BYTES:
                raise OSError(errno.EFAULT, "what it had offered is not there any more")
            done = end
        if done:
            to = _slice(to, done, size)
            source = _slice(source, done, size)
        rest = self._read(to + self._own, source + _PIECE.pack(address, _WORD))
        if self._word.value != word or done + rest != size + _WORD:
            raise OSError(errno.ESTALE, "what it had offered has changed meanwhile")
        return size

    def _read(self, to: bytes, source: bytes) -> int:
        """Copy memory from the other process with process_vm_readv, and return the number of bytes copied.

        `source` and `to` are packed arrays of `struct iovec`, for the other process and for this one. The ranges are
        copied in order. Callers rely on that to read the data first, and then a marker that shows it is still valid.
        """
        assert _copy is not None
        self._word.value = 0
        return checked(_copy(self._pid, to, len(to) // _PIECE.size, source, len(source) // _PIECE.size, 0))

    def shows(self, window: Window) -> bool:
        """Return whether the other process's memory is readable, and contains the test word that `window` describes."""
        try:
            self._read(self._own, _PIECE.pack(window.address, _WORD))
        except OSError:
            return False
        return self._word.value == window.word


def is_forbidden() -> bool:
    """Return whether process_vm_readv is unavailable even for a process's own memory, as in some containers."""
    seal = Seal()
    return reach(Window(os.getpid(), seal.address, seal.word)) is None


def reach(window: Window | None) -> Neighbour | None:
    """Return a reader for the memory of the process that `window` describes.

    Returns None if that memory is not accessible, for example because the process is on another host.
    """
    if window is None or _copy is None:
        return None
    neighbour = Neighbour(window.pid)
    return neighbour if neighbour.shows(window) else None


def _pieces(buffers: Sequence[memoryview]) -> bytes:
    """Return the addresses and lengths of `buffers`, as the bytes of a C array of `struct iovec`.

    Empty buffers are left out, because they have no address.
    """
    return b"".join(
        _PIECE.pack(ctypes.addressof(ctypes.c_char.from_buffer(buffer)), len(buffer))
        for buffer in buffers
        if len(buffer)
    )


def _slice(pieces: bytes, begin: int, end: int) -> bytes:
    """Return the memory ranges that hold bytes `begin` to `end` of data that is spread over several buffers.

    `pieces` lists those buffers. Both it and the result are packed arrays of `struct iovec` (address and length).
    """
    iovecs = []
    at = 0
    for address, length in _PIECE.iter_unpack(pieces):
        first = max(begin, at)
        last = min(end, at + length)
        if first < last:
            iovecs.append(_PIECE.pack(address + first - at, last - first))
        at += length
    return b"".join(iovecs)
