"""The leader's count of *failed joins*: new workers that reach their training loop, but cannot train with the others.

Such a worker is replaced. Either it exits by itself, for example because it is at another position in the data, or the
leader removes it because its script has taken another path. One replacement usually helps. But if the script is the
cause, every new worker fails in the same way, so the failures of each slot are counted. `replacement_limit` acts on
that count.

The count must reflect only the slot's own new workers. It therefore returns to 0 in three cases:

* A worker of the slot has trained as a member for PROOF_STEPS steps.
* A member in another slot has left the view for another reason, such as a kill or a network partition. That can force
  healthy workers to exit, so a storm of kills would otherwise look like a faulty script.
* The members have finished training, and the slot is the main worker's. A new worker then only has to receive the final
  state, which may work although it could not train.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, FailedJoin, replace_if_changed
from orch_core.contracts.ids import MAIN, SlotId, WorkerId, slot_and_incarnation, worker_order
from orch_runtime.protocol.leader.failure_detector import Observed, reached

PROOF_STEPS = 10
REASON_KEPT = 300  # characters, because every commit carries them


def of_slot(cluster_state: ClusterState, slot: SlotId) -> FailedJoin | None:
    """Return the newest record of a worker in `slot` that could not train with the others, or None."""
    return next((known for known in cluster_state.failed_joins if slot_of(known) == slot), None)


def slot_of(failed_join: FailedJoin) -> SlotId:
    return slot_and_incarnation(failed_join.worker)[0]


def take_in(cluster_state: ClusterState, observed: Observed) -> ClusterState:
    """Count the workers that have exited because they could not train with the others."""
    cluster_state = _reset_proven_slots(cluster_state, observed)
    if cluster_state.is_trying_update:
        return cluster_state  # `code_updates` has its own time limit, and then returns to the old code
    reasons = {
        report.worker: report.join_problem
        for report, _ in observed.reports()
        if report.join_problem and report.generation == cluster_state.generation
    }
    return record(cluster_state, reasons) if reasons else cluster_state


def record(cluster_state: ClusterState, reasons: Mapping[WorkerId, str]) -> ClusterState:
    """Count each worker in `reasons` as a failed join of its slot, unless it or a later one has been counted."""
    by_slot = _by_slot(cluster_state)
    for worker in sorted(reasons, key=worker_order):
        if _is_recorded(by_slot, worker):
            continue
        slot = slot_and_incarnation(worker)[0]
        before = by_slot.get(slot, FailedJoin(worker, "", count=0))
        by_slot[slot] = replace(before, worker=worker, reason=reasons[worker][:REASON_KEPT], count=before.count + 1)
    return replace_if_changed(cluster_state, failed_joins=tuple(by_slot.values()))


def reset_after_other_losses(before: ClusterState, after: ClusterState) -> ClusterState:
    """Reset the counts if the view of `after` has lost a member of `before` for another reason than a failed join.

    The lost member's own slot keeps its count. That member may be a failed join whose exit is not reported yet.
    """
    if not after.failed_joins or before.view is None or after.view is None or after.view is before.view:
        return after
    by_slot = _by_slot(after)
    lost = before.view.worker_set - after.view.worker_set
    disturbing = {slot_and_incarnation(worker)[0] for worker in lost if not _is_recorded(by_slot, worker)}
    return _reset(after, lambda slot: len(disturbing) > (slot in disturbing))


def renew_main_slot(cluster_state: ClusterState) -> ClusterState:
    """Give the main worker's slot new attempts, but only once. Call this when the members have finished training."""
    renewed = tuple(
        replace(known, count=0, is_after_training=True)
        if slot_of(known) == MAIN and not known.is_after_training
        else known
        for known in cluster_state.failed_joins
    )
    return replace_if_changed(cluster_state, failed_joins=renewed)


def _by_slot(cluster_state: ClusterState) -> dict[SlotId, FailedJoin]:
    return {slot_of(known): known for known in cluster_state.failed_joins}


def _is_recorded(by_slot: Mapping[SlotId, FailedJoin], worker: WorkerId) -> bool:
    slot, incarnation = slot_and_incarnation(worker)
    return slot in by_slot and slot_and_incarnation(by_slot[slot].worker)[1] >= incarnation


def _reset_proven_slots(cluster_state: ClusterState, observed: Observed) -> ClusterState:
    """Reset the count of each slot whose worker has trained in the current view for PROOF_STEPS steps."""
    view = cluster_state.view
    if view is None or not any(known.count for known in cluster_state.failed_joins):
        return cluster_state
    if reached(cluster_state, observed).global_step < view.at_step + PROOF_STEPS:
        return cluster_state
    proven = {slot_and_incarnation(worker)[0] for worker in cluster_state.living_members}
    return _reset(cluster_state, proven.__contains__)


def _reset(cluster_state: ClusterState, applies_to: Callable[[SlotId], bool]) -> ClusterState:
    """Set the chosen slots' counts to 0. The records stay, because agents keep reporting the exits for a while."""
    records = tuple(
        replace(known, count=0) if applies_to(slot_of(known)) else known for known in cluster_state.failed_joins
    )
    return replace_if_changed(cluster_state, failed_joins=records)
