"""The leader's rules for when to request a checkpoint. `orch_runtime.worker.checkpoint.writer` writes them.

The leader requests (*orders*) a checkpoint by increasing a number in the cluster state. The members then agree on one
step at which each writes its part of the checkpoint (:mod:`orch_runtime.protocol.checkpoint.part_writers`).

When the checkpoint is complete in the store, a worker reports its name, and the leader adds that to
`ClusterState.checkpoints`. Only then does the leader treat the request as fulfilled and announce the checkpoint. A
complete checkpoint is usable even if its writers die before they report it, because new workers also look in the store
(`ancestry.after_failure`).

Normally the leader waits for one checkpoint to complete before it requests the next. So slow storage results in fewer
checkpoints. These cases are special:

* If a member leaves before the checkpoint is complete, its part may be missing. The leader requests a new checkpoint at
  once, which also tells the other members to abandon the old one.
* If a member fails to write its part, the leader's next request comes at the regular time. The members themselves
  schedule a replacement after at most a minute.
* If the user asks for a checkpoint, the leader requests it without waiting for the previous one.
* If the checkpoint interval is given in steps, the members schedule all checkpoints themselves, also those that
  replace a lost one.
"""

from dataclasses import replace
from itertools import pairwise

from orch_core.contracts.cluster_state import ClusterState, IncarnationState
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import ViewNumber, WorkerId
from orch_core.contracts.job import UNHEARD
from orch_runtime.protocol.leader.failure_detector import Observed

NAMES_KEPT = 8
HURRY_S = 0.5  # the interval between requests while all members are about to exit
HOLD_GAP = 1_000_000  # see `order_hold`
QUIET_S = 3600.0  # the same failure is reported once in this time


def take_in(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Record the checkpoints that workers have completed, and add events for failed writes and warnings."""
    if cluster_state.failure is not None and cluster_state.failure.states_equal is False:
        return cluster_state  # the statuses still name the checkpoints that are in doubt now
    generation = cluster_state.generation
    statuses = [received.status for received in observed.workers.values() if received.status.generation == generation]
    for name, number in sorted((s.saved for s in statuses if s.saved is not None), key=lambda saved: saved[1]):
        if name not in cluster_state.checkpoints and number >= cluster_state.saved:
            names = (*(known for known in cluster_state.checkpoints if known != UNHEARD), name)[-NAMES_KEPT:]
            cluster_state = replace(cluster_state, checkpoints=names, saved=number)
            cluster_state = cluster_state.with_event(
                wall, EventKind.CHECKPOINT, f"checkpoint {name} is complete", checkpoint=name
            )
        elif name in cluster_state.checkpoints[-1:] and number > cluster_state.saved:  # the same step was saved again
            cluster_state = replace(cluster_state, saved=number)
    warned: set[str] = set()
    for status in statuses:
        if status.unsaved is not None and cluster_state.saved < status.unsaved[0] > cluster_state.unsaved:
            cluster_state = _record_failure(cluster_state, wall, status.worker, *status.unsaved)
        for text in status.warnings:
            if text not in warned:
                warned.add(text)
                cluster_state = _warn_once(cluster_state, wall, text, kind=EventKind.CHECKPOINT_WARNING)
    if (
        cluster_state.job.checkpoint
        and cluster_state.formed
        and not cluster_state.checkpoints
        and not cluster_state.living_members
    ):
        # the last member may have saved the state before it exited
        cluster_state = replace(cluster_state, checkpoints=(UNHEARD,))
    return cluster_state


def order(cluster_state: ClusterState, wall: float) -> tuple[ClusterState, float | None]:
    """Request a checkpoint if one is due. Return the cluster state and the Unix time at which to check again."""
    view = cluster_state.view
    job = cluster_state.job
    if cluster_state.hold is not None:
        return cluster_state, None  # a new request would release the members
    if job.checkpoint_every_steps:
        return cluster_state, None  # members schedule these checkpoints themselves
    if not job.checkpoint or view is None or cluster_state.formed != view.number or cluster_state.first_step_at is None:
        return cluster_state, None
    all_are_leaving = _all_leave(cluster_state)
    due = max(cluster_state.save_at, cluster_state.first_step_at) + (
        HURRY_S if all_are_leaving else job.checkpoint_every_s
    )
    is_pending = cluster_state.save > max(cluster_state.saved, cluster_state.unsaved)
    may_be_lost = is_pending and has_member_left(cluster_state)
    if may_be_lost or (wall >= due and not is_pending):
        return _with_new_request(cluster_state, wall), wall + job.checkpoint_every_s
    if wall < due:
        return cluster_state, due
    if all_are_leaving:
        return cluster_state, None
    # a constant text, so that repeats are suppressed
    late = f"a checkpoint takes longer than the {job.checkpoint_every_s:g} s between two of them"
    return _warn_once(cluster_state, wall, f"{late}: the next one waits for it", "late"), None


def has_failed_last(cluster_state: ClusterState) -> bool:
    """Return whether the newest checkpoint that the members have tried to write has failed."""
    return cluster_state.unsaved > cluster_state.saved


def order_now(cluster_state: ClusterState, wall: float) -> ClusterState:
    """Request a checkpoint at the user's command. Raises ConfigurationError if checkpoints are off."""
    if not cluster_state.job.checkpoint:
        raise ConfigurationError("this job writes no checkpoints: it runs with --checkpoint off")
    if cluster_state.hold is not None and not cluster_state.is_trying_update:
        return cluster_state  # an update has requested one
    return replace(_with_new_request(cluster_state, wall), revision=cluster_state.revision + 1)


def order_hold(cluster_state: ClusterState, wall: float) -> ClusterState:
    """Request the checkpoint at which the members pause, so that `orch update` can restart them with new code.

    Checkpoint requests are numbered, and members increase the number themselves when they schedule a checkpoint. This
    request skips HOLD_GAP numbers, so that no member reaches its number by counting. The members can therefore agree on
    this checkpoint only after all of them have learned of the update.
    """
    requested = _with_new_request(cluster_state, wall)
    return replace(requested, save=requested.save + HOLD_GAP)


def _with_new_request(cluster_state: ClusterState, wall: float) -> ClusterState:
    number = ViewNumber(0) if cluster_state.view is None else cluster_state.view.number
    return replace(cluster_state, save=max(cluster_state.save, cluster_state.saved) + 1, save_at=wall, save_in=number)


def _all_leave(cluster_state: ClusterState) -> bool:
    """Return whether there are several live members and all of them want to leave the job.

    This happens when none can be released, because each has optimizer state that the others lack. They may be killed
    soon, so the leader then requests one checkpoint after another.
    """
    leaving = {slot.worker for slot in cluster_state.places if slot.state is IncarnationState.LEAVING}
    return len(cluster_state.living_members) > 1 and leaving.issuperset(cluster_state.living_members)


def has_member_left(cluster_state: ClusterState) -> bool:
    """Return whether a member has left the view since the leader last requested a checkpoint.

    That checkpoint may then never be completed, because the member may not have written its part.
    """
    changes = pairwise(cluster_state.views_from(cluster_state.save_in))
    return any(not {*before.workers} <= {*after.workers} for before, after in changes)


def _record_failure(cluster_state: ClusterState, wall: float, worker: WorkerId, number: int, why: str) -> ClusterState:
    """Record that a checkpoint could not be written, and add an event.

    Repeated events are suppressed, but the first failure after a successful checkpoint is always reported.
    """
    failed = replace(cluster_state, unsaved=number)
    text = f"{worker} could not write its part of a checkpoint: {why}"
    if cluster_state.saved > cluster_state.unsaved:
        return failed.with_event(wall, EventKind.CHECKPOINT_FAILED, text, worker, cause="unwritten")
    return _warn_once(failed, wall, text, "unwritten", worker)


def _warn_once(
    cluster_state: ClusterState,
    wall: float,
    text: str,
    cause: str | None = None,
    worker: WorkerId | None = None,
    kind: EventKind = EventKind.CHECKPOINT_FAILED,
) -> ClusterState:
    """Add a warning about checkpoints to the job's events, unless it was already added in the last QUIET_S seconds."""
    known = {event.text for event in cluster_state.events if event.kind == kind and event.at > wall - QUIET_S}
    return cluster_state if text in known else cluster_state.with_event(wall, kind, text, worker, cause=cause)
