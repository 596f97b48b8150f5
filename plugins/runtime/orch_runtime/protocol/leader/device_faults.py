"""The leader's response to failed devices, and to joiners that would compute different results than the members.

An agent stops using a device that has failed (:mod:`orch_runtime.protocol.agent.device_pool`), and can then run fewer
workers. In a job with several agents, `slot_assignment` moves the affected slots to other hosts. `host_failures` also
excludes the whole host if it can be replaced. In a job with one agent, the slots have nowhere to go, so the leader
removes them, as `orch drain` does. The shard count stays the same, so the job still computes the same weights.
"""

from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Failure, IncarnationState, replace_if_changed
from orch_core.contracts.device_messages import Rejection
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import MAIN, WorkerId
from orch_runtime.protocol.leader.commands import with_slots
from orch_runtime.protocol.leader.failure_detector import STALL_S, Observed
from orch_runtime.protocol.leader.slot_assignment import can_make_room, main_lacks_device
from orch_runtime.protocol.worker import fingerprints

MAIN_PATIENCE_S = 600.0  # after training, for a host to join and for the members to write the final checkpoint


def respond(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Apply the leader's rules about devices, and return the new cluster state.

    This records failed devices, and rejects joiners whose software versions or hardware differ from the members'. In a
    job with one agent, it also removes the slots for which no working device is left.
    """
    cluster_state = _reject(_record(cluster_state, observed, now, wall), observed, wall)
    rooms = [h.status.room for h in observed.agents.values() if h.status.offer is None and h.status.room is not None]
    slots = len(cluster_state.wanted_slots) - bool(cluster_state.handover.stand_in)  # a stand-in displaces no worker
    if not rooms or cluster_state.is_ending or rooms[0] >= slots:
        return cluster_state
    return _shrink(cluster_state, cluster_state.wanted + rooms[0] - slots, wall)


def may_join(worker: WorkerId, cluster_state: ClusterState, observed: Observed) -> bool:
    """Return whether a worker's software versions and kind of hardware allow it to join the view.

    They must match the members', or the worker would compute different results. No comparison is possible if the worker
    has not reported them or no member is alive. It may then join, unless the leader has rejected it earlier.
    """
    status = observed.status(worker)
    if status is None or not status.fingerprint or not cluster_state.living_members:
        return all(rejection.worker != worker for rejection in cluster_state.rejected)
    return _fingerprint(cluster_state, observed) == status.fingerprint


def wait_for_main(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Make the job wait if the main worker (slot w0) has no device on which to run the code after training.

    Returns the new cluster state. The job fails if no device becomes available within MAIN_PATIENCE_S seconds.

    Call this once all members have finished training, and after the leader has assigned the slots to agents.
    """
    if cluster_state.is_ending or not main_lacks_device(cluster_state, observed, now):
        return cluster_state
    if can_make_room(cluster_state, observed, now):
        return cluster_state
    problem = f"training is complete, but no host has a device on which the main worker, {MAIN}, can finish the script"
    if now < max(observed.workers[member].phase_since for member in cluster_state.living_members) + MAIN_PATIENCE_S:
        text = f"{problem}: the job fails unless one joins within {MAIN_PATIENCE_S / 60:.0f} minutes"
        return cluster_state.with_waiting_event(wall, "device", text)
    how = " with --resume" if cluster_state.named_checkpoints else ""
    message = f"{problem}: check the devices with orch doctor, and start the job again{how}"
    worker = cluster_state.out_of_service[-1].worker if cluster_state.out_of_service else WorkerId(MAIN)
    return replace(cluster_state, failure=Failure(worker, "device", message, at=wall))


def _fingerprint(cluster_state: ClusterState, observed: Observed) -> str:
    """Return the description of the members' software versions and hardware, which a joiner has to match.

    It comes from the oldest member that has reported one, and is empty if none has.
    """
    statuses = observed.statuses(cluster_state.living_members)
    return next((status.fingerprint for status in statuses if status.fingerprint), "")


def _record(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    known = cluster_state.out_of_service
    reported = [device for received in observed.agents.values() for device in received.status.out_of_service]
    is_early = now - observed.leading_since <= STALL_S  # an agent may not have found this leader yet
    of_main = {a.agent for a in cluster_state.assignments if a.place == MAIN}  # `main_lacks_device` needs its entries
    unheard = {device.agent for device in known if is_early or device.agent in of_main} - observed.agents.keys()
    kept = [device for device in known if device in reported or device.agent in unheard]
    new = [device for device in reported if device not in known]
    for device in new:
        host = device.machine or device.host
        cluster_state = cluster_state.with_event(
            wall, EventKind.DEVICE, device.text, device.worker, host=host, cause=device.cause
        )
    return replace_if_changed(cluster_state, out_of_service=(*kept, *new))


def _reject(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    waits = (IncarnationState.STARTING, IncarnationState.READY)
    waiting = [slot.worker for slot in cluster_state.places if slot.state in waits]
    rejected = {rejection.worker: rejection for rejection in cluster_state.rejected if rejection.worker in waiting}
    ours = _fingerprint(cluster_state, observed) if waiting else ""
    for worker in waiting:
        status = observed.status(worker)
        if ours and status is not None and status.fingerprint not in ("", ours) and worker not in rejected:
            theirs = status.fingerprint
            why = f"{worker} has {_lacking(theirs, ours)}, but the job has {_lacking(ours, theirs)}"
            advice = f"; {fingerprints.OPTION}" if fingerprints.differ_in_hardware_only(ours, theirs) else ""
            rejected[worker] = Rejection(worker, why + advice)
            text = f"{why}: it {fingerprints.consequence(ours, theirs)}, so it does not join{advice}"
            cluster_state = cluster_state.with_event(wall, EventKind.REJECTED, text, worker)
    return replace_if_changed(cluster_state, rejected=tuple(rejected.values()))


def _lacking(fingerprint: str, other: str) -> str:
    """Return the items that are in `fingerprint` but not in `other`, as text for an error message.

    Each of the two strings lists the software versions and the hardware of a worker.
    """
    return fingerprints.SEPARATOR.join(fingerprints.lacking(fingerprint, other)) or "no accelerator"


def _shrink(cluster_state: ClusterState, workers: int, wall: float) -> ClusterState:
    """Reduce the job to `workers` workers after devices have failed, or fail the job if that is too few.

    The slot of the main worker (w0) is kept first, and then the slots that have a live worker.
    """
    needed = max(1, cluster_state.job.min_workers)
    last = cluster_state.out_of_service[-1]
    if workers < needed:
        left = f"devices for only {workers} of --min-workers {needed} are left" if workers > 0 else "no device is left"
        message = (
            f"{left} ({last.text}): check the devices with orch doctor. If they work, look for the cause in the "
            "script; to train on the CPU, set CUDA_VISIBLE_DEVICES to an empty string"
        )
        return replace(cluster_state, failure=Failure(last.worker, "device", message, at=wall))
    dead = cluster_state.dead  # the slot of a death in this decision is not marked as gone yet
    filled = {p.id for p in cluster_state.places if p.state is not IncarnationState.GONE and p.worker not in dead}
    wanted_slots = sorted(cluster_state.worker_slots, key=lambda slot: (slot != MAIN, slot not in filled))[:workers]
    text = f"training continues with {workers} of {cluster_state.wanted} workers, because no other device is free"
    return with_slots(cluster_state, wanted_slots).with_event(wall, EventKind.DRAIN, text)
