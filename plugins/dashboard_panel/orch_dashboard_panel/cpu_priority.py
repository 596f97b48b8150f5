"""The dashboard's CPU priority relative to training: very low while nobody has the page open, higher otherwise.

Linux gives every session an equal share of a busy core, regardless of the nice values of its processes, unless the
session has its own nice value (sched(7), "The autogroup feature"). The dashboard is a session, and so is each worker.
On kernels without autogroups, the process's nice value applies.
"""

import asyncio
import math
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from starlette.types import ASGIApp, Receive, Scope, Send

UNWATCHED, WATCHED = 15, 5  # nice values: a thirtieth of a core that a worker keeps busy, and a quarter
PATIENCE_S = 10.0  # how long the higher priority lasts after a user's request
LOOK_S = 1.0
PROGRAM_PATHS: Final = ("/v1/", "/healthz", "/metrics")  # paths that programs request, not users


def own_session() -> Path | None:
    """Return the file that sets this session's nice value, or None if this process is not the session leader.

    In that case the session belongs to a shell or a test, and must be left alone.
    """
    return Path("/proc/self/autogroup") if os.getsid(0) == os.getpid() else None


class CpuPriority:
    """A controller of the session's nice value, which it sets by whether anyone is viewing the dashboard.

    The session keeps its normal priority until the first call of `settle`.
    """

    def __init__(self, autogroup: Path | None, clock: Callable[[], float] = time.monotonic) -> None:
        """Control the nice value in the file `autogroup`, or do nothing if that is None."""
        self._autogroup, self._clock = autogroup, clock
        self._requested_at = -math.inf
        self._niceness = 0

    async def run(self, viewers: Callable[[], int]) -> None:
        """Update the priority every second until cancelled. `viewers` returns the number of connected viewers."""
        while True:
            self.settle(viewers())
            await asyncio.sleep(LOOK_S)

    def settle(self, viewers: int) -> None:
        is_watched = viewers > 0 or self._clock() - self._requested_at < PATIENCE_S
        niceness = WATCHED if is_watched else UNWATCHED
        if niceness == self._niceness or self._autogroup is None:
            return
        try:
            self._autogroup.write_text(str(niceness))
        except OSError:  # no autogroup support, or the kernel's rate limit
            return
        self._niceness = niceness

    def hurry(self) -> None:
        """Raise the priority for PATIENCE_S seconds, because a user is waiting for a response or for this process to
        exit.
        """
        self._requested_at = self._clock()
        self.settle(0)

    def noticing(self, app: ASGIApp) -> ASGIApp:
        """Wrap `app` so that requests raise the CPU priority, except OTLP exports, health checks and metric scrapes."""

        async def noticed(scope: Scope, receive: Receive, send: Send) -> None:
            if not scope.get("path", "").startswith(PROGRAM_PATHS):
                self.hurry()
            await app(scope, receive, send)

        return noticed
