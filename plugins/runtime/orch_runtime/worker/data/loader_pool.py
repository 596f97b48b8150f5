"""A pool of processes that prefetch the samples of a map-style data set.

A DataLoader knows in advance what it must load, but this pool does not. When a worker joins or fails, this worker may
be assigned different shards, and needs those first. So each process is given only one shard to load at a time.
"""

import select
import socket
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any

from orch_runtime.worker.data import loader_process
from orch_runtime.worker.data.loader_process import Failed, Process
from orch_runtime.worker.data.samples import NO_SHARD, Key, Samples, ShardSamples
from orch_runtime.worker.internals.worker_info import WorkerInfo, swap_worker_info

_DISCARDED = ShardSamples(-1, -1, NO_SHARD, ()).key  # stands for a task in progress whose result nobody needs


class LoaderPool:
    """A pool of child processes that prefetch samples. The processes start when they are first needed.

    Only the thread that runs the user's script may use the pool.
    """

    def __init__(self, samples: Samples) -> None:
        self._samples = samples
        self.seed = samples.seed  # of the processes that start next, for `get_worker_info`
        self._processes: dict[Process, Key | None] = {}  # with the key of the task in progress
        self._wanted: set[Key] = set()
        self._ready: dict[Key, Any] = {}
        self._queue: deque[ShardSamples] = deque()

    def expect(self, tasks: Sequence[ShardSamples]) -> None:
        """Have the loader processes prefetch the shards in `tasks`, in that order.

        Any other shards that are queued or already loaded are discarded.
        """
        self._wanted = {task.key for task in tasks}
        if tasks:  # a worker without shards, such as a joiner, needs no processes
            self._start()
        self._ready = {key: data for key, data in self._ready.items() if key in self._wanted}
        self._queue = deque(task for task in tasks if not self._is_begun(task.key))
        self._pump(0)

    def take(self, task: ShardSamples) -> Any:
        """Wait for a shard's samples and return them. Raises the data set's exception, or LoaderDied."""
        self._start()
        key = task.key
        if not self._is_begun(key):
            self._queue = deque([task, *(other for other in self._queue if other.key != key)])
        self._wanted.add(key)
        while key not in self._ready:
            self._pump(None)
        data = self._ready.pop(key)
        self._pump(0)
        if isinstance(data, Failed):
            data.reraise()
        return data

    def discard(self) -> None:
        """Drop all prefetched shards, because in the next loop their keys may stand for other samples."""
        self._processes = {process: None if key is None else _DISCARDED for process, key in self._processes.items()}
        self._ready.clear()
        self._queue.clear()

    def close(self) -> None:
        processes, self._processes = self._processes, {}
        loader_process.stop(processes)
        self.discard()

    def __del__(self) -> None:
        """End persistent processes when the script drops their loader."""
        self.close()

    def _is_begun(self, key: Key) -> bool:
        return key in self._ready or key in self._processes.values()

    def _start(self) -> None:
        for number in range(len(self._processes), self._samples.num_workers):
            self._processes[loader_process.start(number, partial(_serve, self._samples, self.seed, number))] = None

    def _pump(self, timeout: float | None) -> None:
        """Give queued shards to idle loader processes, and collect the samples that busy ones have finished loading.

        Wait up to `timeout` milliseconds for a result, or without limit if it is None. There is no wait if all
        processes are idle.
        """
        self._assign()
        busy = {process.sock.fileno(): (process, key) for process, key in self._processes.items() if key is not None}
        if not busy:
            return
        poll = select.poll()
        for fd in busy:
            poll.register(fd, select.POLLIN)
        for fd, _ in poll.poll(timeout):
            process, key = busy[fd]
            answer = process.receive()
            self._processes[process] = None
            if key in self._wanted:
                self._ready[key] = answer
        self._assign()

    def _assign(self) -> None:
        for process, key in self._processes.items():
            if key is None and self._queue:
                task = self._queue.popleft()
                self._processes[process] = task.key
                process.activity = f"loaded shard {task.shard} of batch {task.batch} in epoch {task.epoch}"
                process.send(task)


def _serve(samples: Samples, seed: int, number: int, sock: socket.socket) -> None:
    info = WorkerInfo(id=number, num_workers=samples.num_workers, seed=seed + number, dataset=samples.dataset)
    swap_worker_info(info)
    if samples.begin_process is not None:
        samples.begin_process(number)
    for task in loader_process.requests(sock):
        try:
            answer = samples.load(task)
        except Exception as error:  # noqa: BLE001 - it is raised again in the parent
            answer = Failed(error, number)
        loader_process.reply(sock, answer, number)
