"""The rule for how long a worker may wait for the main worker's script before training."""

from orch_core.contracts.cluster_state import ClusterState, IncarnationState
from orch_core.contracts.ids import MAIN

AWAITS_MAIN = "paused: waits for the main worker"  # the activity of the members meanwhile


def main_prepares(cluster_state: ClusterState) -> bool:
    """Return whether the main worker's script has yet to reach its training loop.

    An empty slot is waited for only while all workers start, before the first view or in a rollback. The main worker
    may then be between two attempts at its set-up. Later the job trains without it.
    """
    slot = cluster_state.slots_by_id.get(MAIN)
    if cluster_state.is_ending or MAIN not in cluster_state.wanted_slot_set:
        return False
    if slot is None or slot.state is IncarnationState.GONE:
        return cluster_state.view is None or cluster_state.is_rolling_back
    return slot.state is IncarnationState.STARTING
