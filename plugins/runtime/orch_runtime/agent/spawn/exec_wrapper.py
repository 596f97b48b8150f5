"""A wrapper program that makes a child of the agent die with the agent, and then executes the real program.

Usage: ``python -I -S exec_wrapper.py PARENT POLICY NICE PROGRAM [ARGS...]``. It uses only the standard
library. It is a separate program, not a function that runs between fork and exec, because the agent has threads, and
only system calls are safe after such a process forks. ``PR_SET_PDEATHSIG`` survives the exec; a parent that died before
it was set is detected by its PID. The wrapper also drops the agent's real-time priority: the program gets the
scheduling policy (sched(7)) and nice value with which the agent was started. It ignores SIGUSR1 and SIGUSR2
unless it installs a handler, because a scheduler may send them to every process.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1


def main() -> None:
    parent, policy, nice = map(int, sys.argv[1:4])
    program = sys.argv[4:]
    ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)
    os.sched_setscheduler(0, policy, os.sched_param(0))
    os.setpriority(os.PRIO_PROCESS, 0, nice)
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    os.execv(program[0], program)


if __name__ == "__main__":
    main()
