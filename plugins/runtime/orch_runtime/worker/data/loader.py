"""The `Loader` interface, through which orch reads all kinds of data sets, and helpers for collated batches.

The runtime implements the interface for map-style data sets. A plugin can add a loader with the hook
``orch_make_loader``. Most data plugins need only the public hook ``orch_open_dataset``, which does not involve this
interface.
"""

import copy
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from time import perf_counter_ns
from typing import Any

import torch

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.tensors.side_stream import current_stream
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.worker.data.checksums import CHECKSUM_ELEMENTS
from orch_runtime.worker.data.sample_probes import Probe
from orch_runtime.worker.data.samples import ShardSamples
from orch_runtime.worker.data.sampling import BatchOrder
from orch_runtime.worker.sharded.slicing import UNSLICED

SAMPLES_NAMED = 5  # in a message


class Loader(ABC):
    """The base class for the source of samples in a script's loop over one data set.

    Any worker may have to compute any shard, so all workers must load the same samples for a given shard. A batch is
    identified by its `start`: the number of samples that the loop has read before it.
    """

    order: BatchOrder  # set by begin()
    slice = UNSLICED  # the part of each shard that this process loads
    ahead = 0  # the number of shards to name in expect()
    data_checksum = 0  # of the last load, for the members to compare; 0 if there is none
    transfer_began_ns = 0  # when the last load began to move its samples to an accelerator, by time.perf_counter_ns()
    is_foreseeable = True  # each epoch's order depends only on the job's seed and the epoch
    adds_passes = False  # the step's gradient is the sum of the passes' gradients, and not their weighted mean
    is_only_loop = False  # training ends when the script leaves the loop, and resumes with the next batch
    keeps_position = False  # in `History.stream`, so a joiner can begin in mid-epoch although batches were skipped

    def __init__(self, dataset: Any, seed: int, device: torch.device, num_workers: int, pin_memory: bool) -> None:
        if type(num_workers) is not int or num_workers < 0:
            raise ConfigurationError(f"num_workers is {num_workers!r}: it is a number of processes, 0 for none")
        self.dataset = dataset
        self._seed = seed
        self._device = device
        self._pin = pin_memory and torch.cuda.is_available()

    @abstractmethod
    def __len__(self) -> int:
        """Return the number of batches in a whole epoch. Raises TypeError if it is unknown."""

    @property
    @abstractmethod
    def length(self) -> int:
        """The number of samples that the script's current loop over batches reads in total, or 0 if unknown."""

    @abstractmethod
    def begin(self, epoch: int, turn: int = 0, before: Loader | None = None) -> None:
        """Prepare this loader for a new loop over the data set.

        The script may loop over its data several times in one epoch, and `turn` counts these loops from 0. `before` is
        the loader of the previous loop, which ends here. It may be this loader.
        """

    @abstractmethod
    def reads_the_same_as(self, other: Loader) -> bool:
        """Return whether the loader `other` appears to read the same samples as this one, without loading any."""

    @abstractmethod
    def cuts(self, start: int, shards: int) -> tuple[int, ...]:
        """Divide a batch into `shards` parts, and return their boundaries as offsets within the batch.

        The result includes both ends of the batch. `start` is the number of samples before the batch.
        """

    @abstractmethod
    def task(self, start: int, shards: int, shard: Shard) -> ShardSamples:
        """Describe which samples belong to one shard of a batch, without loading them.

        `start` is the number of samples before the batch, and `shards` is the number of shards in it.
        """

    @abstractmethod
    def load(self, task: ShardSamples) -> Any:
        """Return a shard's collated samples on the device."""

    def read(self, task: ShardSamples) -> list[Any]:
        """Return the samples of `task` uncollated, for a trial. A loader that cannot do that has no trials."""
        raise NotImplementedError

    def collate(self, samples: list[Any]) -> Any:
        """Collate some results of :meth:`read`, which it may modify, and move them to the device."""
        raise NotImplementedError

    @abstractmethod
    def load_spare(self, task: ShardSamples, *, other: bool) -> Any:
        """Load placeholder samples for an iteration whose gradient is discarded.

        If the flag `other` is true, choose samples that differ from those of the previous call.
        """

    @abstractmethod
    def whole_batches(self, epoch: int) -> Iterator[Any]:
        """Yield every batch whole, for a loop that does not train, such as one that computes an accuracy."""

    @abstractmethod
    def close(self) -> None:
        """End the loader's processes."""

    def end_loop(self) -> None:
        """Release what the loader holds for its latest loop. The script may begin another loop over it later."""
        self.close()

    @property
    def is_far(self) -> bool:
        """Whether reaching the current batch would be slow, as when a stream must be read again from its beginning."""
        return False

    @property
    def can_repeat_batch(self) -> bool:
        """Whether every worker can read all samples of the current batch once more without a long search."""
        return True

    def describe(self, task: ShardSamples) -> str:
        """Describe a shard's samples for an error message, so that the user can find them in the data set."""
        named = ", ".join(map(str, task.samples[:SAMPLES_NAMED]))
        more = len(task.samples) - SAMPLES_NAMED
        return f"sample{'s' * (len(task.samples) > 1)} {named}" + (f" and {more} more" if more > 0 else "")

    def batches_before(self, start: int) -> int | None:
        """Estimate how many batches the job has read before a given batch, or return None if that is unknown.

        `start` is the batch's sample offset in the current epoch. The estimate assumes that all epochs have the same
        number of batches.
        """
        return None

    def probe(self, start: int, times: int) -> list[Probe]:
        """Read a few samples several `times`, and return a summary of each read for the members to compare.

        All workers must choose the same samples for the batch at `start`. The list is empty if there are none.
        """
        return []

    def prepare(self, start: int) -> int | None:
        """Get ready to read the batch that begins after `start` samples, and return None on success.

        A streaming loader may find that its next batch is not the expected one. It then returns the sample offset with
        which the caller should try again.
        """
        return None

    def expect(self, wanted: Sequence[tuple[int, Shard]], shards: int) -> None:
        """Prefetch the shards in `wanted` in order, and cancel all other prefetching.

        Each entry is a pair of a batch's sample offset and a shard of that batch.
        """

    def go_past(self, gathered: Sequence[str] = ()) -> None:
        """Move on to the next batch, after the current training step was applied or skipped.

        `gathered` has the encoded reports of the members' loaders, which are exchanged at the end of a step. A
        streaming loader learns from them what the other workers have read.
        """

    def _moved(self, loaded: Any) -> Any:
        if self._pin:
            loaded = _pinned(loaded)
        if self._device.type == "cpu":
            return loaded
        self.transfer_began_ns = perf_counter_ns()
        return _transferred(loaded, self._device, waits=not self._pin)


def moved(loaded: Any, device: torch.device, *, pin: bool) -> Any:
    """Move the tensors in a collated batch to `device`, pinning their memory first if `pin` is set."""
    if pin:
        loaded = _pinned(loaded)
    return loaded if device.type == "cpu" else _transferred(loaded, device, waits=not pin)


def _pinned(loaded: Any) -> Any:
    return _map(loaded, lambda tensor: tensor.pin_memory())


def _transferred(loaded: Any, device: torch.device, *, waits: bool) -> Any:
    """Copy a collated batch to the accelerator `device`. If `waits` is set, wait once until all tensors are there."""
    stream = current_stream(device) if waits else None
    sources: list[torch.Tensor] = []  # they must outlive their copies

    def copied(tensor: torch.Tensor) -> torch.Tensor:
        if tensor.is_cpu:
            sources.append(tensor)
        return tensor.to(device, non_blocking=stream is not None or not waits)

    on_device = _map(loaded, copied, lambda thing: thing.to(device))
    if stream is not None and sources:
        stream.synchronize()
    return on_device


def data_checksum(loaded: Any) -> int:
    """Return a cheap checksum of the batch `loaded`, with which workers check that they have the same data.

    Only a few elements of each CPU tensor are read. That is enough to detect a data set that was generated again with
    other values. The result is never 0.
    """
    crc = 1

    def add(tensor: torch.Tensor) -> torch.Tensor:
        nonlocal crc
        if tensor.device.type == "cpu" and tensor.layout == torch.strided and tensor.numel():
            crc = zlib.crc32(bytes_of(_few_elements(tensor)), crc)
        return tensor

    _map(loaded, add)
    return crc or 1


def _few_elements(tensor: torch.Tensor) -> torch.Tensor:
    """Return at most `CHECKSUM_ELEMENTS` evenly spaced elements of `tensor`, in contiguous memory."""
    if tensor.numel() <= CHECKSUM_ELEMENTS and tensor.stride() == (1,):  # collated lists give hundreds of these
        return tensor
    return tensor.detach().flatten()[:: -(-tensor.numel() // CHECKSUM_ELEMENTS)].contiguous()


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
    """Return a copy of `mapping` that holds the entries of the dict `values`.

    The copy keeps the class and attributes of `mapping` where possible. The fallback is a plain dict.
    """
    if isinstance(mapping, MutableMapping):
        result = copy.copy(mapping)
        result.update(values)
        return result
    try:
        return type(mapping)(values)  # type: ignore[call-arg]  # most mappings accept a dict
    except TypeError:
        return values
