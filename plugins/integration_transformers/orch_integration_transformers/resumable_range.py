"""A replacement for `range` that lets a new or resumed worker enter the script's loops in the middle.

Python cannot move a `range` that is being read. So the script's modules get a `range` of their own, which returns
something else for the loops around a backward pass: the job's epochs, or an iterator whose position is part of the
job's state. Every other call returns what it always does. The range of a progress bar is replaced in the same way.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise
from types import FrameType
from typing import Any

from orch_adapters import Patch, is_own_module, script_frames
from orch_integration_transformers import training_loop_detection
from orch_integration_transformers.training_loop_detection import Running

NAME = "range"
PATCH = Patch(
    "__main__.range",
    "tqdm.tqdm.__iter__",
    reason="Lets a new worker enter an Accelerate loop in the middle. Applies to the modules that lead to prepare().",
    off="--no-integrations",
)


class Watch:
    """An override of `range` in the script's modules, which intercepts `for` loops that reach a backward pass.

    Such a loop iterates over what `take` returns instead of over the range.
    """

    def __init__(self, take: Callable[[Running, range], Iterable[int]]) -> None:
        self._take = take
        self._patches = ExitStack()

    def begin(self, frame: FrameType | None) -> None:
        """Install the `range` override in the script's modules that are on the call stack of `frame`."""
        for caller in script_frames(frame):
            if NAME not in vars(module := sys.modules[caller.f_globals["__name__"]]):
                self._patches.enter_context(PATCH.temporarily(module, NAME, _Range(NAME, (), {"watch": self})))
        if (bars := sys.modules.get("tqdm.std")) is not None:
            self._patches.enter_context(PATCH.temporarily(bars.tqdm, "__iter__", self._for_bars(bars.tqdm.__iter__)))

    def end(self) -> None:
        self._patches.close()

    def called(self, frame: FrameType, found: range) -> Iterable[int]:
        loop = training_loop_detection.loop_beginning_at(frame)
        if loop is None or not training_loop_detection.reaches_backward(loop):
            return found
        return self._take(Running(frame, loop), found)

    def _for_bars(self, plain: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def iterate(bar: Any) -> Any:
            frame = sys._getframe(1)
            iterable = (
                bar.iterable.numbers if isinstance(bar.iterable, Sized) and bar.iterable.is_used else bar.iterable
            )
            if type(iterable) is range and is_own_module(frame.f_globals.get("__name__", "")):
                bar.iterable = self.called(frame, iterable)
            return plain(bar)

        return iterate


class _Range(type):
    """The metaclass of the replacement for `range`: calls go to the :class:`Watch`, and `isinstance` still works."""

    watch: Watch

    def __call__(cls, *args: Any) -> Any:
        return cls.watch.called(sys._getframe(1), range(*args))

    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, range)


class Sized(Sequence[int]):
    """A stand-in for the range `numbers` that has the same length, but yields `items()` when it is first iterated.

    `give_up` is called if the script reads it in another way, as `reversed` does.
    """

    def __init__(self, items: Callable[[], Iterator[int]], numbers: range, give_up: Callable[[], None]) -> None:
        self._items = items
        self.numbers = numbers
        self._give_up = give_up
        self.is_used = False

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, index: Any) -> Any:
        self._give_up()
        return self.numbers[index]

    def __iter__(self) -> Iterator[int]:
        was_used, self.is_used = self.is_used, True  # at the first item: `tqdm.auto` makes an iterator in advance
        yield from self.numbers if was_used else self._items()


@dataclass(eq=False, slots=True)
class Position:
    """A running loop over the range `numbers`. `rest` has the values of its remaining iterations."""

    at: Running
    numbers: range
    rest: range


class Positions:
    """The positions of the script's loops over ranges.

    Attributes:
        open: The running loops, outermost first.
    """

    def __init__(self) -> None:
        self.open: list[Position] = []
        self._requested: list[Position] = []  # the loops around the newest request for a batch
        self._outermost: dict[str, int] = {}  # the next number of each outermost loop that has trained
        self._arrived: dict[str, tuple[int, int]] | None = None  # next numbers and stops, until the next batch

    def enter(self, at: Running, numbers: range) -> Position:
        """Register a loop that is starting, and return its position: the one in a newly loaded state, or its start."""
        start = numbers.start
        stop = numbers.stop
        if self._arrived is not None and at.name in self._arrived:
            start = self._arrived[at.name][0] - numbers.step
            stop = self._arrived[at.name][1] if self.open else stop
        elif self._arrived is not None:
            start = self._outermost.get(at.name, start)
        self.open.append(position := Position(at, numbers, range(start, stop, numbers.step)))
        return position

    def leave(self, position: Position) -> None:
        self.open = [other for other in self.open if other is not position]

    def note_request(self) -> None:
        self._note_outermost()
        self._requested = [*self.open]

    def has_trained(self, name: str) -> bool:
        return name in self._outermost

    def confirm(self) -> bool:
        """Return whether the running loops match those of the newly loaded state, if any. Call this at a batch."""
        arrived, self._arrived = self._arrived, None
        return not arrived or arrived.keys() == {position.at.name for position in self.open}

    def _note_outermost(self) -> None:
        self._outermost |= {position.at.name: position.rest.start for position in self._requested[:1]}

    def state(self, *, has_ended: bool) -> dict[str, Any]:
        self._note_outermost()
        running = {
            position.at.name: (position.rest.start, position.rest.stop) for position in self._requested if not has_ended
        }
        return {"running": running, "outermost": dict(self._outermost)}

    def load(self, state: Mapping[str, Any]) -> None:
        self._arrived = dict(state["running"])
        self._outermost = dict(state["outermost"])
        for depth, position in enumerate(self.open):
            start, stop = self._arrived.get(position.at.name, (position.rest.start, position.rest.stop))
            position.rest = range(start, stop if depth else position.rest.stop, position.rest.step)

    def load_counts(self, counts: Mapping[str, int]) -> None:
        """Restore the loop positions from iteration counts, the format of releases up to 0.1.2."""
        for position in self.open:
            if (count := counts.get(position.at.name.rpartition(" ")[0])) is not None:
                position.rest = position.numbers[count:]


class OtherLoops:
    """A count of the loops over loaders that do not train. Each draws a seed, which changes later shuffling."""

    def __init__(self) -> None:
        self._persistent: set[int] = set()  # the loaders whose processes have their seed, by number
        self.begin(0)

    def begin(self, first: int, counted: int = 0) -> None:
        """Reset the counter. `first` is the script's first epoch, and `counted` the number of loops so far."""
        self._first = first
        self.counted = counted
        self._epoch = first - 1  # the last one that has begun
        self._rates: dict[int, int] = {}  # loops per epoch, keyed by the epoch from which that number applies

    def count(self, persistent: int | None = None, *, shuffles: bool = False) -> None:
        """Count a loop. `persistent` is the number of its loader if that keeps its processes, and so draws once.

        A loop whose sampler `shuffles` draws another seed, and so counts twice.
        """
        self.counted += (persistent not in self._persistent) + shuffles
        if persistent is not None:
            self._persistent.add(persistent)

    def begin_epoch(self, epoch: int) -> None:
        if epoch > self._epoch:
            if self.counted - self.before(epoch - 1) != self.before(epoch) - self.before(epoch - 1):
                self._rates[epoch] = self.counted - self.before(epoch - 1)
            self._epoch = epoch

    def before(self, epoch: int) -> int:
        """Return how many loops over non-training loaders had started before the first batch of `epoch`."""
        starts = [start for start in self._rates if start <= epoch]
        return sum(self._rates[start] * (stop - start) for start, stop in pairwise([*starts, epoch + 1]))

    def state(self) -> tuple[Any, ...]:
        return self.counted, self._epoch, dict(self._rates), *sorted(self._persistent)

    def load(self, state: Any, usual: int) -> None:
        """Restore the counts that `state()` returned.

        Older checkpoints (commit 566e0ff) have none. Then `usual` loops are assumed in each epoch.
        """
        self.counted, self._epoch, self._rates, *persistent = state or (0, sys.maxsize, {self._first + 1: usual})
        self._persistent = {*persistent}
