"""``orch.shuffled``: a shuffle buffer whose content need not be saved.

Each sample is held back for a random number of others, below twice the buffer's size. So all that the buffer holds has
come in lately, and is found again from a state of the stream that is that old.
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
from orch_core.worker.seeds import seed_of
from orch_core.worker.streams.source import has_state


def shuffled(stream: Any, buffer_size: int = 1000) -> "Shuffled":
    """The stream's samples in a random order, another one in each epoch. About `buffer_size` of them are in memory."""
    if type(buffer_size) is not int or buffer_size < 1:
        raise ConfigurationError(f"orch.shuffled(): buffer_size is {buffer_size!r}; give it a number of samples")
    return Shuffled(stream, buffer_size)


class Shuffled(IterableDataset[Any]):
    def __init__(self, stream: Any, buffer_size: int) -> None:
        self.stream, self._size = stream, buffer_size
        self._loaded: Mapping[str, Any] | None = None
        self._seed = 0
        self._given = (-1, -1)  # the newest sample: when it was due, and its number
        self._states: deque[tuple[int, Any]] = deque([(0, None)], maxlen=4)  # of the stream, after so many samples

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
        state, self._loaded = (
            self._loaded or {"seed": drawn_seed(self._seed), "given": (-1, -1), "stream": (0, None)},
            None,
        )
        self._seed, self._given = state["seed"], tuple(state["given"])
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
    """Another one for each lane and epoch, and each time that a stream begins anew. `before`: its last one."""
    info = get_worker_info()
    return int(torch.randint(2**62, (), device="cpu")) if info is None else seed_of("drawn", info.seed, before)
