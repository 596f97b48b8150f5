"""The state machine that takes a worker from view to view. It performs no I/O.

::

            ViewSeen(higher)                GroupClosed(position)          all hellos in, own delivered
    idle ───────────────────► closing ───────────────────────► greeting ───────────────────────────► open
     ▲                           ▲                                │  LinkBroken                        │ LinkBroken
     │                           └────────────────────────────────┴──── broken ◄───────────────────────┘
     └─ Exit when a view leaves this worker out

A *group* is the set of links between the members of one view. These rules keep the members within one step of each
other:

* A hello carries the worker's position at the moment the old group was closed, and is never amended.
* A group opens only when every other member's hello has arrived and this member's has been delivered to each.
* When any link of the view breaks, the member leaves the view, reports that, and waits for a higher one.
* Views may be skipped, and messages for lower views are dropped.
* An admitted joiner (:class:`Fed`) keeps receiving results until the others' hellos show that it has caught up, or
  lacks only what one of them can send (:func:`stand`). Only then does it freeze its position.
* A leaving worker keeps its state until the view without it is formed, and returns if no member of that view has one.
* A worker that must exit, and whose state no other can take over, may finish alone what the members began together
  (:class:`GoAlone`). It never rejoins, because others may do the same.

All members compute the same :class:`Plan` from the same view and the same hellos.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal, NamedTuple, TypeAlias

from orch_core.contracts.cluster_state import ClusterState, Ending, IncarnationState, View
from orch_core.contracts.ids import BEFORE_FIRST_STEP, Shard, Step, ViewNumber, WorkerId, workers_in
from orch_core.protocol.sharding.optimizer_state_holders import lost
from orch_core.protocol.sharding.shard_assignment import (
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

FORMING_DEADLINE_S = 1.0
CATCHING_DEADLINE_S = 0.5  # shorter, so that peers do not report a joiner whose feed has stalled as unreachable
EVICTED = 75  # exit code: a restart that is not counted


def is_failure(exit_code: int | None) -> bool:
    """Return whether a worker's exit code makes its restart count as a failure: any code but 0 and EVICTED."""
    return exit_code not in (0, EVICTED)


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message that each member sends to every other when a view starts, with its progress and setup."""

    view: View
    sender: WorkerId
    position: Position
    fingerprint: str = ""  # the versions and hardware that determine its numerical results
    model: tuple[str, ...] = ()  # "name dtype shape" per tensor, and the loops' numbers; equal on all members
    store: int = 1  # identifies its checkpoint store; equal numbers mean a shared store, 0 means none
    version: Literal[1] = 1


@dataclass(frozen=True)  # no __slots__, because cached_property needs a __dict__
class Plan:
    """The plan for starting a view: the step to run, who sends missing state to whom, and the shard assignment.

    `step` is the open step, one after the highest applied step in the hellos.
    """

    view: View
    me: WorkerId
    step: Step
    donor: WorkerId | None  # the lowest member that holds State(step)
    behind: tuple[WorkerId, ...]  # they lack only the barrier of step - 1: the donor sends it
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

    @cached_property
    def index(self) -> int:
        """This member's index in the view."""
        return self.view.workers.index(self.me)

    @property
    def shards(self) -> int:
        """The shard count of the open step."""
        return sum(len(carried) for carried in self.first_assignment)

    def index_of(self, worker: WorkerId | None) -> int:
        """Return a member's index in the view."""
        assert worker is not None
        return self.view.workers.index(worker)

    @property
    def lost(self) -> tuple[Shard, ...]:
        """The shards whose strategy state no member holds any more."""
        return tuple(move.shard for move in self.first_moves if move.source is None)

    def indices_of(self, workers: tuple[WorkerId, ...]) -> tuple[int, ...]:
        """Return the indices of the given members in the view."""
        return tuple(self.view.workers.index(worker) for worker in workers)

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

    @property
    def paused(self) -> bool:
        """Whether the view has fewer than `min_workers` workers, so that members finish the open step and then wait."""
        return workers_in(self.view.workers) < self.min_workers


# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class ClusterStateSeen:
    """The event that a cluster state has arrived from the leader.

    `is_outdated` is true if there is a newer checkpoint than those this worker tried to restore. `done` is true if its
    script has finished its loops.
    """

    cluster_state: ClusterState
    is_outdated: bool = False
    done: bool = False


@dataclass(frozen=True, slots=True)
class ViewSeen:
    """The event that the worker has learned of a view, from the cluster state or from a peer's hello."""

    view: View


@dataclass(frozen=True, slots=True)
class FormedSeen:
    """The event that the cluster state shows view `number` as formed."""

    number: ViewNumber


@dataclass(frozen=True, slots=True)
class GroupClosed:
    """The event that confirms CloseGroup: the script can now apply no step and start only the promised passes."""

    position: Position


@dataclass(frozen=True, slots=True)
class HelloReceived:
    hello: Hello


@dataclass(frozen=True, slots=True)
class HelloDelivered:
    """The event that this member's hello for `view` has been written to the link to `peer`."""

    view: ViewNumber
    peer: WorkerId


@dataclass(frozen=True, slots=True)
class LinkBroken:
    """The event that the link to or from `peer` in `view` was closed or reset, or, if `silent`, stopped responding."""

    view: ViewNumber
    peer: WorkerId
    silent: bool = False


@dataclass(frozen=True, slots=True)
class StateHeld:
    """The event that the script has adopted the plan of `view` and holds the training state for its first step."""

    view: ViewNumber


@dataclass(frozen=True, slots=True)
class Fed:
    """The event that a joiner has received a state and the results of all steps up to `applied`."""

    applied: Step


@dataclass(frozen=True, slots=True)
class Leave:
    """The event that this worker should leave the job, after SIGTERM, a drain or a scale-down."""


@dataclass(frozen=True, slots=True)
class GoAlone:
    """The event that this worker must exit but cannot save its state until it finishes the current work alone.

    An example is an evaluation for which the other members are missing.
    """


@dataclass(frozen=True, slots=True)
class Ended:
    """The event that the leader has committed the end of training, or all members have agreed on it without one.

    `done` is true if this worker's script has also finished its loops. `gone` is true if a member has completed the
    script, so this worker's state is no longer needed.
    """

    done: bool = True
    gone: bool = False


@dataclass(frozen=True, slots=True)
class Tick:
    """The event that the member's `deadline` has passed."""


Event: TypeAlias = (
    ClusterStateSeen
    | ViewSeen
    | FormedSeen
    | GroupClosed
    | HelloReceived
    | HelloDelivered
    | LinkBroken
    | StateHeld
    | Fed
    | Leave
    | GoAlone
    | Ended
    | Tick
)

# ---------------------------------------------------------------- effects


@dataclass(frozen=True, slots=True)
class CloseGroup:
    """An instruction to close the group and all links of lower views, freeze the position and send GroupClosed."""


@dataclass(frozen=True, slots=True)
class Greet:
    """An instruction to dial each peer until it answers or a higher view arrives, and to send it `hello` first."""

    hello: Hello
    peers: tuple[WorkerId, ...]


@dataclass(frozen=True, slots=True)
class OpenGroup:
    plan: Plan


@dataclass(frozen=True, slots=True)
class SendStatus:
    """An instruction to send a status to the leader now, because a public attribute of `Member` has changed."""


@dataclass(frozen=True, slots=True)
class Rest:
    """An instruction to let the script run the code after its training loops."""


@dataclass(frozen=True, slots=True)
class Exit:
    code: int
    reason: str


Effect: TypeAlias = CloseGroup | Greet | OpenGroup | SendStatus | Rest | Exit


@dataclass(slots=True)
class Member:
    """One worker's membership state machine, which turns events into effects for its driver to perform.

    `status_report` builds the worker's status from its public attributes.
    """

    me: WorkerId
    shards: int
    min_workers: int = 1
    fingerprint: str = ""
    model: tuple[str, ...] = ()
    store: int = 1

    view: View | None = None  # the newest one adopted
    opened: ViewNumber | None = None
    opened_step: Step | None = None  # the step with which `opened` began
    broken: ViewNumber | None = None
    broken_peers: tuple[WorkerId, ...] = ()
    unreachable: tuple[WorkerId, ...] = ()
    leaving: bool = False
    returns: bool = False  # it was taken back after leaving, and has held no view's state since
    has_caught_up: bool = False  # it caught up as a joiner, and has held no view's state since
    deadline: float | None = None
    rests: bool = False  # training has ended, and the script runs the code after its loops

    _state: str = "idle"  # idle | catching | closing | greeting | open | broken | parting | over
    _position: Position = field(default_factory=Position)
    _hellos: dict[WorkerId, Hello] = field(default_factory=dict)
    _greeted: set[WorkerId] = field(default_factory=set)
    _early: dict[WorkerId, Hello] = field(default_factory=dict)  # hellos of the new view, while the old group closes
    _fed: Step | None = None  # for a joiner, until it sends its hello: the last step received
    _ahead: frozenset[WorkerId] = frozenset()  # for an admitted joiner: the members that were there before it
    _begins: Step | None = None  # the step with which the open group began
    _formed: ViewNumber = ViewNumber(0)
    _left_out: View | None = None

    @property
    def is_open(self) -> bool:
        """Whether this worker is a member of its newest view, and has working links to all other members."""
        return self._state == "open" and not self.is_left_out

    @property
    def is_left_out(self) -> bool:
        """Whether the newest known view omits this worker, which was a member before."""
        return self._left_out is not None

    @property
    def saw(self) -> ViewNumber:
        """The number of the newest view that this worker knows of, or 0."""
        newest = self._left_out or self.view
        return ViewNumber(0) if newest is None else newest.number

    @property
    def drops_below(self) -> ViewNumber:
        """The view number below which all links are closed when the group is closed."""
        number = ViewNumber(0) if self.view is None else self.view.number
        return ViewNumber(number + 1) if self.broken == number else number

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Process one event and return the effects that the driver must perform, in order."""
        if self._state == "over":
            return []
        match event:
            case ClusterStateSeen():
                return self._on_cluster_state(event, now)
            case ViewSeen(view):
                return self._on_view(view, now)
            case FormedSeen(number):
                self._formed = max(self._formed, number)
                return self._leave_if_free()
            case GroupClosed(position):
                return self._greet(position, now)
            case HelloReceived(hello):
                return self._on_hello(hello, now)
            case HelloDelivered(number, peer):
                if self._state == "greeting" and self.view is not None and number == self.view.number:
                    self._greeted.add(peer)
                    return self._reached() + self._open_if_complete()
                return []
            case LinkBroken(number, peer, silent):
                return self._break(number, peer, silent=silent)
            case StateHeld(number):
                if self._state == "open" and self.view is not None and number == self.view.number:
                    self.returns = self.has_caught_up = False
                    self.opened, self.opened_step = number, self._begins
                    return [SendStatus()]
                return []
            case Fed(applied):
                if self.view is not None and self._fed is None:
                    return []  # its position is in a hello by now: it is a member like any other
                self._fed, self.has_caught_up = applied, True
                return self._freeze_if_level()
            case Leave():
                self.leaving = True
                if self.view is None:
                    self._state = "over"
                    return [Exit(EVICTED, f"{self.me} was asked to leave before it had joined")]
                return [SendStatus()]
            case GoAlone():
                # without a store, others must take over its state
                if self.view is None or self.is_open or not self.store:
                    return []
                self._state, self.deadline = "parting", None
                return [CloseGroup()]
            case Ended(done, gone):
                return self._end(done=done, gone=gone)
            case Tick():
                return self._on_deadline(now)

    # cluster state updates

    def _on_cluster_state(self, seen: ClusterStateSeen, now: float) -> list[Effect]:
        cluster_state, effects = seen.cluster_state, list[Effect]()
        slot = next((slot for slot in cluster_state.places if slot.worker == self.me), None)
        state = None if slot is None else slot.state
        out = "" if slot is None else f"{self.me} is not part of the job any more: {slot.why}"
        if slot is not None and state is IncarnationState.GONE and slot.ended is not Ending.LEFT:
            return self._exit(EVICTED, out)  # even if it wanted to leave
        if state is IncarnationState.LEAVING and self.view is not None and not self.leaving:
            effects += self.handle(Leave(), now)  # first, so that a view without this worker is not an eviction
        if cluster_state.view is not None:
            effects += self.handle(ViewSeen(cluster_state.view), now)
        if self.view is None and seen.is_outdated:
            return effects + self._exit(EVICTED, "there is a newer checkpoint than the one that it has read")
        if cluster_state.formed is not None:
            effects += self.handle(FormedSeen(cluster_state.formed), now)
        if state is IncarnationState.GONE:
            return effects + self._exit(0 if self.leaving else EVICTED, out)
        if state is IncarnationState.LEAVING and not self.leaving:
            effects += self.handle(Leave(), now)
        if cluster_state.finished is not None:
            effects += self.handle(Ended(done=seen.done, gone=bool(cluster_state.ended)), now)
        return effects

    def _exit(self, code: int, reason: str) -> list[Effect]:
        if self._state == "over":
            return []
        self._state = "over"
        return [Exit(code, reason)]

    # view changes

    def _on_view(self, view: View, now: float) -> list[Effect]:
        newest = self._left_out or self.view
        if newest is not None and view.number <= newest.number:
            return []
        if self.me not in view.workers:
            if self.view is None:
                return []  # not a member yet: it waits to be admitted
            self._left_out = view
            self.deadline = self._fed = None
            return [CloseGroup(), *self._leave_if_free()]
        if self.view is None:
            self._ahead = frozenset(view.workers[: len(view.workers) - view.joined])
        self.returns = self.returns or self._left_out is not None
        self.view, self._left_out = view, None
        self._state = "closing" if self._fed is None else "catching"
        self._hellos, self._greeted = {}, set()
        self._early = {w: h for w, h in self._early.items() if h.view.number == view.number}
        self.broken, self.broken_peers, self.unreachable = None, (), ()
        self.deadline = None
        if self._state == "closing":
            return [CloseGroup()]
        self.deadline = now + CATCHING_DEADLINE_S
        return self._freeze_if_level()

    def _freeze_if_level(self) -> list[Effect]:
        """Freeze an admitted joiner's position once the other members' hellos show that it is close enough to them."""
        view = self.view
        if self._state != "catching" or view is None or self._fed is None:
            return []
        others = [w for w in view.workers if w in self._ahead and w != self.me]
        positions = {w: self._early[w].position for w in others if w in self._early}
        if len(positions) < len(others) or self.me in stand({**positions, self.me: Position(self._fed)}).overtaken:
            return []
        return self._freeze()

    def _freeze(self) -> list[Effect]:
        self._state, self.deadline, self._fed = "closing", None, None
        return [CloseGroup()]

    def _leave_if_free(self) -> list[Effect]:
        """Exit if a view omits this worker: at once if it was evicted, or once that view is formed if it is leaving."""
        if self._left_out is None:
            return []
        if not self.leaving:
            self._state = "over"
            why = f"{self.me} is not in view {self._left_out.number}: {self._left_out.reason}"
            return [Exit(EVICTED, why)]
        if self._formed < self._left_out.number:
            return []
        self._state = "over"
        return [Exit(0, f"{self.me} has left: view {self._left_out.number} is formed")]

    def _greet(self, position: Position, now: float) -> list[Effect]:
        if self._state == "parting":
            return self._go_alone(position)
        if self._state != "closing" or self.view is None:
            return []
        view = self.view
        if position.applied is None and not view.fresh and self.me in view.origin:
            position = replace(
                position, applied=BEFORE_FIRST_STEP
            )  # a member of view 1 holds State(0) if it skipped that
        self._state, self._position = "greeting", position
        self.deadline = now + FORMING_DEADLINE_S
        hello = Hello(view, self.me, position, self.fingerprint, self.model, self.store)
        peers = tuple(w for w in view.workers if w != self.me)
        early, self._early = self._early, {}
        effects: list[Effect] = [Greet(hello, peers)]
        for other in early.values():
            effects += self._on_hello(other, now)
        return effects + self._open_if_complete()

    def _go_alone(self, position: Position) -> list[Effect]:
        """Open a group with only this worker, so that it can finish its current work and save the state.

        The group reuses the current view's number, because only the leader issues new ones.
        """
        assert self.view is not None
        if position.applied is None or lost([position.owned]):
            self._state = "broken"  # another view may still come
            return []
        members = tuple(member for member in self.view.members if member.worker == self.me)
        plan = make_plan(replace(self.view, members=members, leaving=()), self.me, {self.me: position}, self.shards)
        assert plan is not None
        self._state = "over"
        return [OpenGroup(replace(plan, stores=(self.store,), alone=True))]

    def _on_hello(self, hello: Hello, now: float) -> list[Effect]:
        effects: list[Effect] = []
        if self.view is None or hello.view.number > self.view.number:
            effects = self._on_view(hello.view, now)
        if self.view is None or self._state == "over" or hello.view.number != self.view.number:
            return effects
        if hello.sender == self.me or hello.sender not in self.view.workers:
            return effects
        if self._state in ("catching", "closing"):
            self._early.setdefault(hello.sender, hello)
            return effects + self._freeze_if_level()
        if self._state != "greeting" or hello.sender in self._hellos:
            return effects
        self._hellos[hello.sender] = hello
        return effects + self._disagreement(hello) + self._reached() + self._open_if_complete()

    def _disagreement(self, hello: Hello) -> list[Effect]:
        if hello.fingerprint != self.fingerprint:
            ours, theirs = self.fingerprint, hello.fingerprint
            why = (
                f"{self.me} and {hello.sender} would compute different results: {self.me} has {ours}, {hello.sender} "
                f"has {theirs}; use the same versions and the same kind of processor for all workers"
            )
            self._state = "over"
            return [Exit(2, why)]
        if hello.model and self.model and hello.model != self.model:
            self._state = "over"
            return [Exit(2, difference(self.me, self.model, hello.sender, hello.model))]
        return []

    def _end(self, *, done: bool, gone: bool) -> list[Effect]:
        """Handle the committed end of training, by releasing the rest of the script or exiting.

        A joiner waits until a member has completed the script: if all members die first, the end is revoked and the
        joiner holds the last state. A joiner never runs the rest of the script itself.
        """
        follows = self.view is None and self._fed is not None
        if follows and not gone:
            return []
        self._state, self.deadline = "over", None
        if done and self.view is not None:
            self.rests = True
            return [CloseGroup(), Rest()]
        return [Exit(0 if done else EVICTED, "the job has ended without this worker")]

    # opening the group

    def _missing(self) -> tuple[WorkerId, ...]:
        view = self.view
        if view is None:
            return ()
        return tuple(w for w in view.workers if w != self.me and (w not in self._hellos or w not in self._greeted))

    def _reached(self) -> list[Effect]:
        """Remove peers whose hello exchange has since completed from `unreachable`, and report the change."""
        missing = self._missing()
        if not any(w not in missing for w in self.unreachable):
            return []
        self.unreachable = tuple(w for w in self.unreachable if w in missing)
        return [SendStatus()]

    def _open_if_complete(self) -> list[Effect]:
        if self._state != "greeting" or self.view is None or self._missing():
            return []
        view = self.view
        positions = {w: self._position if w == self.me else self._hellos[w].position for w in view.workers}
        if overtaken := stand(positions).overtaken:  # there will be a view without them
            why = f"{self.me} came back with a state that is too old: the others are further ahead"
            late = {w: p for w, p in positions.items() if w in overtaken}
            ahead = {w: p for w, p in positions.items() if w not in late and p.applied is not None}
            if lost(p.owned for p in ahead.values()) and not lost(p.owned for p in late.values()):
                why = f"{self.me} has followed workers whose optimizer state died with them"
                late = ahead
            return self._exit_for_replacement(why) if self.me in late else []
        if view.rereads and all(position.applied is None for position in positions.values()):
            return self._exit_for_replacement("no worker has a state: new workers start from a checkpoint")
        if start_of(positions, fresh=view.fresh) not in (None, BEFORE_FIRST_STEP) and (
            gone := lost(p.owned for p in positions.values() if p.applied is not None)
        ):
            why = f"no worker has the optimizer state of {gone} parameters: new workers start from a checkpoint"
            return self._exit_for_replacement(why)
        plan = make_plan(view, self.me, positions, self.shards, self.min_workers)
        if plan is None:
            return []  # no member holds state, so only another view can help
        plan = replace(plan, returns=self.returns or (self.has_caught_up and view.fresh))
        plan = replace(plan, stores=tuple(self.store if w == self.me else self._hellos[w].store for w in view.workers))
        self._state, self.deadline, self._begins = "open", None, plan.step
        return [OpenGroup(plan)]

    def _exit_for_replacement(self, why: str) -> list[Effect]:
        """Close the group and exit with EVICTED, so that a new incarnation replaces this worker.

        A leaving worker does the same: if no leader knows that it is leaving, its agent would treat exit code 0 as an
        error.
        """
        self._state, self.deadline = "over", None
        return [CloseGroup(), Exit(EVICTED, why)]

    def _break(self, number: ViewNumber, peer: WorkerId, *, silent: bool) -> list[Effect]:
        if (
            self.view is None
            or number != self.view.number
            or self._state
            not in (
                "catching",  # an early hello came on it
                "closing",
                "greeting",
                "open",
                "broken",
            )
        ):
            return []
        first, catching = self._state != "broken", self._state == "catching"
        if not first and peer in self.broken_peers and (not silent or peer in self.unreachable):
            return []
        self._state, self.broken, self.deadline = "broken", number, None
        if peer not in self.broken_peers:
            self.broken_peers = (*self.broken_peers, peer)
        if silent and peer not in self.unreachable:  # silent for seconds, so another hello is not worth trying
            self.unreachable = (*self.unreachable, peer)
        if catching:
            return [SendStatus()]  # its position is not frozen yet, so it keeps receiving results
        return [CloseGroup(), SendStatus()] if first else [SendStatus()]

    def _on_deadline(self, now: float) -> list[Effect]:
        if self._state == "catching" and self.deadline is not None and now >= self.deadline:
            return self._freeze()  # send the hello anyway, so that peers stop reporting it as unreachable
        if self._state != "greeting" or self.deadline is None or now < self.deadline:
            return []
        self.deadline = now + FORMING_DEADLINE_S
        self.unreachable = self._missing()
        return [SendStatus()]


def make_plan(
    view: View, me: WorkerId, positions: dict[WorkerId, Position], shards: int, min_workers: int = 1
) -> Plan | None:
    """Compute the plan for a view from its members' positions. Every member arrives at the same decisions.

    Returns None if no member holds state and the view is not fresh. `shards` is the job's shard count, used if neither
    a hello nor the view gives one.
    """
    applied = start_of(positions, fresh=view.fresh)
    if applied is None:
        return None
    if applied == BEFORE_FIRST_STEP and view.fresh:
        positions = {w: replace(p, applied=BEFORE_FIRST_STEP) if p.applied is None else p for w, p in positions.items()}
    step, standing = Step(applied + 1), stand(positions)
    holders = [w for w in view.workers if positions[w].applied == applied]
    ordered = [positions[w] for w in view.workers]
    shards = next((positions[w].shards for w in holders if positions[w].shards), view.shards or shards)
    able = carriers(view.workers, view.leaving, view.hosts)
    busy = [member for member, p in enumerate(ordered) if p.applied == applied and p.has_begun]
    now = sorted({*able, *busy})  # servers that were alone finish what they have begun
    first = among(now, reassign_open_step([ordered[member] for member in now], step, shards), len(ordered))
    later = among(able, initial_assignment([ordered[member].cost for member in able], shards), len(ordered))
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
        first_moves=moves_at_start(view.workers, ordered, first, step),
        min_workers=min_workers,
        owned=tuple("" if p.applied is None else p.owned for p in ordered),
    )


class Standing(NamedTuple):
    """A classification of the members that have not applied the newest step, by what they need to finish it.

    Members in `behind` lack only the barrier's result, and those in `lagging` also need the sums from `feeder`.
    """

    behind: tuple[WorkerId, ...] = ()
    lagging: tuple[WorkerId, ...] = ()
    feeder: WorkerId | None = None
    overtaken: tuple[WorkerId, ...] = ()  # they cannot finish the step, so they exit and are replaced


def stand(positions: Mapping[WorkerId, Position]) -> Standing:
    """Classify the members that are behind the most advanced one. `positions` must be in view order.

    A member joins a step's barrier after all rounds. So one that took part in the barrier that ended the step has the
    sums, and lacks only the others' barrier messages. One that did not also needs the sums, which members discard after
    applying them unless they serve a joiner.

    Members that were in every view are never more than one step apart. A worker that is further behind was leaving, and
    was taken back because no other seemed to hold state although one did.
    """
    furthest = max((p.applied for p in positions.values() if p.applied is not None), default=BEFORE_FIRST_STEP)
    holders = {w: p for w, p in positions.items() if p.applied == furthest}
    late = {w: p for w, p in positions.items() if p.applied is not None and p.applied < furthest}
    ended_in = {p.ended_in for p in holders.values()}
    behind = tuple(w for w, p in late.items() if p.applied == furthest - 1 and p.summed_in and p.summed_in in ended_in)
    feeder = next((w for w, p in holders.items() if p.keeps), behind[0] if behind else None)
    lagging = tuple(w for w, p in late.items() if p.applied == furthest - 1 and w not in behind and feeder is not None)
    overtaken = tuple(w for w in late if w not in behind and w not in lagging)
    return Standing(behind, lagging, feeder if lagging else None, overtaken)


def difference(me: WorkerId, ours: tuple[str, ...], other: WorkerId, theirs: tuple[str, ...]) -> str:
    """Return an error message that names the first difference between the models of two workers."""
    for mine, its in zip(ours, theirs, strict=False):
        if mine != its:
            break
    else:
        longer, lines = (me, ours) if len(ours) > len(theirs) else (other, theirs)
        mine = its = ""
        extra = lines[min(len(ours), len(theirs))]
        return f"the models of {me} and {other} differ: only {longer} has {extra}; build the same model on every worker"
    return (
        f"the models of {me} and {other} differ: {mine} on {me}, {its} on {other}; "
        "build the same model on every worker, after orch.init()"
    )
