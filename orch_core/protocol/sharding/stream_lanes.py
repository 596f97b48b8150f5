"""Which samples of a stream each shard reads: a pure function of how far the stream has been read.

A stream is split into *lanes* when a loop over it begins. A lane is what one process of a DataLoader would read. Lanes
stay until the loop ends, because a stream cannot be split anew in the middle, and are *spread* over the shards:

* A shard with several lanes takes them in turn, a batch each, as a DataLoader does with its processes.
* Shards that share a lane all read it, and each keeps its part. So a stream of one file fills every batch.
* A shard whose lanes have ended brings empty passes, until it pays to find the place in a lane of another one.

Whoever reads a lane looks ahead, and reports with the step how many samples it has seen. So all members know a batch's
size before its passes, and whether another batch follows. Where they do not, a *survey* comes first: an exchange in
which lanes are only looked into. A batch never depends on how much more than that is known.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import NamedTuple

from orch_core.protocol.sharding.sample_order import cut

PLENTY = 2**48  # samples: more than any stream has
SOON_FOUND = 1000  # samples: a place this near to the beginning of a lane costs nothing to find
PATIENCE = 8  # lanes are spread anew when one in so many of the loop's batches has lacked a shard

Spread = tuple[tuple[int, ...], ...]  # by shard its lanes, the next one first


class Mark(NamedTuple):
    """Where a reader can begin without reading what comes before."""

    at: int = 0  # samples before it
    checksum: int = 0  # of these
    state: str = ""  # of the data set there


class Lane(NamedTuple):
    """How far it has been read, in samples."""

    read: int = 0  # by applied steps
    seen: int = 0  # it has at least so many
    ended: bool = False  # and no more
    checked: int = 0  # `checksum` is of so many. Fewer than `read` if the script has skipped batches
    checksum: int = 0
    mark: Mark = Mark()

    @property
    def left(self) -> int:
        """As far as anybody knows."""
        return self.seen - self.read if self.ended else PLENTY


class Report(NamedTuple):
    """What a reader has found in a lane."""

    lane: int
    seen: int
    ended: bool
    checked: int
    checksum: int
    mark: Mark | None = None  # a newer one
    opening: int = 0  # a checksum of its first samples; 0: the data set has not asked which lane it is


class Take(NamedTuple):
    """Samples that follow each other in a lane."""

    lane: int
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class Progress:
    """Of one loop over a stream. It is a part of State(s)."""

    epoch: int
    turn: int  # among the epoch's loops
    lanes: tuple[Lane, ...]
    spread: Spread
    batches: int = 0  # that are done
    lacking: int = 0  # of these: a shard had no lane, since lanes were last spread

    @property
    def read(self) -> int:
        return sum(lane.read for lane in self.lanes)


@dataclass(frozen=True, slots=True)
class Batching:
    """How the script wants its batches, and into how many shards they are cut."""

    size: int
    shards: int
    drop_last: bool = False  # the end of a lane is left out if it does not fill its part of a batch
    steady: bool = False  # each shard has the same number of samples in every batch, for what it carries over
    pairs: bool = False  # no single sample is left for the last pass over a lane: BatchNorm cannot work on one

    @property
    def filled(self) -> int:
        """How many shards get samples."""
        return min(self.shards, self.size)

    def share(self, shard: int, batch: int) -> int:
        """Samples are dealt like cards, on through all batches. So lanes of equal length end together, and a stream
        that gives every n-th sample to each lane has the batches that it has in one process."""
        each, rest = divmod(self.size, self.filled)
        first = 0 if self.steady else batch * self.size
        return each + ((shard - first) % self.filled < rest)

    def sight(self, sharers: int) -> int:
        """How far to look into a lane that so many shards read: enough for a batch, and to see if it is the last."""
        return (2 + self.drop_last) * sharers * -(-self.size // self.filled) + 2


@dataclass(frozen=True, slots=True)
class Draw:
    """One batch. It holds only if `unseen` is empty."""

    start: int  # samples that the loop has read before it
    before: Progress
    after: Progress  # but for what readers report
    spread: Spread
    takes: tuple[Take, ...]  # by shard; empty ones, too
    cuts: tuple[int, ...]  # where the shards begin in the batch, and where the last one ends
    sights: dict[int, int]  # by lane
    unseen: tuple[int, ...]  # lanes of which too little is known

    @property
    def size(self) -> int:
        return self.cuts[-1]

    def within(self, start: int, stop: int) -> list[Take]:
        """These samples of the batch."""
        return [
            Take(take.lane, take.start + max(0, start - first), take.start + min(stop, last) - first)
            for take, first, last in zip(self.takes, self.cuts, self.cuts[1:], strict=False)
            if max(start, first) < min(stop, last)
        ]


def beginning(epoch: int, turn: int, lanes: int, batching: Batching) -> Progress:
    return Progress(epoch, turn, (Lane(),) * lanes, _spread_out(range(lanes), batching))


def draw(progress: Progress, batching: Batching) -> Draw:
    """The next batch. It is empty when all lanes have ended."""
    spread, lacking = _spread_now(progress, batching)
    lanes, takes = list(progress.lanes), [Take(0, 0, 0)] * batching.shards
    readers: dict[int, list[int]] = {}
    for shard, own in enumerate(spread):
        if own:
            readers.setdefault(own[0], []).append(shard)
    for number, shards in readers.items():
        lane = lanes[number]
        cuts = _cuts(lane.left, [batching.share(shard, progress.batches) for shard in shards], batching)
        for index, shard in enumerate(shards):
            takes[shard] = Take(number, lane.read + cuts[index], lane.read + cuts[index + 1])
        lanes[number] = lane._replace(read=lane.read + cuts[-1])
    sights = {number: batching.sight(len(readers.get(number, ())) or 1) for own in spread for number in own}
    unseen = tuple(number for number, sight in sights.items() if not _is_seen(progress.lanes[number], sight))
    turned = tuple(own[1:] + own[:1] for own in spread)
    after = Progress(progress.epoch, progress.turn, tuple(lanes), turned, progress.batches + 1, lacking)
    edges = tuple(accumulate((take.stop - take.start for take in takes), initial=0))
    return Draw(progress.read, progress, after, spread, tuple(takes), edges, sights, unseen)


def next_take(batch: Draw, shard: int, batching: Batching) -> tuple[int, int, int]:
    """If nothing changes: from where to where the shard reads next in this lane, and where that stands then."""
    own = batch.spread[shard]
    number, at = batch.before.batches + len(own), batch.after.lanes[own[0]].read
    shares = {one: batching.share(one, number) for one, theirs in enumerate(batch.spread) if theirs == own}
    start = at + sum(share for one, share in shares.items() if one < shard)
    return start, start + shares[shard], at + sum(shares.values())


def is_last(batch: Draw, batching: Batching) -> bool:
    return all(lane.ended for lane in batch.after.lanes) and not draw(batch.after, batching).size


def informed(progress: Progress, reports: Iterable[Report]) -> Progress:
    """With what readers have found, in whatever order that comes."""
    lanes = list(progress.lanes)
    for report in reports:
        lane = lanes[report.lane]
        checked = max((lane.checked, lane.checksum), (report.checked, report.checksum))
        mark = lane.mark if report.mark is None else max(lane.mark, report.mark)
        lanes[report.lane] = Lane(lane.read, max(lane.seen, report.seen), lane.ended or report.ended, *checked, mark)
    return replace(progress, lanes=tuple(lanes))


def disagree(reports: Sequence[Report]) -> bool:
    """Whether shards that share a lane have found different samples in it."""
    found = {(report.lane, report.checked, report.checksum) for report in reports}
    return len(found) > len({(lane, checked) for lane, checked, _ in found})


def is_split(reports: Iterable[Report]) -> bool:
    """Whether the stream gives each lane samples of its own, by the first survey."""
    openings = {report.lane: report.opening for report in reports if report.seen}.values()
    return all(openings) and len(set(openings)) == len(openings)


def _is_seen(lane: Lane, sight: int) -> bool:
    return lane.ended or lane.seen >= lane.read + sight


def _cuts(left: int, shares: Sequence[int], batching: Batching) -> Sequence[int]:
    """Where the passes of the shards that read one lane begin, and where the last one ends."""
    wanted = sum(shares)
    if batching.pairs and batching.shards > 1 and not batching.drop_last and left == wanted + 1 > 2:
        return cut(wanted - 1 if wanted > 2 else left, len(shares), wanted)
    return tuple(accumulate(shares, initial=0)) if left >= wanted else cut(left, len(shares), wanted)


def _spread_out(lanes: Sequence[int], batching: Batching) -> Spread:
    count = batching.filled
    return _evened(tuple(tuple(lanes[shard::count]) for shard in range(count)))


def _spread_now(progress: Progress, batching: Batching) -> tuple[Spread, int]:
    """For the next batch, and :attr:`Progress.lacking` after it."""
    spread = progress.spread
    if len(spread) != batching.filled:
        spread = _spread_out(sorted({number for own in spread for number in own}), batching)
    elif not any(lane.ended for lane in progress.lanes):
        return spread, 0
    spread = _living(spread, progress, batching)
    if batching.drop_last and not all(spread) and not any(_living(spread, progress, batching, times=2)):
        return ((),) * len(spread), 0
    is_near = all(progress.lanes[number].read <= SOON_FOUND for own in spread for number in own)
    if not (all(spread) or is_near or progress.lacking * PATIENCE >= progress.batches):
        return spread, progress.lacking + 1
    evened = _evened(spread)
    return evened if _living(evened, progress, batching) == evened else spread, 0


def _living(spread: Spread, progress: Progress, batching: Batching, times: int = 1) -> Spread:
    """Without the lanes that have nothing more to give. With `drop_last`: not their whole part, so many `times`."""
    wanted: Counter[int] = Counter()
    if batching.drop_last:
        for shard, own in enumerate(spread):
            wanted.update(dict.fromkeys(own, times * batching.share(shard, progress.batches)))
    return tuple(tuple(one for one in own if progress.lanes[one].left >= max(1, wanted[one])) for own in spread)


def _evened(spread: Spread) -> Spread:
    """Each shard without a lane gets one that another shard can spare, or else shares one. All others stay."""
    lanes = [list(own) for own in spread]
    sharers = Counter(number for own in spread for number in own)
    for own in lanes:
        if sharers and not own:
            if len(most := max(lanes, key=len)) > 1:
                own.append(most.pop())
            else:
                own.append(min(sharers, key=sharers.__getitem__))
                sharers[own[0]] += 1
    return tuple(map(tuple, lanes))
