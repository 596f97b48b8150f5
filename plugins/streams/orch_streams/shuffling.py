"""The implementation of ``orch.shuffled``: a shuffle buffer whose contents need not be saved.

Each sample is delayed by a random number of samples, less than twice the buffer size. So everything in the buffer has
arrived recently, and can be read again from a slightly older state of the stream.
"""

import copy
import heapq
import random
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import IterableDataset, get_worker_info

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.api.training import seed_of
from orch_streams.isolated_stream import has_state


def shuffled(stream: Any, buffer_size: int = 1000) -> Shuffled:
    """Return a stream with the samples of `stream`, shuffled through a buffer, differently in each epoch.

    The shuffle can be resumed without saving the buffer's contents::

        data = orch.shuffled(Documents(files), buffer_size=10_000)

    Args:
        stream: The iterable data set to shuffle.
        buffer_size: The approximate number of samples in the buffer. Each lane (a partition of the stream that is read
            separately) has its own buffer in memory. See docs/reference/streams.md.

    Returns:
        An IterableDataset with `state_dict` and `load_state_dict`.

    Raises:
        ConfigurationError: `buffer_size` is not a positive integer.
    """
    if type(buffer_size) is not int or buffer_size < 1:
        raise ConfigurationError(f"orch.shuffled(): buffer_size is {buffer_size!r}; give it a number of samples")
    return Shuffled(stream, buffer_size)


class Shuffled(IterableDataset[Any]):
    """The shuffled stream that :func:`shuffled` returns."""

    def __init__(self, stream: Any, buffer_size: int) -> None:
        self.stream = stream
        self._size = buffer_size
        self._loaded: Mapping[str, Any] | None = None
        self._seed = 0
        self._given = (-1, -1)  # the last sample yielded: its due position and its number
        self._states: deque[tuple[int, Any]] = deque([(0, None)], maxlen=4)  # (samples read, the stream's state)

    def __len__(self) -> int:
        return len(self.stream)

    def __bool__(self) -> bool:
        return True

    def set_epoch(self, epoch: int) -> None:
        if hasattr(self.stream, "set_epoch"):
            self.stream.set_epoch(epoch)

    def state_dict(self) -> dict[str, Any]:
        return {"seed": self._seed, "given": self._given, "stream": self._states[0]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._loaded = state

    def __iter__(self) -> Iterator[Any]:
        state = self._loaded or {"seed": drawn_seed(self._seed), "given": (-1, -1), "stream": (0, None)}
        self._loaded = None
        self._seed = state["seed"]
        self._given = tuple(state["given"])
        for due, number, sample in self._when_due(*state["stream"]):
            if (due, number) > self._given:
                self._given = due, number
                yield sample

    def _when_due(self, first: int, state: Any) -> Iterator[tuple[int, int, Any]]:
        self._states.clear()
        self._states.append((first, state))
        if first:
            self.stream.load_state_dict(copy.deepcopy(state))
        waiting: list[tuple[int, int, Any]] = []
        delays = random.Random(self._seed + first)
        for number, sample in enumerate(self.stream, first):
            heapq.heappush(waiting, (number + delays.randrange(2 * self._size), number, sample))
            if (number + 1) % self._size == 0:
                delays.seed(self._seed + number + 1)
                if has_state(self.stream):
                    self._states.append((number + 1, copy.deepcopy(self.stream.state_dict())))
            while waiting and waiting[0][0] <= number:
                yield heapq.heappop(waiting)
        yield from sorted(waiting)


def drawn_seed(before: int) -> int:
    """Return a new seed, different for each lane, epoch and restart of a stream. `before` is the previous seed."""
    info = get_worker_info()
    return int(torch.randint(2**62, (), device="cpu")) if info is None else seed_of("drawn", info.seed, before)
