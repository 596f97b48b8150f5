"""The implementation of ``orch.mixed``: a weighted mix of several streams, whose state is composed of theirs."""

import math
import random
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from torch.utils.data import ChainDataset

from orch_core.contracts.errors import ConfigurationError
from orch_streams.isolated_stream import has_state
from orch_streams.shuffling import drawn_seed

_ENDED = object()


def mixed(streams: Sequence[Any], weights: Sequence[float] | None = None) -> Mixed:
    """Return a stream that draws each sample from one of several streams, chosen at random by weight.

    When a stream ends, the others continue, so every sample is read once per epoch::

        data = orch.mixed([web, books], weights=[3, 1])

    Args:
        streams: The iterable data sets to mix.
        weights: One positive weight per stream. They need not add up to 1. By default all are equal.

    Returns:
        An IterableDataset with `state_dict` and `load_state_dict`.

    Raises:
        ConfigurationError: `streams` is empty, or there is not exactly one positive, finite weight per stream.
    """
    weights = [1.0] * len(streams) if weights is None else list(weights)
    if not streams or len(weights) != len(streams) or not all(0 < weight < math.inf for weight in weights):
        raise ConfigurationError(f"orch.mixed(): give each of the {len(streams)} streams one weight above 0")
    return Mixed(streams, weights)


class Mixed(ChainDataset):
    """The weighted mix that :func:`mixed` returns.

    It is a ChainDataset so that it counts as splitting itself into lanes only if all of its streams do.
    """

    def __init__(self, streams: Sequence[Any], weights: Sequence[float]) -> None:
        self.streams = list(streams)
        self._weights = weights
        super().__init__(self.streams)
        self._loaded: Mapping[str, Any] | None = None
        self._seed = 0
        self._read = [0] * len(streams)
        self._living = list(range(len(streams)))
        self._unopened: dict[int, Any] = {}  # streams not yet started, with their saved states

    def __len__(self) -> int:
        return sum(map(len, self.streams))

    def __bool__(self) -> bool:
        return True

    def set_epoch(self, epoch: int) -> None:
        for stream in self.streams:
            if hasattr(stream, "set_epoch"):
                stream.set_epoch(epoch)

    def state_dict(self) -> dict[str, Any]:
        states = {index: self._state_of(index) for index in self._living}
        return {"seed": self._seed, "read": list(self._read), "living": states}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._loaded = state

    def _state_of(self, index: int) -> Any:
        stream = self.streams[index]
        return stream.state_dict() if index not in self._unopened and has_state(stream) else self._unopened.get(index)

    def __iter__(self) -> Iterator[Any]:
        count = len(self.streams)
        state = self._loaded or {
            "seed": drawn_seed(self._seed),
            "read": [0] * count,
            "living": dict.fromkeys(range(count)),
        }
        self._loaded = None
        self._seed = state["seed"]
        self._read = list(state["read"])
        self._living = list(state["living"])
        self._unopened = dict(state["living"])
        samples = {index: self._samples(index) for index in self._living}
        while self._living:
            chance = random.Random(self._seed + sum(self._read))
            [index] = chance.choices(self._living, [self._weights[one] for one in self._living])
            if (sample := next(samples[index], _ENDED)) is _ENDED:
                self._living.remove(index)
            else:
                yield sample

    def _samples(self, index: int) -> Iterator[Any]:
        stream = self.streams[index]
        state = self._unopened.pop(index)
        if state is not None:
            stream.load_state_dict(state)
        for sample in islice(stream, self._read[index] if state is None else 0, None):
            self._read[index] += 1
            yield sample
