"""A way to make a test's subprocesses die with the test, even if it is killed.

An orphaned job could train for hours.
"""

import ctypes
import signal

_PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None, use_errno=True)


def end_with_parent() -> None:
    """Make the calling process receive SIGKILL when its parent thread ends. Use this as a ``preexec_fn``.

    The setting survives exec, and needs only one libc call between fork and exec. It follows the *thread* that started
    the process, so that thread should be the one that waits for it.
    """
    _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
