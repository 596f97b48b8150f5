"""A background thread that waits for GPU work and collective calls, so that they never block the network I/O.

This lets a view end at any moment. If a call hangs, the worker continues without it, and does not reuse the memory to
which the call may still write.
"""

import contextlib
import itertools
import queue
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, NoReturn

import torch

from orch_runtime.dataplane.tensors.side_stream import SideStream
from orch_runtime.dataplane.wire.callback_queue import CallbackQueue


def nothing() -> None:
    """Do nothing, as the placeholder for an unused callback of a :class:`Job`."""


class Job(NamedTuple):
    """A blocking device operation to run in a background thread, with the callback to run when it is done."""

    act: Callable[[], object]  # runs in the wait thread's side stream
    then: Callable[[], object]  # runs in the I/O thread when the device has finished
    after: Any = None  # an event of another stream to wait for first
    collective: bool = False  # it calls a collective, so it also waits for the other members
    call: Callable[[], object] = nothing  # runs before `act`, and has all calls of the collective


class Running(NamedTuple):
    """A description of the device operation that a background thread is running. It keeps no tensors alive."""

    number: int  # unique in this process
    after: Any
    collective: bool


_numbers = itertools.count()
_running: dict[WaitThread, Running] = {}


def running() -> Running | None:
    """Return the device operation for which a background thread of the current view is waiting, or None."""
    return next((job for thread, job in _running.copy().items() if not thread._closed), None)


class WaitThread:
    """The thread that runs one view's blocking device jobs, in the order in which they are submitted."""

    def __init__(self, device: torch.device, callbacks: CallbackQueue) -> None:
        self._device = device
        self._callbacks = callbacks
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()
        self._closed = False

    def start(self) -> None:
        threading.Thread(target=self._run, name="orch-courier", daemon=True).start()

    def give(self, job: Job) -> None:
        """Queue the device operation `job`, and keep the network I/O loop running until it is done.

        Call this only from the thread that runs that loop.
        """
        self._callbacks.expect()
        self.put(job)

    def put(self, job: Job) -> None:
        """Queue the device operation `job`. Any thread may call this.

        The network I/O loop must already have been told to wait for the operation. :meth:`give` does both things.
        """
        self._jobs.put(job)
        if self._closed:
            self.close()

    def close(self) -> None:
        """Stop the thread and drop the queued jobs, whose memory the next view needs.

        Any thread may call this, and it does not block.
        """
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
        except Exception as error:  # noqa: BLE001 - it is raised again in the I/O thread
            error.__context__ = error.__traceback__ = None  # they would keep the round alive
            self._callbacks.post(partial(_raise, [error]))

    def _do(self, job: Job | None, stream: SideStream) -> bool:
        if job is None or self._closed:
            return False
        _running[self] = Running(next(_numbers), job.after, job.collective)
        try:
            stream.after(job.after)
            self._work(job, stream)
        finally:
            del _running[self]
        self._done(job)
        return True

    def _work(self, job: Job, stream: SideStream) -> None:
        job.call()
        job.act()
        stream.finish()

    def _done(self, job: Job) -> None:
        self._callbacks.post(job.then, answers=True)


def _raise(errors: list[Exception]) -> NoReturn:
    raise errors.pop()  # so that no frame of its traceback refers to it
