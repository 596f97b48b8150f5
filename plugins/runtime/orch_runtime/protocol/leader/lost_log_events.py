"""Events about coordinators that have lost their log, and may not vote until it is restored or they are replaced."""

from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState
from orch_runtime.protocol.leader.failure_detector import Observed

SETTLED_S = 2.0  # by then all live coordinators have responded to a new leader


def watch(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Record the coordinators that have lost or regained their vote, each with an event."""
    for replica in sorted(observed.refused.difference(cluster_state.refused)):
        text = (
            f"coordinator {replica} has started without its log, so it has no vote: restore its folder, or, if that is "
            f"lost for good, run `orch evict {replica} --dead`"
        )
        cluster_state = replace(cluster_state, refused=(*cluster_state.refused, replica)).told(wall, "refused", text)
    if now - observed.leading_since < SETTLED_S:
        return cluster_state
    for replica in cluster_state.refused:
        if replica not in observed.refused | observed.unheard:
            left = tuple(other for other in cluster_state.refused if other != replica)
            cluster_state = replace(cluster_state, refused=left).told(
                wall, "healed", f"coordinator {replica} has a vote again"
            )
    return cluster_state
