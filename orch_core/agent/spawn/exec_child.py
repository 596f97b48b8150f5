"""The first program that a child of the agent runs: makes it die with the agent, then executes the actual program.

``python -I -S launch.py PARENT POLICY NICE PROGRAM [ARGS...]``, the standard library only. It is a program of its own
and not a function between fork and exec, because the agent has threads: after a fork of such a process only system
calls are safe. ``PR_SET_PDEATHSIG`` survives the exec; a parent that died before it was set is noticed by its pid. The
agent's real-time priority ends here, too: the program gets the policy (sched(7)) and the nice value with which the
agent was started.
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
    os.execv(program[0], program)


if __name__ == "__main__":
    main()
