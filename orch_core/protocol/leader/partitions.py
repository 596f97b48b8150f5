"""Detection of network partitions by the leader, which reports their start and end as events.

A partition is inferred from its effects: a member sends no status, two live members cannot exchange hellos, or a
coordinator does not respond to the leader. It has *healed* when the affected slots are in a formed view again, or when
the coordinator responds. Dead and stopped workers do not count, because their agents report them.

Processes on the other side cannot commit anything, so they report the loss of the leader themselves.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from orch_core.contracts.cluster_state import ClusterState, Partition
from orch_core.contracts.ids import SlotId, WorkerId, slot_and_incarnation, worker_order
from orch_core.protocol.leader.failure_detector import (
    SILENCE_S,
    Observed,
    broken_pairs,
    doubtful_until,
    is_stopped,
    silent_at,
)

OPEN_LIMIT = 64


@dataclass(frozen=True, slots=True)
class _Seen:
    """A network partition that the leader currently observes."""

    ends: tuple[str, ...]  # one slot, two slots, or a coordinator
    text: str
    worker: WorkerId | None = None


def watch(
    before: ClusterState, cluster_state: ClusterState, observed: Observed, now: float, wall: float
) -> ClusterState:
    """Record the network partitions that have begun or healed, each with an event.

    `before` is the cluster state that was current when `observed` was received.
    """
    known, present = {p.ends for p in cluster_state.partitions}, list(_seen(before, observed, now))
    for seen in present:
        if seen.ends in known or len(cluster_state.partitions) >= OPEN_LIMIT:
            continue
        opened = (*cluster_state.partitions, Partition(seen.ends, wall))
        cluster_state = replace(cluster_state, partitions=opened).told(
            wall, "partition", seen.text, seen.worker, ends=seen.ends
        )
        known.add(seen.ends)
        if seen.worker is not None and cluster_state.view is not None and seen.worker in cluster_state.view.workers:
            waits = f"the job waits for {seen.worker}, because it may be the last worker that has the state"
            cluster_state = cluster_state.told(wall, "waiting", f"{waits}; {evict_hint(seen.worker)}", seen.worker)
    for partition in cluster_state.partitions:
        if partition.ends in {seen.ends for seen in present}:
            continue
        if (text := _healed(partition, cluster_state, observed)) is not None:
            took_s = round(wall - partition.since, 3)
            left = tuple(p for p in cluster_state.partitions if p is not partition)
            event_text = f"{text} after {took_s:.1f} s"
            cluster_state = replace(cluster_state, partitions=left).told(
                wall, "healed", event_text, took_s=took_s, ends=partition.ends
            )
    return cluster_state


def unheard_members(cluster_state: ClusterState, observed: Observed, now: float) -> Sequence[WorkerId]:
    """Return the members that are silent although no agent reports them as dead or stopped."""
    members = cluster_state.view.workers if cluster_state.view is not None else ()
    return [
        w
        for w in members
        if w not in cluster_state.dead and now >= silent_at(w, observed) and not is_stopped(w, observed)
    ]


def evict_hint(worker: WorkerId) -> str:
    """Return the advice shown to the user while the job waits for a silent member."""
    return f"if you know that it is dead, type orch evict {worker} --dead"


def _seen(cluster_state: ClusterState, observed: Observed, now: float) -> Iterable[_Seen]:
    view, unheard = cluster_state.view, unheard_members(cluster_state, observed, now)
    for worker in unheard:
        host = next((f" on {p.host}" for p in cluster_state.places if p.worker == worker and p.host), "")
        text = f"{worker}{host} has not reported for {SILENCE_S:.0f} s: its network or its host has failed"
        yield _Seen((slot_and_incarnation(worker)[0],), text, worker)
    if view is not None:
        for pair in broken_pairs(view, observed, {*cluster_state.dead, *unheard}):
            if all(_is_reporting(worker, observed, now) for worker in pair):
                one, other = sorted(pair, key=worker_order)
                ends = (slot_and_incarnation(one)[0], slot_and_incarnation(other)[0])
                yield _Seen(ends, f"{one} and {other} cannot reach each other")
    for replica in sorted(observed.unheard):
        yield _Seen(
            (replica,), f"coordinator {replica} does not answer the leader: it is dead, or its network has failed"
        )


def _is_reporting(worker: WorkerId, observed: Observed, now: float) -> bool:
    return worker in observed.workers and doubtful_until(worker, observed, now) is None


def _healed(partition: Partition, cluster_state: ClusterState, observed: Observed) -> str | None:
    """Return a description of how a partition ended, or None if it persists.

    A partition also ends when one of its slots is no longer wanted.
    """
    slots = [SlotId(end) for end in partition.ends if end in {p.id for p in cluster_state.places}]
    if not slots:
        if cluster_state.coordinators and all(one.id not in partition.ends for one in cluster_state.coordinators):
            return f"the job continues without coordinator {partition.ends[0]}"
        return None if set(partition.ends) & observed.unheard else f"coordinator {partition.ends[0]} answers again"
    seats, view = cluster_state.seats, cluster_state.view
    if any(slot not in seats for slot in slots):
        return f"{' and '.join(partition.ends)}: the partition ended with the removal of a worker"
    is_formed = view is not None and cluster_state.formed == view.number
    present = {slot_and_incarnation(worker)[0] for worker in view.workers} if view is not None else set()
    if not is_formed or not present.issuperset(slots):
        return None
    return f"{slots[0]} is back" if len(slots) == 1 else f"{' and '.join(slots)} can reach each other again"
