"""Waits for a neighbour without sleeping, if that takes a moment only.

A step waits twice or more for members that are less than a millisecond behind. A core that has gone idle for that comes
back late and with cold caches, above all in a virtual machine, and the sender pays for waking it. So a member that has
a core to itself keeps asking instead, as MPI does.

Nobody says whether other programs want that core. So each turn lets them go first, and after a wait that was too long
the next ones sleep at once: the more of them, the more often that happens.
"""

import functools
import os
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

import torch

from orch_core.local import cgroups

SPIN_NS = 2_000_000
MOST_SKIPPED = 64  # waits

T = TypeVar("T")


class Spinning:
    """For the waits of one thread."""

    def __init__(self, clock_ns: Callable[[], int] = time.perf_counter_ns) -> None:
        self._clock_ns = clock_ns
        self._penalty = 0  # waits that sleep at once after the next one that is too long
        self._skipped = 0

    def until(self, look: Callable[[], Sequence[T]]) -> Sequence[T]:
        """What `look` finds within a moment. Nothing: the caller has to sleep."""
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
    """Whether so many workers like this one can compute at the same time here."""
    return members * torch.get_num_threads() <= _cores()


_cores = functools.cache(cgroups.cpus)
