"""The thread that waits for a device or a collective, so that the one that drives the links never does.

So a view can end at any moment: what hangs is left behind, with the memory that it writes to.
"""

import contextlib
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, NoReturn

import torch

from orch_core.dataplane.tensors.side_stream import SideStream
from orch_core.dataplane.wire.callback_queue import CallbackQueue


class Job(NamedTuple):
    act: Callable[[], object]  # in the courier's side stream
    then: Callable[[], object]  # in the thread that drives the links, when the device is through
    after: Any = None  # a moment of another stream


class WaitThread:
    """One per view. It does its jobs in the order in which it gets them."""

    def __init__(self, device: torch.device, callbacks: CallbackQueue) -> None:
        self._device, self._callbacks = device, callbacks
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._closed = False

    def start(self) -> None:
        threading.Thread(target=self._run, name="orch-courier", daemon=True).start()

    def give(self, job: Job) -> None:
        self._callbacks.expect()
        self._jobs.put(job)
        if self._closed:
            self.close()

    def close(self) -> None:
        """Any thread; returns at once. Jobs that wait let go of their memory, which the next view needs."""
        self._closed = True
        with contextlib.suppress(queue.Empty):
            while True:
                self._jobs.get_nowait()
        self._jobs.put(None)

    def _run(self) -> None:
        try:
            stream = SideStream(self._device)
            while self._do(self._jobs.get(), stream):
                pass
        except Exception as error:  # noqa: BLE001 - it is raised again where the links are driven
            error.__context__ = error.__traceback__ = None  # they hold the round
            self._callbacks.post(partial(_raise, [error]))

    def _do(self, job: Job | None, stream: SideStream) -> bool:
        if job is None or self._closed:
            return False
        stream.after(job.after)
        job.act()
        stream.finish()
        self._callbacks.post(job.then, answers=True)
        return True


def _raise(errors: list[Exception]) -> NoReturn:
    raise errors.pop()  # so that no frame of its traceback refers to it
