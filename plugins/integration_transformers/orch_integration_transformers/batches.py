"""The Trainer's training data: one *global batch* for each step, of which each worker computes its part.

A global batch is what the script has on one process: `per_device_train_batch_size` samples, times
`gradient_accumulation_steps`. Those smaller ones are its *micro-batches*. A worker's part is cut where a micro-batch
ends, so that no device has to hold more samples at once than the script says.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from operator import length_hint
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset, Sampler

from orch_core import Run
from orch_core.contracts.errors import ConfigurationError


class GlobalBatch(dict[str, Any]):
    """What the Trainer takes for the inputs of a step. It is empty: the passes have the samples."""

    def __init__(self, batch: Any) -> None:
        super().__init__()
        self.batch = batch


@dataclass(frozen=True, slots=True)
class Piece:
    """Samples of one micro-batch that a pass computes at once."""

    inputs: Any
    share: float  # of that micro-batch
    number: int = 0  # of that micro-batch in its batch


class Order(Sampler[int]):
    """What the Trainer's own loader reads in an epoch, in its order. It follows from the epoch."""

    def __init__(self, sampler: Any, length: int) -> None:
        self.sampler, self._length = sampler, length

    def set_epoch(self, epoch: int) -> None:
        """orch tells it to :attr:`sampler`, too."""

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        return islice(iter(self.sampler), self._length)


class TrainBatches:
    """In place of the Trainer's DataLoader. `micro_batches`: in each global batch."""

    def __init__(self, run: Run, loader: DataLoader[Any], micro_batches: int) -> None:
        _check(loader)
        self._run, self._collate = run, loader.collate_fn
        sampler = loader.batch_sampler
        assert isinstance(sampler, BatchSampler)
        self.dataset, self.micro_size = loader.dataset, sampler.batch_size
        self.batch_size = self.micro_size * micro_batches
        self.is_stream = isinstance(self.dataset, IterableDataset)
        self._cuts = micro_batches > 1
        self.given = 0  # batches, in the present epoch
        self.newest: Any = None  # of them
        rows = length_hint(self.dataset if self.is_stream else sampler.sampler)
        self.samples = rows - rows % self.micro_size if sampler.drop_last else rows  # 0: not known
        self._options: dict[str, Any] = {
            "batch_size": self.batch_size,
            "collate_fn": list if self._cuts else loader.collate_fn,
            "num_workers": loader.num_workers,
            "pin_memory": loader.pin_memory and not self._cuts,
            "persistent_workers": loader.persistent_workers,
        }
        if self.is_stream:
            self._options["drop_last"] = sampler.drop_last
        else:
            self._options["sampler"] = Order(sampler.sampler, self.samples)

    def __len__(self) -> int:
        if self.is_stream and not self.samples:
            raise TypeError("this stream does not know its length")
        return -(-self.samples // self.batch_size)

    def set_epoch(self, epoch: int) -> None:
        if self.is_stream and hasattr(self.dataset, "set_epoch"):
            self.dataset.set_epoch(epoch)

    def __iter__(self) -> Iterator[GlobalBatch]:
        self.given = 0
        for batch in self._run.batches(self.dataset, **self._options):
            self.given, self.newest = self.given + 1, batch
            yield GlobalBatch(batch)

    def micro_batches(self, batch: Any) -> int:
        """In this one: the last of an epoch may have fewer."""
        return -(-int(batch.size) // self.micro_size)

    def pieces(self, batch: Any, data: Any) -> list[Piece]:
        """Of the present pass, which has this `data`."""
        part, size = batch.part, self.micro_size
        if not self._cuts:
            return [Piece(data, len(part) / batch.size)]
        found = []
        for start in range(part.start - part.start % size, part.stop, size):
            first, last = max(start, part.start), min(start + size, part.stop)
            samples = data[first - part.start : last - part.start]
            found.append(Piece(self._collate(samples), (last - first) / min(size, batch.size - start), start // size))
        return found


def _check(loader: Any) -> None:
    """Raises ConfigurationError for data of which nobody could say who reads what."""
    if getattr(loader, "batch_sampler", None) is None:
        raise ConfigurationError(
            "the Trainer's data come in batches of their own, which orch cannot share out: give it a train_dataset of "
            "single samples"
        )
    if type(loader.batch_sampler) is not BatchSampler:
        raise ConfigurationError(
            f"{type(loader.batch_sampler).__name__} makes batches of its own, which the Trainer cannot train on orch: "
            f"use another train_sampling_strategy, or a sampler"
        )
