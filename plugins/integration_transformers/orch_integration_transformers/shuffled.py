"""The order in which one process reads shuffled data.

There `DataLoader(..., shuffle=True)` draws its order from torch's generator whenever a loop over it begins. On orch
the order has to follow from the epoch, because a worker may begin in any. So the draws before it are counted: each loop
over a loader takes one, and one more if it shuffles. Where each epoch reads each loader once, and draws nothing else,
the order is the same. Elsewhere it is another random one.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, Sampler, SequentialSampler


@dataclass(frozen=True)
class Draws:
    """`random`: the generator's state when the epoch `first` begins. `others`: loaders that are read in each epoch."""

    random: Tensor
    first: int
    others: int

    def of(self, epoch: int) -> int:
        """The seed with which a sampler shuffles in this epoch."""
        generator = torch.Generator()
        generator.set_state(self.random)
        count = (epoch - self.first) * (2 + self.others) + 2
        return [int(torch.empty((), dtype=torch.int64).random_(generator=generator)) for _ in range(count)][-1]


class Shuffled(Sampler[int]):
    """In place of a RandomSampler."""

    def __init__(self, sampler: RandomSampler, draws: Draws) -> None:
        self._sampler, self._draws, self._epoch = sampler, draws, draws.first

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[int]:
        own = self._sampler
        count = None if own._num_samples is None else own.num_samples
        generator = torch.Generator().manual_seed(self._draws.of(self._epoch))
        return iter(RandomSampler(own.data_source, own.replacement, count, generator))


def options_of(loader: Any, draws: Draws | None) -> dict[str, Any]:
    """For ``run.loader``, from one that Accelerate has prepared. `draws`: None if the order need not be that of one
    process."""
    found: dict[str, Any] = {
        "collate_fn": loader.collate_fn,
        "num_workers": loader.num_workers,
        "pin_memory": loader.pin_memory,
        "persistent_workers": loader.persistent_workers,
        "worker_init_fn": loader.worker_init_fn,
    }
    batches = loader.batch_sampler
    if type(batches) is not BatchSampler:
        return {**found, "batch_sampler": batches}
    found |= {"batch_size": batches.batch_size, "drop_last": batches.drop_last}
    own = batches.sampler
    if type(own) is SequentialSampler or isinstance(loader.dataset, IterableDataset):
        return found
    if type(own) is RandomSampler and own.generator is None and draws is not None:
        own = Shuffled(own, draws)
    return {**found, "sampler": own}
