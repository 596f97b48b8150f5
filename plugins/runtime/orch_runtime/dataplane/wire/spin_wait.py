"""Busy waiting for peers on the same host, for waits that are too short to be worth sleeping.

A step waits two or more times for members that are less than a millisecond behind. A core that goes idle for that long
resumes late and with cold caches, especially in a virtual machine, and the sender pays for waking it. So a member that
has a core to itself polls instead, as MPI does.

Other programs may need that core. So each poll yields the CPU first, and after a spin times out, the following waits
sleep immediately, with exponential backoff.
"""

import functools
import os
import time
from collections.abc import Callable, Sequence

import torch

from orch_core import cgroups

SPIN_NS = 2_000_000
MOST_SKIPPED = 64  # waits


class Spinning:
    """A bounded busy wait with backoff, for use by one thread."""

    def __init__(self, clock_ns: Callable[[], int] = time.perf_counter_ns) -> None:
        self._clock_ns = clock_ns
        self._penalty = 0  # how many waits skip spinning after the next timeout
        self._skipped = 0

    def until[T](self, look: Callable[[], Sequence[T]]) -> Sequence[T]:
        """Call `look` repeatedly for up to `SPIN_NS` nanoseconds, and return its first non-empty result.

        Return an empty sequence on a timeout, or at once while backing off after earlier timeouts. The caller must then
        use a blocking wait.
        """
        if self._skipped:
            self._skipped -= 1
            return ()
        end = self._clock_ns() + SPIN_NS
        while self._clock_ns() < end:
            if found := look():
                self._penalty //= 2
                return found
            os.sched_yield()
        self._skipped, self._penalty = self._penalty, min(2 * self._penalty + 1, MOST_SKIPPED)
        return ()


def has_cores_for(members: int) -> bool:
    """Return whether this host has one core for every compute thread of its workers.

    `members` is the number of workers. Each is assumed to use as many torch threads as this process.
    """
    return members * torch.get_num_threads() <= _cores()


_cores = functools.cache(cgroups.cpus)
