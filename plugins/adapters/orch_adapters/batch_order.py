"""Reproduction of the order in which a script's DataLoader would yield its batches without orch.

Any worker can compute that order for any epoch.
"""

import functools
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from operator import length_hint
from typing import Any

import torch
from torch.utils.data import BatchSampler, RandomSampler

from orch_adapters.own_generators import OwnGenerators
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.api.training import Generators, as_rank_zero
from orch_runtime.api.variables import drawing

MOST = 1_000_000  # batches of a sampler without a length, which may be endless
#: The samplers whose order depends only on the epoch. Projects have their own classes with the same names.
_FOLLOW_FROM_EPOCH = (
    ("accelerate.data_loader", "SeedableRandomSampler"),
    ("torch.utils.data.distributed", "DistributedSampler"),
    ("torch.utils.data.sampler", "SequentialSampler"),
)


class EpochOrder:
    """The micro-batches of each epoch, as lists of sample indices.

    A shuffling sampler uses the global random generators, but orch reseeds them in every step. This class therefore
    keeps copies of the generators from the start of training. It draws from the copies as the script would without
    orch: once at the start of each loop over any DataLoader, and whenever the sampler shuffles.

    All workers get the same order, because they start from the same states (see :mod:`.order_generators`), and a new
    worker repeats the draws of earlier epochs. The order also matches a run without orch, unless the model itself draws
    random numbers.

    Args:
        batch_sampler: The loader's batch sampler.
        generator: The loader's own generator, if it has one.
        first: The number of the script's first epoch.
        generators: The global generators when that epoch begins. By default they are taken as they are now.
        own_generators: The generators of the samplers themselves.
        other_loops: A function that returns how many loops over other loaders have begun before a given epoch.
        keeps_workers: Whether the loader has persistent worker processes, so that only its first loop draws a seed.
    """

    def __init__(
        self,
        batch_sampler: Any,
        *,
        generator: torch.Generator | None = None,
        first: int = 0,
        generators: Generators | None = None,
        own_generators: OwnGenerators | None = None,
        other_loops: Callable[[int], int] = lambda epoch: 0,
        keeps_workers: bool = False,
    ) -> None:
        self.batch_sampler = batch_sampler
        self._generator = generator
        self._other_loops = other_loops
        self._generators = generators or Generators.now()
        self._own_generators = own_generators or OwnGenerators({})
        self._epoch = first - 1
        self._last_seeded_epoch = first if keeps_workers else math.inf
        self._loops = 0
        self._batches: list[Any] = []
        self.limit: int | None = None  # the most batches that are needed of a sampler without a length

    def __len__(self) -> int:
        return len(self.batch_sampler)

    def set_epoch(self, epoch: int) -> None:
        """Do nothing. When a sampler has this method, orch's loader assumes that the epoch determines its order."""

    def of(self, epoch: int) -> list[Any]:
        """Return the micro-batches of `epoch`, in the order in which the script's sampler produces them.

        The sampler can only move forward, so `epoch` must not decrease from one call to the next.
        """
        with self._private_globals(), drawing(sampler_chain(self.batch_sampler) if self._epoch < epoch else ()):
            while self._epoch < epoch:
                self._begin_next_epoch()
                with self._own_generators.drawing(self._epoch):
                    self._batches = self._draw(needed=self._epoch == epoch)
        return self._batches

    def _begin_next_epoch(self) -> None:
        self._epoch += 1
        before, self._loops = self._loops, self._other_loops(self._epoch)
        for _ in range(self._loops - before):
            _draw_seed(None)

    def _draw(self, *, needed: bool) -> list[Any]:
        if self._epoch <= self._last_seeded_epoch:
            _draw_seed(self._generator)
        parts = sampler_chain(self.batch_sampler)
        for part in parts:
            if callable(set_epoch := getattr(part, "set_epoch", None)):
                set_epoch(self._epoch)
        if not needed and type(parts[0]) is BatchSampler and len(parts) == 2:
            if type(parts[1]) is RandomSampler and parts[1].generator is None:
                _draw_seed(None)
                return []
            if follows_from_epoch(parts[1]):
                return []
        if length_hint(self.batch_sampler):
            return [[*batch] for batch in self.batch_sampler]
        batches = [[*batch] for batch in islice(self.batch_sampler, min(self.limit or MOST + 1, MOST + 1))]
        if len(batches) > MOST:
            raise ConfigurationError(
                f"the sampler has no len() and gives more than {MOST:,} batches, which orch draws before each epoch: "
                "give it a length or an end"
            )
        return batches

    @contextmanager
    def _private_globals(self) -> Iterator[None]:
        outside = Generators.now()
        self._generators.put_back()
        try:
            with as_rank_zero():
                yield
        finally:
            self._generators = Generators.now()
            outside.put_back()


class OpaqueOrder(EpochOrder):
    """A wrapper that gives indexed access to the batches of an arbitrary iterable, such as a wrapped DataLoader.

    Every worker iterates over all batches. The rest of orch treats this object as a data set in which each sample is a
    whole batch. The last `kept` batches stay in memory, because a step may need them again.
    """

    def __init__(self, iterable: Any, kept: int, **options: Any) -> None:
        super().__init__(iterable, **options)
        self._kept = kept
        self._start = self._generators  # the generators at the start of the epoch
        self._next_start: Generators | None = None  # the generators after the epoch's first batch
        self._iterator: Iterator[Any] = iter(())
        self._position = 0
        self._recent: dict[int, Any] = {}

    def of(self, epoch: int) -> list[Any]:
        while self._epoch < epoch:
            self._generators = self._next_start or self._generators
            with self._private_globals():
                self._begin_next_epoch()
            self._start = self._generators
            with self._own_generators.drawing(self._epoch):
                self._restart()
                self[0]  # a loader shuffles when it is asked for its first batch
            self._next_start = self._generators
        return [[number] for number in range(len(self))]

    def _restart(self) -> None:
        self._generators = self._start
        self._position = 0
        self._recent = {}
        with self._private_globals():
            if callable(set_epoch := getattr(self.batch_sampler, "set_epoch", None)):
                set_epoch(self._epoch)
            self._iterator = iter(self.batch_sampler)

    def __getitem__(self, number: int) -> Any:
        if number < self._position and number not in self._recent:
            self._restart()
        with self._private_globals():
            for batch in islice(self._iterator, max(0, number + 1 - self._position)):
                self._recent[self._position] = batch
                self._recent.pop(self._position - 2 * self._kept, None)
                self._position += 1
        if number not in self._recent:
            raise IndexError(f"{type(self.batch_sampler).__name__} gives {self._position} batches, not {len(self)}")
        return self._recent[number]


class Interleaved:
    """A batch sampler that yields the first batch of each torchrun rank, then the second batch of each, and so on.

    `of_ranks` is a function. It takes the batch sampler of a single process, and returns a batch sampler for each rank.
    """

    def __init__(self, sampler: Any, of_ranks: Callable[[Any], Iterable[Any]]) -> None:
        self.sampler = sampler
        self._of_ranks = of_ranks

    def __iter__(self) -> Iterator[Any]:
        drawn = _Drawn(self.sampler)
        vars(drawn).update({name: getattr(self.sampler, name, None) for name in ("batch_size", "drop_last")})
        return (batch for row in zip(*self._of_ranks(drawn), strict=False) for batch in row)

    @functools.cached_property
    def _length(self) -> int:
        lengths = [*map(len, self._of_ranks(self.sampler))]
        return min(lengths) * len(lengths)

    def __len__(self) -> int:
        return self._length


class _Drawn(list[Any]):
    """One epoch's shuffled batches. This list replaces the batch sampler, so that all ranks see the same shuffle."""

    def __iter__(self) -> Iterator[Any]:
        """Yield copies, because Accelerate fills up a short last batch in place."""
        return ([*batch] for batch in super().__iter__())


def _draw_seed(generator: torch.Generator | None) -> None:
    torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)


def follows_from_epoch(sampler: Any) -> bool:
    """Return whether the order of `sampler` is known to depend only on the epoch, and not on a generator's state."""
    return (type(sampler).__module__, type(sampler).__name__) in _FOLLOW_FROM_EPOCH


def sampler_chain(sampler: Any) -> list[Any]:
    """Return `sampler` and all samplers that it wraps, outermost first."""
    parts: list[Any] = []
    while sampler is not None and all(part is not sampler for part in parts):
        parts.append(sampler)
        sampler = getattr(sampler, "sampler", getattr(sampler, "batch_sampler", None))
    return parts
