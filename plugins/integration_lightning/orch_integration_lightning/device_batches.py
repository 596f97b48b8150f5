"""Batch samplers that reproduce the batches that Lightning would give to each process of a multi-device script."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import SyncBatchNorm, _BatchNorm
from torch.utils.data import BatchSampler, RandomSampler, SequentialSampler
from torch.utils.data.distributed import DistributedSampler

from orch_adapters import is_from_earlier_release
from orch_core.contracts.errors import ConfigurationError, NeedsTorchrun


class RankBatches:
    """The batches that Lightning gives to torchrun's processes: the first of each rank, then the second, and so on."""

    def __init__(self, loader: Any, ranks: int, *, shuffle: bool) -> None:
        self.sampler = loader.batch_sampler.sampler
        self._loader = loader
        self._ranks = ranks
        self._options: dict[str, Any] = {"shuffle": shuffle, "seed": int(os.environ.get("PL_GLOBAL_SEED", "0"))}
        self._dataset = loader.dataset
        if type(self.sampler) is DistributedSampler:
            self._dataset = self.sampler.dataset  # which may be a part of the loader's
            self._options = {name: getattr(self.sampler, name) for name in ("shuffle", "seed", "drop_last")}
        self._epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def _of_rank(self, samples: Any, rank: int) -> BatchSampler:
        sampler: DistributedSampler[int] = DistributedSampler(samples, self._ranks, rank, **self._options)
        sampler.set_epoch(self._epoch)
        return BatchSampler(sampler, self._loader.batch_sampler.batch_size, self._loader.batch_sampler.drop_last)

    @property
    def _is_replaced(self) -> bool:
        return isinstance(self.sampler, RandomSampler | SequentialSampler | DistributedSampler)

    def __len__(self) -> int:
        return self._ranks * len(self._of_rank(self._dataset if self._is_replaced else self.sampler, 0))

    def __iter__(self) -> Iterator[list[Any]]:
        samples = range(len(self._dataset)) if self._is_replaced else [*self.sampler]
        rows = zip(*(self._of_rank(samples, rank) for rank in range(self._ranks)), strict=True)
        return ([samples[position] for position in batch] for row in rows for batch in row)


class JoinedBatches(RankBatches):
    """A batch sampler that concatenates the batches of all ranks in each step, as synchronized BatchNorm needs."""

    def __len__(self) -> int:
        return super().__len__() // self._ranks

    def __iter__(self) -> Iterator[list[Any]]:
        return ([*chain(*row)] for row in zip(*[super().__iter__()] * self._ranks, strict=True))


def running_statistics(module: Any) -> list[Tensor]:
    """Return the buffers of the BatchNorm layers. Under DDP each rank updates its own, and rank 0's are kept."""
    return [buffer for layer in module.modules() if isinstance(layer, _BatchNorm) for buffer in layer.buffers(False)]


@contextmanager
def fixed_statistics(module: Any) -> Iterator[None]:
    """Let the BatchNorm layers use their running statistics, so that no sample's output depends on the others."""
    layers = [layer for layer in module.modules() if isinstance(layer, _BatchNorm) and layer.training]
    for layer in layers:
        layer.training = False
    try:
        yield
    finally:
        for layer in layers:
            layer.training = True


def packed(buffers: Sequence[Tensor]) -> Tensor:
    return torch.cat([buffer.detach().flatten().double() for buffer in buffers]).cpu()


def unpack(values: Tensor, buffers: Sequence[Tensor]) -> None:
    for buffer, part in zip(buffers, values.to(buffers[0].device).split([*map(torch.numel, buffers)]), strict=True):
        buffer.copy_(part.view_as(buffer))


def synchronizes_batch_norm(trainer: Any) -> bool:
    """Return whether the model has normalization layers that see the samples of all devices."""
    kind = SyncBatchNorm if trainer._accelerator_connector._layer_sync is None else _BatchNorm
    return any(isinstance(layer, kind) for layer in trainer.lightning_module.modules())


def can_serve_ranks(trainer: Any, loader: Any) -> bool:
    """Return whether `batch_sampler` could give each of several ranks its own batches of a map-style `loader`."""
    try:
        batch_sampler(trainer, loader, ranks=2, joined=1)
    except ConfigurationError:
        return False
    return not synchronizes_batch_norm(trainer)


def batch_sampler(trainer: Any, loader: Any, ranks: int, joined: int) -> Any:
    """Return a batch sampler that emulates several devices, or the loader's own sampler for a single device.

    The sampler yields separate batches for `ranks` devices. If `ranks` is 0, it concatenates those of `joined` devices.
    """
    original = loader.batch_sampler
    sampler = getattr(loader.batch_sampler, "sampler", None)
    if not ranks and joined == 1:
        return original
    if type(original) is not BatchSampler:
        raise ConfigurationError(
            f"orch cannot make the batches of several devices out of those of a {type(original).__name__}: give the "
            f"DataLoader a batch_size and a sampler, or leave out `devices` and --per-worker-batches"
        )
    if not ranks and is_from_earlier_release():
        return BatchSampler(original.sampler, original.batch_size * joined, original.drop_last)
    is_own = (
        isinstance(original.sampler, DistributedSampler) or not trainer._accelerator_connector.use_distributed_sampler
    )
    if is_own and type(sampler) is not DistributedSampler:
        raise NeedsTorchrun(
            f"orch cannot tell which samples a {type(original.sampler).__name__} gives to each device: use a plain "
            "DistributedSampler, or leave out use_distributed_sampler=False",
            ranks or joined,
        )
    return (RankBatches if ranks else JoinedBatches)(loader, ranks or joined, shuffle=not trainer.overfit_batches)
