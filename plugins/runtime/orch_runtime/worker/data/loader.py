"""Loading of a shard's samples from a map-style data set, with the same result on any worker.

With ``num_workers=0`` the script's process loads. Otherwise the processes of
:mod:`orch_runtime.worker.data.loader_pool` prefetch the shards that are assigned to this worker. Every sample is loaded
under its own seed, and loading leaves the script's generators unchanged.
"""

import copy
import zlib
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.utils.data import Subset, TensorDataset, default_collate

from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.protocol.sharding.sample_order import check_batch, cut
from orch_runtime.worker.data.loader_pool import LoaderPool
from orch_runtime.worker.data.samples import Samples, ShardSamples
from orch_runtime.worker.data.sampling import ReadingOrder, Sampling, checksum
from orch_runtime.worker.internals import split_by_rank
from orch_runtime.worker.seeds import Generators, seed_of
from orch_runtime.worker.sharded.slicing import UNSLICED, Slice

if TYPE_CHECKING:
    from orch_runtime.worker.streams.stream_loader import StreamLoader

CHECKSUM_ELEMENTS = 256  # the most elements of each tensor that the data checksum covers
AHEAD = 2  # tasks per loader process that are in progress, or done and not yet used


class Loader:
    """The loader for one loop over a map-style data set: its sample order and its loader processes."""

    is_far = False  # random access: seeking to any batch is immediate
    slice = UNSLICED  # the part of each shard that this process loads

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
        self.dataset = dataset
        length, subset = samples_in(dataset), subset_of(dataset)
        sampling = Sampling(length, batch_size, shuffle is None or shuffle, drop_last, sampler, batch_sampler, subset)
        sampling.check()
        self.sampling = sampling.unbatched
        if batch_sampler is None:
            check_batch(length, batch_size, drop_last=drop_last and sampler is None)
        check_processes(num_workers)
        self._seed = seed
        self._device = device
        self._pin = pin_memory and torch.cuda.is_available()
        self._samples = Samples(dataset, collate_fn or default_collate, seed, num_workers, worker_init_fn)
        self._quiet = draws_nothing(dataset) and collate_fn is None
        self._fast = type(dataset) is TensorDataset and collate_fn is None and _is_plain(dataset)
        self._persists = persistent_workers
        self._pool = LoaderPool(self._samples, num_workers) if num_workers else None
        self._versions = _versions(dataset)
        self.data_checksum = (
            0  # data checksum of the last load; 0 for plain tensors, which `reads_the_same_as` compares
        )
        self.epoch = 0
        self._order: ReadingOrder | None = None

    def __len__(self) -> int:
        """Return the number of batches in a whole epoch, even if an earlier run has read part of this epoch."""
        return self.sampling.count() if self._order is None else len(self._order)

    def begin(self, epoch: int, turn: int = 0, before: "Loader | StreamLoader | None" = None) -> None:
        """Start loop number `turn` of an epoch, and close `before`, the loader of the previous loop.

        With `persistent_workers`, this loader takes over the processes of `before` if they load the same data.
        """
        if before is not None and before is not self:
            if self._persists and isinstance(before, Loader) and self._samples.same_as(before._samples):
                self._pool, before._pool = before._pool, self._pool
            before.close()
        self.epoch, self._order, self.slice = epoch, self.order_of(epoch, turn), UNSLICED

    def widen(self, slice_: Slice) -> None:
        """Regroup the loop's samples into batches of nearly equal size, in which each slice has at most a usual batch.

        Equal sizes avoid a short last batch, in which some slices would be empty.
        """
        samples, size = len(self.order.samples), self.order.usual * slice_.of
        count = -(-samples // size)
        starts = [samples * number // count for number in range(count + 1)]
        self.slice, self._order = slice_, replace(self.order, starts=starts)

    def order_of(self, epoch: int, turn: int) -> ReadingOrder:
        """Return the sample order for loop number `turn` of an epoch. If shuffled, each loop has a different order."""
        return self.sampling.order(seed_of("turn", self._seed, turn) if turn else self._seed, epoch)

    @property
    def is_foreseeable(self) -> bool:
        return self.sampling.is_foreseeable

    def reads_the_same_as(self, other: "Loader | StreamLoader") -> bool:
        """Return whether `other` appears to read the same samples, without loading any.

        Internal changes to a data set of the script's own class are not detected.
        """
        if not isinstance(other, Loader) or self.sampling != other.sampling:
            return False
        old, new = other.dataset, self.dataset
        if type(old) is not TensorDataset or type(new) is not TensorDataset:
            return old is new
        if other._versions != _versions(old):
            return False  # modified since `other` was created
        pairs = zip(old.tensors, new.tensors, strict=False)
        return len(old.tensors) == len(new.tensors) and all(one is two or torch.equal(one, two) for one, two in pairs)

    @property
    def order(self) -> ReadingOrder:
        assert self._order is not None
        return self._order

    def cuts(self, start: int, shards: int) -> tuple[int, ...]:
        """Return the `shards` + 1 shard boundaries, as offsets within the batch that begins at `start`."""
        return cut(len(self.order.batch(start)), shards, self.order.usual)

    def task(self, start: int, shards: int, shard: Shard) -> ShardSamples:
        cuts, number = self.cuts(start, shards), self.order.number(start)
        samples = self.order.samples[start + cuts[shard] : start + cuts[shard + 1]]
        listed = samples.tolist() if isinstance(samples, np.ndarray) else samples
        return ShardSamples(self.epoch, number, shard, listed, start, slice=self.slice)

    def whole(self, start: int) -> Sequence[Any]:
        """Return the data set indices of the whole batch that begins at `start`."""
        return self.task(start, 1, Shard(0)).samples

    def load(self, task: ShardSamples) -> Any:
        """Return a shard's collated samples on the device, and record their data checksum."""
        if self._pool is not None:
            loaded = self._pool.take(task)
        elif self._fast:
            own = task.own
            is_plain = type(own[0]) is int  # numpy converts ints in half the time
            index = torch.from_numpy(np.array(own)) if is_plain else torch.tensor(own, device="cpu")
            loaded = [tensor[index] for tensor in self.dataset.tensors]
        elif self._quiet:
            loaded = self._samples.load(task, seeded=False)
        else:
            generators = Generators.now()
            try:
                loaded = self._samples.load(task)
            finally:
                generators.put_back()
        self.data_checksum = 0 if self._fast else data_checksum(loaded)
        return moved(loaded, self._device, pin=self._pin)

    def data_checksums(self, start: int, shards: int, shard: Shard) -> set[int]:
        """Load a shard of an earlier batch again, and return the checksums that it may have had then."""
        self.load(self.task(start, shards, shard))
        return {self.data_checksum}

    def first_slice_checksum(self, start: int, shards: int, shard: Shard, slices: int) -> int:
        """Return the checksum that a shard of an earlier batch had on a worker that read it in `slices` slices."""
        self.load(replace(self.task(start, shards, shard), slice=Slice(0, slices)))
        return self.data_checksum

    def first_sample(self) -> Any:
        """Return the loop's first sample, uncollated, in a list. The list is empty if the loop has no samples."""
        generators = Generators.now()
        try:
            task = self.task(0, 1, Shard(0)) if self.order.batch(0) else None
            return self._samples.read(replace(task, samples=task.samples[:1], slice=UNSLICED)) if task else []
        finally:
            generators.put_back()

    def load_spare(self, task: ShardSamples, *, other: bool) -> Any:
        """Load samples for an iteration whose gradient does not count.

        With `other`, load samples from the end of the batch instead, because the script ran no backward pass on the
        task's own.
        """
        return self.load(replace(task, samples=self.whole(task.start)[-len(task.samples) :]) if other else task)

    def go_past(self, said: Sequence[str] = ()) -> None:
        """Do nothing: unlike a stream, a map-style data set has no position to advance after a batch."""

    def expect(self, wanted: Sequence[tuple[int, Shard]], shards: int) -> None:
        """Prefetch the shards in `wanted`, given as (batch start, shard), in order.

        Discard all other prefetched work.
        """
        if self._pool is not None:
            self._pool.expect([self.task(start, shards, shard) for start, shard in wanted])

    @property
    def ahead(self) -> int:
        """The number of shards to prefetch."""
        return 0 if self._pool is None else AHEAD * self._pool.size

    def close(self) -> None:
        if self._pool is not None:
            self._pool.close()


def moved(loaded: Any, device: torch.device, *, pin: bool) -> Any:
    """Move the tensors in a collated batch to `device`, pinning their memory first if `pin` is set."""
    if pin:
        loaded = _map(loaded, lambda tensor: tensor.pin_memory())
    if device.type == "cpu":
        return loaded
    return _map(loaded, lambda tensor: tensor.to(device, non_blocking=pin), lambda thing: thing.to(device))


def check_processes(num_workers: int) -> None:
    if type(num_workers) is not int or num_workers < 0:
        raise ConfigurationError(f"num_workers is {num_workers!r}: it is a number of processes, 0 for none")


@split_by_rank.as_zero()
def samples_in(dataset: Any) -> int:
    """Return the length of a map-style data set. Raises LoopError for anything else."""
    if isinstance(dataset, torch.utils.data.DataLoader):
        raise LoopError(
            "batches() takes the data set itself, not a DataLoader: pass loader.dataset, batch_size and so on"
        )
    if not (hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")):
        raise LoopError(
            f"a {type(dataset).__name__} is not a map-style data set, with __len__ and __getitem__, nor an "
            f"IterableDataset: make it one of the two"
        )
    return len(dataset)


def subset_of(dataset: Any) -> int:
    """Return a checksum of the indices of a (possibly nested) Subset, or 0 for any other data set."""
    found = 0
    while isinstance(dataset, Subset):
        found, dataset = checksum(dataset.indices, found), dataset.dataset
    return found


def data_checksum(loaded: Any) -> int:
    """Return a nonzero checksum of a few elements of each CPU tensor in a batch, enough to detect regenerated data."""
    found = 1

    def add(tensor: torch.Tensor) -> torch.Tensor:
        nonlocal found
        if tensor.device.type == "cpu" and tensor.layout == torch.strided and tensor.numel():
            few = tensor.detach().flatten()[:: -(-tensor.numel() // CHECKSUM_ELEMENTS)].contiguous()
            found = zlib.crc32(bytes_of(few), found)
        return tensor

    _map(loaded, add)
    return found or 1


def draws_nothing(dataset: Any) -> bool:
    """Return whether reading a sample is known to use no random numbers, so that seeding can be skipped."""
    if type(dataset) is Subset:
        return draws_nothing(dataset.dataset)
    return type(dataset) is TensorDataset


def _versions(dataset: Any) -> list[int]:
    """Return the version counters of a TensorDataset's tensors, or an empty list for any other data set."""
    return [tensor._version for tensor in dataset.tensors] if type(dataset) is TensorDataset else []


def _is_plain(dataset: TensorDataset) -> bool:
    return all(type(tensor) is torch.Tensor and tensor.layout == torch.strided for tensor in dataset.tensors)


def _map(value: Any, change: Callable[[torch.Tensor], torch.Tensor], move: Callable[[Any], Any] | None = None) -> Any:
    """Apply `change` to each tensor in a collated batch, keeping the types of the containers.

    If `move` is given, it is applied to other objects that have a `to` method, such as a PackedSequence.
    """
    if isinstance(value, torch.Tensor):
        return change(value)
    if isinstance(value, Mapping):
        changed = {key: _map(item, change, move) for key, item in value.items()}
        return changed if type(value) is dict else _with(value, changed)
    if move is not None and callable(getattr(value, "to", None)):
        return move(value)
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return type(value)(*(_map(item, change, move) for item in value))
    if isinstance(value, list | tuple):
        return type(value)(_map(item, change, move) for item in value)
    return value


def _with(mapping: Mapping[Any, Any], values: dict[Any, Any]) -> Mapping[Any, Any]:
    """Return a copy of `mapping` with new `values`, keeping its type and attributes where possible."""
    if isinstance(mapping, MutableMapping):
        result = copy.copy(mapping)
        result.update(values)
        return result
    try:
        return type(mapping)(values)  # type: ignore[call-arg]  # most mappings accept a dict
    except TypeError:
        return values
