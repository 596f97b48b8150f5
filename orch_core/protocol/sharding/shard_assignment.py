"""Which member carries which shard. Pure, and equal on all members, because they all know the same view, hellos and
barriers.

A slow member carries fewer shards. Hellos and barriers say what a pass costs each member, and that changes only who
computes what: the sum has the same bits.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from orch_core.contracts.ids import BEFORE_FIRST_STEP, Shard, Step, ViewNumber, WorkerId, is_server

ShardAssignment = tuple[tuple[Shard, ...], ...]  # by member, in the view's order
MARGIN_PERCENT = 15  # the member that takes longest must save at least this much, or the deal stays
IN_A_ROW = 3  # this many barriers in a row must call for the change: noise does not
SETTLED, SETTLED_MAX = 8, 64  # steps between two changes, doubled each time; a member's first known cost ends the wait


@dataclass(frozen=True, slots=True)
class Position:
    """How far a worker is when it sends its hello. Never amended after that."""

    applied: Step | None = None  # the last applied step; BEFORE_FIRST_STEP with State(0); None without a state
    partials: tuple[tuple[Shard, ...], ...] = ()  # of step applied + 1: shards whose sum it holds, indivisible
    computing: Shard | None = None  # the pass that is under way and may still end
    shard_state: tuple[Shard, ...] = ()  # shards whose strategy state it holds, as of State(applied + 1)
    cost: int = 0  # of one of its passes, microseconds; 0: not known
    promised: tuple[Shard, ...] = ()  # the passes after that one, which it runs while the view forms
    shards: int = 0  # into which the batch of step applied + 1 is cut; 0: as the view or the job says
    ended_in: ViewNumber = ViewNumber(0)  # the view whose barrier has ended step `applied`
    summed_in: ViewNumber = ViewNumber(0)  # the view in whose barrier of step applied + 1 it has taken part
    keeps: bool = False  # the sums of step `applied`, although the script has them: it feeds a follower
    learns: bool = True  # step applied + 1 has gradients; one without them leaves strategy state as it is
    owned: str = ""  # the parameters whose optimizer state it holds (`holdings.pack`); "": every member has all of them

    @property
    def has_begun(self) -> bool:
        """It has computed something of step applied + 1, or will."""
        return bool(self.partials or self.promised) or self.computing is not None


@dataclass(frozen=True, slots=True)
class Move:
    """A shard's strategy state goes to its new carrier, from the lowest member that has it; None: it is lost."""

    shard: Shard
    source: WorkerId | None
    target: WorkerId


def carriers(workers: Sequence[WorkerId], leaving: Collection[WorkerId] = (), hosts: Sequence[str] = ()) -> list[int]:
    """The members that carry shards: neither servers nor those that hand over what they have before they leave, unless
    nobody else is left. They come host by host, so that the shards of a host add up to few partials."""
    able = [member for member, worker in enumerate(workers) if not is_server(worker)] or list(range(len(workers)))
    if hosts:
        able.sort(key=lambda member: hosts.index(hosts[member]))
    return [member for member in able if workers[member] not in leaving] or able


def among(able: Sequence[int], dealt: ShardAssignment, members: int) -> ShardAssignment:
    """A deal among some of the members, as one of all."""
    spread: list[tuple[Shard, ...]] = [()] * members
    for member, carried in zip(able, dealt, strict=True):
        spread[member] = carried
    return tuple(spread)


def deal(members: int, shards: int) -> ShardAssignment:
    """Contiguous ranges, as even as can be. Members beyond the number of shards carry none: they are hot spares.

    The sum of a contiguous range takes at most 2 log2 V partials, V being the number of shards.
    """
    carriers = min(members, shards)
    cuts = [shards * i // carriers for i in range(carriers + 1)]
    return _ranges([hi - lo for lo, hi in pairwise(cuts)] + [0] * (members - carriers))


def weighted(costs: Sequence[int], shards: int) -> ShardAssignment:
    """The deal in which the slowest member is through as early as possible. `costs`: of a pass of each member, in
    microseconds; 0: not known yet.

    Every member carries at least one shard: without one its cost would never be measured again. A member whose cost is
    not known yet carries just one: a process's first pass takes several times as long as its later ones.
    """
    known = [i for i, cost in enumerate(costs) if cost]
    if len(costs) >= shards or not known:
        return deal(len(costs), shards)
    counts = [1] * len(costs)
    for _ in range(shards - len(costs)):
        counts[min(known, key=lambda i: ((counts[i] + 1) * costs[i], counts[i], i))] += 1
    return _ranges(counts)


def fluid(present: ShardAssignment, costs: Sequence[int], shards: int) -> ShardAssignment:
    """The present deal, or the weighted one if the slowest member is clearly faster with that."""
    other = weighted(costs, shards)
    return other if 100 * _longest(other, costs) <= (100 - MARGIN_PERCENT) * _longest(present, costs) else present


def begun(costs: Sequence[int], shards: int) -> ShardAssignment:
    """A view's first deal for whole steps: it holds from the step after the open one."""
    return fluid(weighted([1 if cost else 0 for cost in costs], shards), costs, shards)


def _longest(dealt: ShardAssignment, costs: Sequence[int]) -> int:
    return max((len(shards) * cost for shards, cost in zip(dealt, costs, strict=True)), default=0)


def _ranges(counts: Sequence[int]) -> ShardAssignment:
    dealt, at = [], 0
    for count in counts:
        dealt.append(tuple(Shard(v) for v in range(at, at + count)))
        at += count
    return tuple(dealt)


def redeal(positions: Sequence[Position], open_step: Step, shards: int) -> ShardAssignment:
    """The deal of the step that is open when a view starts.

    Partials stay with the members that hold them, and shards that are being computed or promised with their workers
    (ties: the lowest member). The others go one by one to the member that will be the first to finish what it has to
    compute. Members whose cost is not known get nothing if others have begun: all would wait for their first pass.
    """
    owner: dict[Shard, int] = {}
    costs = [p.cost for p in positions]
    to_compute = [0] * len(positions)
    here = [p.applied is not None and p.applied + 1 == open_step for p in positions]
    for i, position in enumerate(positions):
        if here[i]:
            for shard in (v for partial in position.partials for v in partial):
                owner.setdefault(shard, i)
    for i, position in enumerate(positions):
        under_way = () if position.computing is None else (position.computing,)
        for shard in (*under_way, *position.promised):
            if here[i] and shard not in owner:
                owner[shard] = i
                to_compute[i] += 1
    if not owner:
        return begun(costs, shards)
    able = [i for i, cost in enumerate(costs) if cost] or list(range(len(positions)))
    for v in range(shards):
        if v not in owner:
            i = min(able, key=lambda k: ((to_compute[k] + 1) * (costs[k] or 1), k))
            owner[Shard(v)] = i
            to_compute[i] += 1
    return tuple(tuple(Shard(v) for v in range(shards) if owner[Shard(v)] == i) for i in range(len(positions)))


def moves_at_start(
    workers: Sequence[WorkerId], positions: Sequence[Position], dealt: ShardAssignment, open_step: Step
) -> tuple[Move, ...]:
    """Which shards' state must travel before the open step of a new view."""
    if open_step == 0:
        return ()
    held = {w: _state_at(p, open_step) for w, p in zip(workers, positions, strict=True)}
    holders: dict[Shard, WorkerId] = {}
    for worker in workers:
        for shard in held[worker]:
            holders.setdefault(shard, worker)
    return tuple(
        Move(shard, holders.get(shard), worker)
        for worker, carried in zip(workers, dealt, strict=True)
        for shard in carried
        if shard not in held[worker]
    )


def _state_at(position: Position, open_step: Step) -> tuple[Shard, ...]:
    """The shards whose state a member holds when `open_step` begins.

    A member that is one step behind has prepared the state of the shards that it computed there. It holds that state
    once it has been fed the step's results.
    """
    if position.applied is None or position.applied < open_step - 2:
        return ()
    if position.applied == open_step - 1 or not position.learns:
        return position.shard_state
    return tuple(shard for partial in position.partials for shard in partial)


def moves_between(workers: Sequence[WorkerId], before: ShardAssignment, after: ShardAssignment) -> tuple[Move, ...]:
    """Which shards' state must travel between two steps of one view."""
    source = {shard: worker for worker, carried in zip(workers, before, strict=True) for shard in carried}
    return tuple(
        Move(shard, source[shard], worker)
        for worker, carried in zip(workers, after, strict=True)
        for shard in carried
        if source[shard] != worker
    )


def most_advanced(positions: Mapping[WorkerId, Position]) -> Step | None:
    """The highest applied step; None if nobody holds a state."""
    applied = [p.applied for p in positions.values() if p.applied is not None]
    return max(applied) if applied else None


def start_of(positions: Mapping[WorkerId, Position], *, fresh: bool) -> Step | None:
    """The last applied step from which a view goes on; in a fresh view without any state that is State(0)."""
    best = most_advanced(positions)
    return BEFORE_FIRST_STEP if best is None and fresh else best


class ShardAssignments:
    """The deals of one view, step by step, as its members go through it together."""

    def __init__(
        self,
        workers: Sequence[WorkerId],
        step: Step,
        first: ShardAssignment,
        later: ShardAssignment,
        moves: Sequence[Move],
        leaving: Collection[WorkerId] = (),
        hosts: Sequence[str] = (),
    ) -> None:
        self._workers, self._able = tuple(workers), carriers(workers, leaving, hosts)
        self._first = step
        self._deals = {step: first}
        self._later = later
        self._moves = tuple(moves)
        self._shards = sum(len(carried) for carried in first)
        self._one_each = among(self._able, deal(len(self._able), len(self._able)), len(self._workers))
        self._known: frozenset[int] = frozenset()
        self._met_anew = False  # a member's cost has become known since the last change
        self._in_a_row = 0  # barriers that would have changed it, for the sake of one and the same member
        self._longest = -1
        self._age, self._rest = 0, SETTLED

    def dealt(self, step: Step) -> ShardAssignment:
        """The deal of a step that is open or to come, as far as is known."""
        return self._deals.get(step, self._later)

    def moves(self, step: Step) -> tuple[Move, ...]:
        """Which shards' state travels before `step`, the open one."""
        if step == self._first:
            return self._moves
        return moves_between(self._workers, self._deals.get(Step(step - 1), self._later), self.dealt(step))

    def cut(self, step: Step, shards: int) -> None:
        """All members have applied `step`, and cut the next batches anew. What passes cost is not known any more."""
        if step < self._first:
            return  # this view began with the new cut
        self._later, self._shards = among(self._able, deal(len(self._able), shards), len(self._workers)), shards
        self._known, self._in_a_row, self._age, self._rest = frozenset(), 0, 0, SETTLED

    def applied(self, step: Step, costs: Sequence[int]) -> bool:
        """All members have applied `step` and know the `costs` of all of them. Returns whether the deal changes."""
        if step < self._first:
            return False  # of the view before: it was fed to this member, which was behind
        self._deals = {step: self.dealt(step)}
        if len(self._able) == 1 or self._later == self._one_each:
            return False  # no other deal is faster
        known = frozenset(i for i, cost in enumerate(costs) if cost)
        self._met_anew = self._met_anew or not known <= self._known
        self._known, before = known, self._later
        among_them = fluid(tuple(before[i] for i in self._able), [costs[i] for i in self._able], self._shards)
        wanted = among(self._able, among_them, len(self._workers))
        self._age += 1
        longest = max(range(len(costs)), key=lambda i: len(before[i]) * costs[i])
        self._in_a_row = 0 if wanted == before else self._in_a_row + 1 if longest == self._longest else 1
        self._longest = longest
        if self._in_a_row < IN_A_ROW or not (self._met_anew or self._age >= self._rest):
            return False
        self._later, self._met_anew, self._in_a_row = wanted, False, 0
        self._age, self._rest = 0, min(2 * self._rest, SETTLED_MAX)
        return True
