"""The leader's rules for a *set-up failure*: a new worker fails before it reaches its training loop.

Such a failure normally does not end a job in which other workers are training. The leader records the error and
requests a checkpoint. The agent starts another worker in the slot, after a delay that grows with each failure.
`replacement_limit` decides what happens if the failures repeat.

A death by a signal does not point to an error in the script, so it counts against `max_restarts` as usual. Once that
limit is reached, each further death of a worker that has not joined yet is treated as a set-up failure.
"""

from collections.abc import Iterator
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Failure, IncarnationState, SetupFailure, replace_if_changed
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import SlotId, WorkerId, slot_and_incarnation
from orch_runtime.messages.status import ProcessState
from orch_runtime.protocol.leader import checkpoint_schedule
from orch_runtime.protocol.leader.failure_detector import Observed
from orch_runtime.protocol.worker.member import EVICTED

DELAYS_S = (0.5, 2.0, 10.0, 60.0, 300.0)  # before the next attempt; the last one repeats
TRACEBACK_KEPT = 2000  # characters, because every commit carries them


def of_slot(cluster_state: ClusterState, slot: SlotId) -> SetupFailure | None:
    """Return the newest record of a worker in `slot` that has failed before its training loop, or None."""
    return next((record for record in cluster_state.setup_failures if _slot(record) == slot), None)


def is_recorded(cluster_state: ClusterState, worker: WorkerId) -> bool:
    """Return whether the cluster state already records that `worker` has failed before its training loop.

    Only the newest such failure of a slot is checked. So the result is also True if a later worker in the same slot has
    failed in that way.
    """
    slot, incarnation = slot_and_incarnation(worker)
    known = of_slot(cluster_state, slot)
    return known is not None and slot_and_incarnation(known.failure.worker)[1] >= incarnation


def is_tolerable(cluster_state: ClusterState, failure: Failure) -> bool:
    """Return whether `failure` is an error during a new worker's start that need not end the job.

    The worker must have failed before its training loop, and other workers must hold the training state.
    """
    if failure.step is not None or failure.kind not in ("script", "configuration", "exit"):
        return False
    slot = cluster_state.slot_of.get(failure.worker)
    if slot is not None and slot.state in (IncarnationState.MEMBER, IncarnationState.LEAVING):
        return False
    if failure.worker in cluster_state.formed_members or cluster_state.is_trying_update:
        return False
    has_trained = cluster_state.first_step_at is not None or bool(cluster_state.resumed_at)
    holders = {*cluster_state.living_members, *cluster_state.ended}.intersection(cluster_state.formed_members)
    is_replacement = slot_and_incarnation(failure.worker)[1] > 1
    return (has_trained or is_replacement) and bool(holders)


def take_in(cluster_state: ClusterState, failures: list[Failure], observed: Observed, wall: float) -> ClusterState:
    """Record the new workers that have failed before reaching their training loops, so that they are started again.

    Call this before the failed workers are marked as dead in the cluster state.
    """
    if cluster_state.failure is not None:
        return cluster_state
    for failure in (*failures, *_exits(cluster_state, observed, wall)):
        if is_tolerable(cluster_state, failure) and not is_recorded(cluster_state, failure.worker):
            cluster_state = _record(cluster_state, failure, wall)
    if not cluster_state.setup_failures:
        return cluster_state
    members = dict(map(slot_and_incarnation, cluster_state.living_members))
    kept = tuple(
        replace(record, count=0) if _slot(record) in members else record for record in cluster_state.setup_failures
    )
    return replace_if_changed(cluster_state, setup_failures=kept)


def delay_s(cluster_state: ClusterState, slot: SlotId) -> float:
    """Return how many seconds an agent waits before it replaces a worker that failed before its training loop.

    The delay grows with each such failure in the slot. If no member is alive, there is no delay, because training
    cannot continue until a worker has started.
    """
    known = of_slot(cluster_state, slot)
    if known is None or not known.count or not cluster_state.living_members:
        return 0.0
    return DELAYS_S[min(known.count, len(DELAYS_S)) - 1]


def _exits(cluster_state: ClusterState, observed: Observed, wall: float) -> Iterator[Failure]:
    """Yield a failure for each new worker whose script has exited before training, for example with ``sys.exit``.

    Exceptions and deaths by a signal are handled elsewhere.
    """
    for report, _ in observed.reports():
        code = report.exit_code
        if report.state is not ProcessState.EXITED or code is None or code < 0 or code == EVICTED or report.death:
            continue
        status = observed.status(report.worker)
        is_in_setup = status is None or (status.main_duties is None and not status.leaving)
        is_new = report.generation == cluster_state.generation and _is_starting(cluster_state, report.worker)
        if is_new and is_in_setup and not (cluster_state.is_ending or cluster_state.must_leave(report.worker)):
            yield Failure(report.worker, "exit", f"the script ended with exit code {code} before its training", at=wall)


def _is_starting(cluster_state: ClusterState, worker: WorkerId) -> bool:
    """Return whether a worker is still starting up: it has never been ready to join, and has not been replaced.

    The cluster state may not list such a worker yet.
    """
    slot, incarnation = slot_and_incarnation(worker)
    known = cluster_state.slots_by_id.get(slot)
    if known is None or slot_and_incarnation(known.worker)[1] < incarnation:
        return True
    return known.worker == worker and known.state is IncarnationState.STARTING


def _record(cluster_state: ClusterState, failure: Failure, wall: float) -> ClusterState:
    before = of_slot(cluster_state, slot_and_incarnation(failure.worker)[0])
    short = replace(failure, traceback=failure.traceback[-TRACEBACK_KEPT:])
    record = SetupFailure(short, 1 if before is None else before.count + 1)
    records = (*(other for other in cluster_state.setup_failures if other is not before), record)
    text = f"{failure.worker} failed in its set-up, and will be started again: {failure.message}"
    new = replace(cluster_state, setup_failures=records).with_event(wall, EventKind.SETUP_FAILED, text, failure.worker)
    return checkpoint_schedule.order_now(new, wall) if record.count == 1 and new.job.checkpoint else new


def _slot(record: SetupFailure) -> SlotId:
    return slot_and_incarnation(record.failure.worker)[0]
