"""A variant of ``os.fork`` in which the new process becomes a child of the caller's parent.

It uses the raw `clone` system call, so it must run Python's fork hooks itself. Its user is
`orch_runtime.worker.fork_server.server`, which starts workers on behalf of the agent.
"""

import ctypes
import os
import platform
import signal

_PR_GET_TID_ADDRESS = 40
_CLONE_PARENT = 0x00008000
_CLONE_CHILD_CLEARTID = 0x00200000
_CLONE_CHILD_SETTID = 0x01000000
#: System call numbers of clone, get_robust_list and set_robust_list, and whether clone takes its TLS argument before
#: the address of the thread id.
_CALLS = {"x86_64": (56, 274, 273, False), "aarch64": (220, 100, 99, True)}

_libc = ctypes.PyDLL(None, use_errno=True)  # PyDLL keeps the GIL: there is only this one thread
_libc.syscall.restype = ctypes.c_long


def can_clone() -> bool:
    """Return whether :func:`clone` supports this machine's architecture."""
    return platform.machine() in _CALLS


def clone() -> int:
    """Fork like ``os.fork()``, but make the new process a child of this process's parent. Raises OSError."""
    number, get_robust, set_robust, area_first = _CALLS[platform.machine()]
    thread_id = ctypes.c_void_p()
    robust = ctypes.c_void_p()
    size = ctypes.c_size_t()
    if _libc.prctl(_PR_GET_TID_ADDRESS, ctypes.byref(thread_id), 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "the address of the thread's id is unknown")
    _libc.syscall(ctypes.c_long(get_robust), ctypes.c_long(0), ctypes.byref(robust), ctypes.byref(size))
    flags = ctypes.c_ulong(_CLONE_PARENT | _CLONE_CHILD_SETTID | _CLONE_CHILD_CLEARTID | signal.SIGCHLD)
    none = ctypes.c_void_p()
    tail = (none, thread_id) if area_first else (thread_id, none)
    ctypes.pythonapi.PyOS_BeforeFork()
    pid = int(_libc.syscall(ctypes.c_long(number), flags, none, none, *tail))
    error = ctypes.get_errno()
    if pid == 0:
        ctypes.pythonapi.PyOS_AfterFork_Child()
        if robust.value:
            _libc.syscall(ctypes.c_long(set_robust), robust, size)
        return 0
    ctypes.pythonapi.PyOS_AfterFork_Parent()
    if pid < 0:
        raise OSError(error, os.strerror(error))
    return pid
