"""The functions through which a leader runs a job. They are orch's own, unless `JobSpec.mode` names a plugin."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.status import Progress
from orch_core.protocol.leader import decision
from orch_core.protocol.leader.failure_detector import Observed
from orch_core.protocol.leader.leader_state import Decide


@dataclass(frozen=True, slots=True)
class Rules:
    """Three pure functions, with the contracts of those in :mod:`orch_core.protocol.leader.decision`."""

    decide: Decide = decision.decide
    command: Callable[[ClusterState, str, Mapping[str, str], float], ClusterState] = decision.command
    progress: Callable[[ClusterState, Observed, float], Progress] = decision.progress
