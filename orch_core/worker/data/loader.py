"""Loads a shard's samples of a map-style data set: which samples these are does not depend on the worker.

With ``num_workers=0`` the script's process loads; otherwise processes of :mod:`orch_core.worker.data.loader_pool` do, ahead
of time, for the shards that are dealt to this worker. Every sample is loaded under its own seed, and loading leaves the
script's generators as they were.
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
from orch_core.dataplane.wire.tcp import bytes_of
from orch_core.protocol.sharding.sample_order import check_batch, cut
from orch_core.worker.data.loader_pool import Pool
from orch_core.worker.data.samples import Samples, ShardSamples
from orch_core.worker.data.sampling import ReadingOrder, Sampling, checksum
from orch_core.worker.internals import rank_patches
from orch_core.worker.seeds import Generators, seed_of

if TYPE_CHECKING:
    from orch_core.worker.streams.loader import StreamLoader

TASTED = 256  # numbers of each tensor
AHEAD = 2  # tasks per loader process that are under way or done and not yet used


class Loader:
    """One loop over ``run.batches``: what it reads, and the processes that load it."""

    is_far = False  # any sample is found at once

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
        self._pool = Pool(self._samples, num_workers) if num_workers else None
        self._versions = _versions(dataset)
        self.taste = 0  # of what was loaded last; 0 where :meth:`reads_the_same_as` knows better
        self.epoch = 0
        self._order: ReadingOrder | None = None

    def __len__(self) -> int:
        """Batches in a whole epoch, also if an earlier run has read a part of this one."""
        return self.sampling.count() if self._order is None else len(self._order)

    def begin(self, epoch: int, turn: int = 0, before: "Loader | StreamLoader | None" = None) -> None:
        """The epoch's loop number `turn` begins. `before`: the loader of the last one, whose processes end, or go on
        here if that was wished."""
        if before is not None and before is not self:
            if self._persists and isinstance(before, Loader) and self._samples.same_as(before._samples):
                self._pool, before._pool = before._pool, self._pool
            before.close()
        self.epoch, self._order = epoch, self.order_of(epoch, turn)

    def order_of(self, epoch: int, turn: int) -> ReadingOrder:
        """Of that loop. Another order for each, if they are shuffled."""
        return self.sampling.order(seed_of("turn", self._seed, turn) if turn else self._seed, epoch)

    @property
    def is_foreseeable(self) -> bool:
        return self.sampling.is_foreseeable

    def reads_the_same_as(self, other: "Loader | StreamLoader") -> bool:
        """As far as that can be seen beforehand: a data set of the script's own may have changed inside."""
        if not isinstance(other, Loader) or self.sampling != other.sampling:
            return False
        old, new = other.dataset, self.dataset
        if type(old) is not TensorDataset or type(new) is not TensorDataset:
            return old is new
        if other._versions != _versions(old):
            return False  # written to since then
        pairs = zip(old.tensors, new.tensors, strict=False)
        return len(old.tensors) == len(new.tensors) and all(one is two or torch.equal(one, two) for one, two in pairs)

    @property
    def order(self) -> ReadingOrder:
        assert self._order is not None
        return self._order

    def cuts(self, start: int, shards: int) -> tuple[int, ...]:
        """Where the shards begin and end of the batch that begins at `start`: shards + 1 offsets."""
        return cut(len(self.order.batch(start)), shards, self.order.usual)

    def task(self, start: int, shards: int, shard: Shard) -> ShardSamples:
        cuts, number = self.cuts(start, shards), self.order.number(start)
        samples = self.order.samples[start + cuts[shard] : start + cuts[shard + 1]]
        listed = samples.tolist() if isinstance(samples, np.ndarray) else samples
        return ShardSamples(self.epoch, number, shard, listed, start)

    def whole(self, start: int) -> Sequence[Any]:
        """The samples of the batch that begins there."""
        return self.task(start, 1, Shard(0)).samples

    def load(self, task: ShardSamples) -> Any:
        """What the collate function makes of a shard's samples, on the device."""
        if self._pool is not None:
            loaded = self._pool.take(task)
        elif self._fast:
            is_plain = type(task.samples[0]) is int  # numpy reads these in half the time
            index = torch.from_numpy(np.array(task.samples)) if is_plain else torch.tensor(task.samples, device="cpu")
            loaded = [tensor[index] for tensor in self.dataset.tensors]
        elif self._quiet:
            loaded = self._samples.load(task, seeded=False)
        else:
            generators = Generators.now()
            try:
                loaded = self._samples.load(task)
            finally:
                generators.put_back()
        self.taste = 0 if self._fast else taste(loaded)
        return moved(loaded, self._device, pin=self._pin)

    def tastes(self, start: int, shards: int, shard: Shard) -> set[int]:
        """Load a shard of an earlier batch again, and return the checksums that it may have had then."""
        self.load(self.task(start, shards, shard))
        return {self.taste}

    def load_spare(self, task: ShardSamples, *, other: bool) -> Any:
        """For a trip whose gradient does not count. `other`: the script did not like the task's own samples."""
        return self.load(replace(task, samples=self.whole(task.start)[-len(task.samples) :]) if other else task)

    def go_past(self, said: Sequence[str] = ()) -> None:
        """The batch is done. Nothing has to be remembered of it."""

    def expect(self, wanted: Sequence[tuple[int, Shard]], shards: int) -> None:
        """Load these ahead, in this order; whatever else was loaded or is waiting is dropped. `wanted`: where a batch
        begins, and a shard of it."""
        if self._pool is not None:
            self._pool.expect([self.task(start, shards, shard) for start, shard in wanted])

    @property
    def ahead(self) -> int:
        """How many shards to load ahead."""
        return 0 if self._pool is None else AHEAD * self._pool.size

    def close(self) -> None:
        if self._pool is not None:
            self._pool.close()


def moved(loaded: Any, device: torch.device, *, pin: bool) -> Any:
    """What a collate function has returned, on the device."""
    if pin:
        loaded = _map(loaded, lambda tensor: tensor.pin_memory())
    if device.type == "cpu":
        return loaded
    return _map(loaded, lambda tensor: tensor.to(device, non_blocking=pin), lambda thing: thing.to(device))


def check_processes(num_workers: int) -> None:
    if type(num_workers) is not int or num_workers < 0:
        raise ConfigurationError(f"num_workers is {num_workers!r}: it is a number of processes, 0 for none")


@rank_patches.as_zero()
def samples_in(dataset: Any) -> int:
    """The data set's length. Raises LoopError for what is not map-style."""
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
    """A checksum of which samples a Subset has. 0: it is none."""
    found = 0
    while isinstance(dataset, Subset):
        found, dataset = checksum(dataset.indices, found), dataset.dataset
    return found


def taste(loaded: Any) -> int:
    """A checksum of a little of it, never 0: enough to tell data apart that were made anew."""
    found = 1

    def add(tensor: torch.Tensor) -> torch.Tensor:
        nonlocal found
        if tensor.device.type == "cpu" and tensor.layout == torch.strided and tensor.numel():
            few = tensor.detach().flatten()[:: -(-tensor.numel() // TASTED)].contiguous()
            found = zlib.crc32(bytes_of(few), found)
        return tensor

    _map(loaded, add)
    return found or 1


def draws_nothing(dataset: Any) -> bool:
    """Whether reading a sample is known not to touch any generator, so that none need be seeded for it."""
    if type(dataset) is Subset:
        return draws_nothing(dataset.dataset)
    return type(dataset) is TensorDataset


def _versions(dataset: Any) -> list[int]:
    """How often its tensors were written to."""
    return [tensor._version for tensor in dataset.tensors] if type(dataset) is TensorDataset else []


def _is_plain(dataset: TensorDataset) -> bool:
    return all(type(tensor) is torch.Tensor and tensor.layout == torch.strided for tensor in dataset.tensors)


def _map(value: Any, change: Callable[[torch.Tensor], torch.Tensor], move: Callable[[Any], Any] | None = None) -> Any:
    """Change the tensors in what a collate function has returned. What holds them keeps its kind. `move`: for things
    that know how to move themselves, such as a PackedSequence."""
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
    """A copy with other values, and with everything else that a mapping of its kind has."""
    if isinstance(mapping, MutableMapping):
        made = copy.copy(mapping)
        made.update(values)
        return made
    try:
        return type(mapping)(values)  # type: ignore[call-arg]  # most can be made so
    except TypeError:
        return values
