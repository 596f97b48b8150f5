"""The network connectivity between the leading coordinator and the workers, and the history of partitions.

No process sees all links, so several reports are combined. The leader reports whose heartbeats it receives. A member
reports which members of its view it cannot connect to, and a waiting worker reports which ones have answered it. The
view number that a worker knows shows whether it receives from the leader. Each link is therefore up, down or *unknown*.
The two directions are separate, because a link may work one way only.

Partitions come from events, whose attribute `orch.ends` names the endpoints. A partition lasts until an event reports
that it has healed, or until the job's status no longer lists it. The job reports every unresponsive process as a
partition, so `events_with_outages` first relabels the events that a coordinator's death has caused.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import permutations
from typing import Any

from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import LARGE_JOB
from orch_core.telemetry import COORDINATOR_RESTART_S, sampling
from orch_dashboard_panel.status_types import JobStatusJson, ViewJson
from orch_dashboard_panel.store import Event, Store
from orch_runtime.api.status import WorkerRow

HEARTBEAT_TIMEOUT_S = 2.0  # the leader considers a worker unreachable after this long without a heartbeat
FRESH_S = 5.0  # older metric points are ignored
VIEW_PROPAGATION_S = 3.0  # time for a new view to appear in the metrics of every worker that received it
SKEW_S = 3.0  # an agent may report a death this much later than another process reports the silence
PARTITION = EventKind.PARTITION.log_name
HEALED = EventKind.HEALED.log_name
DIED = EventKind.COORDINATOR_DIED.log_name
LEADER = EventKind.LEADER.log_name
OUTAGE = "orch.outage"
OUTAGE_ENDED = "orch.outage-ended"
PARTITIONS_LIMIT = 50
NODES_LIMIT = 15  # workers in the matrix of a large job
MAX_FULLY_PROBED_MEMBERS = 4  # in a larger job, a worker that waits to join probes only its future neighbours

type Link = tuple[str, str]  # (receiver, sender)


@dataclass(frozen=True, slots=True)
class NetworkPartition:
    """A network partition: one process that is cut off from all others, or two workers cut off from each other."""

    ends: tuple[str, ...]
    text: str
    since_s: float
    healed_s: float | None = None  # None while the partition lasts
    took_s: float | None = None


@dataclass(frozen=True, slots=True)
class Connectivity:
    """A matrix of the network links between the leading coordinator and the workers.

    Every directed link between `nodes` works, unless it is listed in `cut` (broken) or `unknown`.
    """

    leader: str
    nodes: tuple[str, ...]  # the leader first, then workers
    cut: Mapping[Link, str]  # broken links, each with a human-readable reason
    unknown: tuple[Link, ...]
    cuts: tuple[NetworkPartition, ...]  # newest first
    left_out: int = 0  # workers of a large job that are not among the nodes

    def to_json(self) -> dict[str, Any]:
        return {
            "leader": self.leader,
            "nodes": self.nodes,
            "cut": [{"hearer": receiver, "heard": sender, "why": why} for (receiver, sender), why in self.cut.items()],
            "unknown": self.unknown,
            "partitions": self.cuts,
            **({"left_out": self.left_out} if self.left_out else {}),
        }


def compute_connectivity(status: JobStatusJson, store: Store, now_s: float, *, is_large: bool = False) -> Connectivity:
    """Compute the connectivity between the leader and the workers from the job's current status and its telemetry.

    `is_large` means that the job has so many workers that most send metrics rarely, so older samples are accepted.
    """
    events = [event for event in events_with_outages(store, status, now_s) if event.name in (PARTITION, HEALED)]
    cuts = partitions(events, open_partitions(status))
    open_ends = {cut.ends for cut in cuts if cut.healed_s is None}
    leader = str(status.get("leader") or "")
    workers = [row for row in status.get("workers") or () if _is_shown(row, open_ends)]
    ages = _latest_values(store, "orch.worker.heartbeat.age", now_s)
    count = len(workers)
    if count > LARGE_JOB:
        workers = _most_affected(workers, open_ends, ages)
    links = _Links(leader, {row["id"]: row for row in workers}, status.get("view") or {}, open_ends)
    links.check_worker_links()
    if leader:
        # most workers of a large job export rarely
        late_s = 2 * sampling.BRIEF_INTERVAL_S if is_large or count > LARGE_JOB else 0.0
        views = (
            _latest_values(store, "orch.view.number", now_s, late_s)
            if _has_view_propagated(status, now_s - late_s)
            else {}
        )
        links.check_leader_links(ages, views)
    nodes = ((leader,) if leader else ()) + tuple(links.workers)
    if status.get("stale"):  # the workers' reports come through the leader
        links.unknown |= {*permutations(nodes, 2)}
    unknown = tuple(sorted(links.unknown - links.cut.keys()))
    return Connectivity(leader, nodes, links.cut, unknown, cuts, count - len(workers))


def events_with_outages(store: Store, status: JobStatusJson, now_s: float) -> list[Event]:
    """Return the store's events, renaming to "outage" each network partition that was really a coordinator's death.

    Only the agent on the coordinator's host knows of the death. Other processes just get no response or find no leader,
    so they wrongly report a network partition. A coordinator that was started by hand has no agent, so its death has to
    be inferred. Every agent reports such an outage, and only the first report of its start and of its end is kept.
    """
    events = store.all_events()
    deaths = [event for event in events if event.name == DIED]
    restarts = [one for one in events if one.name == LEADER and one.attributes.get("orch.cause") == "restarted"]
    present = open_partitions(status) or ()
    heals: dict[tuple[str, ...], int] = {}
    for at in reversed([at for at, event in enumerate(events) if event.name in (PARTITION, HEALED)]):
        event = events[at]
        ends = _endpoints(events[at])
        if event.name == HEALED:
            heals[ends] = at
            continue
        heal = heals.pop(ends, None)
        until_s = events[heal].at_s if heal is not None else now_s if ends in present else event.at_s
        recent = (one for one in deaths if until_s - COORDINATOR_RESTART_S <= one.at_s <= event.at_s + SKEW_S)
        dead = {(one.attributes.get("orch.coordinator"),) for one in recent}
        lacks_leader = event.attributes.get("orch.cause") == "no-leader"
        healed_s = None if heal is None else events[heal].at_s
        if ends in dead or (lacks_leader and (dead or _had_no_leader(status, restarts, event.at_s, healed_s))):
            text = f"coordinator {ends[0]} does not answer, because it has died" if ends in dead else event.text
            events[at] = replace(event, name=OUTAGE, text=text)
            if heal is not None:
                events[heal] = replace(events[heal], name=OUTAGE_ENDED)
    return [*_without_repeated_outages(events)]


def _had_no_leader(status: JobStatusJson, restarts: Iterable[Event], since_s: float, healed_s: float | None) -> bool:
    """Return whether an agent that found no leader from `since_s` to `healed_s` was right, and not merely cut off.

    `restarts` holds the events of leaders that have taken over with a new process.
    """
    coordinators = status.get("coordinators") or ()
    is_unanswered = bool(coordinators) and all(row["role"] == "unreachable" for row in coordinators)
    if healed_s is None and is_unanswered:
        return True
    until_s = math.inf if healed_s is None else healed_s + SKEW_S
    return any(
        restart.at_s - float(restart.attributes.get("orch.took_s", math.inf)) <= since_s <= restart.at_s + SKEW_S
        and restart.at_s <= until_s
        for restart in restarts
    )


def _without_repeated_outages(events: Iterable[Event]) -> Iterator[Event]:
    """Yield `events`, without further agents' reports that the leader is missing, or that it is back."""
    last_name = ""
    for event in events:
        if event.name in (OUTAGE, OUTAGE_ENDED) and event.attributes.get("orch.cause") == "no-leader":
            if event.name == last_name:
                continue
            last_name = event.name
        elif event.name == LEADER and last_name == OUTAGE:
            last_name = ""  # the agents that have reported the outage may have exited before its end
        yield event


def _most_affected(workers: list[WorkerRow], ends: set[tuple[str, ...]], ages: Mapping[str, float]) -> list[WorkerRow]:
    """Return the `NODES_LIMIT` workers with the most signs of broken network links, in their given order.

    `ends` holds the endpoints of each current network partition. `ages` maps each worker id to the seconds since the
    leader received that worker's last heartbeat.
    """
    symptoms = Counter[str]()
    cut_off = {end for pair in ends for end in pair}
    for row in workers:
        unreachable = row.get("unreachable") or ()
        symptoms.update(unreachable)
        symptoms[row["id"]] += (
            len(unreachable) + (slot_of(row["id"]) in cut_off) + (ages.get(row["id"], 0.0) > HEARTBEAT_TIMEOUT_S)
        )
    ranked = sorted(workers, key=lambda row: (-symptoms[row["id"]], row.get("state") != "ready"))
    chosen = {row["id"] for row in ranked[:NODES_LIMIT]}
    return [row for row in workers if row["id"] in chosen]


def partitions(events: Iterable[Event], present: frozenset[tuple[str, ...]] | None) -> tuple[NetworkPartition, ...]:
    """Return the network partitions whose start and end `events` report, newest first.

    `present` holds the endpoints of the partitions that the leading coordinator currently reports. A partition that has
    no end event and is not in `present` is omitted. If `present` is None, such partitions are kept.
    """
    found: list[NetworkPartition] = []
    for event in events:
        ends = _endpoints(event)
        at = next((i for i, cut in enumerate(found) if cut.ends == ends and cut.healed_s is None), None)
        if event.name == PARTITION and at is None:
            found.append(NetworkPartition(ends, event.text, event.at_s))
        elif event.name == HEALED and at is not None:
            took_s = float(event.attributes.get("orch.took_s", event.at_s - found[at].since_s))
            found[at] = replace(found[at], healed_s=event.at_s, took_s=took_s)
    shown = [cut for cut in found if cut.healed_s is not None or present is None or cut.ends in present]
    return tuple(sorted(shown, key=lambda cut: -cut.since_s)[:PARTITIONS_LIMIT])


def open_partitions(status: JobStatusJson) -> frozenset[tuple[str, ...]] | None:
    """Return the endpoints of each current network partition, or None if `status` is stale or does not list them."""
    if status.get("stale") or "partitions" not in status:
        return None
    return frozenset(tuple(partition["ends"]) for partition in status["partitions"])


class _Links:
    """A classifier that finds the broken (`cut`) and `unknown` network links among the workers and the leader.

    `workers` maps worker ids to their entries in the job's status, and `view` lists the workers that currently train
    together. `ends` holds the endpoints of each current network partition.
    """

    def __init__(
        self, leader: str, workers: Mapping[str, WorkerRow], view: ViewJson, ends: set[tuple[str, ...]]
    ) -> None:
        self.leader = leader
        self.workers = workers
        self.view = view
        self._endpoints = ends
        self._members = {_worker_id(member) for member in view.get("members") or ()} & workers.keys()
        self.cut: dict[Link, str] = {}
        self.unknown: set[Link] = set()

    def check_worker_links(self) -> None:
        for worker, row in self.workers.items():
            if worker in self._members:
                self.cut |= {(worker, to): "it reports that it cannot connect" for to in row.get("unreachable") or ()}
            else:
                self._check_non_member(worker, row)
        for one, other in self._pairs():
            if (one, other) not in self.cut and (other, one) not in self.cut:
                self.cut |= dict.fromkeys(((one, other), (other, one)), "the leader reports a partition between them")

    def check_leader_links(self, ages: Mapping[str, float], views: Mapping[str, float]) -> None:
        for worker in self.workers:
            down = (worker, self.leader)
            up = (self.leader, worker)
            if (slot_of(worker),) in self._endpoints or ages.get(worker, 0.0) > HEARTBEAT_TIMEOUT_S:
                self.cut[up] = "the leader has received nothing for more than two seconds"
            elif worker not in ages:
                self.unknown.add(up)
            if up in self.cut or worker not in self._members or worker not in views:
                self.unknown.add(down)
            elif views[worker] < self.view.get("number", 0):
                self.cut[down] = f"it still uses the old view {views[worker]:.0f}"

    def _check_non_member(self, worker: str, row: WorkerRow) -> None:
        """Classify the network links of a worker that is not training with the others, such as one waiting to join.

        `row` is the worker's entry in the job's status, which lists the peers that have answered its connection probes.
        The links to those peers work in both directions. If the worker is ready to join and a probed peer has not
        answered, the link from that peer is broken. The remaining links are untested, so they are marked as unknown.
        """
        others = [other for other in self.workers if other != worker]
        answered = set(row.get("reached") or ())
        for other in others:
            if other in answered:
                continue
            self.unknown |= {(worker, other), (other, worker)}
            if (
                row.get("state") == "ready"
                and other in self._members
                and len(self.view["members"]) <= MAX_FULLY_PROBED_MEMBERS
            ):
                self.cut[worker, other] = "it waits to join, and has received no answer"

    def _pairs(self) -> Iterator[Link]:
        by_slot = {slot_of(worker): worker for worker in self.workers}
        for ends in self._endpoints:
            if len(ends) == 2 and all(end in by_slot for end in ends):
                yield by_slot[ends[0]], by_slot[ends[1]]


def slot_of(worker: str) -> str:
    return worker.partition(".")[0]


def _worker_id(member: Mapping[str, Any] | str) -> str:
    """Return the worker id of an entry in a view's member list. For a finished job, the entries are plain ids."""
    return member if isinstance(member, str) else str(member["worker"])


def _is_shown(row: WorkerRow, ends: set[tuple[str, ...]]) -> bool:
    return row.get("state") != "gone" or any(slot_of(row["id"]) in pair for pair in ends)


def _has_view_propagated(status: JobStatusJson, now_s: float) -> bool:
    """Return whether the last membership change is old enough to appear in the metrics of every reachable worker."""
    view = status.get("view") or {}
    return now_s - float(status.get("started_at") or 0.0) - float(view.get("at_s") or 0.0) > VIEW_PROPAGATION_S


def _endpoints(event: Event) -> tuple[str, ...]:
    """Return the worker slots or coordinators that a network partition event names as disconnected.

    An event without endpoints comes from an agent that has lost contact with the leader, so the agent is returned.
    """
    if listed := event.attributes.get("orch.ends"):
        return tuple(str(listed).split(","))
    # Several `orch worker` commands on one machine have the same `host.name`, but each has its own `orch.host`.
    host = event.attributes.get("orch.host") or event.resource.get("host.name", "a host")
    return (f"agent on {host}",)


def _latest_values(store: Store, metric: str, now_s: float, late_s: float = 0.0) -> dict[str, float]:
    """Return each worker's latest value of `metric`, ignoring samples older than FRESH_S + `late_s` seconds."""
    found: dict[str, tuple[float, float]] = {}
    for series in store.named(metric):
        times, values = store.points(series, now_s - FRESH_S - late_s, now_s)
        worker = dict(series.labels).get("orch_worker", "")
        if worker and len(times) and (worker not in found or times[-1] > found[worker][0]):
            found[worker] = (float(times[-1]), float(values[-1]))
    return {worker: value for worker, (_, value) in found.items()}
