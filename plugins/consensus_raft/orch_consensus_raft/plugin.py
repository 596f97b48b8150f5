"""The entry point ``orch.consensus:raft``. It imports the implementation lazily, to keep plugin discovery fast."""

from orch_core.contracts.consensus import Consensus, ReplicaSpec
from orch_core.hookspecs import hookimpl


@hookimpl
def orch_make_consensus(spec: ReplicaSpec) -> Consensus:
    """Return a new, unstarted Raft replica for `spec`."""
    from orch_consensus_raft.replica import RaftReplica

    return RaftReplica(spec)
