"""Scheduling priorities of threads, and the cores on which they run.

Next to CPU-bound training, an ordinary asyncio process can stall for seconds, so threads that make decisions or report
statuses get a higher priority.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

FIFO_PRIORITY = 10
NICE = -10
LINK_NICE = NICE + 1
CORES = "ORCH_ALL_CORES"


def ordinary_policy() -> int:
    """Return the Linux scheduling policy that the calling thread should use when it needs no real-time priority.

    This is SCHED_OTHER, unless the thread already has SCHED_BATCH or SCHED_IDLE. So a job that was started with `chrt
    --idle` keeps that policy, which an unprivileged process could not leave anyway.
    """
    policy = os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK
    return policy if policy in (os.SCHED_BATCH, os.SCHED_IDLE) else os.SCHED_OTHER


def reset_priority() -> None:
    """Reset the calling thread to ordinary scheduling priority.

    Threads that move large amounts of data call this, because they may have inherited a high priority.
    """
    with suppress(OSError):  # not permitted here: it works anyway, but other threads wait longer for a core
        os.sched_setscheduler(0, ordinary_policy(), os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, 0, max(0, os.getpriority(os.PRIO_PROCESS, 0)))


def feed_links() -> None:
    """Raise the priority of the calling network thread, so that the backward pass does not starve it of CPU time.

    The threads that report the worker's status keep a higher priority.
    """
    with suppress(OSError):  # not permitted: then a link may run empty while this thread waits for a core
        if os.getpriority(os.PRIO_PROCESS, 0) == 0:  # any other value is the user's choice
            os.setpriority(os.PRIO_PROCESS, 0, LINK_NICE)


def raise_priority(*, inherit: bool) -> str:
    """Give the calling thread real-time priority or, where that is not permitted, a better nice value.

    With `inherit`, threads and processes that it starts later get real-time priority, too. gRPC does its I/O in its own
    threads, so a process that only communicates sets `inherit` before gRPC starts. Returns a description of the new
    priority: "fifo:10", "nice:-10" or "normal".
    """
    policy = os.SCHED_FIFO | (0 if inherit else os.SCHED_RESET_ON_FORK)
    with suppress(OSError):
        os.sched_setscheduler(0, policy, os.sched_param(FIFO_PRIORITY))
        return f"fifo:{FIFO_PRIORITY}"
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, NICE)  # 0: the calling thread, and those that it starts
        return f"nice:{NICE}"
    return "normal"


def lower_priority() -> None:
    """Give an agent's helper thread a priority below the event loop's but above that of ordinary processes.

    A thread that holds the GIL also blocks the event loop. At ordinary priority it could wait for a core while it holds
    the GIL, and the loop would wait with it.
    """
    with suppress(OSError):  # not permitted: then the loop has an ordinary priority, too
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(os.sched_get_priority_min(os.SCHED_FIFO)))


@contextmanager
def sparing_a_core(processes: int) -> Iterator[dict[str, str]]:
    """Keep one CPU core free of the child processes that are started in this context.

    `processes` is the number of children. Nothing is restricted if there are more cores than children, or only one
    core.

    Yields environment variables to pass to the children. They let a child lift the restriction later, by calling
    :func:`use_all_cores`.
    """
    cores = os.sched_getaffinity(0)
    if not 1 < len(cores) <= processes:
        yield {}
        return
    _run_on(cores - {sorted(cores)[os.getpid() % len(cores)]})
    try:
        yield {CORES: " ".join(map(str, cores))}
    finally:
        _run_on(cores)


def use_all_cores() -> None:
    """Let this process run on all CPU cores, if its parent has kept it off one core with :func:`sparing_a_core`.

    Call this before starting any thread, because threads inherit the restriction.
    """
    if cores := os.environ.pop(CORES, ""):
        _run_on({*map(int, cores.split())})


def _run_on(cores: set[int]) -> None:
    with suppress(OSError):  # some sandboxes forbid it
        os.sched_setaffinity(0, cores)
