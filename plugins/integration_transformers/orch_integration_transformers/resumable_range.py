"""The script's own loops over a `range`, which a worker that joins later has to enter in the middle.

Python cannot move a `range` that is being read. So the script's modules get a `range` of their own, which returns
something else for the loops around a backward pass: the job's epochs, or an iterator whose position is part of the
job's state. Every other call returns what it always does.
"""

import ast
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from types import FrameType
from typing import Any

from orch_adapters import script_frames
from orch_integration_transformers import training_loop_detection

NAME = "range"


class Watch:
    """An override of `range` in the script's modules, which intercepts `for` loops that reach a backward pass.

    Such a loop iterates over what `take` returns instead of over the range.
    """

    def __init__(self, take: Callable[[FrameType, ast.For, range], Iterable[int]]) -> None:
        self._take = take
        self._modules: list[dict[str, Any]] = []

    def begin(self, frame: FrameType | None) -> None:
        """Install the `range` override in the script's modules that are on the call stack of `frame`."""
        for caller in script_frames(frame):
            if NAME not in caller.f_globals:
                caller.f_globals[NAME] = _Range(NAME, (), {"watch": self})
                self._modules.append(caller.f_globals)

    def end(self) -> None:
        for module in self._modules:
            module.pop(NAME, None)
        self._modules.clear()

    def called(self, frame: FrameType, found: range) -> Iterable[int]:
        loop = training_loop_detection.loop_over_call(frame)
        if loop is None or not training_loop_detection.reaches_backward(loop):
            return found
        return self._take(frame, loop, found)


class _Range(type):
    """The metaclass of the replacement for `range`: calls go to the :class:`Watch`, and `isinstance` still works."""

    watch: Watch

    def __call__(cls, *args: Any) -> Any:
        return cls.watch.called(sys._getframe(1), range(*args))

    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, range)


class Sized:
    """An iterator with the length of the `range` that it stands for, which progress bars ask for."""

    def __init__(self, items: Iterator[int], length: int) -> None:
        self._items, self._length = items, length

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        items, self._items = self._items, iter(())  # the loop holds the only reference, so `break` closes a generator
        return items


def tracked(found: range, positions: dict[str, int], name: str) -> Iterator[int]:
    """Yield the numbers of `found`. The next position is `positions[name]`, which a state that arrives may change."""
    positions[name] = 0
    while (position := positions[name]) < len(found):
        positions[name] += 1
        yield found[position]


class OtherLoops:
    """A count of the loops over loaders that do not train. Each draws a seed, which changes later shuffling."""

    def __init__(self) -> None:
        self.begin(0)

    def begin(self, first: int) -> None:
        """Start counting, with `first` as the script's first epoch."""
        self._first = first
        self._counted = 0
        self._epoch = first - 1  # the last one that has begun
        self._rates: dict[int, int] = {}  # from which epoch on how many loops come before each; only changes are noted

    def count(self) -> None:
        self._counted += 1

    def begin_epoch(self, epoch: int) -> None:
        if epoch > self._epoch:
            if self._counted - self.before(epoch - 1) != self.before(epoch) - self.before(epoch - 1):
                self._rates[epoch] = self._counted - self.before(epoch - 1)
            self._epoch = epoch

    def before(self, epoch: int) -> int:
        """Return how many loops over non-training loaders had started before the first batch of `epoch`."""
        starts = [start for start in self._rates if start <= epoch]
        return sum(self._rates[start] * (stop - start) for start, stop in pairwise([*starts, epoch + 1]))

    def state(self) -> tuple[int, int, dict[int, int]]:
        return self._counted, self._epoch, dict(self._rates)

    def load(self, state: Any, usual: int) -> None:
        """Restore the counts that `state()` returned.

        Older checkpoints (commit 566e0ff) have none. Then `usual` loops are assumed in each epoch.
        """
        self._counted, self._epoch, self._rates = state or (0, sys.maxsize, {self._first + 1: usual})
