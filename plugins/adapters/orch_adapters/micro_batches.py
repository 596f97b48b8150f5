"""Data loaders that combine the micro-batches of one optimizer step into one batch, and divide it into shards.

A micro-batch is a batch of the script's own loader. With gradient accumulation, a step has several of them.
"""

import copy
from collections.abc import Callable, Sequence
from copy import replace
from itertools import accumulate, chain, pairwise
from operator import itemgetter, length_hint
from typing import Any

from torch.utils.data import IterableDataset

from orch_adapters.batch_order import EpochOrder, OpaqueOrder
from orch_core.contracts.errors import ConfigurationError, NeedsTorchrun
from orch_core.contracts.ids import Shard
from orch_runtime.api.training import (
    AdapterSession,
    Generators,
    IndexedLoader,
    Probe,
    ReadingOrder,
    ShardSamples,
    checksum,
    cut,
    data_checksum,
    moved,
    seed_of,
    seed_sample,
)
from orch_runtime.api.trials import Division, Span, divide
from orch_streams.api import StreamLoader

_SEEDS_BY_RANK = ("seed_worker", "pl_worker_init_function")  # of transformers and Lightning; orch seeds by sample

Decide = Callable[[int, int], Division]  # takes the numbers of micro-batches and of shards


class MicroBatches:
    """The base class of the loaders that group micro-batches into optimizer steps and split them into shards.

    Attributes:
        accumulation: The number of micro-batches per rank in a full step.
        ranks: The number of torchrun ranks that the job emulates, or 0 if the workers share one process's batch.
        decide: A function that chooses how a step's micro-batches are split into shards.
        limit: The maximum number of micro-batches per rank in an epoch of a map-style data set.
        is_single: Whether `load` returns a shard's data as one collated batch, and not as a list of such batches.
    """

    accumulation: int
    ranks: int
    decide: Decide
    is_single = False
    limit: int | None = None
    _session: AdapterSession
    _collate: Callable[[list[Any]], Any]

    def sizes(self, start: int) -> Sequence[int]:
        """Return the size of each micro-batch in the step that begins at sample position `start`."""
        raise NotImplementedError

    def samples(self, start: int, count: int) -> list[Any]:
        """Return the first `count` samples of a step's batch as a list, without collating them.

        `start` identifies the batch by the number of samples that precede it.
        """
        raise NotImplementedError

    def division(self, start: int, shards: int) -> Division:
        return Division.RANKS if self.ranks else self.decide(len(self.sizes(start)), shards)

    def spans(self, start: int, shards: int) -> list[list[Span]]:
        """Return the ranges of samples in each shard, for the step that begins at sample position `start`."""
        if not self.ranks:
            return divide(self.sizes(start), shards, self.division(start, shards))
        of_ranks = divide(self.sizes(start), self.ranks, Division.RANKS)
        return [[*chain(*of_ranks[first:last])] for first, last in pairwise(cut(self.ranks, shards, 0))]

    def cuts(self, start: int, shards: int) -> tuple[int, ...]:
        return 0, *accumulate(
            sum(len(span.positions) for span in shard_spans) for shard_spans in self.spans(start, shards)
        )

    def collated(self, samples: Sequence[Any]) -> Any:
        """Collate `samples` into a batch, and move it to the worker's device.

        The samples are copied first, because collate functions often modify their input.
        """
        try:
            copies = copy.deepcopy([*samples])
        except TypeError, RuntimeError:
            copies = [*samples]
        return moved(self._collate(copies), self._session.device, pin=False)


class IndexedMicroBatches(MicroBatches, IndexedLoader):
    """A loader that groups micro-batches into optimizer steps.

    It reads a map-style data set, or an iterable that has a length.
    """

    def __init__(
        self, session: AdapterSession, dataset: Any, order: EpochOrder, limit: int | None, **options: Any
    ) -> None:
        super().__init__(dataset, 1, seed=session.spec.seed, device=session.device, sampler=order, **options)
        self._session = session
        self._collate = options["collate_fn"]
        self._epoch_order = order
        self.limit = limit
        self._sizes: dict[int, list[int]] = {}  # by the start of a step

    @property
    def micro_batches(self) -> int:
        """The number of micro-batches in an epoch, or 0 if the sampler has no length.

        If the job emulates several torchrun ranks, this is the number that one rank gets.
        """
        count = length_hint(self._epoch_order) // (self.ranks or 1)
        return count if self.limit is None else min(count, self.limit)

    def __len__(self) -> int:
        if not self.micro_batches:
            raise TypeError("this sampler does not know its length")
        return -(-self.micro_batches // self.accumulation)

    def order_of(self, epoch: int, turn: int) -> ReadingOrder:
        ranks = self.ranks or 1
        limit = self._epoch_order.limit = None if self.limit is None else self.limit * ranks
        batches = self._epoch_order.of(epoch)[:limit]
        if not batches or not all(batches):
            raise ConfigurationError("the training data give an empty batch, or none: each needs at least one sample")
        samples: list[Any] = []
        self._sizes = {}
        for first in range(0, len(batches), ranks * self.accumulation):
            step = batches[first : first + ranks * self.accumulation]
            step = [batch for rank in range(ranks) for batch in step[rank::ranks]]
            self._sizes[len(samples)] = [*map(len, step)]
            samples.extend(chain.from_iterable(step))
        usual = max(map(sum, self._sizes.values()))
        return ReadingOrder(
            samples, usual, checksum(samples, self.sampling.subset), starts=[*self._sizes, len(samples)]
        )

    def samples_before(self, epoch: int, step: int) -> int:
        """Return the number of samples in the first `step` steps of an epoch."""
        starts = self.order_of(epoch, 0).starts
        return starts[min(step, len(starts) - 1)]

    def sizes(self, start: int) -> Sequence[int]:
        if start in self._sizes:
            return self._sizes[start]
        whole = self._sizes[self.order.starts[self.order.number(start)]]  # resumed with another batch size
        size = len(self.order.batch(start))
        if self.ranks:
            return [stop - first for first, stop in pairwise(cut(size, self.ranks, 0)) if stop > first]
        return _chunks(size, max(whole))

    def task(self, start: int, shards: int, shard: Shard) -> ShardSamples:
        return self._task(start, shard, self.spans(start, shards)[shard])

    def _task(self, start: int, shard: Shard, spans: Sequence[Span]) -> ShardSamples:
        pieces = tuple(span.positions for span in spans)
        samples = [self.order.samples[start + position] for piece in pieces for position in piece]
        return ShardSamples(self.epoch, self.order.number(start), shard, samples, start, pieces)

    def load(self, task: ShardSamples) -> Any:
        pieces = super().load(task)
        return pieces[0] if self.is_single else pieces

    def samples(self, start: int, count: int) -> list[Any]:
        with Generators.now():
            return self._samples.read(self._task(start, Shard(0), [Span(range(count), 0, count)]))

    def probe(self, start: int, times: int) -> list[Probe]:
        # An arbitrary iterable would have to begin its epoch anew in order to give earlier batches.
        return [] if isinstance(self.dataset, OpaqueOrder) else super().probe(start, times)

    def data_checksums(self, start: int, shards: int, shard: Shard) -> set[int]:
        """Reload one shard of an earlier batch, and return a set of possible checksums of its data.

        It is no longer known how that batch was split into shards, so there is a checksum for each possible split. If
        the data is unchanged, the set contains the checksum that was recorded during training.
        """
        sizes = self.sizes(start)
        checksums = set()
        divisions = [Division.NONE, Division.WHOLE, *([Division.SPLIT] if len(sizes) < shards else [])]
        if self.ranks:
            self.load(self.task(start, shards, shard))
            checksums.add(self.data_checksum)
        for division in divisions:
            self.load(self._task(start, shard, divide(sizes, shards, division)[shard]))
            checksums.add(self.data_checksum)
        uncollated = self.samples(start, cut(sum(sizes), shards, self.order.usual)[1])  # as at commit 566e0ff
        return {*checksums, data_checksum(uncollated)}


class StreamMicroBatches(MicroBatches, StreamLoader):
    """A loader that groups the samples of an IterableDataset into micro-batches of `size` consecutive samples."""

    def __init__(
        self, session: AdapterSession, dataset: Any, size: int, accumulation: int, ranks: int, **options: Any
    ) -> None:
        self._session = session
        self._collate = options["collate_fn"]
        self.size = size
        self._collates_later = accumulation > 1
        if self._collates_later:
            options["collate_fn"] = list
        super().__init__(dataset, size * accumulation * (ranks or 1), **session.loader_arguments(), **options)

    def _moved(self, loaded: Any) -> Any:
        return loaded if self._collates_later else super()._moved(loaded)

    @property
    def micro_batches(self) -> int:
        """The number of micro-batches in an epoch, or 0 if the iterable data set has no length.

        If the job emulates several torchrun ranks, this is the number that one rank gets.
        """
        rows = length_hint(self.dataset)
        size = self.size * (self.ranks or 1)
        return rows // size if self._batching.drop_last else -(-rows // size)

    def samples_before(self, epoch: int, step: int) -> int:
        """Return the number of samples in the first `step` steps of an epoch."""
        return step * self._batching.size

    def sizes(self, start: int) -> Sequence[int]:
        if not self.ranks:
            return _chunks(len(self.order.batch(start)), self.size)
        return [len(span.positions) for rank_spans in self.spans(start, self.ranks) for span in rank_spans]

    def spans(self, start: int, shards: int) -> list[list[Span]]:
        """Return the ranges of samples in each shard, for the step that begins at sample position `start`.

        Each shard has its own partitions of the data stream. It gets the samples of these partitions in two cases: when
        it stands for a torchrun rank, and when the step is a single micro-batch that is split. Otherwise the samples
        are assigned as for a map-style data set.
        """
        shard_ranges = [range(*pair) for pair in pairwise(StreamLoader.cuts(self, start, shards))]
        if self.ranks:
            pieces = [[part[at : at + self.size] for at in range(0, len(part), self.size)] for part in shard_ranges]
            return [
                [Span(piece, number, len(piece)) for number, piece in enumerate(shard_pieces)]
                for shard_pieces in pieces
            ]
        if self.division(start, shards) is Division.SPLIT and len(sizes := self.sizes(start)) == 1:
            return [[Span(part, 0, sizes[0])] if part else [] for part in shard_ranges]
        return super().spans(start, shards)

    def task(self, start: int, shards: int, shard: Shard) -> ShardSamples:
        pieces = tuple(span.positions for span in self.spans(start, shards)[shard])
        return replace(super().task(start, shards, shard), pieces=pieces)

    def load(self, task: ShardSamples) -> Any:
        return self._in_pieces(super().load(task), task)

    def load_spare(self, task: ShardSamples, *, other: bool) -> Any:
        """Load data for a forward pass whose gradient is not needed.

        Usually any samples will do. The exception is a hand-written loop whose batch is not split. There, every worker
        keeps the results of its own forward pass, so exactly the samples that `task` lists are loaded.
        """
        if self.is_single and self.division(task.start, self._steps.cursor.shards) is Division.NONE:
            return self.load(task)
        return self._in_pieces(super().load_spare(task, other=other), task)

    def _in_pieces(self, loaded: Any, task: ShardSamples) -> Any:
        if not self._collates_later:
            return loaded if self.is_single else [loaded]
        first = task.pieces[0].start
        seed_sample(seed_of("collate", self._seed, task.epoch, task.batch, task.shard))
        return [self.collated(loaded[piece.start - first : piece.stop - first]) for piece in task.pieces]

    def samples(self, start: int, count: int) -> list[Any]:
        batch = self.order.draw(start)
        return [sample for take in batch.within(0, count) for sample in self._read(batch, take, None)]


def make_loader(
    session: AdapterSession,
    loader: Any,
    accumulation: int,
    ranks: int,
    *,
    is_plain: bool,
    batch_sampler: Any = None,
    size_factor: int = 1,
    limit: int | None = None,
    **order_options: Any,
) -> IndexedMicroBatches | StreamMicroBatches:
    """Return a loader that reads the script's training data and splits each step's batch into shards.

    :meth:`Training.loader` describes the arguments.
    """
    result: IndexedMicroBatches | StreamMicroBatches
    if is_plain and isinstance(loader.dataset, IterableDataset):
        options = _options_of(loader) | {"drop_last": getattr(loader.batch_sampler, "drop_last", False)}
        if loader.batch_sampler is None:  # the stream gives whole batches
            options["collate_fn"] = lambda batches: loader.collate_fn(batches[0])
        size = 1 if loader.batch_sampler is None else loader.batch_sampler.batch_size * size_factor
        result = StreamMicroBatches(session, loader.dataset, size, accumulation, ranks, **options)
    elif is_plain and loader.batch_sampler is not None:
        if batch_sampler not in (None, loader.batch_sampler) and not length_hint(loader.batch_sampler):
            raise NeedsTorchrun("orch cannot make the batches of several processes with a sampler that has no len()")
        sampler = loader.batch_sampler if batch_sampler is None else batch_sampler
        order = EpochOrder(sampler, generator=loader.generator, **order_options)
        result = IndexedMicroBatches(session, loader.dataset, order, limit, **_options_of(loader))
    elif ranks or size_factor > 1 or not length_hint(loader):
        needs = "each process needs batches of its own" if length_hint(loader) else "it has no len()"
        raise ConfigurationError(
            f"orch cannot divide the training data, a {type(loader).__name__}, because {needs}: give the trainer a "
            f"DataLoader with a batch_size, of a map-style data set or an IterableDataset"
        )
    else:
        batches = OpaqueOrder(loader, accumulation, **order_options)
        result = IndexedMicroBatches(session, batches, batches, limit, collate_fn=itemgetter(0))
    result.accumulation = accumulation
    result.ranks = ranks
    return result


def can_serve_ranks(loader: Any, *, is_plain: bool) -> bool:
    """Return whether orch can read separate batches for each emulated torchrun rank from the script's `loader`."""
    return is_plain and (isinstance(loader.dataset, IterableDataset) or length_hint(loader.batch_sampler) > 0)


def _options_of(loader: Any) -> dict[str, Any]:
    names = ("collate_fn", "num_workers", "pin_memory", "persistent_workers", "worker_init_fn")
    options = {name: getattr(loader, name) for name in names}
    if getattr(getattr(options["worker_init_fn"], "func", None), "__name__", "") in _SEEDS_BY_RANK:
        options["worker_init_fn"] = None
    return options


def _chunks(size: int, usual: int) -> list[int]:
    return [min(usual, size - first) for first in range(0, size, usual)]
