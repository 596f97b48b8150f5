"""Fast detection of a worker's death, through a lock that the kernel releases as soon as the worker begins to die.

A killed process closes its sockets, and its pidfd becomes readable, only after its memory has been freed, which takes
170 ms for 2 GiB. But before it frees the memory, the kernel releases a dying thread's *robust* locks (futex(2),
set_robust_list(2)) and wakes their waiters. So the worker's main thread locks a robust mutex in memory that it shares
with its agent, and an agent thread waits on the mutex and wakes after 0.2 ms. Waiting costs nothing, whereas polling
/proc every 2 ms takes 3 % of a core for four workers.

The mutex is also released if only the main thread ends, or if the process calls exec. So the agent then reads
/proc/PID/stat. It treats the worker as killed only if the main thread has the flag PF_EXITING and is exiting because of
a signal. There is no such signal after pthread_exit, when other threads may live on. Nor is there one after an ordinary
exit, which the agent detects soon enough through the pidfd.

The same memory carries the worker's *pulse*, a counter that its control thread advances. If the pulse stands still in a
process that is not suspended, the worker is busy, usually in a call that holds the GIL.
"""

import ctypes
import errno
import mmap
import os
import signal
import time
from typing import Self

from orch_runtime.local import proc
from orch_runtime.local.shared_memory import SharedMemory, attach

VARIABLE = "ORCH_LIFELINE"  # names the file that holds a worker's mutex
_SIZE = mmap.PAGESIZE
_HELD = 512  # offset of a byte well after the mutex: 1 once the worker has locked it
_PULSE = 513  # offset of the pulse, a byte
_PROCESS_SHARED = 1
_ROBUST = 1
_STOPS = (signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)  # these stop, and never kill

_libc = ctypes.CDLL(None, use_errno=True)


class _Time(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


class Lifeline:
    """The agent's side of a shared mutex that one worker holds while it is alive. Only one thread may :meth:`wait`."""

    def __init__(self) -> None:
        """Create the mutex in new shared memory. Raises OSError."""
        self._shared = SharedMemory("orch-lifeline", _SIZE)
        self._memory = self._shared.memory
        self.path = self._shared.path  # the worker passes it to `hold`
        _make(self._memory)

    @property
    def held(self) -> bool:
        """Whether the worker has locked the mutex. It stays true after the worker's death."""
        return self._memory[_HELD] == 1

    @property
    def pulse(self) -> int | None:
        """The counter that the worker advances with :func:`beat`, or None once the lifeline is closed."""
        try:
            return self._memory[_PULSE]
        except ValueError:  # the waiting thread closes it
            return None

    def wait(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for the mutex to be released, and return whether it was.

        After a result of True, the lifeline cannot be used again.
        """
        until = time.time() + timeout_s
        due = _Time(int(until), int(until % 1 * 1e9))
        mutex = _mutex(self._memory)
        try:
            code = _libc.pthread_mutex_timedlock(ctypes.byref(mutex), ctypes.byref(due))
            if code in (0, errno.EOWNERDEAD):
                _libc.pthread_mutex_unlock(ctypes.byref(mutex))
            return bool(code != errno.ETIMEDOUT)
        finally:
            del mutex

    def close(self) -> None:
        """Release the shared memory. May be called more than once."""
        self._shared.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def hold(path: str) -> None:
    """Lock the shared mutex at `path` until this process dies. The agent detects the death by the mutex's release.

    Call from the main thread. Raises OSError.
    """
    memory = attach(path, _SIZE)
    _check(_libc.pthread_mutex_lock(ctypes.byref(_mutex(memory))))
    memory[_HELD] = 1
    _kept.append(memory)


def beat() -> None:
    """Advance this process's pulse. Without a lifeline, do nothing."""
    for memory in _kept:
        memory[_PULSE] = memory[_PULSE] % 255 + 1


_kept: list[mmap.mmap] = []


def killed_by(stat: bytes) -> int | None:
    """Return the number of the signal from which a process is dying. `stat` is the content of its /proc/PID/stat.

    Return None if the process is not exiting, or if `stat` shows no fatal signal.
    """
    fields = proc.fields(stat)
    if len(fields) <= proc.EXIT_STATUS or not int(fields[proc.FLAGS]) & proc.EXITING:
        return None
    number = int(fields[proc.EXIT_STATUS]) & 0x7F
    return None if number == 0 or number in _STOPS else number


def _make(memory: mmap.mmap) -> None:
    attributes = ctypes.create_string_buffer(64)  # room for the C library's own type
    _check(_libc.pthread_mutexattr_init(attributes))
    _check(_libc.pthread_mutexattr_setpshared(attributes, _PROCESS_SHARED))
    _check(_libc.pthread_mutexattr_setrobust(attributes, _ROBUST))
    _check(_libc.pthread_mutex_init(ctypes.byref(_mutex(memory)), attributes))


def _mutex(memory: mmap.mmap) -> ctypes.Array[ctypes.c_char]:
    return (ctypes.c_char * 64).from_buffer(memory)


def _check(code: int) -> None:
    if code:
        raise OSError(code, os.strerror(code))
