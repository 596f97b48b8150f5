"""The leader's rules that turn what workers report about their training into events of the job."""

from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Event
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.guard import Finding
from orch_core.contracts.ids import GlobalStep
from orch_runtime.protocol.leader.failure_detector import Observed

HARDWARE_KINDS_KEPT = 16  # further kinds are not reported


def add_guard_findings(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Add one event for each step in which workers have found a problem, such as non-finite gradients.

    A *guard*, which is a plugin that checks each step on the workers, finds those problems. Every member reports the
    same findings, so that none is lost with a worker. A step gets one event, even if it is computed again after a
    restart.
    """
    findings = (finding for received in observed.workers.values() for finding in received.status.findings)
    new: dict[GlobalStep, Finding] = {}
    for finding in findings:
        if finding.step >= cluster_state.findings_from and (finding.step not in new or finding.worker):
            new[finding.step] = finding
    if not new:
        return cluster_state
    events = [
        Event(wall, finding.kind, finding.text, finding.worker, step=step, shard=finding.shard, samples=finding.samples)
        for step, finding in sorted(new.items())
    ]
    return replace(cluster_state, findings_from=max(new) + 1).with_events(events)


def add_slow_exchange(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Add the event `slow-exchange` when a worker first reports that exchanging gradients is slow."""
    statuses = () if cluster_state.has_slow_exchange else (received.status for received in observed.workers.values())
    if (status := next((status for status in statuses if status.slow_exchange), None)) is None:
        return cluster_state
    with_event = cluster_state.with_event(wall, EventKind.SLOW_EXCHANGE, status.slow_exchange, step=status.global_step)
    return replace(with_event, has_slow_exchange=True)


def add_mixed_hardware(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Add an event for each member of a new view that has a kind of hardware which the job has not used before."""
    view = cluster_state.view
    if view is None or cluster_state.formed == view.number:
        return cluster_state
    statuses = [status for status in observed.statuses(view.workers) if status.hardware]
    for status in statuses:
        known = cluster_state.hardware or (statuses[0].hardware,)
        if status.hardware not in known and len(known) < HARDWARE_KINDS_KEPT:
            text = f"{status.worker} has {status.hardware}, and the job began with {known[0]}: it is not bit-exact"
            cluster_state = replace(cluster_state, hardware=(*known, status.hardware))
            cluster_state = cluster_state.with_event(wall, EventKind.MIXED_HARDWARE, text, status.worker)
    return cluster_state
