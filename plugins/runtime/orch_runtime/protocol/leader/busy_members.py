"""The leader's record of the members that have long been busy in a call that holds the GIL.

After training the view no longer changes, so a worker that needs another one gives up on it by itself, after a timeout.
It cannot tell a busy peer from one whose host is frozen, because the kernels of both accept connections. This record
tells it for whom to keep waiting.
"""

from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState
from orch_runtime.protocol.leader.failure_detector import Observed, is_long_busy


def noted(cluster_state: ClusterState, observed: Observed, now: float) -> ClusterState | None:
    """Return the cluster state with an updated list of busy members, or None if nothing has changed."""
    busy = tuple(worker for worker in cluster_state.living_members if is_long_busy(worker, observed, now))
    if busy == cluster_state.busy or cluster_state.status.final:
        return None
    return replace(cluster_state, busy=busy, revision=cluster_state.revision + 1)
