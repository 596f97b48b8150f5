"""The choice of the order in which an epoch reads its samples, and of how they are grouped into batches.

The order comes from the loader's seed, or from a sampler that the script provides. Every worker must get the same
order, including one that has just joined. So orch seeds the sampler from the loader's seed and the epoch, even if the
sampler has its own generator. That generator's seed is a part of the loader's.

If a sampler has a ``set_epoch`` method, orch calls it. The order of such a sampler must depend only on the epoch.
"""

import sys
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import islice
from operator import length_hint
from typing import Any, Protocol

import numpy as np
import torch
from torch.utils.data import BatchSampler
from torch.utils.data.distributed import DistributedSampler

from orch_core import cgroups
from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_runtime.protocol.sharding.sample_order import batch_from, batches_in, epoch_order
from orch_runtime.worker.data.seeds import Generators, seed_of, seed_sample
from orch_runtime.worker.internals import split_by_rank

BYTES_PER_SAMPLE = 40  # for an int in a list
# A sampler that exceeds both of these limits without stating such a length counts as endless.
ENDLESS_SAMPLES = 10_000_000
ENDLESS_PASSES = 20  # over the data set
TOO_LONG = (
    "but orch lists all samples of an epoch in memory, so that any worker can take over any batch: let the sampler end "
    "after one epoch, as with num_samples=len(dataset), and repeat it with run.epochs(steps=N)"
)


class BatchOrder(Protocol):
    """The sequence of batches in one loop. A batch is identified by its `start`: the number of samples before it."""

    @property
    def usual(self) -> int:
        """The size of a full batch."""

    @property
    def checksum(self) -> int: ...

    @property
    def drop_last(self) -> bool: ...

    @property
    def span(self) -> int:
        """How far one complete loop over these batches advances the job's position in the epoch, in samples."""

    def is_last(self, start: int) -> bool: ...

    def number(self, start: int) -> int:
        """Return the index of the batch that begins after the loop has read `start` samples."""

    def batch(self, start: int) -> range:
        """Return the range of positions that one batch covers in the loop's sequence of samples.

        `start` is the position of the batch's first sample. The range is empty if there is no such batch.
        """


@dataclass(frozen=True, slots=True)
class ReadingOrder:
    """The order in which one epoch reads the samples of a map-style data set, and their grouping into batches."""

    samples: Any  # the data set's indices: numbers, or whatever a sampler yields
    usual: int
    checksum: int
    drop_last: bool = False
    starts: Sequence[int] = ()  # with a batch sampler: the start of each batch, then the end of the last one

    def __len__(self) -> int:
        """Return the number of batches."""
        return self.count(0)

    @property
    def span(self) -> int:
        return len(self.samples)

    def is_last(self, start: int) -> bool:
        return not self.batch(self.batch(start).stop)

    def count(self, start: int) -> int:
        """Return the number of batches that remain after the first `start` samples have been read."""
        if self.starts:
            return len(self.starts) - 1 - self.number(start)
        return batches_in(len(self.samples) - start, self.usual, drop_last=self.drop_last)

    def number(self, start: int) -> int:
        return bisect_right(self.starts, start) - 1 if self.starts else start // self.usual

    def batch(self, start: int) -> range:
        if not self.starts:
            return batch_from(start, len(self.samples), self.usual, drop_last=self.drop_last)
        after = bisect_right(self.starts, start)
        return range(start, self.starts[after] if after < len(self.starts) else start)


@dataclass(frozen=True, slots=True)
class Sampling:
    """The loader arguments that determine the order and batching of samples."""

    length: int  # of the data set
    batch_size: int
    shuffle: bool = True
    drop_last: bool = False
    sampler: Any = None
    batch_sampler: Any = None
    subset: int = 0  # a checksum of a Subset's indices in the underlying data set

    def check(self) -> None:
        """Reject samplers that orch cannot use.

        Raises LoopError for a DistributedSampler, because orch itself divides each batch among the workers. Raises
        ConfigurationError if both `sampler` and `batch_sampler` are set.
        """
        for name, sampler in (("sampler", self.sampler), ("batch_sampler", self.batch_sampler)):
            for part in parts_of(sampler):
                if not isinstance(part, DistributedSampler):
                    continue
                if type(part) is not DistributedSampler or length_hint(part.dataset) != self.length:
                    raise LoopError(
                        f"{name} is a DistributedSampler with its own choice of samples ({type(part).__name__}), and "
                        "yields only one rank's: give run.loader() a plain Sampler that yields the samples of all "
                        "ranks, and the global batch size"
                    )
                raise LoopError(
                    f"{name} is a DistributedSampler: orch shares each batch out by itself, so leave it out, and give "
                    f"run.loader() the global batch size"
                )
        if self.sampler is not None and self.batch_sampler is not None:
            raise ConfigurationError("the loader was given a sampler and a batch_sampler: give only one of them")

    @property
    def unbatched(self) -> Sampling:
        """These settings, with torch's BatchSampler replaced by its inner sampler, batch size and `drop_last`.

        In that form a batch can start at any sample. Settings without a plain BatchSampler stay unchanged.
        """
        if type(batches := self.batch_sampler) is not BatchSampler:
            return self
        return replace(
            self,
            sampler=batches.sampler,
            batch_size=batches.batch_size,
            drop_last=batches.drop_last,
            batch_sampler=None,
        )

    @property
    def is_foreseeable(self) -> bool:
        """Whether the order of an epoch's samples depends only on the job's seed and the epoch's number.

        This is false for a custom sampler without `set_epoch`, because it may keep state from one epoch to the next.
        """
        for sampler in (self.sampler, self.batch_sampler):
            parts = parts_of(sampler)
            plain = all(type(part).__module__ == "torch.utils.data.sampler" for part in parts)
            if not plain and not callable(getattr(sampler, "set_epoch", None)):
                return False
        return True

    def count(self) -> int:
        """Return the number of batches in an epoch, without iterating over a sampler.

        Raises TypeError if the sampler has no length.
        """
        if self.batch_sampler is not None:
            return len(self.batch_sampler)
        length = self.length if self.sampler is None else len(self.sampler)
        return batches_in(length, self.batch_size, drop_last=self.drop_last)

    def order(self, seed: int, epoch: int) -> ReadingOrder:
        """Return the order in which `epoch` reads the samples. Raises ConfigurationError if they make no batch."""
        if self.batch_sampler is not None:
            return self._batched(_drawn(self.batch_sampler, seed, epoch, self.length, yields_batches=True))
        if self.sampler is not None:
            samples: Any = _drawn(self.sampler, seed, epoch, self.length)
            crc = checksum(samples, self.subset)
        else:
            samples = epoch_order(seed, epoch, self.length) if self.shuffle else range(self.length)
            crc = zlib.crc32(repr((self.length, seed if self.shuffle else None)).encode(), self.subset)
        order = ReadingOrder(samples, self.batch_size, crc, self.drop_last)
        if not order.batch(0):
            raise ConfigurationError(f"the sampler gives {len(samples)} samples, which make no batch")
        return order

    def _batched(self, drawn: Iterable[Sequence[Any]]) -> ReadingOrder:
        samples: list[Any] = []
        starts = [0]
        for batch in drawn:
            samples.extend(batch)
            starts.append(len(samples))
        if len(starts) == 1 or 0 in np.diff(starts):
            raise ConfigurationError("batch_sampler gives an empty batch, or none: each needs at least one sample")
        usual = max(np.diff(starts).tolist())
        return ReadingOrder(samples, usual, checksum([*samples, *starts], self.subset), starts=starts)


def checksum(samples: Sequence[Any], before: int = 0) -> int:
    """Return the CRC-32 of a sequence of sample indices, continuing from the checksum `before`."""
    try:
        return zlib.crc32(np.asarray(samples, dtype=np.int64).tobytes(), before)
    except TypeError, ValueError, OverflowError:
        return zlib.crc32(repr(samples).encode(), before)


@split_by_rank.as_zero()
def _drawn(sampler: Iterable[Any], seed: int, epoch: int, length: int, *, yields_batches: bool = False) -> list[Any]:
    """Seed `sampler` from `seed` and `epoch`, and return all of its items as a list.

    All random generators are restored afterwards. `length` is the length of the data set. Raises
    ConfigurationError if the sampler is endless, or too long for a list.
    """
    value = seed_of("sampler", seed, epoch)
    with Generators.now(), ExitStack() as restored:
        seed_sample(value)
        for part in parts_of(sampler):
            if isinstance(generator := getattr(part, "generator", None), torch.Generator):
                restored.callback(generator.set_state, generator.get_state())
                generator.manual_seed(value)
            if callable(set_epoch := getattr(part, "set_epoch", None)):
                set_epoch(epoch)
        return _listed(sampler, length, yields_batches=yields_batches)


def _listed(sampler: Iterable[Any], length: int, *, yields_batches: bool) -> list[Any]:
    name = f"the sampler {type(sampler).__name__}"
    declared = _declared_length(sampler)
    if declared * BYTES_PER_SAMPLE > cgroups.memory_limit():  # before its first item, which may already take as much
        raise ConfigurationError(f"{name} has the length {declared:,}, {TOO_LONG}")
    items = iter(sampler)
    listed = [*islice(items, 1)]
    item_size = max(1, length_hint(listed[0])) if listed and yields_batches else 1
    if declared * item_size * BYTES_PER_SAMPLE > cgroups.memory_limit():
        raise ConfigurationError(f"{name} has {declared:,} batches, {TOO_LONG}")
    # A sampler may lack a length, or state that of the data set and still never end.
    most_samples = max(ENDLESS_SAMPLES, ENDLESS_PASSES * length)
    most_items = max(most_samples // item_size, 2 * declared)
    listed += islice(items, most_items)
    if len(listed) > most_items:
        raise ConfigurationError(f"{name} has not ended after {most_items * item_size:,} samples, {TOO_LONG}")
    return listed


def _declared_length(sampler: Any) -> int:
    """Return the sampler's length, or 0 if it states none."""
    try:
        return len(sampler)
    except OverflowError:
        return sys.maxsize
    except TypeError, NotImplementedError:
        return 0


def parts_of(sampler: Any) -> list[Any]:
    """Return `sampler` and the chain of samplers that it wraps."""
    parts: list[Any] = []
    while sampler is not None and all(part is not sampler for part in parts):
        parts.append(sampler)
        sampler = getattr(sampler, "sampler", None)
    return parts
