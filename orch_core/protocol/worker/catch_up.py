"""How a joining worker gets the state before it is a member (ARCHITECTURE.md, "The life of a join"): both ends' rules.

::

    follower ── "I need a state" ─────────────────────► one member      captures State(s) when its next batch begins
    member   ── State(s), results of s, s + 1, ... ───► follower        applies them, and soon catches up
                     (the link breaks)
    follower ── "I have everything up to step h" ─────► another member  sends results from h + 1 on, if it has them

A member that has a follower keeps the results of its last step, and nothing older. So a follower that had caught up can
go on with another member, and one that was far behind gives way to a new life. Every follower does where the strategy
keeps state for each shard: the feeder's part of that state may be lost with it, and then the others get other bits in
the step that perhaps only the feeder and its follower have applied. Which member a follower asks depends on its place,
so that several followers ask different members.

A member never waits for a follower. The data that it has not sent yet is bounded; a follower that falls further behind
is dropped. Some can never keep up: a member that trains alone may make results faster than the link carries them. So
after :data:`TRIES` drops a place is told to join as it is, and the members wait while one of them copies the state to
it.
"""

from collections import Counter, deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, TypeAlias

from orch_core.contracts.cluster_state import View
from orch_core.contracts.ids import SlotId, Step, ViewNumber, WorkerId, slot_and_incarnation, worker_order

KEPT_RESULTS = 1024  # steps
KEPT_BYTES = 1 << 30  # of results that are not sent yet; always at least KEPT_LEAST steps
KEPT_LEAST = 4  # steps, however large their results
TRIES = 2  # the first follower may have been frozen, or slow because a process's first steps take longer

Payload: TypeAlias = Any  # opaque here


class Need(Enum):
    """What a follower lacks when its feeder begins a batch."""

    STATE = "the state"
    RESULTS = "the results of the step before"
    NOTHING = "nothing yet"
    TOO_MUCH = "results that nobody keeps"


def need(had: Step | None, step: Step, *, kept: bool = True) -> Need:
    """`had`: the follower has everything up to this step; None: no state. `step`: the one whose batch begins. `kept`:
    the results of the step before are here."""
    if had is None:
        return Need.STATE
    missing = step - 1 - had
    return Need.NOTHING if missing <= 0 else Need.RESULTS if missing == 1 and kept else Need.TOO_MUCH


def feeder_for(me: WorkerId, members: Sequence[WorkerId], refused: Collection[WorkerId]) -> WorkerId | None:
    """The member that a follower asks. `refused`: those that have failed it."""
    candidates = [worker for worker in members if worker != me and worker not in refused]
    return candidates[worker_order(me)[0] % len(candidates)] if candidates else None


@dataclass(frozen=True, slots=True)
class Item:
    """State(`step`) or the results of `step`, on its way to a follower."""

    step: Step
    payload: Payload
    size: int = 0  # bytes
    is_state: bool = False


@dataclass(slots=True)
class Backlog:
    """What this member still has to send to one follower."""

    had: Step | None = None
    waits: bool = True  # for this member's next batch: until then the follower gets nothing
    _items: deque[Item] = field(default_factory=deque)
    _bytes: int = 0

    def __len__(self) -> int:
        return len(self._items)

    def begin(self, first: Item | None) -> None:
        """A batch begins; `first` is what the follower needs before the results of that step."""
        self.waits = False
        if first is not None:
            self._add(first)

    def add(self, item: Item) -> bool:
        """Results of a step that this member has applied. False: the follower is too slow, and is to be dropped."""
        if self.waits:
            return True
        self._add(item)
        many = len(self._items) > KEPT_RESULTS or self._bytes > KEPT_BYTES
        return not many or len(self._items) <= KEPT_LEAST

    def _add(self, item: Item) -> None:
        self._items.append(item)
        self._bytes += 0 if item.is_state else item.size

    def take(self) -> Item | None:
        """The next one to send."""
        if not self._items:
            return None
        item = self._items.popleft()
        self._bytes -= 0 if item.is_state else item.size
        return item


@dataclass(slots=True)
class Drops:
    """How often followers of each place were dropped since the place was last in a view."""

    _times: Counter[SlotId] = field(default_factory=Counter)

    def add(self, joiner: WorkerId) -> None:
        self._times[slot_and_incarnation(joiner)[0]] += 1

    def forget(self, members: Collection[WorkerId]) -> None:
        """These workers have joined."""
        for worker in members:
            self._times.pop(slot_and_incarnation(worker)[0], None)

    def outpaced(self, joiner: WorkerId) -> bool:
        """It cannot keep up, and should join as it is."""
        return self._times[slot_and_incarnation(joiner)[0]] >= TRIES


@dataclass(slots=True)
class Joiner:
    """The joining worker's end: which member it asks, and whether any can still feed it."""

    me: WorkerId
    had: Step | None = None  # everything up to this step has arrived; None: not even a state
    feeder: WorkerId | None = None  # the member that was asked last
    lost: bool = False  # it has a state, and nobody can feed it any more
    outpaced: bool = False  # it was told to join as it is
    _refused: set[WorkerId] = field(default_factory=set)

    def ask(self, members: Sequence[WorkerId], *, stateful: bool) -> WorkerId | None:
        """The next member to ask. None: no member is left to ask; try again later, unless it is `lost`.

        `stateful`: the strategy keeps state for each shard, or that is not known yet.
        """
        stays = stateful and self.had is not None
        found = None if stays else feeder_for(self.me, members, self._refused)
        if found is not None:
            self.feeder = found
        elif self.had is None:
            self._refused.clear()
        else:
            self.lost = True
        return found

    def failed(self) -> None:
        """The link to the feeder has ended."""
        if self.feeder is not None:
            self._refused.add(self.feeder)

    def needs_feeding(self, *, level: bool) -> bool:
        """It should not join now, because members would wait for it. `level`: it has caught up with them."""
        return not self.outpaced and (self.lost or not level)

    def is_forsaken(self, view: View | None, formed: ViewNumber | None, reached: Collection[WorkerId]) -> bool:
        """Whether a `lost` follower should end, so that a new life can begin from a newer state.

        It stays while its state may be the last one. That is not so if a formed view goes on without its feeder, or if
        a member of that view answers: then the link broke, and not the member. `reached`: the workers that have
        answered its probes.
        """
        if view is None or view.number != formed:
            return False
        return self.feeder not in view.workers or not {*reached}.isdisjoint(view.workers)
