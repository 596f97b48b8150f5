"""A pool of processes that prefetch the samples of a map-style data set.

Unlike with a DataLoader, what must be loaded next can change at any time: after a view change this worker may have
other shards, which then come first. So each process gets one task at a time.
"""

import select
import socket
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from orch_runtime.worker.data import loader_process
from orch_runtime.worker.data.loader_process import ENDS_WITHIN_S, Failed, Process
from orch_runtime.worker.data.samples import Key, Samples, ShardSamples
from orch_runtime.worker.internals.worker_info import WorkerInfo, swap_worker_info


class LoaderPool:
    """A pool of loader processes, started on first use. Only the script thread may use it."""

    def __init__(self, samples: Samples, size: int) -> None:
        self.size = size
        self._samples = samples
        self._children: list[_Child] = []
        self._ready: dict[Key, Any] = {}
        self._queue: deque[ShardSamples] = deque()

    def expect(self, tasks: Sequence[ShardSamples]) -> None:
        """Prefetch `tasks` in order, and discard all other queued tasks and results."""
        wanted = [task.key for task in tasks]
        if wanted:  # a worker without shards, such as a joiner, needs no processes
            self._start()
        keys = set(wanted)
        self._ready = {key: data for key, data in self._ready.items() if key in keys}
        under_way = {child.key for child in self._children if child.key is not None}
        self._queue = deque(task for task in tasks if task.key not in self._ready and task.key not in under_way)
        for child in self._children:
            child.wanted = child.key in keys
        self._pump(0)

    def take(self, task: ShardSamples) -> Any:
        """Wait for a shard's samples and return them. Raises the data set's exception, or LoaderDied."""
        self._start()
        key = task.key
        if key not in self._ready and all(child.key != key for child in self._children):
            self._queue = deque([task, *(other for other in self._queue if other.key != key)])
        for child in self._children:
            child.wanted = child.wanted or child.key == key
        while key not in self._ready:
            self._pump(None)
        data = self._ready.pop(key)
        self._pump(0)
        if isinstance(data, Failed):
            data.reraise()
        return data

    def close(self) -> None:
        children, self._children = self._children, []
        for child in children:
            child.process.sock.close()
        deadline = time.monotonic() + ENDS_WITHIN_S
        for child in children:
            child.process.reap(deadline)
        self._ready.clear()
        self._queue.clear()

    def _start(self) -> None:
        for number in range(len(self._children), self.size):
            self._children.append(_Child(loader_process.start(number, partial(_serve, self._samples, number))))

    def _pump(self, timeout: float | None) -> None:
        """Assign tasks to idle processes and collect finished results.

        With `timeout` None, wait for the first result if any process is busy.
        """
        self._assign()
        busy = {child.process.sock.fileno(): child for child in self._children if child.key is not None}
        if not busy:
            return
        poll = select.poll()
        for fd in busy:
            poll.register(fd, select.POLLIN)
        for fd, _ in poll.poll(timeout):
            child = busy[fd]
            key, answer = child.key, child.process.receive()
            if key is not None and child.wanted:
                self._ready[key] = answer
            child.key = None
        self._assign()

    def _assign(self) -> None:
        for child in self._children:
            if child.key is None and self._queue:
                task = self._queue.popleft()
                child.key, child.wanted = task.key, True
                child.process.doing = f"loaded shard {task.shard} of batch {task.batch} in epoch {task.epoch}"
                child.process.send(task)


@dataclass(slots=True)
class _Child:
    process: Process
    key: Key | None = None  # of the task in progress
    wanted: bool = False


def _serve(samples: Samples, number: int, sock: socket.socket) -> None:
    info = WorkerInfo(id=number, num_workers=samples.num_workers, seed=samples.seed + number, dataset=samples.dataset)
    swap_worker_info(info)
    if samples.begin_process is not None:
        samples.begin_process(number)
    for task in loader_process.requests(sock):
        try:
            answer = samples.load(task)
        except Exception as error:  # noqa: BLE001 - it is raised again in the parent
            answer = Failed.of(error, number)
        loader_process.reply(sock, answer, number)
