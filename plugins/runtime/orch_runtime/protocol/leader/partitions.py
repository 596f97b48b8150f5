"""Detection of network partitions by the leader, which reports their start and end as events.

A partition is inferred from its effects: a member sends no status, two live members cannot exchange hellos, or a
coordinator does not respond to the leader. It has *healed* when the affected slots are in a formed view again, or when
the coordinator responds. Dead and stopped workers do not count, because their agents report them.

Processes on the other side cannot commit anything, so they report the loss of the leader themselves.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Partition
from orch_core.contracts.ids import SlotId, WorkerId, slot_and_incarnation, worker_order
from orch_runtime.protocol.leader.failure_detector import (
    SILENCE_S,
    Observed,
    broken_links,
    doubtful_until,
    is_stopped,
    silent_at,
    without,
)

OPEN_LIMIT = 64


Ends = tuple[str, ...]  # one slot, two slots, or a coordinator


def watch(
    before: ClusterState, cluster_state: ClusterState, observed: Observed, now: float, wall: float
) -> ClusterState:
    """Record the network partitions that have begun or healed, each with an event.

    `before` is the cluster state that was current when `observed` was received.
    """
    known = {p.ends for p in cluster_state.partitions}
    present = _seen(before, observed, now, known)
    for ends, workers in present.items():
        if len(cluster_state.partitions) >= OPEN_LIMIT:
            break
        if ends in known:
            continue
        silent = workers[0] if len(workers) == 1 else None
        cluster_state = replace(cluster_state, partitions=(*cluster_state.partitions, Partition(ends, wall))).told(
            wall, "partition", _text(ends, workers, before), silent, ends=ends
        )
        if silent is not None and cluster_state.view is not None and silent in cluster_state.view.worker_set:
            waits = f"the job waits for {silent}, because it may be the last worker that has the state"
            cluster_state = cluster_state.told(wall, "waiting", f"{waits}; {evict_hint(silent)}", silent)
    opened = cluster_state  # its indexes serve all partitions
    for partition in opened.partitions:
        if partition.ends in present:
            continue
        if (text := _healed(partition, opened, observed)) is not None:
            took_s = round(wall - partition.since, 3)
            left = tuple(p for p in cluster_state.partitions if p is not partition)
            event_text = f"{text} after {took_s:.1f} s"
            cluster_state = replace(cluster_state, partitions=left).told(
                wall, "healed", event_text, took_s=took_s, ends=partition.ends
            )
    return cluster_state


def unheard_members(cluster_state: ClusterState, observed: Observed, now: float) -> Sequence[WorkerId]:
    """Return the members that are silent although no agent reports them as dead or stopped."""
    return [w for w in cluster_state.living_members if now >= silent_at(w, observed) and not is_stopped(w, observed)]


def evict_hint(worker: WorkerId) -> str:
    """Return the advice shown to the user while the job waits for a silent member."""
    return f"if you know that it is dead, type orch evict {worker} --dead"


def _seen(
    cluster_state: ClusterState, observed: Observed, now: float, known: Set[Ends]
) -> Mapping[Ends, tuple[WorkerId, ...]]:
    """Return the partitions that the leader currently observes, each with the workers at its ends.

    Of the pairs that are not `known` yet, only about as many are returned as can be recorded.
    """
    view, unheard = cluster_state.view, unheard_members(cluster_state, observed, now)
    seen: dict[Ends, tuple[WorkerId, ...]] = {(slot_and_incarnation(worker)[0],): (worker,) for worker in unheard}
    links = {} if view is None else broken_links(view, observed, {*cluster_state.dead, *unheard})
    links = without(links, {worker for worker in links if not _is_reporting(worker, observed, now)})
    slots = {worker: slot_and_incarnation(worker)[0] for worker in sorted(links, key=worker_order)}
    later, in_known = {*slots}, {ends[0] for ends in known}
    for one, slot in slots.items():
        later.discard(one)
        if len(seen) < 2 * OPEN_LIMIT or slot in in_known:
            seen.update({(slot, slots[other]): (one, other) for other in sorted(links[one] & later)})
    return seen | {(replica,): () for replica in sorted(observed.unheard)}


def _text(ends: Ends, workers: Sequence[WorkerId], cluster_state: ClusterState) -> str:
    if not workers:
        return f"coordinator {ends[0]} does not answer the leader: it is dead, or its network has failed"
    if len(workers) > 1:
        return f"{' and '.join(workers)} cannot reach each other"
    slot = cluster_state.slot_of.get(workers[0])
    host = f" on {slot.host}" if slot is not None and slot.host else ""
    return f"{workers[0]}{host} has not reported for {SILENCE_S:.0f} s: its network or its host has failed"


def _is_reporting(worker: WorkerId, observed: Observed, now: float) -> bool:
    return worker in observed.workers and doubtful_until(worker, observed, now) is None


def _healed(partition: Partition, cluster_state: ClusterState, observed: Observed) -> str | None:
    """Return a description of how a partition ended, or None if it persists.

    A partition also ends when one of its slots is no longer wanted.
    """
    slots = [SlotId(end) for end in partition.ends if end in cluster_state.slots_by_id]
    if not slots:
        if cluster_state.coordinators and all(one.id not in partition.ends for one in cluster_state.coordinators):
            return f"the job continues without coordinator {partition.ends[0]}"
        return None if set(partition.ends) & observed.unheard else f"coordinator {partition.ends[0]} answers again"
    wanted_slots, view = cluster_state.wanted_slot_set, cluster_state.view
    if any(slot not in wanted_slots for slot in slots):
        return f"{' and '.join(partition.ends)}: the partition ended with the removal of a worker"
    if view is None or cluster_state.formed != view.number or not view.slots.issuperset(slots):
        return None
    return f"{slots[0]} is back" if len(slots) == 1 else f"{' and '.join(slots)} can reach each other again"
