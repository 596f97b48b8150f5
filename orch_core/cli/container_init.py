"""What the command does where it is the first process of a container.

Process 1 becomes the parent of every process there whose own parent has ended, and such an orphan stays a zombie until
process 1 has waited for it. The kernel also ignores each signal to process 1 for which it has no handler. So process 1
does nothing but wait and pass signals on, and the command runs in a child. It is what ``docker run --init`` adds.
"""

import os
import signal
import sys

PASSED_ON = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
_HEARD = (signal.SIGCHLD, *PASSED_ON)
_FROM_KERNEL = 0x80  # si_code, see sigaction(2)


def make_way() -> None:
    """Returns in a new process, which goes on as the command. This one ends with its exit code."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _HEARD)
    child = os.fork()
    if child == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return
    while True:
        heard = signal.sigwaitinfo(_HEARD)
        if heard.si_signo == signal.SIGCHLD:
            _reap(child)
        elif heard.si_code != _FROM_KERNEL:  # else it is from the terminal, which has sent it to the child, too
            os.kill(child, heard.si_signo)


def _reap(child: int) -> None:
    """All that have ended; with `child` this process ends, too."""
    while (ended := os.waitpid(-1, os.WNOHANG)) != (0, 0):
        pid, status = ended
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            sys.exit(code if code >= 0 else 128 - code)
