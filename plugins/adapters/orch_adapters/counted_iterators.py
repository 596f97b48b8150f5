"""The positions of the iterators from which a hand-written loop takes further samples, such as a second data set.

An iterator can be neither copied nor stored. But a new worker has built the same iterator in its set-up, and only needs
to advance it as far. So the script's variable gets a wrapper that counts the items. Each item has its own random seed,
so that skipping an item has the same effect as reading it.
"""

import sys
import time
from collections.abc import Iterator
from io import IOBase
from typing import Any, Self

from orch_runtime.api.training import Generators, seed_of, seed_sample

MESSAGE_EVERY_S = 10.0


class CountedIterators:
    """The record of the iterators that the script's loss reads.

    Attributes:
        positions: The number of items that training has taken from each wrapped iterator, by its variable's name.
        wrapped: The names of the variables that have got a wrapper.
        read_by_loss: The names of all such variables, including those that the script assigns again in its loops.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.positions: dict[str, int] = {}
        self.read_by_loss: set[str] = set()
        self.wrapped: set[str] = set()

    def wrap(self, name: str, value: Any) -> Any:
        """Return the value for the variable `name`, which is a wrapper if `value` is an iterator without one."""
        if not isinstance(value, Iterator) or isinstance(value, CountedIterator | IOBase):
            return value
        self.wrapped.add(name)
        return CountedIterator(self, name, value)


class CountedIterator:
    """A wrapper for the script's iterator `items`, which first skips what the job has read before this worker came."""

    __slots__ = ("_counts", "_items", "_name", "_position")  # so the search for the script's state leaves it alone

    def __init__(self, counts: CountedIterators, name: str, items: Iterator[Any]) -> None:
        self._counts = counts
        self._name = name
        self._items = items
        self._position = 0

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        with Generators.now():
            self._skip_to(self._counts.positions.get(self._name, 0))
            item = self._read()
        self._counts.positions[self._name] = self._position
        return item

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._items, name)

    def _skip_to(self, position: int) -> None:
        due = time.monotonic() + MESSAGE_EVERY_S
        while self._position < position:
            self._read()
            if time.monotonic() > due:
                due = time.monotonic() + MESSAGE_EVERY_S
                print(f"orch: seeking in {self._name}: item {self._position:,} of {position:,}", file=sys.stderr)

    def _read(self) -> Any:
        seed_sample(seed_of("iterator", self._counts.seed, self._name, self._position))
        item = next(self._items)
        self._position += 1
        return item
