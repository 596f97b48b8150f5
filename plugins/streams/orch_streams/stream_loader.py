"""Loading of the stream samples that are assigned to this worker's shards.

The readers' reports are sent in the step's barrier, and take effect when the step is applied. So every member knows the
position of every lane, and a step that is recomputed reads the same samples. If too little is known about the lanes to
plan the next batch, the members first hold a *survey*: an exchange in which they only look ahead in the lanes.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec
import torch
from torch.utils.data import default_collate

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import Shard
from orch_runtime.api.training import (
    FEW,
    NO_SHARD,
    PROBED_SAMPLES,
    Loader,
    Prepared,
    Probe,
    Progress,
    ShardSamples,
    StepDriver,
    as_rank_zero,
    batches_in,
    check_batch,
    current_local_ranks,
    cut,
    seed_of,
    summarize_samples,
    warn_about_result,
)
from orch_streams import lane_dependence, library_workarounds, repeatability_checks, stream_assignment
from orch_streams.isolated_stream import Stream
from orch_streams.lane_copies import parts_of
from orch_streams.reader import Answer, Request, collate
from orch_streams.reader_pool import Readers
from orch_streams.stream_assignment import Batching, Draw, Report, Take
from orch_streams.stream_order import StreamOrder

NOT_SPLIT = """\
the IterableDataset {name} does not split itself, so every worker reads all of it and keeps its part of each batch. \
To read less, add this to its __iter__:
    info = torch.utils.data.get_worker_info()
    files = self.files if info is None else self.files[info.id :: info.num_workers]"""
IRREGULAR = (
    "new workers and a resumed job can only begin where an epoch does, because epochs have loops over different data "
    "or are left by `break`: if this stream is long, read it in the only loop, and end that with run.epochs(steps=N)"
)
OTHER_ON_RANKS = (
    "the processes of one worker read different samples from {name}: it must not split itself by torch.distributed's "
    "rank, because orch gives each process its slice, and must seed its random numbers with torch.initial_seed()"
)
UNREPEATABLE = (
    "{name} has given other samples when a lane was read again, so some would be left out or come twice. Its data have "
    "changed, or it draws random numbers that orch does not seed: seed them with torch.initial_seed() in its __iter__. "
    "Then resume from the start of an epoch, or start a new job. See docs/reference/streams.md"
)
OTHER_COUNT = (
    "the {lanes} lanes of {name} had {seen:,} samples together, but a DataLoader with num_workers={processes} reads "
    "{plain:,}: split it so that each sample is in one lane, as files[info.id :: info.num_workers] does, and mix "
    "sources with orch.mixed(). Or remove the split from its __iter__, and every worker reads all of it"
)
NOT_COUNTED = (
    "the {lanes} lanes of {name} had {seen:,} samples together, and orch could not count whether a DataLoader reads "
    "as many: see that its split drops no remainder, or give it a __len__ to compare with. "
    "See docs/reference/streams.md"
)
OTHER_LENGTH = (
    "the {lanes} lanes of {name} had {seen:,} samples together, but its len() is {length:,}: see that each sample is "
    "in one lane, and that len() is exact. See docs/reference/streams.md"
)
UNEVEN = 1.05  # warn if an epoch has this many times the batches of a single process


class Finding(msgspec.Struct, frozen=True):
    """A worker's observations about a stream, sent with its readers' reports in the first survey of a loop."""

    opening: int  # the checksum of lane 0's first samples on this worker; 0 if not read
    why_plain_lanes: str


_LINES: msgspec.json.Decoder[Report | Finding] = msgspec.json.Decoder(Report | Finding)


class StreamLoader(Loader):
    """The loader for one loop over an IterableDataset.

    Its readers prefetch and verify checksums by themselves. Every process of a worker reads a whole shard from its
    lane, and collates only its slice.
    """

    keeps_position = True
    order: StreamOrder

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        *,
        steps: StepDriver,
        prepared: Prepared,
        seed: int,
        device: torch.device,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        num_workers: int = 0,
        pin_memory: bool = False,
        persistent_workers: bool = False,
        worker_init_fn: Callable[[int], None] | None = None,
        drop_last: bool = False,
        **orders: Any,
    ) -> None:
        for name in (name for name, given in orders.items() if given is not None and given is not False):
            raise ConfigurationError(
                f"{type(dataset).__name__} is an IterableDataset, which has an order of its own: leave out `{name}`, "
                f"and shuffle it with orch.shuffled(dataset, buffer_size=10_000)"
            )
        check_batch(1, batch_size)
        super().__init__(dataset, seed, device, num_workers, pin_memory)
        self._steps = steps
        self._prepared = prepared
        self._batching = Batching(batch_size, 1, drop_last)
        self._stream = Stream(
            dataset, None if collate_fn is default_collate else collate_fn, worker_init_fn, num_workers
        )
        self._readers = Readers(self._stream)
        self._spare: list[Any] = []  # samples for iterations whose gradient does not count
        self._warned: set[str] = set()
        self._counted: set[str] = set()  # the names of streams whose number of samples has been checked
        self._is_compared = False  # this worker has sent the checksum of the stream's first samples

    def __len__(self) -> int:
        with as_rank_zero():
            return batches_in(len(self.dataset), self._batching.size, drop_last=self._batching.drop_last)

    @property
    def length(self) -> int:
        try:
            with as_rank_zero():
                return len(self.dataset)
        except TypeError, NotImplementedError:
            return 0

    def begin(self, epoch: int, turn: int = 0, before: Loader | None = None) -> None:
        if before is not None:
            before.end_loop()
        if isinstance(before, StreamLoader):
            self._warned = before._warned
            self._counted = before._counted
            self._is_compared |= before._is_compared and before.dataset is self.dataset
        self._stream = replace(self._stream, seed=seed_of("stream", self._seed, epoch, turn), epoch=epoch)
        self._readers = Readers(self._stream)
        self._spare = []
        steady = self._batching.drop_last and bool(self._steps.carried.names)
        batching = replace(self._batching, steady=steady, pairs=self._prepared.has_batch_norm)
        parts = parts_of(self.dataset)
        plain = self._stream.plain_lanes
        self._why_one_lane = library_workarounds.why_one_lane(parts)
        self._why_plain_lanes = lane_dependence.why_plain_lanes(parts)
        lanes_each = 0 if self._why_one_lane or self._why_plain_lanes else plain
        self.order = StreamOrder(self._steps, epoch, turn, batching, lanes_each, 1 if self._why_one_lane else plain)

    def reads_the_same_as(self, other: Loader) -> bool:
        return isinstance(other, StreamLoader) and (self.dataset is other.dataset and self._batching == other._batching)

    def whole_batches(self, epoch: int) -> Iterator[Any]:
        """Yield all batches of the stream, read as one lane on this worker, for a loop that does not train."""
        size = self._batching.size
        stream = replace(self._stream, seed=seed_of("whole", self._seed, epoch))
        progress = stream_assignment.beginning(epoch, 0, 1, self._batching)
        with closing(Readers(stream)) as readers:
            readers.open(progress, [0])
            while (batch := stream_assignment.draw(progress, self._batching)).size:
                sight = batch.sights[0]
                start = batch.start
                stop = batch.start + (0 if batch.unseen else batch.size)
                then = Request(stop, stop + size, stop + size, stop + size + sight)
                readers.ask(progress, 0, Request(start, stop, stop, stop + sight), then)
                answer = readers.take(0)
                progress = stream_assignment.informed(batch.before if batch.unseen else batch.after, [answer.report])
                if not batch.unseen:
                    yield self._moved(answer.data)

    def close(self) -> None:
        self._readers.close()

    # ---------------------------------------------------------------- between two batches

    def prepare(self, start: int) -> int | None:
        """Open the batch that begins at `start` and return None, or else return the position to try next.

        Batches before `start` are skipped, because a job may be configured to begin in the middle of an epoch. If the
        next batch is not known yet, all members first survey the lanes together.
        """
        order = self.order
        while not order.next.unseen and order.next.size and order.next.start < start:
            order.open()
            order.go_past()
        batch = order.next
        if batch.unseen:
            self._survey(batch)
            return start if order.next.size else order.next.start
        if not batch.size or (batch.start, batch.size) != (start, self._steps.cursor.size):
            return batch.start
        self._explain_lanes(len(batch.before.lanes))
        if self._steps.history.irregular and not self.length:
            self._warn_once(IRREGULAR)
        order.open()
        return None

    def _explain_lanes(self, count: int) -> None:
        """Print why the loop has only `count` lanes, if the kind of stream forces shards to share lanes."""
        stream = self._stream
        batching = self.order.batching
        if self._why_one_lane and batching.shards > 1:
            self._warn_once(f"every worker reads all of {stream.name} as one lane, because {self._why_one_lane}")
        elif self._why_plain_lanes and count == stream.plain_lanes < batching.filled:
            self._warn_once(
                f"{stream.name} is split only as by a DataLoader with num_workers={stream.processes}, because "
                f"{self._why_plain_lanes}. So several workers read the same files: if steps wait for data, set "
                f"num_workers={batching.filled}"
            )

    def _survey(self, batch: Draw) -> None:
        before = batch.before
        gathered = self._steps.survey(partial(self._look, batch))
        reports = _decoded(gathered, Report)
        findings = _decoded(gathered, Finding)
        progress = stream_assignment.informed(before, reports)
        count = len(before.lanes)
        if _is_unread(before):
            self._compare_openings(count, findings)
            if (wanted := self._choose_lanes(count, reports, findings)) != count:
                progress = stream_assignment.beginning(before.epoch, before.turn, wanted, self.order.batching)
        self._steps.history.stream = progress
        if not progress.batches and not self.order.next.size:
            raise ConfigurationError(
                f"{self._stream.name} gives {sum(lane.seen for lane in progress.lanes)} samples in epoch "
                f"{progress.epoch}, which make no batch: its __iter__ has to start over each time that it is called"
            )

    def _compare_openings(self, count: int, findings: Sequence[Finding]) -> None:
        """Raise ConfigurationError unless all workers have found the same first samples in lane 0 of `count`.

        Shards move between workers even without a failure, so a stream that does not repeat itself would lose samples.
        """
        if len({finding.opening for finding in findings if finding.opening}) > 1:
            if repeatability_checks.repeats_itself(replace(self._stream, lanes=count)):
                raise ConfigurationError(repeatability_checks.DEPENDS_ON_WORKER.format(name=self._stream.name))
            raise ConfigurationError(UNREPEATABLE.format(name=self._stream.name))

    def _choose_lanes(self, count: int, reports: Sequence[Report], findings: Sequence[Finding]) -> int:
        """Return how many lanes the loop gets, after a first survey of `count` lanes."""
        why = max((finding.why_plain_lanes for finding in findings), default="")
        if not any(report.seen for report in reports):
            why = lane_dependence.EMPTY
        if why and count > self._stream.plain_lanes:
            self._why_plain_lanes = why
            return self._stream.plain_lanes
        if count > 1 and not stream_assignment.is_split(reports):
            self._warn_once(NOT_SPLIT.format(name=self._stream.name))
            return 1
        return count

    def _look(self, batch: Draw, shard: Shard) -> None:
        numbers = [number for own in batch.spread[shard : shard + 1] for number in own if number in batch.unseen]
        readers = self._opened(batch.before, numbers)
        for number in numbers:
            at = batch.before.lanes[number].read
            readers.ask(batch.before, number, Request(at, at, at, at + batch.sights[number]))
        answers = {number: readers.take(number) for number in numbers}
        for answer in answers.values():
            self._note(answer)
        if answers and _is_unread(batch.before):
            opening = 0
            if not self._is_compared:
                opening = answers[0].opening if 0 in answers else repeatability_checks.read_opening(readers.stream)
                self._is_compared = True
            finding = Finding(opening, max(answer.why_plain_lanes for answer in answers.values()))
            self._steps.work.found.append(msgspec.json.encode(finding).decode())

    def go_past(self, gathered: Sequence[str] = ()) -> None:
        reports = _decoded(gathered, Report)
        if stream_assignment.disagree(reports):
            raise ConfigurationError(UNREPEATABLE.format(name=self._stream.name))
        self.order.go_past(reports)
        if not self.order.next.size:
            self._check_ended_lanes(self.order.progress)

    def _check_ended_lanes(self, progress: Progress) -> None:
        """Raise ConfigurationError if the lanes, which have all ended, have lost or repeated samples."""
        name = self._stream.name
        size = self._batching.size
        count = len(progress.lanes)
        seen = sum(lane.seen for lane in progress.lanes)
        is_in_doubt = count > self._stream.plain_lanes and seen != self.length
        if is_in_doubt and name not in self._counted and self._steps.is_first:
            self._counted.add(name)
            self._compare_count(count, seen)
        if progress.batches > UNEVEN * batches_in(progress.read, size) + self._stream.processes + 1:
            self._warn_once(
                f"some of the {count} lanes of {name} end early, so an epoch has more batches, of which the last ones "
                f"have fewer than {size} samples: give it files of equal size, {count} or a multiple of that"
            )

    def _compare_count(self, lanes: int, seen: int) -> None:
        """Compare `seen`, the total of the lanes' samples, with what a DataLoader reads, or else with the length."""
        stream = replace(self._stream, lanes=lanes)
        facts = {"lanes": lanes, "name": stream.name, "seen": seen}
        plain = repeatability_checks.plain_count(stream)
        if plain not in (None, seen):
            raise ConfigurationError(OTHER_COUNT.format(processes=stream.processes, plain=plain, **facts))
        if plain is None and self.length:
            raise ConfigurationError(OTHER_LENGTH.format(length=self.length, **facts))
        if plain is None and lane_dependence.has_own_code(parts_of(stream.dataset)):
            self._warn_once(NOT_COUNTED.format(**facts))

    # ---------------------------------------------------------------- passes

    def cuts(self, start: int, shards: int) -> tuple[int, ...]:
        """Return the `shards` + 1 shard boundaries, as offsets within the batch that begins at `start`.

        The shard count may differ from that of the previous step over the same batch.
        """
        batch = self.order.draw(start)
        return batch.cuts if len(batch.takes) == shards else cut(batch.size, shards, self.order.usual)

    def task(self, start: int, shards: int, shard: Shard) -> ShardSamples:
        """Return the samples of one shard of the batch at `start`, numbered in the loop's reading order."""
        cuts = self.cuts(start, shards)
        samples = range(start + cuts[shard], start + cuts[shard + 1])
        return ShardSamples(self._stream.epoch, self.order.number(start), shard, samples, start, slice=self.slice)

    def describe(self, task: ShardSamples) -> str:
        """Name the samples by their positions in the loop's reading order, and in their lanes if there are several."""
        batch = self.order.draw(task.start)
        first = task.samples[0]
        last = task.samples[-1]
        span = _span(first, last)
        plural = "s" * (first != last)
        positions = f"position{plural} {span} of the stream in epoch {task.epoch}"
        if (lanes := len(batch.before.lanes)) == 1:
            return positions
        takes = batch.within(first - task.start, last + 1 - task.start)
        in_lanes = ", ".join(f"{_span(take.start, take.stop - 1)} of lane {take.lane}" for take in takes)
        return f"{positions} (of its {lanes} lanes, sample{plural} {in_lanes})"

    def load(self, task: ShardSamples) -> Any:
        batch = self.order.draw(task.start)
        takes = batch.within(task.samples[0] - task.start, task.samples[-1] + 1 - task.start)
        if batch.takes[task.shard : task.shard + 1] != tuple(takes):
            samples = [sample for take in takes for sample in self._read(batch, take, None)]
        elif task.slice.of == 1 and not task.chosen:
            return self._moved(self._read(batch, takes[0], task.shard, collated=True))
        else:
            samples = self._read(batch, takes[0], task.shard)
        first = takes[0].start + task.slice.positions(len(samples)).start
        return self._moved(collate(self._stream, [*task.pick(samples)], takes[0].lane, first))

    def read(self, task: ShardSamples) -> list[Any]:
        batch = self.order.draw(task.start)
        first = task.samples[0] - task.start
        takes = batch.within(first, first + max(task.chosen, default=len(task.samples) - 1) + 1)
        return [*task.pick(self._read_for_trial(batch, takes))]

    def collate(self, samples: list[Any]) -> Any:
        return self._moved(collate(self._stream, samples, 0, 0))

    @property
    def is_far(self) -> bool:
        """Whether seeking to the position of some lane would take long, because the lane has no saved state."""
        return any(
            lane.read > stream_assignment.SOON_FOUND and not lane.mark.state for lane in self.order.progress.lanes
        )

    @property
    def can_repeat_batch(self) -> bool:
        return len(self.order.progress.lanes) == 1 or not self.is_far  # every worker keeps a single lane open

    def load_spare(self, task: ShardSamples, *, other: bool) -> Any:
        """Load placeholder samples for an iteration whose gradient does not count.

        The samples come from the start of a lane, which needs no seeking. With `other`, use different ones than last
        time.
        """
        count = FEW if task.shard == NO_SHARD else len(task.own)
        if not self._spare:
            self._spare = self._first_samples(self.order.batching.sight(1))
        if other:
            self._spare = self._spare[count:] + self._spare[:count]
        return self._moved(collate(self._stream, (self._spare * count)[:count], 0, 0))

    def probe(self, start: int, times: int) -> list[Probe]:
        """Summarize the first samples of a lane, except in the job's first step, whose survey has compared them."""
        if not self._steps.global_step:
            return []
        return [summarize_samples(self._first_samples(PROBED_SAMPLES)) for _ in range(times)]

    def _first_samples(self, most: int) -> list[Any]:
        """Return at most `most` samples from the start of the longest known lane, read by a new reader."""
        known = self.order.progress.lanes
        number = max(range(len(known)), key=lambda one: known[one].seen)
        stop = min(known[number].seen, most)
        fresh = stream_assignment.beginning(0, 0, len(known), self._batching)
        with closing(Readers(replace(self._stream, lanes=len(known)))) as readers:
            readers.open(fresh, [number])
            readers.ask(fresh, number, Request(0, stop, 0, stop, collated=False))
            samples: list[Any] = readers.take(number).data
        return samples

    def _read(self, batch: Draw, take: Take, shard: Shard | None, *, collated: bool = False) -> Any:
        """Read the samples of `take` from its lane. `shard` is the shard that they make up, if there is one."""
        return self._note(self._answer(batch, take, shard, collated=collated))

    def _read_for_trial(self, batch: Draw, takes: Sequence[Take]) -> list[Any]:
        """Read samples on which nobody trains, which may therefore differ from those of the lane's own reader."""
        return [sample for take in takes for sample in self._answer(batch, take, None, collated=False).data]

    def _answer(self, batch: Draw, take: Take, shard: Shard | None, *, collated: bool) -> Answer:
        readers = self._opened(batch.before, [take.lane] if shard is None else batch.spread[shard])
        moves_to = batch.after.lanes[take.lane].read
        sight = batch.sights[take.lane]
        request = Request(take.start, take.stop, moves_to, moves_to + sight, collated)
        then = None
        if self._stream.processes and shard is not None:
            start, stop, end = stream_assignment.next_take(batch, shard, self.order.batching)
            then = Request(start, stop, end, end + sight, collated)
        readers.ask(batch.before, take.lane, request, then)
        return readers.take(take.lane)

    def _opened(self, progress: Progress, numbers: Sequence[int]) -> Readers:
        if self._readers.stream.lanes != len(progress.lanes):
            self._readers.close()
            self._readers = Readers(replace(self._stream, lanes=len(progress.lanes)))
        self._readers.open(progress, numbers)
        return self._readers

    def _note(self, answer: Answer) -> Any:
        if len({*current_local_ranks().gather("reading a stream", (answer.report.seen, answer.report.checksum))}) > 1:
            raise ConfigurationError(OTHER_ON_RANKS.format(name=self._stream.name))
        self._steps.work.found.append(msgspec.json.encode(answer.report).decode())
        if answer.strayed:
            raise ConfigurationError(UNREPEATABLE.format(name=self._stream.name))
        for remark in answer.remarks:
            self._warn_once(remark)
        return answer.data

    def _warn_once(self, text: str) -> None:
        if text not in self._warned and self._steps.is_first:
            self._warned.add(text)
            warn_about_result(text)


def _span(first: int, last: int) -> str:
    return str(first) if first == last else f"{first}-{last}"


def _is_unread(progress: Progress) -> bool:
    return not any(lane.seen for lane in progress.lanes)


def _decoded[Line: (Report, Finding)](gathered: Sequence[str], kind: type[Line]) -> list[Line]:
    return [line for text in gathered for line in _LINES.decode_lines(text) if isinstance(line, kind)]
