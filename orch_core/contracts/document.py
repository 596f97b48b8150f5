"""Former names of :mod:`orch_core.contracts.cluster_state`, for programs that were written against them."""

from orch_core.contracts.cluster_state import *  # noqa: F403
from orch_core.contracts.cluster_state import ClusterState, IncarnationState, Slot

Document = ClusterState
LifeState = IncarnationState
Place = Slot
