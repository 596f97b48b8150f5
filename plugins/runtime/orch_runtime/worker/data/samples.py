"""Reading and collating of one shard's samples, with a separate random seed for each sample.

This code runs either in the script's process or in a child process that prefetches data.
"""

from collections.abc import Callable, Sequence
from copy import replace
from dataclasses import dataclass
from typing import Any

import msgspec

from orch_core.contracts.ids import Shard
from orch_runtime.worker.data.batched_reads import read_batch
from orch_runtime.worker.data.sample_probes import probe
from orch_runtime.worker.data.seeds import sample_seed, seed_of, seed_sample, slice_seed
from orch_runtime.worker.internals import split_by_rank
from orch_runtime.worker.sharded.slicing import UNSLICED, Slice

FEW = 2  # samples in an iteration whose gradient is discarded: BatchNorm needs more than one
NO_SHARD = Shard(-1)
WHOLE = Shard(0)  # the only shard of a batch that is not divided

Key = tuple[int, int, Shard, tuple[range, ...], Slice, tuple[int, ...], int, bool]  # see ShardSamples.key


class ShardSamples(msgspec.Struct, frozen=True):
    """The samples that make up one shard of a batch. A repeated pass over the shard reads the same samples."""

    epoch: int
    batch: int
    shard: Shard
    samples: Sequence[Any]
    start: int = 0  # the batch's position in the epoch's order
    pieces: tuple[range, ...] = ()  # positions in the batch; if given, each piece is collated separately
    slice: Slice = UNSLICED  # the part of `samples` that is this process's
    chosen: tuple[int, ...] = ()  # for a replay or trial: if given, only these positions of `samples` are loaded
    probes: int = 0  # if given, the samples are only summarized, this many times: see `sample_probes.py`
    is_collated: bool = True

    @property
    def own(self) -> Sequence[Any]:
        """The samples of the shard that this process loads. A worker may divide a shard among several processes."""
        return self.pick(self.samples)

    def pick[Item](self, whole: Sequence[Item]) -> Sequence[Item]:
        """Return the items of `whole` for the samples that this process computes.

        `whole` has one item per sample of the shard. A process may compute only some of them, for example if its worker
        divides the shard among several processes.
        """
        return self.slice.read([whole[position] for position in self.chosen] if self.chosen else whole)

    @property
    def key(self) -> Key:
        return self.epoch, self.batch, self.shard, self.pieces, self.slice, self.chosen, self.probes, self.is_collated


@dataclass(frozen=True, slots=True, eq=False)
class Samples:
    """A data set together with its collate function and the settings for loading it."""

    dataset: Any
    collate: Callable[[list[Any]], Any]
    seed: int
    num_workers: int
    begin_process: Callable[[int], None] | None = None

    def same_as(self, other: Samples) -> bool:
        """Return whether `other` has the same data set, collate function and `num_workers` as this object.

        If so, the prefetching processes that were started for `other` can be reused.
        """
        return self.dataset is other.dataset and self.num_workers == other.num_workers and self.collate is other.collate

    @split_by_rank.as_zero()
    def load(self, task: ShardSamples, *, seeded: bool = True) -> Any:
        """Read the samples that `task` lists, and return them collated.

        `task.pieces` may divide the samples into ranges. Each range is then collated separately, and the result is a
        list.
        """
        if task.probes:
            return probe(
                self.dataset, task.samples, lambda index: self.read(replace(task, samples=[index]))[0], task.probes
            )
        items = self.read(task, seeded=seeded)
        if not task.is_collated:
            return items
        if seeded:
            seed = seed_of("collate", self.seed, task.epoch, task.batch, task.shard)
            seed_sample(slice_seed(seed, task.slice.number))
        if not task.pieces:
            return self.collate(items)
        first = task.pieces[0].start
        return [self.collate(items[piece.start - first : piece.stop - first]) for piece in task.pieces]

    @split_by_rank.as_zero()
    def read(self, task: ShardSamples, *, seeded: bool = True) -> list[Any]:
        """Return the samples uncollated. An exception of the data set gets a note that names the sample."""
        indices = task.own
        if not len(indices):
            return []
        if seeded:  # a data set that reads batches should draw no random numbers, but must not depend on the worker
            seed_sample(sample_seed(self.seed, task.epoch, indices[0]))
        try:
            batch = read_batch(self.dataset, indices)
        except Exception:
            self._read_singly(task, seeded=seeded)  # if one sample is at fault, this error names it
            raise
        return self._read_singly(task, seeded=seeded) if batch is None else batch

    def _read_singly(self, task: ShardSamples, *, seeded: bool) -> list[Any]:
        items = []
        for index in task.own:
            if seeded:
                seed_sample(sample_seed(self.seed, task.epoch, index))
            try:
                items.append(self.dataset[index])
            except Exception as error:
                place = f"shard {task.shard} of batch {task.batch} in epoch {task.epoch}"
                error.add_note(f"(sample {index} of the data set, read for {place})")
                raise
        return items
