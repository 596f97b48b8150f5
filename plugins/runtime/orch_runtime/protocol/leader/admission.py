"""The rules for which workers may join the next view.

The leader can take its time to admit a worker, because the members keep training meanwhile. So a worker is admitted
only if it is ready, has reported recently, and has successfully tested its links to and from members of the new view.
Otherwise that view might fail at once.

If a slot's workers were repeatedly removed because of broken links, its next worker must first have working links for
some time. That time doubles with each removal, so that an unreliable link does not cause constant view changes.

A worker that has not caught up receives the training state of the step with which its first view begins. In a job with
tables, that may be the barrier after an update, from which no new script can continue. So the members first pause
before their next batch (`View.awaits_joiner`), and the worker is admitted once all of them have. If the script's
epochs are irregular, they can pause only at the next epoch, and workers that have caught up join meanwhile.
"""

from collections.abc import Iterable

from orch_core.contracts.cluster_state import ClusterState, IncarnationState, ViewMember
from orch_core.contracts.ids import SlotId, WorkerId, slot_and_incarnation, workers_in
from orch_runtime.messages.status import Phase, WorkerStatus
from orch_runtime.protocol.leader import main_worker
from orch_runtime.protocol.leader.device_faults import may_join
from orch_runtime.protocol.leader.failure_detector import Observed, is_regular, is_stale, leaves, steady_since
from orch_runtime.protocol.worker.probe_targets import ProbeTargets

FLAPS_FORGOTTEN_S = 300.0
FIRST_HOLD_S = 0.5  # after a slot's second removal; doubles with each further one
LONGEST_HOLD_S = 30.0


def ready(cluster_state: ClusterState, observed: Observed) -> list[ViewMember]:
    """Return the live workers that are ready to be admitted to a view, in slot order.

    While the members train, a joiner is ready only once it has caught up with them, so that they need not wait for the
    training state to be copied. It need not catch up if all members have finished, paused or run out of memory.

    Some scripts cannot start in the middle of an epoch. While the members train with such a script, a worker that has
    no training state yet is not ready.
    """
    if cluster_state.ended or cluster_state.finished is not None:
        return []
    view = cluster_state.view
    present = view.worker_set if view else frozenset()
    living = [observed.status(worker) for worker in cluster_state.living_members]
    members_train = _is_any_training(living)
    waiting = (Phase.READY,) if members_train else (Phase.READY, Phase.FOLLOWING, Phase.DONE)
    # in a job with tables, the members will pause where a worker can begin
    regular = is_regular(filter(None, living)) or bool(cluster_state.handover.copies)
    admissible = []
    for slot in cluster_state.places:
        if slot.worker in present or (status := observed.status(slot.worker)) is None:
            continue
        waits = status.phase in waiting and not leaves(slot.worker, cluster_state, observed)
        is_alive = slot.worker not in cluster_state.dead_set and slot.state is not IncarnationState.GONE
        is_alive = is_alive and status.generation == cluster_state.generation
        can_begin = status.applied is not None or regular or not members_train
        if cluster_state.checkpoints and not living:
            can_begin = status.applied is not None or status.starts_anew  # otherwise it must read a checkpoint first
        if waits and is_alive and can_begin and may_join(slot.worker, cluster_state, observed):
            admissible.append(ViewMember(slot.worker, status.address))
    return admissible


def joiners(
    cluster_state: ClusterState, observed: Observed, stay: list[ViewMember], room: int, now: float, wall: float
) -> list[ViewMember]:
    """Choose up to `room` ready workers to add to the next view, which keeps the members in `stay`.

    A worker is chosen only if its links to those members have been stable, so that the view does not break at once.
    """
    admitted: list[ViewMember] = []
    if cluster_state.hold is not None and _can_train(stay, cluster_state, observed):
        return admitted  # a joiner might not stop where the members are held for an update
    if not room or not (candidates := ready(cluster_state, observed)):
        return admitted
    targets = ProbeTargets(cluster_state)
    members = {member.worker for member in stay}
    for candidate in candidates:
        if len(admitted) >= room:
            break
        if is_stale(candidate.worker, observed, now):
            continue
        if not _in_reach(candidate.worker, members.intersection(targets.of(candidate)), observed):
            continue
        until = steady_since(candidate.worker, observed) + hold_s(
            slot_and_incarnation(candidate.worker)[0], cluster_state, wall
        )
        # compare with the time of its status, because `reached` is soon out of date
        if observed.workers[candidate.worker].at >= until:
            admitted.append(candidate)
            members.add(candidate.worker)
    return admitted


def need_pause(
    cluster_state: ClusterState, observed: Observed, stay: list[ViewMember], new: list[ViewMember]
) -> list[ViewMember]:
    """Return those of the joiners in `new` that cannot be admitted until the members in `stay` have paused."""
    if not (new and cluster_state.handover.copies and _is_any_training(observed.status(m.worker) for m in stay)):
        return []
    return [member for member in new if observed.workers[member.worker].status.applied is None]


def _is_any_training(statuses: Iterable[WorkerStatus | None]) -> bool:
    return any(s is None or not (s.paused or s.phase is Phase.DONE or s.fallback) for s in statuses)


def _can_train(members: list[ViewMember], cluster_state: ClusterState, observed: Observed) -> bool:
    are_enough = workers_in(m.worker for m in members) >= max(1, cluster_state.job.min_workers)
    return are_enough and not main_worker.is_paused(cluster_state, observed)


def _in_reach(joiner: WorkerId, others: set[WorkerId], observed: Observed) -> bool:
    """Return whether `joiner` has reported a successful two-way connection test with every worker in `others`."""
    status = observed.status(joiner)
    return status is not None and not others.difference(status.reached)


def hold_s(slot: SlotId, cluster_state: ClusterState, wall: float) -> float:
    """Return for how many seconds a worker's links must have worked before it may join a view.

    The time grows if workers in its slot were repeatedly removed because of network problems.
    """
    times = recent_removals(slot, cluster_state, wall)
    return 0.0 if times < 2 else min(FIRST_HOLD_S * 2.0 ** (times - 2), LONGEST_HOLD_S)


def recent_removals(slot: SlotId, cluster_state: ClusterState, wall: float) -> int:
    """Count the recent views that removed this slot's worker because it was silent or unreachable."""
    since = wall - cluster_state.started_at - FLAPS_FORGOTTEN_S
    return sum(after.at_s >= since and slot in removed for after, removed in cluster_state.connectivity_removals)
