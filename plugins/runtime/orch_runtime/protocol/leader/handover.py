"""The leader's rules that keep a planned change from lowering the number of copies of a table's blocks.

A leaving holder keeps its blocks until the members that stay have theirs (`failure_detector.can_be_spared`). That
preserves all copies only if enough members stay. The job *needs* as many holders as a block has copies, or as it has
slots for holders if those are fewer. Three rules provide them:

1. **A drained holder is retained** while fewer other holders are present than the job needs. It remains an ordinary
   member, because its worker learns that it must leave only from its slot's state. If it has already begun to leave
   when another holder dies, it stays in the view with its blocks.
2. **A stand-in starts if no other holder is on its way.** A slot has one process at a time, so a holder's replacement
   cannot start before the holder has left. The *stand-in* is a temporary server in the slot after the job's last one.
   Once the job has enough holders of its own, the stand-in is drained like any other. One stand-in suffices for any
   number of drained holders, because they leave in turn. A drained stand-in that is needed again stays without a time
   limit, because nothing could replace it.
3. **The wait is waived**, with an event that says why, if it cannot end or has lasted for PATIENCE_S seconds. After
   SIGTERM there is no time to wait at all. Nor does a holder wait while the main worker has nowhere to run, because
   it may occupy the only place for that worker.
"""

from collections.abc import Collection, Sequence, Set
from dataclasses import dataclass, replace
from typing import Any

from orch_core.contracts.cluster_state import ClusterState, IncarnationState, replace_if_changed
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import MAIN, SlotId, WorkerId, is_server, slot_and_incarnation
from orch_core.contracts.job import JobStatus
from orch_runtime.protocol.leader import replacement_limit
from orch_runtime.protocol.leader.failure_detector import Observed, leaves
from orch_runtime.protocol.leader.slot_assignment import (
    LOST_S,
    agents_with_room,
    allowed_incarnation,
    has_agent,
    newest_incarnation,
    spare_places,
    without_place,
)

PATIENCE_S = 300.0  # for a new process to run the script's set-up and to catch up
STAND_INS = 2  # the first may fail because it cannot catch up, and the second then joins without doing so
NO_TIME = "SIGTERM leaves no time to start another process"
NO_ROOM = "no host has room for another process"
MAIN_FIRST = f"the main worker, {MAIN}, has no host or device, and needs the room"


@dataclass(frozen=True, slots=True)
class _Holders:
    """The slots that should hold blocks after all planned changes, and the members that can hold blocks now."""

    slots: tuple[SlotId, ...]
    needed: int
    present: frozenset[WorkerId]  # they hold the training state, and have not begun to leave

    @classmethod
    def of(cls, cluster_state: ClusterState, observed: Observed) -> _Holders:
        stand_in = cluster_state.stand_in_slot
        servers = tuple(slot for slot in cluster_state.wanted_slots if is_server(slot) and slot != stand_in)
        slots = servers or cluster_state.worker_slots
        members = {*cluster_state.living_members}.intersection(cluster_state.formed_members)
        staying = frozenset(worker for worker in members if not _has_begun_to_leave(worker, cluster_state, observed))
        present = frozenset(w for w in staying if is_server(w) == bool(servers) or _slot(w) == stand_in)
        workers_hold = any(not is_server(worker) and _has_blocks(worker, observed) for worker in members)
        if servers and workers_hold and len(present) < cluster_state.handover.copies:
            present = staying  # workers remain holders until there are servers for all copies
        return cls(slots, min(cluster_state.handover.copies, len(slots)), present)


def review(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Decide which drained holders must stay, and whether the job needs a stand-in.

    `now` is on the leader's clock and `wall` is Unix time, both in seconds.
    """
    cluster_state = _take_in(cluster_state, observed)
    if not cluster_state.handover.copies:
        return cluster_state
    holders = _Holders.of(cluster_state, observed)
    if cluster_state.handover.stand_in and _is_stand_in_spare(cluster_state, holders, observed):
        cluster_state = _dismiss_stand_in(cluster_state)
    if len(holders.present) < holders.needed and _can_continue(cluster_state, observed):
        cluster_state = _waive(cluster_state, _signalled(cluster_state, observed), NO_TIME, wall)
    cluster_state = _retain(cluster_state, holders, observed, wall)
    if not cluster_state.handover.retained or cluster_state.is_ending:
        return cluster_state
    return _provide_holder(cluster_state, holders, observed, now, wall)


def retained_without(cluster_state: ClusterState, observed: Observed, removed: Collection[WorkerId]) -> Set[WorkerId]:
    """Return the holders that must stay in a view that omits the members `removed`, which `review` may have counted."""
    if not cluster_state.handover.copies or cluster_state.dead_set.issuperset(removed):
        return cluster_state.retained_set
    reduced = replace(cluster_state, dead=(*cluster_state.dead, *removed))
    return _retain(reduced, _Holders.of(reduced, observed), observed, wall=0.0).retained_set


def _take_in(cluster_state: ClusterState, observed: Observed) -> ClusterState:
    """Record how many copies the job's blocks should have, and forget the waivers of workers that have left."""
    handover = cluster_state.handover
    copies = max((status.block_copies for status in observed.statuses(cluster_state.living_members)), default=0)
    if not (copies or handover.copies):
        return cluster_state
    living = {*cluster_state.living_members}
    waived = tuple(worker for worker in handover.waived if worker in living)
    return _change(cluster_state, copies=copies or handover.copies, waived=waived)


# ---------------------------------------------------------------- who stays


def _retain(cluster_state: ClusterState, holders: _Holders, observed: Observed, wall: float) -> ClusterState:
    """Record which drained holders may not leave yet, and since when they have waited."""
    present = len(holders.present)
    can_continue = _can_continue(cluster_state, observed)
    is_paused = _is_paused(cluster_state, observed)  # blocks move only between steps
    retained = []
    is_handing_over = False
    for worker in _drained(cluster_state, holders, observed):
        others = present - (worker in holders.present)
        must_stay = others < holders.needed or is_paused
        # A worker that has begun to leave cannot report a later SIGTERM. If that ends all workers, they must be able to
        # leave one by one, because only the last member saves the state.
        if must_stay and (can_continue or not _has_begun_to_leave(worker, cluster_state, observed)):
            retained.append(worker)
        else:
            present = others
            is_handing_over = True
    is_waiting = any(is_paused or not _is_dismissed_stand_in(worker, cluster_state) for worker in retained)
    # The transfer of a large table may take long, and does not count against those that wait for their turn.
    since = (cluster_state.handover.since or wall) if is_waiting and not is_handing_over else None
    return _change(cluster_state, retained=tuple(retained), since=since)


def _drained(cluster_state: ClusterState, holders: _Holders, observed: Observed) -> list[WorkerId]:
    """Return the members that may hold blocks, must leave by a planned change, and have time to wait."""
    hurried = {*cluster_state.handover.waived, *_signalled(cluster_state, observed)}
    has_servers = any(map(is_server, holders.slots))
    return [
        worker
        for worker in cluster_state.living_members
        if cluster_state.must_leave(worker) and worker not in hurried
        if is_server(worker) or not has_servers or _has_blocks(worker, observed)
    ]


def _signalled(cluster_state: ClusterState, observed: Observed) -> list[WorkerId]:
    """Return the holders that have just begun to leave without the leader's request, which means SIGTERM."""
    return [
        slot.worker
        for slot in cluster_state.places
        if slot.state is IncarnationState.MEMBER and slot.worker not in cluster_state.dead_set
        if (status := observed.status(slot.worker)) and status.leaving and _has_blocks(slot.worker, observed)
    ]


def _waive(cluster_state: ClusterState, workers: Sequence[WorkerId], why: str, wall: float) -> ClusterState:
    """Let `workers` leave although too few holders stay, and tell the user why."""
    if not workers:
        return cluster_state
    who = f"{', '.join(workers)} {'leaves' if len(workers) == 1 else 'leave'}"
    text = f"{who} before a replacement has started, so table rows may have fewer copies for a while: {why}"
    waived = (*cluster_state.handover.waived, *workers)
    return _change(cluster_state, waived=waived).with_event(wall, EventKind.FEWER_COPIES, text, workers=tuple(workers))


# ---------------------------------------------------------------- the stand-in


def _provide_holder(
    cluster_state: ClusterState, holders: _Holders, observed: Observed, now: float, wall: float
) -> ClusterState:
    """Wait for a process that is on its way, start a stand-in, or else let the retained holders leave."""
    handover = cluster_state.handover
    # before that, a new leader cannot know where there is room
    has_all_statuses = now > observed.leading_since + LOST_S + observed.slack_s
    if has_all_statuses and MAIN in without_place(cluster_state, observed, now):
        return _give_up(cluster_state, MAIN_FIRST, wall, needs_room=True)
    if handover.since is None:
        # the slot of a holder that is leaving will be filled again, or only a stand-in is retained
        return cluster_state
    if wall >= handover.since + PATIENCE_S:
        return _give_up(cluster_state, f"no other process has taken over within {PATIENCE_S:.0f} s", wall)
    if handover.stand_in and _lost_stand_ins(cluster_state) >= STAND_INS:
        return _give_up(cluster_state, f"{STAND_INS} temporary servers in a row have failed", wall)
    if _is_paused(cluster_state, observed):
        missing = cluster_state.wanted_slot_set.difference(map(_slot, cluster_state.living_members))
        if cluster_state.status is not JobStatus.WAITING or _can_fill_one(missing, cluster_state, observed, now):
            return cluster_state
        why = "training is paused, and no missing worker can start"
    else:
        awaited = {*holders.slots, *([cluster_state.stand_in_slot] if handover.stand_in else [])}
        vacant = awaited.difference(map(_slot, (*holders.present, *handover.retained)))
        if _can_fill_one(vacant, cluster_state, observed, now):
            return cluster_state
        is_slot_free = not (handover.stand_in or _has_stand_in_joined(cluster_state))
        has_room = is_slot_free and _has_room(cluster_state, observed, now)
        if has_room is None:
            return cluster_state
        if has_room:
            return _start_stand_in(cluster_state, wall)
        why = NO_ROOM
    return _give_up(cluster_state, why, wall, needs_room=why != NO_ROOM) if has_all_statuses else cluster_state


def _start_stand_in(cluster_state: ClusterState, wall: float) -> ClusterState:
    slot = cluster_state.stand_in_slot
    first = newest_incarnation(cluster_state.slots_by_id.get(slot)) + 1
    names = ", ".join(cluster_state.handover.retained)
    text = f"the temporary server {slot} starts first, so that the table rows of {names} keep all their copies"
    return _change(cluster_state, stand_in=first).with_event(wall, EventKind.STAND_IN, text)


def _is_stand_in_spare(cluster_state: ClusterState, holders: _Holders, observed: Observed) -> bool:
    """Return whether the job has enough holders of its own, or nobody waits for a stand-in that has yet to join."""
    if cluster_state.is_ending:
        return False  # moving its blocks would only delay the end
    stand_in = cluster_state.stand_in_slot
    own = sum(_slot(worker) != stand_in and not cluster_state.must_leave(worker) for worker in holders.present)
    is_unused = not (_has_stand_in_joined(cluster_state) or _drained(cluster_state, holders, observed))
    return own >= holders.needed or is_unused


def _dismiss_stand_in(cluster_state: ClusterState) -> ClusterState:
    """Give up the stand-in's slot. Its worker is drained by id, so it leaves even if the slot is wanted again soon."""
    slot = cluster_state.slots_by_id.get(cluster_state.stand_in_slot)
    if slot is not None and slot.state is not IncarnationState.GONE and not cluster_state.must_leave(slot.worker):
        cluster_state = replace(cluster_state, draining=(*cluster_state.draining, slot.worker))
    return _change(cluster_state, stand_in=0)


def _give_up(cluster_state: ClusterState, why: str, wall: float, *, needs_room: bool = False) -> ClusterState:
    """Let the retained holders leave. A dismissed stand-in stays, unless a missing worker needs its room."""
    retained = cluster_state.handover.retained
    kept = () if needs_room else tuple(worker for worker in retained if _is_dismissed_stand_in(worker, cluster_state))
    cluster_state = _waive(cluster_state, [worker for worker in retained if worker not in kept], why, wall)
    if cluster_state.handover.stand_in and not _has_stand_in_joined(cluster_state):
        cluster_state = _dismiss_stand_in(cluster_state)
    return _change(cluster_state, retained=kept, since=None)


def _can_fill_one(slots: Collection[SlotId], cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    """Return whether a new worker can start in one of `slots`, and can be expected to join."""
    hopeless = {*replacement_limit.exhausted(cluster_state), *without_place(cluster_state, observed, now)}
    is_room_free = bool(agents_with_room(cluster_state, observed, now))
    return any(
        slot not in hopeless and (is_room_free or has_agent(slot, cluster_state, observed, now)) for slot in slots
    )


def _has_room(cluster_state: ClusterState, observed: Observed, now: float) -> bool | None:
    """Return whether a stand-in can start now, without taking memory, a device or a place that another process needs.

    Return None if that is unknown, because a member has not reported on its host for the job's present members yet.
    """
    neighbours: Sequence[WorkerId] = cluster_state.living_members
    if cluster_state.assignments:
        agents = agents_with_room(cluster_state, observed, now)
        slots = {assignment.place for assignment in cluster_state.assignments if assignment.agent in agents}
        neighbours = [worker for worker in neighbours if _slot(worker) in slots]
        replaced = cluster_state.wanted_slot_set.intersection(map(_slot, cluster_state.handover.retained))
        has_capacity = spare_places(cluster_state, observed, now, replaced) > 0
    else:
        rooms = [received.status.room for received in observed.agents.values()]
        has_capacity = all(room is None or room > len(cluster_state.wanted_slots) for room in rooms)
    if not has_capacity:
        return False
    view = cluster_state.view
    if view is None or len(cluster_state.living_members) < len(view.members):
        return None
    fits = [s.fits_stand_in for w in neighbours if (s := observed.status(w)) and s.fits_in_view == view.number]
    return None if all(fits) and len(fits) < len(neighbours) else all(fits)


def _has_stand_in_joined(cluster_state: ClusterState) -> bool:
    return cluster_state.stand_in_slot in map(_slot, cluster_state.living_members)


def _is_dismissed_stand_in(worker: WorkerId, cluster_state: ClusterState) -> bool:
    return _slot(worker) == cluster_state.stand_in_slot and not cluster_state.handover.stand_in


def _lost_stand_ins(cluster_state: ClusterState) -> int:
    """Count the stand-ins that have ended since the leader asked for the first one."""
    slot = cluster_state.slots_by_id.get(cluster_state.stand_in_slot)
    return allowed_incarnation(slot) - cluster_state.handover.stand_in


# ---------------------------------------------------------------- facts about members


def _has_begun_to_leave(worker: WorkerId, cluster_state: ClusterState, observed: Observed) -> bool:
    slot = cluster_state.slot_of.get(worker)
    status = observed.status(worker)
    return (slot is not None and slot.state is IncarnationState.LEAVING) or (status is not None and status.leaving)


def _has_blocks(worker: WorkerId, observed: Observed) -> bool:
    status = observed.status(worker)
    return status is not None and status.blocks is not None and status.blocks.blocks > 0


def _can_continue(cluster_state: ClusterState, observed: Observed) -> bool:
    """Return whether the job has a member that stays, and is not about to end."""
    stays = any(not leaves(worker, cluster_state, observed) for worker in cluster_state.living_members)
    return stays and not cluster_state.is_ending


def _is_paused(cluster_state: ClusterState, observed: Observed) -> bool:
    return any(status.paused for status in observed.statuses(cluster_state.living_members))


def _slot(worker: WorkerId) -> SlotId:
    return slot_and_incarnation(worker)[0]


def _change(cluster_state: ClusterState, **fields: Any) -> ClusterState:
    return replace_if_changed(cluster_state, handover=replace(cluster_state.handover, **fields))
