"""A thread for work that the agent's loop must not wait for: disks, plugins, a search of the process table."""

import logging
import queue
import threading
from collections.abc import Callable
from typing import ParamSpec

from orch_core.local.priority import lower_priority

WAITING_LIMIT = 10_000  # chores; if there are more the thread hangs, and new ones are dropped

P = ParamSpec("P")
Chore = Callable[[], object]

logger = logging.getLogger(__name__)


class BackgroundExecutor:
    """Does chores one after the other, in order. The thread is a daemon: a chore that hangs does not block the exit."""

    def __init__(self, name: str) -> None:
        self._waiting: queue.Queue[Chore | None] = queue.Queue(WAITING_LIMIT)
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def do(self, chore: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> None:
        """Queue a chore. Never blocks."""
        try:
            self._waiting.put_nowait(lambda: chore(*args, **kwargs))
        except queue.Full:
            logger.warning("event=chore-lost thread=%s", self._thread.name)

    def close(self, timeout_s: float) -> None:
        """Wait for the chores that are queued. Idempotent."""
        if self._thread.ident is None:
            return
        try:
            self._waiting.put_nowait(None)
        except queue.Full:
            return
        self._thread.join(timeout_s)

    def _run(self) -> None:
        lower_priority()
        while (chore := self._waiting.get()) is not None:
            try:
                chore()
            except Exception:
                logger.exception("event=chore-failed thread=%s", self._thread.name)
