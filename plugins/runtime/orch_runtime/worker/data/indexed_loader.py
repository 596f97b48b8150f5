"""Loading of a shard's samples from a map-style data set, with the same result on any worker.

With ``num_workers=0``, the samples are loaded in the process that runs the script. Otherwise child processes prefetch
this worker's shards (see :mod:`orch_runtime.worker.data.loader_pool`). Every sample is loaded with its own random seed,
and loading leaves the script's random generators unchanged.
"""

from array import array
from collections.abc import Callable, Iterator, Sequence
from copy import replace
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset, TensorDataset, default_collate

from orch_core.contracts.errors import LoopError
from orch_core.contracts.ids import Shard
from orch_runtime.protocol.sharding.sample_order import check_batch, cut
from orch_runtime.worker.data.loader import Loader, data_checksum
from orch_runtime.worker.data.loader_pool import LoaderPool
from orch_runtime.worker.data.sample_probes import PROBED_SAMPLES, Probe
from orch_runtime.worker.data.samples import NO_SHARD, WHOLE, Samples, ShardSamples
from orch_runtime.worker.data.sampling import ReadingOrder, Sampling, checksum
from orch_runtime.worker.data.seeds import Generators, seed_of
from orch_runtime.worker.internals import split_by_rank
from orch_runtime.worker.sharded.slicing import UNSLICED, Slice

AHEAD = 2  # tasks per loader process that are in progress, or done and not yet used


class IndexedLoader(Loader):
    """The loader for one loop over a map-style data set: its sample order and its loader processes."""

    order: ReadingOrder
    inherits_processes = False  # it continues the persistent processes of an earlier loader of the same data set

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        *,
        seed: int,
        device: torch.device,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        num_workers: int = 0,
        pin_memory: bool = False,
        persistent_workers: bool = False,
        worker_init_fn: Callable[[int], None] | None = None,
        shuffle: bool | None = None,
        drop_last: bool = False,
        sampler: Any = None,
        batch_sampler: Any = None,
    ) -> None:
        length = samples_in(dataset)
        subset = subset_of(dataset)
        sampling = Sampling(length, batch_size, shuffle is None or shuffle, drop_last, sampler, batch_sampler, subset)
        sampling.check()
        self.sampling = sampling.unbatched
        if batch_sampler is None:
            check_batch(length, batch_size, drop_last=drop_last and sampler is None)
        super().__init__(dataset, seed, device, num_workers, pin_memory)
        self._samples = Samples(dataset, collate_fn or default_collate, seed, num_workers, worker_init_fn)
        self._quiet = uses_no_randomness(dataset) and collate_fn is None
        self._fast = type(dataset) is TensorDataset and collate_fn is None and _is_plain(dataset)
        self._persists = persistent_workers
        self._pool = LoaderPool(self._samples) if num_workers else None
        self._versions = _versions(dataset)
        self.ahead = AHEAD * num_workers
        self.is_foreseeable = self.sampling.is_foreseeable
        self.epoch = 0

    def __len__(self) -> int:
        """Return the number of batches in a whole epoch, even if an earlier run has read part of this epoch."""
        return len(self.order) if hasattr(self, "order") else self.sampling.count()

    @property
    def length(self) -> int:
        return len(self.order.samples)

    def begin(self, epoch: int, turn: int = 0, before: Loader | None = None) -> None:
        """Prepare this loader for a new loop over the data set.

        The script may loop over its data several times in one epoch, and `turn` counts these loops from 0.

        `before` is the loader of the previous loop, which ends here. It may be this loader.
        """
        may_inherit = self._persists and self.inherits_processes
        if may_inherit and isinstance(before, IndexedLoader) and self._samples.same_as(before._samples):
            self._pool, before._pool = before._pool, self._pool
        if before is not None:
            before.end_loop()
        self.end_loop()
        if self._pool is not None and not self._persists:
            # A generator that `worker_init_fn` seeds must not repeat its numbers in each loop.
            self._pool.seed = seed_of("loader", self._seed, epoch, turn) % 2**31 if epoch or turn else self._seed
        self.sampling = self._current_sampling()
        self.order = self.order_of(epoch, turn)
        self.epoch = epoch
        self.slice = UNSLICED

    def end_loop(self) -> None:
        """End the loader processes, so that the next loop forks new ones and reads the data set as it is then.

        As in a DataLoader, `persistent_workers` keeps the processes, and with them their copies of the data set.
        """
        if self._persists and self._pool is not None:
            self._pool.discard()
        else:
            self.close()

    def _current_sampling(self) -> Sampling:
        """Return `sampling` with the data set's current length, unless a sampler chooses the samples."""
        if self.sampling.sampler is not None or self.sampling.batch_sampler is not None:
            return self.sampling
        return replace(self.sampling, length=samples_in(self.dataset))

    def widen(self, slice_: Slice) -> None:
        """Regroup the samples into larger batches, for an evaluation that is split among a worker's processes.

        Each process then gets up to `batch_size` samples of a batch. `slice_` says which part this process loads. All
        batches get nearly the same size, because a short last batch could leave some processes without samples.
        """
        samples = len(self.order.samples)
        size = self.order.usual * slice_.of
        count = -(-samples // size)
        starts = [samples * number // count for number in range(count + 1)]
        self.order = replace(self.order, starts=starts)
        self.slice = slice_

    def order_of(self, epoch: int, turn: int) -> ReadingOrder:
        """Return the order in which one loop over the data set reads the samples.

        The script may run several such loops in one epoch, and `turn` counts them from 0. Each loop is shuffled with a
        different seed, if shuffling is on.
        """
        return self.sampling.order(seed_of("turn", self._seed, turn) if turn else self._seed, epoch)

    def batches_before(self, start: int) -> int:
        return (self.epoch + 1) * len(self.order) - self.order.count(start)

    def reads_the_same_as(self, other: Loader) -> bool:
        """Return whether the loader `other` appears to read the same samples as this one, without loading any.

        TensorDatasets are compared by content. Other data sets are compared by identity, so a change inside such an
        object is not detected.
        """
        if not (self.is_foreseeable and other.is_foreseeable):
            return False  # such a sampler may be an array, for which `!=` has no truth value
        if not isinstance(other, IndexedLoader) or self._current_sampling() != other.sampling:
            return False
        old = other.dataset
        new = self.dataset
        if type(old) is not TensorDataset or type(new) is not TensorDataset:
            return old is new
        if other._versions != _versions(old):
            return False  # modified since `other` was created
        pairs = zip(old.tensors, new.tensors, strict=False)
        return len(old.tensors) == len(new.tensors) and all(
            left is right or torch.equal(left, right) for left, right in pairs
        )

    def cuts(self, start: int, shards: int) -> tuple[int, ...]:
        return cut(len(self.order.batch(start)), shards, self.order.usual)

    def task(self, start: int, shards: int, shard: Shard) -> ShardSamples:
        bounds = self.cuts(start, shards)
        number = self.order.number(start)
        listed = self._indices(start + bounds[shard], start + bounds[shard + 1])
        return ShardSamples(self.epoch, number, shard, listed, start, slice=self.slice)

    def _indices(self, start: int, stop: int) -> list[Any]:
        samples = self.order.samples[start:stop]
        return samples.tolist() if isinstance(samples, np.ndarray) else [*samples]

    def whole(self, start: int) -> Sequence[Any]:
        """Return the data set indices of all samples in a batch. `start` is the number of samples before the batch."""
        return self.task(start, 1, WHOLE).samples

    def load(self, task: ShardSamples) -> Any:
        if self._pool is not None:
            loaded = self._pool.take(task)
        elif self._fast:
            indices = task.own
            is_plain = type(indices[0]) is int  # an array converts ints in a fraction of torch's time
            if is_plain:
                index = torch.frombuffer(array("q", indices), dtype=torch.int64)
            else:
                index = torch.tensor(indices, device="cpu")
            is_from_start = is_plain and min(indices) >= 0
            loaded = [_rows(tensor, index) if is_from_start else tensor[index] for tensor in self.dataset.tensors]
        elif self._quiet:
            loaded = self._samples.load(task, seeded=False)
        else:
            with Generators.now():
                loaded = self._samples.load(task)
        self.data_checksum = 0 if self._fast else data_checksum(loaded)  # `reads_the_same_as` compares plain tensors
        return self._moved(loaded)

    def probe(self, start: int, times: int) -> list[Probe]:
        """Summarize the samples just before the batch at `start`, or the loop's first ones.

        The job has read those already, so none of them can crash all workers at once.
        """
        first = max(0, start - PROBED_SAMPLES)
        indices = self._indices(first, first + PROBED_SAMPLES)
        task = ShardSamples(self.epoch, self.order.number(first), NO_SHARD, indices, first, probes=times)
        with Generators.now():
            probes: list[Probe] = self._samples.load(task) if self._pool is None else self._pool.take(task)
        return probes

    def read(self, task: ShardSamples) -> list[Any]:
        if self._pool is not None:  # the data set may open its files on first use, which must not precede a fork
            return [*self._pool.take(replace(task, is_collated=False))]
        with Generators.now():
            return self._samples.read(task)

    def collate(self, samples: list[Any]) -> Any:
        return self._moved(self._samples.collate(samples))

    def data_checksums(self, start: int, shards: int, shard: Shard) -> set[int]:
        """Load a shard of an earlier batch again, and return a set that contains the checksum of its samples.

        A job that resumes from a checkpoint uses this to check that its data set has not changed.
        """
        self.load(self.task(start, shards, shard))
        return {self.data_checksum}

    def first_slice_checksum(self, start: int, shards: int, shard: Shard, slices: int) -> int:
        """Reload the first part of a shard from an earlier batch, and return the checksum of those samples.

        A worker with several processes divides each shard among them. This method divides the shard into `slices`
        parts, and so reproduces what the first process of such a worker has read.
        """
        self.load(replace(self.task(start, shards, shard), slice=Slice(0, slices)))
        return self.data_checksum

    def first_sample(self) -> Any:
        """Return the loop's first sample, uncollated, in a list. The list is empty if the loop has no samples."""
        with Generators.now():
            task = self.task(0, 1, WHOLE) if self.order.batch(0) else None
            return self._samples.read(replace(task, samples=task.samples[:1], slice=UNSLICED)) if task else []

    def load_spare(self, task: ShardSamples, *, other: bool) -> Any:
        """Load placeholder samples for an iteration whose gradient is discarded.

        By default these are the samples that `task` lists. If `other` is true, equally many samples are taken from the
        end of the batch. That is needed when the script has skipped ``backward()`` for the default samples.
        """
        return self.load(replace(task, samples=self.whole(task.start)[-len(task.samples) :]) if other else task)

    def expect(self, wanted: Sequence[tuple[int, Shard]], shards: int) -> None:
        if self._pool is not None:
            self._pool.expect([self.task(start, shards, shard) for start, shard in wanted])

    def whole_batches(self, epoch: int) -> Iterator[Any]:
        self.begin(epoch)
        order = self.order
        start = 0
        try:
            while batch := order.batch(start):
                ahead = range(start, min(start + order.usual * self.ahead, len(order.samples)), order.usual)
                self.expect([(offset, WHOLE) for offset in ahead if not order.starts and order.batch(offset)], 1)
                yield self.load(self.task(start, 1, WHOLE))
                start = batch.stop
        finally:
            self.close()

    def close(self) -> None:
        if self._pool is not None:
            self._pool.close()


@split_by_rank.as_zero()
def samples_in(dataset: Any) -> int:
    """Return the length of a map-style data set. Raises LoopError for anything else."""
    if isinstance(dataset, torch.utils.data.DataLoader):
        raise LoopError(
            "run.loader() takes the data set itself, not a DataLoader: pass loader.dataset, batch_size and so on"
        )
    if not (hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")):
        raise LoopError(
            f"a {type(dataset).__name__} is not a map-style data set, with __len__ and __getitem__, nor an "
            f"IterableDataset: make it one of the two"
        )
    return len(dataset)


def subset_of(dataset: Any) -> int:
    """Return a checksum that identifies which samples a torch `Subset` selects, or 0 if `dataset` is not a Subset.

    For a Subset of a Subset, the checksum covers the indices of both.
    """
    crc = 0
    while isinstance(dataset, Subset):
        crc = checksum(dataset.indices, crc)
        dataset = dataset.dataset
    return crc


def uses_no_randomness(dataset: Any) -> bool:
    """Return whether reading a sample is known to use no random numbers, so that seeding can be skipped."""
    if type(dataset) is Subset:
        return uses_no_randomness(dataset.dataset)
    return type(dataset) is TensorDataset


def _versions(dataset: Any) -> list[int]:
    """Return the version counters of a TensorDataset's tensors, or an empty list for any other data set."""
    return [tensor._version for tensor in dataset.tensors] if type(dataset) is TensorDataset else []


def _rows(tensor: torch.Tensor, index: torch.Tensor) -> torch.Tensor:
    """Return ``tensor[index]`` for indices that are not negative, in a third of the time for the usual tensors."""
    is_usual = tensor.is_cpu and tensor.dtype in (torch.float32, torch.int64) and tensor.is_contiguous()
    return tensor.index_select(0, index) if is_usual else tensor[index]


def _is_plain(dataset: TensorDataset) -> bool:
    return all(type(tensor) is torch.Tensor and tensor.layout == torch.strided for tensor in dataset.tensors)
