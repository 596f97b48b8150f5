"""Per-worker batches: the samples and the process count that a script would have under torchrun."""

import sys
from typing import Any

from accelerate.data_loader import BatchSamplerShard
from torch.utils.data import IterableDataset

from orch_adapters import Interleaved, MixedIn, is_from_earlier_release, is_own_module, ranks_of, start, world_size_for
from orch_core.contracts.errors import ConfigurationError


def batches_of_ranks(loader: Any, ranks: int, accelerator: Any) -> Interleaved | None:
    """Return the batches that Accelerate would give to `ranks` processes, or None without per-worker batches."""
    is_stream = isinstance(getattr(loader, "dataset", None), IterableDataset)
    if ranks > 1 and is_stream and accelerator.split_batches and not is_from_earlier_release():
        raise ConfigurationError(
            "split_batches keeps a stream's global batch, as orch does by default: leave out --per-worker-batches"
        )
    if not ranks or getattr(loader, "batch_sampler", None) is None:
        return None
    options = {"split_batches": accelerator.split_batches, "even_batches": accelerator.even_batches}
    return Interleaved(
        loader.batch_sampler,
        lambda sampler: [BatchSamplerShard(sampler, ranks, rank, **options) for rank in range(ranks)],
    )


class CountsRanks(MixedIn):
    """An Accelerator mixin whose `num_processes` is the emulated world size, but 1 for Accelerate's own code.

    Scripts scale schedules and losses by this number. Accelerate would divide data by it, which orch already does.
    """

    ranks = 0

    @property
    def num_processes(self) -> int:
        module = (frame := sys._getframe(1)).f_globals.get("__name__", "")
        if is_own_module(module) and (ranks := ranks_of(start())) > 1 and not is_from_earlier_release():
            return world_size_for(frame, ranks)
        return 1 if module.partition(".")[0] == "accelerate" else self.ranks or 1
