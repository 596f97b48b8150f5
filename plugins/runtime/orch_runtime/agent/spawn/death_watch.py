"""Early detection that a signal is killing a worker, before its memory is freed.

A worker holds a lock that the kernel releases early in the worker's exit (:mod:`orch_runtime.local.lifeline`). The
agent has one idle thread per worker that waits for this lock. It can thus report the death, and the surviving workers
can get a new view, before the dying worker's sockets are even closed. `benchmarks/kill_detection.py` measures the time
saved.

The replacement worker starts only after the old process is reaped, because memory and devices are in use until then.
"""

import asyncio
import logging
import threading
from collections.abc import Callable
from contextlib import suppress

from orch_runtime.agent.spawn.process import Child
from orch_runtime.local.lifeline import Lifeline, killed_by

STARTUP_POLL_S = 0.1  # how often to check whether a new worker holds its lifeline; it imports torch first
WAIT_S = 1.0  # how often the waiting thread checks whether it was closed
JOIN_S = 2.0
STAT_SIZE = 1024
BUSY_S = 0.9  # without a pulse, which advances at least twice a second

logger = logging.getLogger(__name__)

Dies = Callable[[Child, int], None]


class DeathWatch:
    """A thread that notices that a signal is killing a child process, without waiting for the exit to complete.

    The callback `dies` is then called once on the event loop, with the child and the signal number. Create and start
    this object on the event loop's thread.
    """

    def __init__(self, child: Child, lifeline: Lifeline, dies: Dies) -> None:
        self._child = child
        self._lifeline = lifeline
        self._dies = dies
        self._pulse: int | None = 0
        self._pulse_at = 0.0
        self._over = threading.Event()
        self._loop = asyncio.get_running_loop()
        self._thread = threading.Thread(target=self._run, name=f"orch-watch-{child.name}", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def is_busy(self, now: float) -> bool:
        """Return whether the child has had a pulse, and that stands still. Call this once per heartbeat interval."""
        if (pulse := self._lifeline.pulse) != self._pulse:
            self._pulse = pulse
            self._pulse_at = now
        return bool(pulse) and now - self._pulse_at >= BUSY_S

    def close(self) -> None:
        """Stop the thread that watches the child process. Calling this again does no harm.

        Call this only after the child has exited or been killed. Until then, the thread is blocked on a lock that the
        child holds.
        """
        self._over.set()
        self._thread.join(JOIN_S)

    def _run(self) -> None:
        with self._lifeline, suppress(OSError, RuntimeError):  # the child has been reaped, or the loop has ended
            with open(f"/proc/{self._child.pid}/stat", "rb", buffering=0) as stat:
                if self._await() and (number := killed_by(stat.read(STAT_SIZE))) is not None:
                    self._loop.call_soon_threadsafe(self._notify, number)

    def _await(self) -> bool:
        """Wait until the worker begins to exit, and return True. Return False if :meth:`close` is called first.

        The exit is detected through a shared mutex that the worker holds. The kernel releases it early in the exit,
        before the process is gone.
        """
        while not self._lifeline.held:
            if self._over.wait(STARTUP_POLL_S):
                return False
        while not self._lifeline.wait(WAIT_S):
            if self._over.is_set():
                return False
        return True

    def _notify(self, number: int) -> None:
        if self._child.alive:
            logger.info("event=worker-dies worker=%s signal=%d", self._child.name, number)
            self._dies(self._child, number)
