"""The rules by which a joiner catches up with training before it becomes a member, for both ends of the link.

State(s) is the training state at the start of step s. A step's *results* are what a worker needs to apply that step
without computing it, mainly the summed gradients.

::

    joiner ── "I need a state" ─────────────────────► one member      captures State(s) when its next batch begins
    member ── State(s), results of s, s + 1, ... ───► joiner          applies them, and soon catches up
                     (the link breaks)
    joiner ── "I have everything up to step h" ─────► another member  sends results from h + 1 on, if it has them

The member that serves a joiner is its *feeder*. The joiner's slot determines which member it asks, so that concurrent
joiners ask different members.

If the link breaks, another member can supply the results of its last step at most. So a joiner that had caught up can
switch members, while one that was far behind exits and is replaced. If the sync strategy keeps per-shard state, the
joiner always exits. It may have applied a step that only its feeder had finished. The others would repeat that step
without the feeder's per-shard state, and get different results.

A feeder never waits for its joiner. It queues unsent results as long as its host has spare memory and the link carries
data faster than training produces it. Otherwise it disconnects the joiner. A slow link is detected before the state has
fully arrived, so the joiner can try again without a restart. The joiner and any replacement in its slot return to the
same member, which can therefore count the failed attempts. After :data:`TRIES` of them, the worker joins without
catching up, and training pauses while a member sends it the state.

In a job with tables, a joiner's script may read rows as of a step that their holders no longer have. The joiner then
exits, and its replacement also joins without catching up (:func:`skips_catching_up`).
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from orch_core.contracts.cluster_state import ClusterState, View
from orch_core.contracts.ids import Step, ViewNumber, WorkerId, slot_and_incarnation, worker_order

KEPT_RESULTS = 1024  # steps
KEPT_BYTES = 1 << 30  # unsent results may always take this much, whatever the link's speed and the free memory are
TRIES = 2  # the first joiner may have been frozen, or slow because a process's first steps take longer
RETURNS = 2 * TRIES  # reconnections to the same member; more than TRIES, because not every failure is a drop

type Attempt = tuple[WorkerId, int]  # a joiner, and the number of its connection
type Payload = Any  # opaque here


class Need(Enum):
    """The kinds of data that a member may have to send first in order to bring a joiner up to the current step."""

    STATE = "the state"
    RESULTS = "the results of the step before"
    NOTHING = "nothing yet"
    TOO_MUCH = "results that nobody keeps"


def need(had: Step | None, step: Step, *, kept: bool = True) -> Need:
    """Determine what a member must send so that a joiner can follow training from `step` on.

    `had` is the last step whose outcome the joiner has received, or None if it has no training state. `kept` is true if
    the member still has the summed gradients of the previous step.
    """
    if had is None:
        return Need.STATE
    missing = step - 1 - had
    return Need.NOTHING if missing <= 0 else Need.RESULTS if missing == 1 and kept else Need.TOO_MUCH


def feeder_for(me: WorkerId, members: Sequence[WorkerId], refused: Collection[WorkerId]) -> WorkerId | None:
    """Choose the member from which a joiner catches up, skipping those in `refused`. Return None if none is left."""
    candidates = [worker for worker in members if worker != me and worker not in refused]
    return candidates[worker_order(me)[0] % len(candidates)] if candidates else None


def skips_catching_up(me: WorkerId, cluster_state: ClusterState) -> bool:
    """Return whether a new worker must join at once, because the previous one in its slot has failed to join.

    This applies only to a job with tables. The members then wait while the worker receives the state, so that its
    script never reads rows as of an earlier step.
    """
    slot = slot_and_incarnation(me)[0]
    failures = (known for known in cluster_state.failed_joins if slot_and_incarnation(known.worker)[0] == slot)
    return bool(cluster_state.handover.copies) and any(known.count for known in failures)


@dataclass(frozen=True, slots=True)
class Item:
    """A message that helps a joiner catch up with training.

    It holds either the whole training state at the start of `step`, or that step's results, such as summed gradients.
    """

    step: Step
    payload: Payload
    size: int = 0  # bytes
    is_state: bool = False


@dataclass(slots=True)
class Backlog:
    """The bounded queue of state and step results that this member still has to send to one joiner."""

    spare_bytes: Callable[[], int]  # returns how much memory the results may take at present
    had: Step | None = None
    waits: bool = True  # nothing is queued until this member's next batch begins
    _items: deque[Item] = field(default_factory=deque)
    _bytes: int = 0
    _largest: int = 0  # the bytes of one step's results
    _is_sending: bool = False  # the state has been compared with the joiner's, and its transfer has begun
    _lead: int | None = None  # the bytes sent minus those produced, since the end of the step in which sending began
    _has_drained: bool = False  # everything has been sent once, so a later delay is no fault of the link

    def __len__(self) -> int:
        return len(self._items)

    def begin(self, first: Item | None) -> None:
        """Start queueing each step's results for a joiner that is catching up. Call this at the start of a batch.

        `first` is a message that brings the joiner up to the current step, with either the training state or the
        previous step's results. It is None if the joiner needs neither.
        """
        self.waits = False
        if first is not None:
            self._add(first)

    def add(self, item: Item) -> bool:
        """Queue the results of an applied step. Return False if the joiner is too far behind and must be dropped."""
        if self.waits:
            return True
        # The new item does not count: no link could have carried it yet, and the member has it anyway.
        queued_bytes = self._bytes
        is_slow = self.had is None and not self._has_drained and (self._lead or 0) < 0
        self._largest = max(self._largest, item.size)
        # A small exchange, such as an all-gather, ends before the link has had time to send the earlier gradients.
        is_small = 2 * item.size < self._largest
        self._add(item)
        if self._is_sending:
            self._lead = (self._lead or 0) - item.size
        fits = self._bytes <= KEPT_BYTES or ((is_small or not is_slow) and queued_bytes <= self.spare_bytes())
        return fits and len(self._items) <= KEPT_RESULTS

    def sent(self, size: int) -> None:
        """Record that `size` more bytes of the current item have been written to the joiner's link."""
        self._is_sending = True
        if self._lead is not None:
            self._lead += size

    def delivered(self) -> None:
        """Record that the current item has been written completely to the joiner's link."""
        self._has_drained = self._has_drained or not self._items

    def _add(self, item: Item) -> None:
        self._items.append(item)
        self._bytes += 0 if item.is_state else item.size

    def take(self) -> Item | None:
        """Remove and return the next item to send, or return None if the queue is empty."""
        if not self._items:
            return None
        item = self._items.popleft()
        self._bytes -= 0 if item.is_state else item.size
        return item


@dataclass(slots=True)
class Drops:
    """A member's record of the joiners that it has disconnected because they caught up too slowly.

    Failed attempts are counted for each slot. The count is reset when a worker in that slot becomes a member.
    """

    attempts: set[Attempt] = field(default_factory=set)  # a set, because several local ranks may drop the same one

    def forget(self, members: Collection[WorkerId]) -> None:
        """Reset the count of failed attempts to catch up with training, for each slot whose worker is in `members`."""
        slots = {slot_and_incarnation(worker)[0] for worker in members}
        self.attempts = {attempt for attempt in self.attempts if slot_and_incarnation(attempt[0])[0] not in slots}

    def outpaced(self, joiner: WorkerId) -> bool:
        """Return whether `joiner` should become a member at once, because it cannot catch up while the others train.

        That is assumed once workers in its slot have fallen too far behind in TRIES attempts.
        """
        slots = [slot_and_incarnation(worker)[0] for worker, _ in self.attempts]
        return slots.count(slot_and_incarnation(joiner)[0]) >= TRIES


@dataclass(slots=True)
class Joiner:
    """The joining worker's side of catching up: which member it asks for data, and whether any still can serve it."""

    me: WorkerId
    had: Step | None = None  # everything up to this step has arrived; None: not even a state
    feeder: WorkerId | None = None  # the member that was asked last
    lost: bool = False  # it has a state, but no member can send the following results
    outpaced: bool = False  # it must join without catching up
    was_served: bool = False  # `feeder` has sent something since it was asked
    transfer_s: float = 0.0  # how long the newest results with gradients took to arrive
    _refused: set[WorkerId] = field(default_factory=set)
    _returns: int = 0

    def ask(self, members: Sequence[WorkerId], *, stateful: bool) -> WorkerId | None:
        """Choose the next member from which this joiner catches up, or return None if no member can serve it.

        After None, the caller should retry later, unless the attribute `lost` is now true. That means that the joiner
        has received a state which no member can bring up to date.

        Pass `stateful=True` unless the sync strategy is known to keep no per-shard state. With such state, a joiner
        cannot switch members once it has received the training state.
        """
        was_served = self.was_served
        self.was_served = False
        if was_served and self.had is None and self.feeder in members and self._returns < RETURNS:
            self._returns += 1
            return self.feeder
        self._returns = 0
        cannot_switch = stateful and self.had is not None
        feeder = None if cannot_switch else feeder_for(self.me, members, self._refused)
        if feeder is not None:
            self.feeder = feeder
        elif self.had is None:
            self._refused.clear()
        else:
            self.lost = True
        return feeder

    def failed(self) -> None:
        """Record that the link to the member serving this joiner has ended."""
        if self.feeder is not None:
            self._refused.add(self.feeder)

    def must_keep_catching_up(self, *, is_caught_up: bool) -> bool:
        """Return whether this joiner must keep catching up, because the members would have to wait if it joined now.

        `is_caught_up` is true if the joiner has reached the members' step. The result is always False for a joiner that
        has been too slow repeatedly, because it may never catch up.
        """
        return not self.outpaced and (self.lost or not is_caught_up)

    def is_left_behind(self, view: View | None, formed: ViewNumber | None, reached: Collection[WorkerId]) -> bool:
        """Return whether a joiner that no member can serve should exit, so that its replacement gets a newer state.

        The joiner must stay while its state may be the last copy. So the members of `view` must be known to hold the
        state, and `formed` is the number of the last view for which that is known. One of these must also be true:

        * The view continues without the member that served the joiner.
        * A member of the view is in `reached`, the workers that have answered the joiner. Then only a link has failed.
        """
        if view is None or view.number != formed:
            return False
        return self.feeder not in view.workers or not {*reached}.isdisjoint(view.workers)
