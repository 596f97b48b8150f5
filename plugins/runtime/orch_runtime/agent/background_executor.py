"""A thread for work that must not block the agent's loop: disk writes, plugin hooks and process table scans."""

import logging
import queue
import threading
from collections.abc import Callable
from typing import ParamSpec

from orch_runtime.local.priority import lower_priority

WAITING_LIMIT = 10_000  # maximum number of queued tasks; beyond it the thread must be hung, and tasks are dropped

P = ParamSpec("P")
Task = Callable[[], object]

logger = logging.getLogger(__name__)


class BackgroundExecutor:
    """A thread that runs queued tasks in order. It is a daemon thread, so a hanging task does not block the exit."""

    def __init__(self, name: str) -> None:
        self._waiting: queue.Queue[Task | None] = queue.Queue(WAITING_LIMIT)
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def do(self, task: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> None:
        """Queue a task without blocking. If the queue is full, drop the task and log a warning."""
        try:
            self._waiting.put_nowait(lambda: task(*args, **kwargs))
        except queue.Full:
            logger.warning("event=chore-lost thread=%s", self._thread.name)

    def close(self, timeout_s: float) -> None:
        """Ask the thread to exit after the queued tasks, and wait up to `timeout_s`, unless the queue is full."""
        if self._thread.ident is None:
            return
        try:
            self._waiting.put_nowait(None)
        except queue.Full:
            return
        self._thread.join(timeout_s)

    def _run(self) -> None:
        lower_priority()
        while (task := self._waiting.get()) is not None:
            try:
                task()
            except Exception:
                logger.exception("event=chore-failed thread=%s", self._thread.name)
