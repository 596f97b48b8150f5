"""The guardian: a helper process that kills a job's remaining processes when the agent exits for any reason.

Workers and coordinators die with the agent anyway (see :mod:`orch_runtime.agent.spawn.exec_wrapper`). The guardian is
needed for the processes that they have started.

It runs as ``python -I -S orphan_guardian.py FOLDER``, so it cannot import installed packages. Its stdin is a pipe from
the agent. The agent writes the line ``+PGID`` to register a process group, and ``-PGID`` to unregister it. The pipe
closes when the agent exits, even on SIGKILL. The guardian then kills the registered groups. A process may have left its
group, so the guardian also kills every process whose environment names the job folder FOLDER.

When the guardian receives SIGUSR1 or SIGUSR2, it writes the signal number to its stdout as one byte. The agent thus
learns that a scheduler such as Slurm has signalled all of the job's processes, and not just the agent.
"""

import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress

if __name__ == "__main__":
    sys.path.append(__file__.rsplit("/", 4)[0])  # the directory that contains orch_runtime
from orch_runtime.local import syscalls, user_signals
from orch_runtime.local.priority import ordinary_policy

MARKER = "ORCH_JOB_FOLDER"
WORKER_MARKER = "ORCH_WORKER"
PATIENCE_S = 3.0
PAUSE_S = 0.05


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    for number in user_signals.NUMBERS:
        signal.signal(number, _report_signal)
    os.sched_setscheduler(0, ordinary_policy(), os.sched_param(0))
    groups = _listen()
    until = time.monotonic() + PATIENCE_S
    clean = 0
    while clean < 2 and time.monotonic() < until:
        for group in groups:
            with suppress(OSError):
                os.killpg(group, signal.SIGKILL)
        clean = 0 if sweep(sys.argv[1]) else clean + 1
        time.sleep(PAUSE_S)


def sweep(folder: str, worker: str = "") -> int:
    """Send SIGKILL to all processes of the job in `folder`, and return how many were signalled.

    If `worker` is given, only that worker's processes are killed. The calling process is never killed.
    """
    return sum(_kill(pid, folder, worker) for pid in list(members(folder, worker)))


def members(folder: str, worker: str = "") -> Iterator[int]:
    """Yield the PIDs of the live processes of the job in `folder`, except for the calling process.

    They are recognized by their environment variables. If `worker` is given, only that worker's processes are yielded.
    """
    for name in os.listdir("/proc"):
        if name.isdigit() and int(name) != os.getpid() and _belongs(int(name), folder, worker):
            yield int(name)


def _report_signal(number: int, _: object) -> None:
    with suppress(OSError):  # the agent has exited
        os.write(sys.stdout.fileno(), bytes([number]))


def _listen() -> set[int]:
    groups: set[int] = set()
    for line in sys.stdin.buffer:
        try:
            sign = line[:1]
            group = int(line[1:])
        except ValueError:
            continue  # the agent died in the middle of a line
        if sign == b"+":
            groups.add(group)
        else:
            groups.discard(group)
    return groups


def _belongs(pid: int, folder: str, worker: str) -> bool:
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            environ = file.read().split(b"\0")
        with open(f"/proc/{pid}/stat", "rb") as file:
            state = file.read().rpartition(b")")[2].split()[0]
    except OSError, IndexError:
        return False
    wanted = {f"{MARKER}={folder}", *([f"{WORKER_MARKER}={worker}"] if worker else [])}
    return state not in b"ZX" and {os.fsencode(text) for text in wanted} <= set(environ)


def _kill(pid: int, folder: str, worker: str) -> bool:
    """Send SIGKILL to a process if it still belongs to the job or worker, and return whether the signal was sent.

    A pidfd guards against PID reuse. Where pidfds are unavailable, the PID is signaled immediately after the check.
    """
    try:
        handle = syscalls.pidfd_open(pid)
    except ProcessLookupError:
        return False
    except OSError:
        handle = None
    try:
        if not _belongs(pid, folder, worker):
            return False
        if handle is None:
            os.kill(pid, signal.SIGKILL)
        else:
            syscalls.pidfd_send_signal(handle, signal.SIGKILL)
        return True
    except OSError:
        return False
    finally:
        if handle is not None:
            os.close(handle)


if __name__ == "__main__":
    main()
