"""A minimal init process, for when `orch` runs as PID 1 of a container.

PID 1 adopts every orphaned process, and an orphan that exits stays a zombie until PID 1 reaps it. The kernel also drops
any signal to PID 1 for which it has no handler. PID 1 therefore only reaps children and forwards signals, and the
command runs in a child. ``docker run --init`` does the same.
"""

import os
import signal
import sys

FORWARDED = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
_AWAITED = (signal.SIGCHLD, *FORWARDED)
_FROM_KERNEL = 0x80  # si_code, see sigaction(2)


def fork_under_init() -> None:
    """Fork, and return only in the child, which continues as the command.

    The parent reaps orphans, forwards signals to the child, and exits with the child's exit code.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
    child = os.fork()
    if child == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return
    while True:
        received = signal.sigwaitinfo(_AWAITED)
        if received.si_signo == signal.SIGCHLD:
            _reap(child)
        elif received.si_code != _FROM_KERNEL:  # the terminal's signals already reach the child
            os.kill(child, received.si_signo)


def _reap(child: int) -> None:
    """Reap all children that have exited. If `child` is among them, exit with its exit code."""
    while (ended := os.waitpid(-1, os.WNOHANG)) != (0, 0):
        pid, status = ended
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            sys.exit(code if code >= 0 else 128 - code)
