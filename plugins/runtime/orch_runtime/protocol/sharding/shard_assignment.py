"""The assignment of shards to members.

Slow members get fewer shards. Each member tells all others its time per pass (its *cost*) when a view begins and at the
end of every step. So all members have the same inputs and compute the same assignment. The assignment does not affect
the summed gradient, which stays bitwise identical.
"""

import heapq
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

from orch_core.contracts.cursor import Fallback
from orch_core.contracts.ids import BEFORE_FIRST_STEP, Shard, Step, ViewNumber, WorkerId, is_server
from orch_runtime.protocol.sharding.member_tree import RADIX, together

ShardAssignment = tuple[tuple[Shard, ...], ...]  # by member, in the view's order
MOST_SHARDS = 4096  # of a batch
MARGIN_PERCENT = 15  # a new assignment must save the slowest member at least this much time
ALIGNING_PERCENT = 10  # the slowest member may take this much longer if hosts then send fewer partial sums
IN_A_ROW = 3  # consecutive barriers that must favour a change, to filter out noise
# steps between two changes, doubled each time; a member's first known cost ends the wait
SETTLED = 8
SETTLED_MAX = 64


@dataclass(frozen=True, slots=True)
class Position:
    """A worker's training progress, which it reports to the other members once, when a view begins."""

    applied: Step | None = None  # the last applied step; BEFORE_FIRST_STEP with State(0); None without a state
    # for step applied + 1: groups of shards of which it holds only the sum
    partials: tuple[tuple[Shard, ...], ...] = ()
    computing: Shard | None = None  # the pass that is under way and may still end
    shard_state: tuple[Shard, ...] = ()  # shards whose strategy state it holds, as of State(applied + 1)
    cost: int = 0  # the duration of one of its passes in microseconds; 0: unknown
    promised: tuple[Shard, ...] = ()  # the passes after that one, which it runs while the view forms
    shards: int = 0  # the shard count of step applied + 1; 0: that of the view or the job
    ended_in: ViewNumber = ViewNumber(0)  # the view whose barrier has ended step `applied`
    summed_in: ViewNumber = ViewNumber(0)  # the view in whose barrier of step applied + 1 it has taken part
    keeps: bool = False  # it keeps the sums of step `applied` to send them to a joiner
    learns: bool = True  # step applied + 1 has gradients; one without them leaves strategy state as it is
    owned: str = ""  # the parameters whose optimizer state it holds (`pack`); "": all members hold all of it
    fallback: Fallback | None = None  # its script computes nothing more
    applied_shards: int = 0  # the shard count of step `applied`; 0: it has not applied that step itself

    @property
    def has_begun(self) -> bool:
        """Whether the worker has finished, started or promised to run any pass of its next step."""
        return bool(self.partials or self.promised) or self.computing is not None


@dataclass(frozen=True, slots=True)
class Move:
    """A transfer of the sync strategy's state for one shard to the member that computes that shard next.

    An example of such state is the error left by gradient compression. `source` is None if the state is lost.
    """

    shard: Shard
    source: WorkerId | None
    target: WorkerId


def carriers(workers: Sequence[WorkerId], leaving: Collection[WorkerId] = (), hosts: Sequence[str] = ()) -> list[int]:
    """Return the indices of the members that get shards, grouped by host.

    Parameter servers and leaving members get shards only if no other member remains. The grouping gives each host
    consecutive shards, so the host can add up most of its gradients before it sends them.
    """
    able = [member for member, worker in enumerate(workers) if not is_server(worker)] or list(range(len(workers)))
    if hosts:
        kept = set(able)
        able = [member for host in together(hosts) for member in host if member in kept]
    gone = set(leaving)
    return [member for member in able if workers[member] not in gone] or able


def among(able: Sequence[int], assignment: ShardAssignment, members: int) -> ShardAssignment:
    """Extend a shard assignment for some members to the whole view, giving the other members no shards.

    `assignment[i]` has the shards of the member with the index `able[i]`. `members` is the size of the view.
    """
    spread: list[tuple[Shard, ...]] = [()] * members
    for member, carried in zip(able, assignment, strict=True):
        spread[member] = carried
    return tuple(spread)


def even_assignment(members: int, shards: int) -> ShardAssignment:
    """Divide the shards among the members as evenly as possible, giving each member consecutive shards.

    If there are more members than shards, the extra members get none and serve as hot spares. Consecutive shards save
    traffic, because a member can add most of them locally and sends at most 2 log2(shards) sums.
    """
    carriers = min(members, shards)
    bounds = [shards * i // carriers for i in range(carriers + 1)]
    return _ranges([hi - lo for lo, hi in pairwise(bounds)] + [0] * (members - carriers))


def weighted(costs: Sequence[int], shards: int, hosts: Sequence[str] = ()) -> ShardAssignment:
    """Return the shard assignment that lets the slowest member finish as early as possible.

    `costs` has each member's time per pass in microseconds, or 0 if unknown. `hosts` has each member's host, and the
    members of one host must be adjacent.

    If there are enough shards, every member gets at least one, so that its time is still measured. A new member whose
    time is unknown gets only one, because a process's first pass takes several times as long as later ones. If all
    times are unknown, the members count as equally fast.
    """
    if len(costs) > RADIX and len(set(hosts)) > 1 and len(costs) < shards:
        return _ranges(_aligned_counts(costs if any(costs) else [1] * len(costs), shards, hosts))
    if len(costs) >= shards or not any(costs):
        return even_assignment(len(costs), shards)
    return _ranges(_counts(costs, shards))


def rebalanced(
    present: ShardAssignment, costs: Sequence[int], shards: int, hosts: Sequence[str] = ()
) -> ShardAssignment:
    """Return a shard assignment that gives slower members fewer shards, if the change is worthwhile.

    `costs` has each member's time per pass. Unless the new assignment is at least MARGIN_PERCENT percent faster, the
    current assignment, `present`, is returned.
    """
    other = weighted(costs, shards, hosts)
    return other if 100 * _longest(other, costs) <= (100 - MARGIN_PERCENT) * _longest(present, costs) else present


def initial_assignment(costs: Sequence[int], shards: int, hosts: Sequence[str] = ()) -> ShardAssignment:
    """Return the shard assignment with which a view starts, given each member's time per pass in `costs`.

    It ignores work in progress. For a step that the view change has interrupted, use :func:`reassign_open_step`.
    """
    return rebalanced(weighted([1 if cost else 0 for cost in costs], shards, hosts), costs, shards, hosts)


def _counts(costs: Sequence[int], shards: int) -> list[int]:
    """Return how many shards each member should compute, given its time per pass in `costs`.

    Every member gets one. Each further shard goes to the member that would finish it first, among those whose time is
    known.
    """
    counts = [1] * len(costs)
    finishing = sorted((2 * cost, 1, member) for member, cost in enumerate(costs) if cost)
    for _ in range(shards - len(costs)):
        time, _, member = finishing[0]
        counts[member] += 1
        heapq.heapreplace(finishing, (time + costs[member], counts[member], member))
    return counts


def _aligned_counts(costs: Sequence[int], shards: int, hosts: Sequence[str]) -> list[int]:
    """Return how many shards each member should compute, adjusted so that hosts send few sums to each other.

    Gradients are added along a fixed binary tree over the shards, and a host sends one sum for each complete subtree
    that it computes. So this starts from counts that match the members' speeds, and slightly moves the boundaries
    between hosts to the edges of large subtrees. Without that, one worker's death would shift the ranges of most hosts
    by one shard, and each host would send up to four sums.
    """
    best = _counts(costs, shards)
    limit = max(count * cost for count, cost in zip(best, costs, strict=True)) * (100 + ALIGNING_PERCENT) // 100
    room = [limit // cost if cost else 1 for cost in costs]
    counts: list[int] = []
    end = 0
    best_end = 0
    later_room = sum(room)
    for first, last in pairwise(accumulate(Counter(hosts).values(), initial=0)):
        host_shards = sum(best[first:last])
        host_room = sum(room[first:last])
        best_end = best_end + host_shards
        later_room = later_room - host_room
        lowest = max(end + last - first, shards - later_room)
        highest = min(end + host_room, shards - (len(costs) - last))
        reach = min(shards % len(costs), host_shards // 2, last - first)
        ends = range(max(best_end - reach, lowest), min(best_end + reach, highest) + 1)
        start = end
        end = max(ends, key=lambda shard: shard & -shard, default=min(max(best_end, lowest), highest))
        counts += _counts(costs[first:last], end - start)
    return counts


def _longest(assignment: ShardAssignment, costs: Sequence[int]) -> int:
    return max((len(shards) * cost for shards, cost in zip(assignment, costs, strict=True)), default=0)


def _ranges(counts: Sequence[int]) -> ShardAssignment:
    starts = accumulate(counts, initial=0)
    return tuple(tuple(map(Shard, range(at, at + count))) for at, count in zip(starts, counts, strict=False))


def reassign_open_step(
    positions: Sequence[Position], open_step: Step, shards: int, hosts: Sequence[str] = ()
) -> ShardAssignment:
    """Assign the shards of the step that a view change has interrupted, preserving the work already begun.

    A member keeps the shards that it has computed, is computing or has promised to compute. If two members have the
    same claim to a shard, the one with the lower index gets it. Each remaining shard goes to the member that would
    finish it first.

    Once any work on the step has begun, a member whose speed is still unknown gets no further shards. Its first pass is
    slow, and all others would wait for it.
    """
    owner: dict[Shard, int] = {}
    costs = [p.cost for p in positions]
    to_compute = [0] * len(positions)
    is_in_open_step = [p.applied is not None and p.applied + 1 == open_step for p in positions]
    for i, position in enumerate(positions):
        if is_in_open_step[i]:
            for shard in (v for partial in position.partials for v in partial):
                owner.setdefault(shard, i)
    for i, position in enumerate(positions):
        under_way = () if position.computing is None else (position.computing,)
        for shard in (*under_way, *position.promised):
            if is_in_open_step[i] and shard not in owner:
                owner[shard] = i
                to_compute[i] += 1
    if not owner:
        return initial_assignment(costs, shards, hosts)
    able = [i for i, cost in enumerate(costs) if cost] or list(range(len(positions)))
    finishing = sorted(((to_compute[i] + 1) * (costs[i] or 1), i) for i in able)
    assignment: list[list[Shard]] = [[] for _ in positions]
    for shard in map(Shard, range(shards)):
        if shard not in owner:
            time, owner[shard] = finishing[0]
            heapq.heapreplace(finishing, (time + (costs[owner[shard]] or 1), owner[shard]))
        assignment[owner[shard]].append(shard)
    return tuple(map(tuple, assignment))


def moves_at_start(
    workers: Sequence[WorkerId], positions: Sequence[Position], assignment: ShardAssignment, open_step: Step
) -> tuple[Move, ...]:
    """Return the transfers that give each member of a new view the sync strategy's state for its shards."""
    if open_step == 0:
        return ()
    held = {w: _state_at(p, open_step) for w, p in zip(workers, positions, strict=True)}
    targets = zip(workers, assignment, strict=True)
    missing = [(shard, worker) for worker, carried in targets for shard in carried if shard not in held[worker]]
    if not missing:
        return ()
    holders = {shard: worker for worker in reversed(workers) for shard in held[worker]}
    return tuple(Move(shard, holders.get(shard), worker) for shard, worker in missing)


def _state_at(position: Position, open_step: Step) -> tuple[Shard, ...]:
    """Return the shards for which a member will hold the sync strategy's state at the start of step `open_step`.

    `position` is the member's reported progress. A member that has yet to finish the previous step will hold the state
    of the shards that it computed in that step.
    """
    if position.applied is None or position.applied < open_step - 2:
        return ()
    if position.applied == open_step - 1 or not position.learns:
        return position.shard_state
    return tuple(shard for partial in position.partials for shard in partial)


def moves_between(workers: Sequence[WorkerId], before: ShardAssignment, after: ShardAssignment) -> tuple[Move, ...]:
    """Return one transfer for each shard that changes its member between the assignments `before` and `after`.

    The transfer gives the new member the sync strategy's state for that shard, such as compression residuals.
    """
    source = {shard: worker for worker, carried in zip(workers, before, strict=True) for shard in carried}
    return tuple(
        Move(shard, source[shard], worker)
        for worker, carried in zip(workers, after, strict=True)
        for shard in carried
        if source[shard] != worker
    )


def most_advanced(positions: Mapping[WorkerId, Position]) -> Step | None:
    """Return the highest step that any worker reports as applied, or None if no worker holds training state."""
    applied = [p.applied for p in positions.values() if p.applied is not None]
    return max(applied) if applied else None


def start_of(positions: Mapping[WorkerId, Position], *, fresh: bool) -> Step | None:
    """Return the highest step that any member has applied. A new view continues after that step.

    If no member holds training state, the result depends on `fresh`, which says whether the view may start training
    from scratch. It is BEFORE_FIRST_STEP if the view may, and None otherwise.
    """
    best = most_advanced(positions)
    return BEFORE_FIRST_STEP if best is None and fresh else best


class ShardAssignments:
    """The shard assignment of each step in one view, which adapts to the members' measured speeds."""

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
        self._workers = tuple(workers)
        self._able = carriers(workers, leaving, hosts)
        self._hosts = [hosts[member] for member in self._able] if hosts else []
        self._first = step
        self._assignments = {step: first}
        self._later = later
        self._moves = tuple(moves)
        self._shards = sum(len(carried) for carried in first)
        self._one_shard_each = among(self._able, even_assignment(len(self._able), len(self._able)), len(self._workers))
        self._known: frozenset[int] = frozenset()
        self._has_new_cost = False  # a member's cost has become known since the last change
        self._in_a_row = 0  # consecutive barriers that favoured a change because of the same slowest member
        self._longest = -1
        self._age = 0
        self._rest = SETTLED

    def at(self, step: Step) -> ShardAssignment:
        """Return which member computes which shards in `step`. For a future step, the answer may still change."""
        return self._assignments.get(step, self._later)

    def moves(self, step: Step) -> tuple[Move, ...]:
        """Return the transfers that give each member the sync strategy's state for its shards in the current `step`."""
        if step == self._first:
            return self._moves
        return moves_between(self._workers, self._assignments.get(Step(step - 1), self._later), self.at(step))

    def reshard(self, step: Step, shards: int) -> None:
        """Change the number of shards after `step`. Assign the new shards evenly, and forget the measured speeds."""
        if step < self._first:
            return  # this view already began with the new shard count
        even = weighted([0] * len(self._able), shards, self._hosts)
        self._later = among(self._able, even, len(self._workers))
        self._shards = shards
        self._known = frozenset()
        self._in_a_row = 0
        self._age = 0
        self._rest = SETTLED

    def applied(self, step: Step, costs: Sequence[int]) -> bool:
        """Record each member's time per pass in a finished step, and return whether shards are now reassigned."""
        if step < self._first:
            return False  # a step of an earlier view, which this member has caught up on
        self._assignments = {step: self.at(step)}
        if len(self._able) == 1 or self._later == self._one_shard_each:
            return False  # no other assignment is faster
        known = frozenset(i for i, cost in enumerate(costs) if cost)
        self._has_new_cost = self._has_new_cost or not known <= self._known
        self._known = known
        before = self._later
        present = tuple(before[i] for i in self._able)
        balanced = rebalanced(present, [costs[i] for i in self._able], self._shards, self._hosts)
        wanted = among(self._able, balanced, len(self._workers))
        self._age += 1
        longest = max(range(len(costs)), key=lambda i: len(before[i]) * costs[i])
        self._in_a_row = 0 if wanted == before else self._in_a_row + 1 if longest == self._longest else 1
        self._longest = longest
        if self._in_a_row < IN_A_ROW or not (self._has_new_cost or self._age >= self._rest):
            return False
        self._later = wanted
        self._has_new_cost = False
        self._in_a_row = 0
        self._rest = min(2 * self._rest, SETTLED_MAX)
        self._age = 0
        return True
