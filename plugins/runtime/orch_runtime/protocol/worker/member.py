"""The state machine that takes a worker from view to view. It performs no I/O.

A worker's *position* is its training progress. When a view begins, each member reports its position to all others in a
message called a *hello*. A *group* is the set of links between the members of one view.

::

            ViewSeen(higher)                GroupClosed(position)          all hellos in, and relayed
    idle ───────────────────► closing ───────────────────────► greeting ───────────────────────────► open
     ▲                           ▲                                │  LinkBroken                        │ LinkBroken
     │                           └────────────────────────────────┴──── broken ◄───────────────────────┘
     └─ Exit when a view leaves this worker out

    An admitted joiner takes a detour, and a worker that finishes alone takes a shortcut:

            ViewSeen, after Fed                   close enough to the others, or out of time
    idle ───────────────────────► catching up ──────────────────────────────────────────────► closing

                              GoAlone             GroupClosed(position)
    a view that is not open ──────────► leaving ────────────────────────► a plan for this worker alone

The members relay messages along a tree. A group begins with the links of that tree, and any other link is dialled when
the script first needs it. These rules keep the members within one step of each other:

* A hello carries the worker's position at the moment the old group was closed, and is never amended.
* A group opens only when every member's hello has arrived and this member has delivered all that it must relay.
* When any link of the view breaks, the member closes all of them, reports that, and waits for a higher view. So the end
  of a view spreads along the tree.
* A member reports a peer as unreachable only if its direct connection to that peer fails. A missing hello proves
  nothing, because any relay may have delayed it.
* One missing link does not show which end is cut off. So if a view is slow to open, each member also dials a few
  members on other hosts, its *witnesses*.
* Views may be skipped, and messages for lower views are dropped.
* A joiner that has just become a member (:class:`Fed`) first keeps catching up. It sends its hello once the others'
  hellos show that it lacks nothing, or only what one of them can send (:func:`stand`).
* A leaving worker keeps its state until the members of the next view are known to hold the state. If none of them does,
  it becomes a member again.
* A worker may have to exit while no other can take over its state. It may then finish the current work alone in order
  to save the state (:class:`GoAlone`). It never rejoins, because others may have done the same.

All members compute the same :class:`Plan` from the same view and the same hellos.
"""

from dataclasses import dataclass, field, replace
from enum import Enum, auto

from orch_core.contracts.cluster_state import Ending, IncarnationState, View
from orch_core.contracts.ids import BEFORE_FIRST_STEP, Step, ViewNumber, WorkerId
from orch_runtime.protocol.sharding.member_tree import RADIX
from orch_runtime.protocol.sharding.optimizer_holders import lost
from orch_runtime.protocol.sharding.shard_assignment import Position, start_of
from orch_runtime.protocol.worker.hello_exchange import (
    Hello,
    HelloExchange,
    Introduction,
    Wave,
    disagreement,
    foreign_builders,
)
from orch_runtime.protocol.worker.lineage import number_of
from orch_runtime.protocol.worker.link_deadlines import ON_DEMAND_DEADLINE_S, LinkDeadlines
from orch_runtime.protocol.worker.member_events import (
    CloseGroup,
    ClusterStateSeen,
    Dial,
    Effect,
    Ended,
    Event,
    Exit,
    Fed,
    FormedSeen,
    GoAlone,
    Greet,
    GroupClosed,
    HellosDelivered,
    HellosReceived,
    Introduced,
    Knock,
    Leave,
    LinkAccepted,
    LinkBroken,
    LinkOpened,
    LinkUnanswered,
    LinkWanted,
    OpenGroup,
    Relay,
    Rest,
    SendStatus,
    StateHeld,
    Tick,
    ViewSeen,
)
from orch_runtime.protocol.worker.view_plan import ViewTree, make_plan, stand

CATCHING_DEADLINE_S = 0.5  # how long the members wait for an admitted joiner that receives no more results
CATCHING_TRANSFERS = 3  # ... plus this many times what the results of one step take to arrive
WITNESSES_AFTER_S = 0.25  # a view that has not opened by then is slow
EVICTED = 75  # exit code: a restart that is not counted


def is_failure(exit_code: int | None) -> bool:
    """Return whether a worker's exit code indicates a failure.

    All codes do except 0 and EVICTED, which is the code of a worker that was removed from the job.
    """
    return exit_code not in (0, EVICTED)


class MemberState(Enum):
    """The stage that a worker has reached in its newest view. The module's docstring shows the usual path."""

    IDLE = auto()  # no view has included the worker yet
    CATCHING_UP = auto()  # an admitted joiner still receives the results of the members' steps
    CLOSING = auto()  # the old links are being closed, which freezes the worker's position
    GREETING = auto()  # the members exchange their hellos
    OPEN = auto()  # the members train together
    BROKEN = auto()  # the view has failed, and the worker waits for a higher one
    LEAVING = auto()  # the worker has left the group, and will not train with it again
    ENDED = auto()  # the worker ignores all further events


_OPENING = (MemberState.CATCHING_UP, MemberState.CLOSING, MemberState.GREETING)


@dataclass(slots=True)
class Member:
    """The state machine that takes one worker from view to view.

    It receives events, such as a broken link, and returns the actions that its caller (the driver) must perform.

    `status_report` builds the worker's status from its public attributes.
    """

    me: WorkerId
    shards: int
    min_workers: int = 1
    fingerprint: str = ""
    model: tuple[str, ...] = ()
    store: int = 1
    radix: int = RADIX
    ports: tuple[int, ...] = ()  # see Hello
    generation: int = 0  # see WorkerStatus
    hardware: str = ""  # see WorkerStatus

    view: View | None = None  # the newest view that this worker has adopted
    hello: Hello | None = None  # the newest hello that this worker has sent
    opened: ViewNumber | None = None
    opened_step: Step | None = None  # the step with which `opened` began
    broken: ViewNumber | None = None
    broken_peers: tuple[WorkerId, ...] = ()
    unreachable: tuple[WorkerId, ...] = ()
    leaving: bool = False
    returns: bool = False  # it was taken back after leaving, and has held no view's state since
    has_caught_up: bool = False  # it caught up as a joiner, and has held no view's state since
    was_given_state: bool = False  # a plan has had another member send it the state
    rests: bool = False  # training has ended, and the script runs the code after its loops

    _state: MemberState = MemberState.IDLE
    _tree: ViewTree | None = None  # of `view`
    _hellos: HelloExchange | None = None  # of `view`, until this worker is left out
    _links: LinkDeadlines = field(default_factory=LinkDeadlines)
    _has_dialled: bool = False  # this worker has dialled its neighbours in `view`
    _introduced: set[WorkerId] = field(default_factory=set)  # the neighbours whose setup equals its own
    _undelivered: set[WorkerId] = field(default_factory=set)  # the neighbours that lack its last wave of hellos
    _catching_until: float | None = None
    _witnesses_at: float | None = None
    _fed: Step | None = None  # for a joiner, until it sends its hello: the last step received
    _transfer_s: float = 0.0  # see `Fed`
    _begins: Step | None = None  # the step with which the open group began
    _formed: ViewNumber = ViewNumber(0)
    _left_out: View | None = None

    @property
    def is_open(self) -> bool:
        """Whether this worker is a member of its newest view, and none of its links has broken."""
        return self._state is MemberState.OPEN and not self.is_left_out

    @property
    def is_left_out(self) -> bool:
        """Whether the newest known view omits this worker, which was a member before."""
        return self._left_out is not None

    @property
    def late(self) -> tuple[WorkerId, ...]:
        """The peers whose hosts accept this worker's connections, but that have not answered for a long time."""
        return self._links.late

    @property
    def saw(self) -> ViewNumber:
        """The number of the newest view that this worker knows of, or 0."""
        newest = self._left_out or self.view
        return ViewNumber(0) if newest is None else newest.number

    @property
    def drops_below(self) -> ViewNumber:
        """The lowest view number whose links may stay open. All views with lower numbers have ended.

        The caller closes the links of those views when it gets the instruction :class:`CloseGroup`.
        """
        return ViewNumber(self.saw + 1) if self.broken == self.saw else self.saw

    @property
    def deadline(self) -> float | None:
        """The time of the next timeout, if any. The caller must then pass :class:`Tick` to :meth:`handle`."""
        if self._state not in (*_OPENING, MemberState.OPEN) or self.is_left_out:
            return None
        return min(
            (at for at in (self._links.due_at, self._catching_until, self._witnesses_at) if at is not None),
            default=None,
        )

    @property
    def tree(self) -> ViewTree:
        """The tree along which the members of the current view relay messages. `view` must not be None."""
        assert self._tree is not None
        return self._tree

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Process one event and return the actions that the caller must perform, in order."""
        if self._state is MemberState.ENDED:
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
            case Introduced(introduction):
                return self._on_introduction(introduction, now)
            case HellosReceived() | HellosDelivered() | LinkAccepted() | LinkUnanswered() | LinkOpened() | LinkWanted():
                is_current = self._hellos is not None and event.view == self.saw
                has_links = self._state not in (MemberState.BROKEN, MemberState.LEAVING)
                return self._on_link(event, now) if is_current and has_links else []
            case LinkBroken(number, peer, silent):
                return self._break(number, peer, silent=silent)
            case StateHeld(number):
                if self._state is MemberState.OPEN and self.view is not None and number == self.view.number:
                    self.returns = self.has_caught_up = False
                    self.opened = number
                    self.opened_step = self._begins
                    return [SendStatus()]
                return []
            case Fed(applied, transfer_s):
                if self.view is not None and self._fed is None:
                    return []  # the joiner has sent its hello, so it is a member like any other
                if applied != self._fed:
                    self._catching_until = None
                self._fed = applied
                self._transfer_s = transfer_s
                self.has_caught_up = True
                return self._freeze_if_level(now)
            case Leave():
                self.leaving = True
                if self.view is None:
                    return self._exit(EVICTED, f"{self.me} was asked to leave before it had joined")
                return [SendStatus()]
            case GoAlone():
                # without a store, others must take over its state
                if self.view is None or self.is_open or not self.store:
                    return []
                self._state = MemberState.LEAVING
                return [CloseGroup()]
            case Ended(done, gone):
                return self._end(done=done, gone=gone)
            case Tick():
                return self._on_deadline(now)

    # cluster state updates

    def _on_cluster_state(self, seen: ClusterStateSeen, now: float) -> list[Effect]:
        cluster_state = seen.cluster_state
        effects = list[Effect]()
        if cluster_state.generation != self.generation:
            return self._exit(EVICTED, "all workers restart from a checkpoint")
        slot = next((slot for slot in cluster_state.places if slot.worker == self.me), None)
        state = None if slot is None else slot.state
        exit_reason = "" if slot is None else f"{self.me} is not part of the job any more: {slot.why}"
        if slot is not None and state is IncarnationState.GONE and slot.ended is not Ending.LEFT:
            return self._exit(EVICTED, exit_reason)  # even if it wanted to leave
        if state is IncarnationState.LEAVING and self.view is not None and not self.leaving:
            effects += self.handle(Leave(), now)  # first, so that a view without this worker is not an eviction
        if cluster_state.view is not None:
            effects += self.handle(ViewSeen(cluster_state.view), now)
        if self.view is None and seen.is_outdated:
            return effects + self._exit(EVICTED, "there is a newer checkpoint than the one that it has read")
        if cluster_state.formed is not None:
            effects += self.handle(FormedSeen(cluster_state.formed), now)
        if state is IncarnationState.GONE:
            return effects + self._exit(0 if self.leaving else EVICTED, exit_reason)
        if state is IncarnationState.LEAVING and not self.leaving:
            effects += self.handle(Leave(), now)
        if cluster_state.finished is not None:
            # The holders of table rows outlast only the scripts of members, so a worker that has left must not read on.
            done = seen.done and not (self.is_left_out and cluster_state.handover.copies)
            effects += self.handle(Ended(done=done, gone=bool(cluster_state.ended)), now)
        return effects

    def _exit(self, code: int, reason: str) -> list[Effect]:
        if self._state is MemberState.ENDED:
            return []
        self._state = MemberState.ENDED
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
            self._hellos = self._fed = None
            return [CloseGroup(), *self._leave_if_free()]
        self.returns = self.returns or self._left_out is not None
        self.view = view
        self._left_out = None
        self._state = MemberState.CLOSING if self._fed is None else MemberState.CATCHING_UP
        self._tree = ViewTree(view, self.radix)
        self._hellos = HelloExchange(self._tree.indices, self._tree.index_of[self.me])
        self._links = LinkDeadlines()
        self._has_dialled = False
        self._catching_until = None
        self._witnesses_at = None
        self._undelivered = set(self._tree.neighbours(self.me))
        self._introduced = set()
        self.broken = None
        self.broken_peers = ()
        self.unreachable = ()
        if self._state is MemberState.CLOSING:
            return [CloseGroup()]
        self._hellos.postpone()
        return self._dial_neighbours(now) + self._relay() + self._freeze_if_level(now)

    def _freeze_if_level(self, now: float) -> list[Effect]:
        """Stop catching up if this joiner, which has just become a member, is close enough to the others.

        It is close enough if it has reached their step, or lacks only one step whose results a member can send.
        """
        if self._state is not MemberState.CATCHING_UP or self._hellos is None or self._fed is None:
            return []
        if (hellos := self._hellos.first_wave) is None:
            return []
        positions = {hello.sender: hello.short_position for hello in hellos}
        if self.me not in stand({**positions, self.me: Position(self._fed)}).overtaken:
            return self._freeze()
        if self._catching_until is None:
            self._catching_until = now + CATCHING_DEADLINE_S + CATCHING_TRANSFERS * self._transfer_s
        return []

    def _freeze(self) -> list[Effect]:
        self._state = MemberState.CLOSING
        self._catching_until = None
        self._fed = None
        return [CloseGroup()]

    def _leave_if_free(self) -> list[Effect]:
        """Exit if the newest view omits this worker and its state is no longer needed.

        An evicted worker exits at once. A worker that was asked to leave waits until the leader confirms that all
        members of the new view hold the training state.
        """
        if self._left_out is None:
            return []
        if not self.leaving:
            return self._exit(EVICTED, f"{self.me} is not in view {self._left_out.number}: {self._left_out.reason}")
        if self._formed < self._left_out.number:
            return []
        return self._exit(0, f"{self.me} has left: view {self._left_out.number} is formed")

    def _greet(self, position: Position, now: float) -> list[Effect]:
        if self._state is MemberState.LEAVING:
            return self._go_alone(position)
        if self._state is not MemberState.CLOSING or self.view is None or self._hellos is None:
            return []
        view = self.view
        builds = position.applied is None and (view.fresh or self.me in view.origin)
        hardware = number_of(self.hardware) if builds or not (self.was_given_state or self.has_caught_up) else 0
        if builds and not view.fresh:
            # a member of view 1 holds State(0) if it skipped that
            position = replace(position, applied=BEFORE_FIRST_STEP)
        hello = Hello.of(self.me, position, self.store, self.ports)
        self._state = MemberState.GREETING
        self.hello = replace(hello, hardware=hardware, builds=builds and bool(hardware))
        self._hellos.give(self.hello)
        return self._dial_neighbours(now) + self._relay() + self._open_if_complete()

    def _go_alone(self, position: Position) -> list[Effect]:
        """Continue as the only member, so that this worker can finish its current work and save the state.

        The worker keeps the current view's number, because only the leader issues new numbers.
        """
        assert self.view is not None
        if position.applied is None or lost([position.owned]):
            self._state = MemberState.BROKEN  # another view may still come
            return []
        members = tuple(member for member in self.view.members if member.worker == self.me)
        view = replace(self.view, members=members, leaving=(), awaits_joiner=False)
        plan = make_plan(view, self.me, {self.me: position}, self.shards)
        assert plan is not None
        self._state = MemberState.ENDED
        return [OpenGroup(replace(plan, stores=(self.store,), alone=True))]

    def _end(self, *, done: bool, gone: bool) -> list[Effect]:
        """Handle the end of training, either by letting the script run the code after its loops or by exiting.

        `done` is true if this worker's script has finished its loops. `gone` is true if a member has run its whole
        script.

        A joiner never runs the rest of the script, but exits only once `gone` is true. If all members died before that,
        the job would have to continue from the joiner's state.
        """
        is_joiner = self.view is None and self._fed is not None
        if is_joiner and not gone:
            return []
        self._state = MemberState.ENDED
        if done and self.view is not None:
            self.rests = True
            return [CloseGroup(), Rest()]
        return [Exit(0 if done else EVICTED, "the job has ended without this worker")]

    # links and hellos

    def _introduction(self) -> Introduction:
        return Introduction(self.tree.view, self.me, self.fingerprint, self.model)

    def _dial_neighbours(self, now: float) -> list[Effect]:
        if self._has_dialled:
            return []
        neighbours = self.tree.neighbours(self.me)
        self._has_dialled = True
        self._links.wait_for(neighbours, now, both_ways=True)
        if len(neighbours) + 1 < len(self.tree.index_of):
            self._witnesses_at = now + WITNESSES_AFTER_S
        for neighbour in self._introduced:
            self._links.linked_from(neighbour, now)
        return [Greet(self._introduction(), neighbours)]

    def _on_introduction(self, theirs: Introduction, now: float) -> list[Effect]:
        effects = self._on_view(theirs.view, now)
        if self._hellos is None or self._state not in _OPENING:
            return effects
        if theirs.view.number != self.saw or theirs.sender not in self.tree.neighbours(self.me):
            return effects
        if why := disagreement(self._introduction(), theirs):
            return effects + self._exit(2, why)
        self._introduced.add(theirs.sender)
        self._links.linked_from(theirs.sender, now)
        return effects + self._reached(theirs.sender)

    def _on_link(
        self,
        event: HellosReceived | HellosDelivered | LinkAccepted | LinkUnanswered | LinkOpened | LinkWanted,
        now: float,
    ) -> list[Effect]:
        match event:
            case HellosReceived(_, peer, wave):
                return self._on_hellos(peer, wave, now)
            case HellosDelivered(_, peer):
                self._undelivered.discard(peer)
                return self._open_if_complete()
            case LinkAccepted(_, peer):
                self._links.accepted(peer, now)
                return self._reached(peer)
            case LinkUnanswered(_, peer):
                self._links.unanswered(peer)
                return []
            case LinkOpened(_, peer):
                self._links.linked_to(peer, now)
                return self._reached(peer)
            case LinkWanted(number, peer):
                self._links.wait_for((peer,), now, both_ways=False)
                return [Dial(number, self.tree.view.members[self.tree.index_of[peer]])]

    def _on_hellos(self, peer: WorkerId, wave: Wave, now: float) -> list[Effect]:
        assert self._hellos is not None
        if peer not in self._introduced:
            return []
        self._hellos.receive(self.tree.index_of[peer], wave)
        return self._relay() + self._freeze_if_level(now) + self._open_if_complete()

    def _relay(self) -> list[Effect]:
        assert self._hellos is not None
        view = self.tree.view
        return [Relay(view.number, tuple(view.workers[index] for index in to), wave) for to, wave in self._hellos.due()]

    def _reached(self, peer: WorkerId) -> list[Effect]:
        """Stop listing `peer` as unreachable once the links to it and from it both exist, and tell the leader."""
        if peer not in self.unreachable or self._links.lacks(peer):
            return []
        self.unreachable = tuple(worker for worker in self.unreachable if worker != peer)
        return [SendStatus()]

    # opening the group

    def _open_if_complete(self) -> list[Effect]:
        if self._state is not MemberState.GREETING or self._hellos is None or self._undelivered:
            return []
        view = self.tree.view
        hellos = {hello.sender: hello for hello in self._hellos.last_wave or ()}
        if hellos.keys() != self.tree.index_of.keys():
            return []
        positions = {w: hellos[w].position for w in view.workers}
        if overtaken := {*stand(positions).overtaken}:  # there will be a view without them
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
            lost_count := lost(p.owned for p in positions.values() if p.applied is not None)
        ):
            why = f"no worker has the optimizer state of {lost_count} parameters: new workers start from a checkpoint"
            return self._exit_for_replacement(why)
        ordered = [hellos[worker] for worker in view.workers]
        foreign = foreign_builders(ordered)
        plan = make_plan(view, self.me, positions, self.shards, self.min_workers, self.radix, foreign)
        if plan is None:
            return []  # no member holds state, so only another view can help
        plan = replace(plan, returns=self.returns or (self.has_caught_up and view.fresh))
        self.was_given_state = self.was_given_state or self.me in plan.without_state
        plan = replace(
            plan, stores=tuple(hello.store for hello in ordered), ports=tuple(hello.ports for hello in ordered)
        )
        self._state = MemberState.OPEN
        self._begins = plan.step
        self._links = LinkDeadlines(ON_DEMAND_DEADLINE_S)
        self._witnesses_at = None
        # Only witnesses can still be listed here. A link that is needed later has its own deadline.
        reported_unreachable = self.unreachable
        self.unreachable = ()
        return [OpenGroup(plan), SendStatus()] if reported_unreachable else [OpenGroup(plan)]

    def _exit_for_replacement(self, why: str) -> list[Effect]:
        """Close all links and exit with the code EVICTED, so that the agent starts a new worker in this slot.

        Even a worker that is leaving the job uses this code. The leader may not know that it is leaving, and the agent
        would then treat exit code 0 as an error.
        """
        self._state = MemberState.ENDED
        return [CloseGroup(), Exit(EVICTED, why)]

    def _break(self, number: ViewNumber, peer: WorkerId, *, silent: bool) -> list[Effect]:
        if (
            self.view is None
            or number != self.view.number
            or self._state
            not in (
                MemberState.CATCHING_UP,
                MemberState.CLOSING,
                MemberState.GREETING,
                MemberState.OPEN,
                MemberState.BROKEN,
            )
        ):
            return []
        is_first_break = self._state is not MemberState.BROKEN
        catching = self._state is MemberState.CATCHING_UP
        if not is_first_break and peer in self.broken_peers and (not silent or peer in self.unreachable):
            return []
        self._state = MemberState.BROKEN
        self.broken = number
        if peer not in self.broken_peers:
            self.broken_peers = (*self.broken_peers, peer)
        if silent and peer not in self.unreachable:  # silent for seconds, so another hello is not worth trying
            self.unreachable = (*self.unreachable, peer)
        if catching:
            return [SendStatus()]  # its position is not frozen yet, so it keeps receiving results
        return [CloseGroup(), SendStatus()] if is_first_break else [SendStatus()]

    def _on_deadline(self, now: float) -> list[Effect]:
        if self.deadline is None or now < self.deadline:
            return []
        if self._catching_until is not None and now >= self._catching_until:
            return self._freeze()  # send the hello anyway, because all members wait for it
        if self._witnesses_at is not None and now >= self._witnesses_at:
            self._witnesses_at = None
            witnesses = self.tree.witnesses(self.me)
            self._links.wait_for_kernels((witness.worker for witness in witnesses), now)
            return [Knock(self.saw, witness) for witness in witnesses]
        overdue = self._links.overdue(now)
        if self._state is MemberState.OPEN:
            return [effect for peer in overdue for effect in self._break(self.saw, peer, silent=True)]
        added = tuple(peer for peer in overdue if peer not in self.unreachable)
        self.unreachable += added
        return [SendStatus()] if added else []
