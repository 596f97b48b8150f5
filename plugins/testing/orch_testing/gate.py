"""A gate at which a test's training script waits, so that its job cannot end before the test has injected its faults.

The script calls :meth:`Gate.wait` in every step, and the test opens the gate by creating the file that GATE names::

    gate = Gate.from_environment(steps=100)
    for x, y in loader:
        gate.wait(run.step)

The last step waits for as long as the gate is closed. The script cannot simply stop earlier, because a join, a
checkpoint and `orch stop` each need a few more steps. So the steps from CRAWL_AT on are kept for them: each call waits
for up to a second. Before that, a call waits for PAUSE seconds, which leaves the cores to processes that are starting.
"""

import math
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

POLL_S = 0.05


@dataclass(frozen=True, slots=True)
class Gate:
    """The pace of a script's steps until its test releases it.

    Attributes:
        steps: The number of steps that the script trains.
        is_open: Returns whether the test has released the script. Without it, the script only pauses.
        pause_s: The wait in the steps before `crawl_at`.
        crawl_at: The first step that waits for `crawl_s`.
        crawl_s: The wait from then on, except in the last step.
    """

    steps: int
    is_open: Callable[[], bool] | None = None
    pause_s: float = 0.0
    crawl_at: float = math.inf
    crawl_s: float = 1.0

    @classmethod
    def from_environment(cls, steps: int) -> Self:
        """Return the gate that the variables GATE, PAUSE and CRAWL_AT describe."""
        path = os.environ.get("GATE")
        is_open = (lambda: os.path.exists(path)) if path else None
        return cls(steps, is_open, float(os.environ.get("PAUSE", "0")), float(os.environ.get("CRAWL_AT", "inf")))

    def wait(self, step: int) -> None:
        """Wait until the gate is open, or until step number `step`, counted from 0, may continue without that."""
        if self.is_open is None:
            time.sleep(self.pause_s)
            return
        limit_s = math.inf if step >= self.steps - 1 else self.crawl_s if step >= self.crawl_at else self.pause_s
        deadline = time.monotonic() + limit_s
        while not self.is_open() and (left_s := deadline - time.monotonic()) > 0:
            time.sleep(min(left_s, POLL_S))
