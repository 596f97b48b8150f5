"""Detection of network partitions by the leader, which reports their start and end as events.

The leader infers a partition if a member sends no status, two live members cannot reach each other, or a coordinator
does not respond. Workers that their agents report as dead or suspended do not count. A partition has *healed* when the
affected slots again have members that hold the training state, or when the coordinator responds.

Processes that are cut off from the leader cannot add events, so they tell the user themselves that they have no leader.

**Partitions between hosts.** In a large view, the members are linked as a tree, so only a few links cross a partition.
The first report of a broken link does not show which side is cut off. Acting on each report at once would remove one
member per view change, and often a healthy one. So if such a view spans several hosts, the leader collects reports
until it can remove the whole smaller side in one view change.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import replace
from typing import Any

from orch_core.contracts.cluster_state import Cause, ClusterState, Partition, View
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import SlotId, WorkerId, slot_and_incarnation, worker_order
from orch_runtime.protocol.leader.failure_detector import (
    MISSED_S,
    BrokenLinks,
    Observed,
    broken_links,
    doubtful_until,
    is_stopped,
    silent_at,
    training_unheard,
    without,
)
from orch_runtime.protocol.sharding.member_tree import RADIX

OPEN_LIMIT = 64
REPORTS_S = 0.5  # from the first report of an unreachable member until the others have arrived, too

Ends = tuple[str, ...]  # one slot, two slots, or a coordinator


def watch(
    before: ClusterState, cluster_state: ClusterState, observed: Observed, now: float, wall: float
) -> ClusterState:
    """Return `cluster_state` updated with the network partitions that have begun or ended, with an event for each.

    Partitions are detected from the status messages in `observed`. Those messages refer to `before`, which is the
    cluster state without the changes that the leader is about to commit.
    """
    known = {p.ends for p in cluster_state.partitions}
    present = _seen(before, observed, now, known)
    training = training_unheard(before, observed, now) if present.keys() - known else {}
    for ends, workers in present.items():
        if len(cluster_state.partitions) >= OPEN_LIMIT:
            break
        if ends in known:
            continue
        silent = workers[0] if len(workers) == 1 else None
        cluster_state = replace(
            cluster_state, partitions=(*cluster_state.partitions, Partition(ends, wall, workers))
        ).with_event(
            wall,
            EventKind.PARTITION,
            _text(ends, workers, before, observed.silence_s),
            silent,
            cause=_cause(workers, observed, now),
            **_subjects(ends, workers),
        )
        view = cluster_state.view
        if silent is not None and silent not in training and view is not None and silent in view.worker_set:
            waits = f"the job waits for {silent}, because it may be the last worker that has the state"
            cluster_state = cluster_state.with_event(
                wall, EventKind.WAITING, f"{waits}; {evict_hint(silent)}", silent, cause="last-holder"
            )
    opened = cluster_state  # its indexes serve all partitions
    for partition in opened.partitions:
        if partition.ends in present:
            continue
        if (healed := _healed(partition, opened, observed, now)) is not None:
            (cause, text) = healed
            took_s = round(wall - partition.since, 3)
            left = tuple(p for p in cluster_state.partitions if p is not partition)
            event_text = f"{text} after {took_s:.1f} s"
            cluster_state = replace(cluster_state, partitions=left).with_event(
                wall,
                EventKind.HEALED,
                event_text,
                took_s=took_s,
                cause=cause,
                **_subjects(partition.ends, partition.workers),
            )
    return cluster_state


def silent_members(cluster_state: ClusterState, observed: Observed, now: float) -> Sequence[WorkerId]:
    """Return the members whose heartbeats have timed out although no agent reports them as dead or suspended."""
    return [w for w in cluster_state.living_members if now >= silent_at(w, observed) and not is_stopped(w, observed)]


def evict_hint(worker: WorkerId) -> str:
    """Return the advice shown to the user while the job waits for a silent member."""
    return f"if you know that it is dead, type orch evict {worker} --dead"


def silence_judged_at(view: View, silent_from: Mapping[WorkerId, float], now: float) -> float | None:
    """Return until when to postpone removing members whose heartbeats have timed out, or None to remove them now.

    The leader waits if other members on the same hosts are about to time out too, so that one view change removes them
    all. `silent_from` has the time at which each live member times out.
    """
    first = min(silent_from.values(), default=now + 1)
    if now < first or not (host_of := _hosts(view)):
        return None
    affected = {host_of[worker] for worker, at in silent_from.items() if at <= now}
    return min(
        (at for w, at in silent_from.items() if host_of[w] in affected and now < at <= first + MISSED_S), default=None
    )


def conclusive(links: BrokenLinks, view: View, observed: Observed, now: float) -> tuple[BrokenLinks, float | None]:
    """Return the broken links on which the leader can act now, and when to check again if it needs more reports.

    One broken link between hosts does not show which host is cut off. To find that out, members test additional links
    to other hosts, but only at the start of a view. So if links between hosts break in the middle of a view, no links
    are returned, and the leader first starts a new view with the same members. If links break in that view too, they
    are returned after a short wait for further reports.
    """
    host_of = _hosts(view) if links else {}
    if not host_of or all(host_of[end] == host_of[other] for end in links for other in links[end]):
        return links, None
    reports = [received for worker in links if (received := observed.workers.get(worker)) and received.status.accuses]
    reports = [received for received in reports if received.status.view == view.number]
    if view.cause is not Cause.BROKEN and all(received.status.broken == view.number for received in reports):
        return {}, None
    due = min(received.accuses_since or 0.0 for received in reports) + REPORTS_S + observed.slack_s / 4
    return (links, None) if now >= due else ({}, due)


def larger_sides(links: BrokenLinks, view: View) -> set[WorkerId]:
    """Return the members on the larger side of each network partition between hosts.

    Of two equal sides, the one with the oldest member counts as larger.

    The broken links form a graph. Each connected component counts as a partition if it is bipartite, and is otherwise
    ignored. Simply removing the member with the most broken links would not work: only a few pairs of members have
    links, so members of both sides would be removed.
    """
    larger: set[WorkerId] = set()
    seen: set[WorkerId] = set()
    for senior in _hosts(view) if links else ():
        if senior in seen or senior not in links:
            continue
        side = set[WorkerId]()
        other = set[WorkerId]()
        layer = {senior}
        while layer:
            seen |= layer
            side, other = other, side | layer
            layer = set[WorkerId]().union(*(links[worker] for worker in layer)) - seen
        if all(links[worker].isdisjoint(group) for group in (side, other) for worker in group):
            larger |= max(side, other, key=lambda group: (len(group), senior in group))
    return larger


def _hosts(view: View) -> Mapping[WorkerId, str]:
    """Map each member to its host, so that the leader can infer from a few broken links which hosts are cut off.

    The result is empty if no such inference is needed. That is so in a view on a single host, and in a small view,
    where every pair of members has its own link.
    """
    hosts = view.hosts if len(view.members) > RADIX else ()
    return dict(zip(view.workers, hosts, strict=True)) if len({*hosts}) > 1 else {}


def _seen(
    cluster_state: ClusterState, observed: Observed, now: float, known: Set[Ends]
) -> Mapping[Ends, tuple[WorkerId, ...]]:
    """Return the network partitions that the leader currently observes, each mapped to the affected workers.

    A key names a slot that sends no status, two slots whose link is broken, or a coordinator that does not respond.
    `known` holds the keys that the cluster state already records. It can record only a limited number, so some new
    broken links are omitted if there are many.
    """
    view = cluster_state.view
    unheard = silent_members(cluster_state, observed, now)
    seen: dict[Ends, tuple[WorkerId, ...]] = {(slot_and_incarnation(worker)[0],): (worker,) for worker in unheard}
    links = {} if view is None else broken_links(view, observed, {*cluster_state.dead, *unheard})
    links = without(links, {worker for worker in links if not _is_reporting(worker, observed, now)})
    slots = {worker: slot_and_incarnation(worker)[0] for worker in sorted(links, key=worker_order)}
    later = {*slots}
    in_known = {ends[0] for ends in known}
    for first, slot in slots.items():
        later.discard(first)
        if len(seen) < 2 * OPEN_LIMIT or slot in in_known:
            seen.update({(slot, slots[other]): (first, other) for other in sorted(links[first] & later)})
    return seen | {(replica,): () for replica in sorted(observed.unheard)}


def _text(ends: Ends, workers: Sequence[WorkerId], cluster_state: ClusterState, silence_s: float) -> str:
    if not workers:
        return f"coordinator {ends[0]} does not answer the leader: it is dead, or its network has failed"
    if len(workers) > 1:
        return f"{' and '.join(workers)} cannot reach each other"
    slot = cluster_state.slot_of.get(workers[0])
    host = f" on {slot.host}" if slot is not None and slot.host else ""
    return f"{workers[0]}{host} has not reported for {silence_s:.0f} s: its network or its host has failed"


def _subjects(ends: Ends, workers: tuple[WorkerId, ...]) -> dict[str, Any]:
    return {"ends": ends, "workers": workers, "coordinator": None if workers else ends[0]}


def _cause(workers: Sequence[WorkerId], observed: Observed, now: float) -> str:
    """Classify a network problem for its event.

    The result is "unreachable" if two workers cannot reach each other, "host-silence" if a worker's whole host has
    stopped reporting, and otherwise "silence".
    """
    if len(workers) != 1:
        return "unreachable" if workers else "silence"
    reported = observed.report(workers[0])
    return "silence" if reported and now - observed.host_reported_at(reported[1]) < observed.stale_s else "host-silence"


def _is_reporting(worker: WorkerId, observed: Observed, now: float) -> bool:
    return worker in observed.workers and doubtful_until(worker, observed, now) is None


def _healed(
    partition: Partition, cluster_state: ClusterState, observed: Observed, now: float
) -> tuple[str, str] | None:
    """Return how a network partition has ended, as a cause and a text for its event, or None if it persists.

    A new leader has seen no timeouts yet, so it requires a message from the affected processes. A partition also ends
    when the job no longer needs one of the affected slots.
    """
    slots = [SlotId(end) for end in partition.ends if end in cluster_state.slots_by_id]
    if not slots:
        coordinator = partition.ends[0]
        if cluster_state.coordinators and all(replica.id != coordinator for replica in cluster_state.coordinators):
            return "removed", f"the job continues without coordinator {coordinator}"
        is_heard = coordinator not in observed.unheard and now - observed.leading_since >= observed.silence_s
        return ("returned", f"coordinator {coordinator} answers again") if is_heard else None
    wanted_slots = cluster_state.wanted_slot_set
    view = cluster_state.view
    if any(slot not in wanted_slots for slot in slots):
        return "removed", f"{' and '.join(partition.ends)}: the partition ended with the removal of a worker"
    if view is None or cluster_state.formed != view.number:
        return None
    workers = [cluster_state.slots_by_id[slot].worker for slot in slots]
    if not all(
        worker in view.worker_set and worker in observed.workers and worker not in cluster_state.dead_set
        for worker in workers
    ):
        return None
    cause = "returned" if {*partition.workers} <= {*workers} else "replaced"
    if len(slots) > 1:
        return cause, f"{' and '.join(slots)} can reach each other again"
    return cause, f"{slots[0]} is back" if cause == "returned" else f"{workers[0]} has replaced {partition.workers[0]}"
