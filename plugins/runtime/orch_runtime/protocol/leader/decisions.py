"""The leader's record of the values that a job decides once, such as its output folder. The first proposal wins."""

import json

from orch_core.contracts.cluster_state import ClusterState, replace_if_changed
from orch_runtime.protocol.leader.failure_detector import Observed

WARNING = "warning: "  # begins the name of a decision whose remaining text is a warning about the job's result
REQUEUE = "@requeue"  # the signal at which the script's framework would requeue its Slurm job; not inherited


def take_in(cluster_state: ClusterState, observed: Observed) -> ClusterState:
    """Add the workers' proposals for names that have no value yet."""
    decided = dict(cluster_state.decisions)
    proposers = (heard.status for heard in observed.workers.values() if heard.status.proposals)
    for status in sorted(proposers, key=lambda status: status.applied is None):  # after a lost log, members know best
        for name, value in status.proposals:
            decided.setdefault(name, value)
    return replace_if_changed(cluster_state, decisions=tuple(decided.items()))


def warnings_in(cluster_state: ClusterState) -> tuple[str, ...]:
    """Return the workers' warnings about the job's result, oldest first."""
    return tuple(name.removeprefix(WARNING) for name, _ in cluster_state.decisions if name.startswith(WARNING))


def requeue_signal(cluster_state: ClusterState) -> str:
    """Return the name of the signal at which the script asks for its Slurm job to be requeued, or ""."""
    return str(json.loads(dict(cluster_state.decisions).get(REQUEUE, '""')))
