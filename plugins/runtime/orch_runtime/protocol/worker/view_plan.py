"""The plan for resuming training in a new view, which each member computes from all members' progress reports.

A view can end in the middle of a step, so the members of the next view may stand at different points. A step ends in
two phases: the members sum their gradients, and then meet in a barrier. The members that have applied the newest step
are the *holders*, and the first of them is the *donor*. Every other member is in one of these groups:

* `behind`: It lacks only the result of that step's barrier. The member that sends the result is its *informer*. That is
  its parent in the tree that relays messages, or else the donor.
* `lagging`: It also lacks the step's summed gradients. A member that still has them, the *feeder*, sends both.
* `without_state`: It lacks the whole training state, which the donor sends.
* `overtaken`: It lacks results that nobody can send or that it cannot apply. It exits and is replaced.

The donor is not always the feeder, because a holder normally discards the sums when it applies them. A member that is
`behind` has not applied them yet, so it can be the feeder.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from orch_core.contracts.cluster_state import View, ViewMember
from orch_core.contracts.ids import BEFORE_FIRST_STEP, Shard, Step, WorkerId, workers_in
from orch_runtime.protocol.sharding.member_tree import RADIX, MemberTree, member_tree, together
from orch_runtime.protocol.sharding.shard_assignment import (
    Move,
    Position,
    ShardAssignment,
    ShardAssignments,
    among,
    carriers,
    initial_assignment,
    moves_at_start,
    reassign_open_step,
    start_of,
)

WITNESSES = 8


@dataclass(frozen=True)  # no __slots__, because cached_property needs a __dict__
class ViewTree:
    """The tree along which a view's members relay messages, addressed by worker id instead of by index."""

    view: View
    radix: int = RADIX

    @cached_property
    def indices(self) -> MemberTree:
        """The tree along which members relay messages, with each member identified by its index in the view."""
        return member_tree(together(self.view.hosts), self.radix)

    @cached_property
    def index_of(self) -> Mapping[WorkerId, int]:
        return {worker: index for index, worker in enumerate(self.view.workers)}

    def neighbours(self, worker: WorkerId) -> tuple[WorkerId, ...]:
        return tuple(self.view.workers[index] for index in self.indices.neighbours(self.index_of[worker]))

    def witnesses(self, worker: WorkerId) -> tuple[ViewMember, ...]:
        """Return a few members to which `worker` makes test connections if its links are slow to connect.

        The tests show whether its own network works. The chosen members are on other hosts and spread evenly over the
        view. Members to which `worker` connects anyway are left out.
        """
        me = self.index_of[worker]
        hosts = self.view.hosts
        neighbours = self.indices.neighbours(me)
        others = [index for index, host in enumerate(hosts) if host != hosts[me] and index not in neighbours]
        stride = max(1, -(-len(others) // WITNESSES))
        return tuple(self.view.members[index] for index in others[me % stride :: stride])

    def parent(self, worker: WorkerId) -> WorkerId | None:
        """Return the parent of `worker` in the tree that relays messages, or None if it is at the top of the tree."""
        index = self.indices.parents[self.index_of[worker]]
        return None if index is None else self.view.workers[index]


@dataclass(frozen=True)  # no __slots__, because cached_property needs a __dict__
class Plan:
    """The plan for starting a view: the step to run, who sends missing state to whom, and the shard assignment.

    `step` is the first step that the view runs. It follows the highest step that any member has applied.
    """

    view: View
    me: WorkerId
    step: Step
    donor: WorkerId | None  # the lowest member that holds State(step)
    behind: tuple[WorkerId, ...]  # they lack only the barrier of step - 1: their informers send it
    lagging: tuple[WorkerId, ...]  # they lack its sums, too: the feeder sends everything
    feeder: WorkerId | None  # a holder that keeps the sums, or else the first of those `behind`
    without_state: tuple[WorkerId, ...]  # the donor sends them State(step)
    first_assignment: ShardAssignment  # of `step`
    next_assignment: ShardAssignment  # for later steps, until measured costs change it
    first_moves: tuple[Move, ...] = ()  # before `step`
    min_workers: int = 1
    stores: tuple[int, ...] = ()  # each member's, from its hello
    owned: tuple[str, ...] = ()  # of each member: `Position.owned`; "" for one without a state
    alone: bool = False  # this member only finishes the open work, saves its state and exits
    returns: bool = False  # members that continued without this one may have saved a newer state
    informers: tuple[WorkerId, ...] = ()  # of each member in `behind`
    radix: int = RADIX
    ports: tuple[tuple[int, ...], ...] = ()  # each member's, from its hello
    falls_back: bool = False  # a member cannot compute `step`, so that step needs another view
    has_stepped: bool = True  # a step has been completed since the state was initialized or read from a checkpoint

    @cached_property
    def tree(self) -> ViewTree:
        return ViewTree(self.view, self.radix)

    @cached_property
    def informs(self) -> tuple[WorkerId, ...]:
        """The members that missed the end of the previous step, and to which this member must send its outcome."""
        return tuple(worker for worker, source in zip(self.behind, self.informers, strict=True) if source == self.me)

    @property
    def informer(self) -> WorkerId:
        """The member that sends this member the result of the last step's barrier, which it missed in a failure.

        Use this property only if this member has missed that result, and so is listed in `behind`.
        """
        return self.informers[self.behind.index(self.me)]

    @cached_property
    def index(self) -> int:
        """This member's index in the view."""
        return self.view.workers.index(self.me)

    @cached_property
    def shards(self) -> int:
        """The number of shards in the view's first step."""
        return sum(len(carried) for carried in self.first_assignment)

    def index_of(self, worker: WorkerId | None) -> int:
        """Return a member's index in the view."""
        assert worker is not None
        return self.tree.index_of[worker]

    @property
    def lost(self) -> tuple[Shard, ...]:
        """The shards for which no member holds the sync strategy's state any more, such as compression errors."""
        return tuple(move.shard for move in self.first_moves if move.source is None)

    def indices_of(self, workers: tuple[WorkerId, ...]) -> tuple[int, ...]:
        """Return the indices of the given members in the view."""
        return tuple(self.tree.index_of[worker] for worker in workers)

    def shard_assignments(self) -> ShardAssignments:
        view = self.view
        return ShardAssignments(
            view.workers,
            self.step,
            self.first_assignment,
            self.next_assignment,
            self.first_moves,
            view.leaving,
            view.hosts,
        )

    @cached_property
    def paused(self) -> bool:
        """Whether the members finish the current step and then wait, for `min_workers` workers or for a joiner."""
        return workers_in(self.view.workers) < self.min_workers or self.view.awaits_joiner


def make_plan(
    view: View,
    me: WorkerId,
    positions: dict[WorkerId, Position],
    shards: int,
    min_workers: int = 1,
    radix: int = RADIX,
    foreign: Collection[WorkerId] = (),
) -> Plan | None:
    """Compute how a new view resumes training, from each member's progress. All members reach the same decisions.

    Return None if no member holds training state, unless the view may start from scratch (`view.fresh`).

    `shards` is the number of shards to use if neither a member nor the view specifies one. `foreign` lists the members
    that must copy the initial state from another member, because their hardware might build a different one.
    """
    applied = start_of(positions, fresh=view.fresh)
    if applied is None:
        return None
    if applied == BEFORE_FIRST_STEP and view.fresh:
        positions = _with_first_state(positions)
    if applied == BEFORE_FIRST_STEP and foreign:
        positions = positions | {worker: replace(positions[worker], applied=None) for worker in foreign}
    step = Step(applied + 1)
    standing = stand(positions)
    holders = [w for w in view.workers if positions[w].applied == applied]
    shards = max(_shards_of(positions[w]) for w in holders) or view.shards or shards
    falls_back = any(positions[w].fallback or positions[w].shards not in (0, shards) for w in holders)
    ordered = [positions[w] for w in view.workers]
    ordered = [_for_shards(position, shards) for position in ordered] if falls_back else ordered
    hosts = view.hosts
    able = carriers(view.workers, view.leaving, hosts)
    busy = [member for member, p in enumerate(ordered) if p.applied == applied and p.has_begun]
    working = {*able, *busy}  # servers that were alone finish what they have begun
    computing_order = [member for host in together(hosts) for member in host if member in working]
    reassigned = reassign_open_step(
        [ordered[member] for member in computing_order], step, shards, [hosts[m] for m in computing_order]
    )
    initial = initial_assignment([ordered[member].cost for member in able], shards, [hosts[m] for m in able])
    first = among(computing_order, reassigned, len(ordered))
    later = among(able, initial, len(ordered))
    moves = () if falls_back else moves_at_start(view.workers, ordered, first, step)  # new shards have no state
    return Plan(
        view=view,
        me=me,
        step=step,
        donor=holders[0],
        behind=standing.behind,
        lagging=standing.lagging,
        feeder=standing.feeder,
        without_state=tuple(w for w in view.workers if positions[w].applied is None),
        first_assignment=first,
        next_assignment=later,
        first_moves=moves,
        min_workers=max(min_workers, len(ordered) + 1) if falls_back else min_workers,  # it waits for a replacement
        owned=tuple("" if p.applied is None else p.owned for p in ordered),
        informers=_informers(ViewTree(view, radix), standing.behind, holders, positions),
        radix=radix,
        falls_back=falls_back,
        has_stepped=any(position.ended_in for position in ordered),
    )


def _with_first_state(positions: Mapping[WorkerId, Position]) -> dict[WorkerId, Position]:
    """Return the members' progress reports, adjusted for a view that starts training from scratch.

    A member that reported no training state now counts as holding the initial state, which its own script has built. If
    other members already reported the initial state, it takes their number of shards.
    """
    shards = max((_shards_of(p) for p in positions.values() if p.applied is not None), default=0)
    return {
        w: replace(p, applied=BEFORE_FIRST_STEP, shards=shards or p.shards) if p.applied is None else p
        for w, p in positions.items()
    }


def _shards_of(position: Position) -> int:
    """Return the number of shards that a member needs for its next step, or 0 if it does not know that yet.

    Members at the same step disagree only if some have switched to more shards after a pass ran out of memory. So the
    highest number among them is the current one.
    """
    return position.shards if position.fallback is None else position.fallback.shards


def _for_shards(position: Position, shards: int) -> Position:
    """Return a member's progress report `position`, adjusted for a step whose batch is split into `shards` shards.

    If the member has split the batch into a different number of shards, its passes are useless and are removed from the
    report.
    """
    return position if position.shards == shards else replace(position, partials=(), computing=None, promised=())


def _informers(
    tree: ViewTree, behind: tuple[WorkerId, ...], holders: list[WorkerId], positions: Mapping[WorkerId, Position]
) -> tuple[WorkerId, ...]:
    """Choose who sends the outcome of the last step to each member in `behind`, which missed the end of that step.

    `holders` are the members that have applied the step, and the first of them is the default sender. But nearly all
    members may be behind. To spread the load, a member's parent in `tree` sends instead, provided that the parent has
    or will receive the same outcome.
    """
    donor = holders[0]
    informed = {*behind, *(w for w in holders if positions[w].ended_in == positions[donor].ended_in)}
    parents = map(tree.parent, behind)
    return tuple(parent if parent is not None and parent in informed else donor for parent in parents)


class Standing(NamedTuple):
    """A classification of the members that have not applied the newest step, by what they need to finish it.

    A step ends with summing the gradients and then a barrier. Members in `behind` lack only the result of that barrier.
    Members in `lagging` also lack the summed gradients, which the member `feeder` sends them.
    """

    behind: tuple[WorkerId, ...] = ()
    lagging: tuple[WorkerId, ...] = ()
    feeder: WorkerId | None = None
    overtaken: tuple[WorkerId, ...] = ()  # they cannot finish the step, so they exit and are replaced


def stand(positions: Mapping[WorkerId, Position]) -> Standing:
    """Classify the members that have not applied the newest step, by what they need to finish it.

    `positions` has each member's progress, in the order of the view. A step ends with summing the gradients and then a
    barrier. The classes are:

    * `behind`: The member entered the barrier, so it has the summed gradients. It lacks only the barrier's result.
    * `lagging`: The member also lacks the summed gradients, and another member still has them. Members discard them
      after applying the step, unless they serve a joiner.
    * `overtaken`: The member cannot finish the step. Nobody has the gradients for it, or it has stopped computing, or
      it uses a different number of shards, or it is several steps behind.

    Members that were in every view are at most one step apart. A larger gap arises when the leader takes a leaving
    worker back, wrongly believing that no other worker holds the state.
    """
    furthest = max((p.applied for p in positions.values() if p.applied is not None), default=BEFORE_FIRST_STEP)
    holders = {w: p for w, p in positions.items() if p.applied == furthest}
    late = {w: p for w, p in positions.items() if p.applied is not None and p.applied < furthest}
    ended_in = {p.ended_in for p in holders.values()}
    shards = max((p.applied_shards for p in holders.values()), default=0)
    near = {w: p for w, p in late.items() if p.applied == furthest - 1 and _can_apply(p, shards)}
    behind = tuple(w for w, p in near.items() if p.summed_in and p.summed_in in ended_in)
    feeder = next((w for w, p in holders.items() if p.keeps), behind[0] if behind else None)
    rest = late.keys() - behind
    lagging = tuple(w for w in near if w in rest and feeder is not None)
    rest -= {*lagging}
    overtaken = tuple(w for w in late if w in rest)
    return Standing(behind, lagging, feeder if lagging else None, overtaken)


def _can_apply(position: Position, shards: int) -> bool:
    """Return whether a member that is one step behind can catch up by applying the others' results for that step.

    `position` is its progress report. Its script must still be able to run, and must use the same shard count as the
    others did. `shards` is that count, or 0 if it is unknown.
    """
    return position.fallback is None and (not shards or position.shards in (0, shards))
