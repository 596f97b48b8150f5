"""The leader's record of the values that a job decides once, such as its output folder. The first proposal wins."""

import json

from orch_core.contracts.cluster_state import ClusterState, Failure, replace_if_changed
from orch_core.contracts.ids import WorkerId
from orch_runtime.protocol.leader.failure_detector import Observed

WARNING = "warning: "  # begins the name of a decision whose remaining text is a warning about the job's result
RUN_WARNING = f"@{WARNING}"  # the same, for a warning that a resumed job does not inherit
FLAW = "flaw: "  # like WARNING, for a difference in the results that makes the job fail at its end
DOUBT = "doubt: "  # like WARNING, for something that a failure or a resume may have changed
REQUEUE = "@requeue"  # the signal at which the script's framework would requeue its Slurm job; not inherited


def take_in(cluster_state: ClusterState, observed: Observed) -> ClusterState:
    """Record values that all workers must share, such as the output folder. The first proposal for each name wins."""
    decided = dict(cluster_state.decisions)
    proposers = (received.status for received in observed.workers.values() if received.status.proposals)
    for status in sorted(proposers, key=lambda status: status.applied is None):  # after a lost log, members know best
        for name, value in status.proposals:
            decided.setdefault(name, value)
    return replace_if_changed(cluster_state, decisions=tuple(decided.items()))


def warnings_in(cluster_state: ClusterState) -> tuple[str, ...]:
    """Return all warnings about the job's result.

    The leader's warnings come before the workers'. Within each group, the oldest comes first.
    """
    of_workers = (name.partition(WARNING)[2] for name, _ in cluster_state.decisions if is_warning(name))
    return (*cluster_state.warnings, *of_workers)


def final_failure(cluster_state: ClusterState) -> Failure | None:
    """Return the error with which the job fails once it has saved its state, or None if nothing is wrong so far."""
    flaws = [(name.removeprefix(FLAW), worker) for name, worker in cluster_state.decisions if name.startswith(FLAW)]
    if cluster_state.deferred_failure is not None or not flaws:
        return cluster_state.deferred_failure
    message = f"{'; '.join(text for text, _ in flaws)}. The weights are not affected, and are in the last checkpoint"
    return Failure(WorkerId(json.loads(flaws[0][1])), "exit", message, exit_code=1)


def doubt_in(cluster_state: ClusterState) -> str:
    """Return a reason why the script's files or values may differ from those of an undisturbed job, or ""."""
    reasons = (name.partition(": ")[2] for name, _ in cluster_state.decisions if name.startswith((FLAW, DOUBT)))
    return next(reasons, "")


def is_warning(name: str) -> bool:
    """Return whether `name` is the key of a warning in `ClusterState.decisions`.

    That mapping also holds other values that are set once per job, such as the output folder.
    """
    return name.startswith((WARNING, RUN_WARNING))


def requeue_signal(cluster_state: ClusterState) -> str:
    """Return the name of the signal at which the script asks for its Slurm job to be requeued, or ""."""
    return str(json.loads(dict(cluster_state.decisions).get(REQUEUE, '""')))
