"""The requeue or cancellation of the user's own Slurm job, after the training in it has ended.

The Slurm job is requeued if training has stopped in order to continue in a new allocation. It is cancelled if it has
lost the node that ran its batch script, because normally the end of that script releases the nodes. In all other cases
it is left alone. Either request ends the processes on all nodes, so normally one agent makes it, as its last act.
"""

from collections.abc import Callable

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import OrchError
from orch_core.contracts.ids import AgentId
from orch_core.contracts.job import JobSpec, JobStatus
from orch_core.contracts.summary import Summary
from orch_runtime.local import slurm_allocation
from orch_runtime.local.slurm_allocation import SlurmJob
from orch_runtime.mode_traits import traits_of


def is_responsible(agent: AgentId | None, state: ClusterState | None) -> bool:
    """Return whether `agent` must requeue or cancel the Slurm job. `agent` is None in a job with only one agent.

    This is the task of the agent that manages the job's hosts. The leader needs a few seconds to replace a lost
    manager, and no longer does so once the job has ended. If the final `state` has no manager, or says that the
    manager's coordinator does not answer, the agent of the first coordinator that does answer takes the task too.
    """
    if agent is None:
        return True
    if state is None:
        return False
    if agent == state.manager:
        return True
    silent = {end for partition in state.partitions for end in partition.ends}
    lost = [replica.agent for replica in state.coordinators if replica.id in silent]
    answering = [replica.agent for replica in state.coordinators if replica.id not in silent]
    return state.status.final and state.manager in (None, *lost) and answering[:1] == [agent]


def requeue_or_cancel(spec: JobSpec, summary: Summary, announce: Callable[[str], None], *, wants_requeue: bool) -> None:
    """Requeue or cancel the Slurm job in which the ended job `spec` has run, if either is needed. This call blocks.

    `wants_requeue` is true if a warning signal has asked the job to stop for a requeue.
    """
    if (slurm_job := slurm_allocation.of_job(spec)) is None:
        return
    try:
        if wants_requeue and summary.status is JobStatus.INTERRUPTED:
            why_not = _why_not_requeue(spec, summary, slurm_job)
            announce(f"Slurm job {slurm_job.name} {why_not or 'is requeued, and will resume by itself'}")
            if not why_not:
                slurm_job.requeue()
                return
        if spec.cluster is not None:
            slurm_job.cancel_without_script()
    except OrchError as error:
        announce(f"{error}; check the Slurm job with squeue, and submit it again if it has to continue")


def _why_not_requeue(spec: JobSpec, summary: Summary, slurm_job: SlurmJob) -> str:
    """Check whether a job that has stopped for its time limit should really be put back into Slurm's queue.

    Return "" if so. Otherwise return the reason, for example that the job was cancelled or has saved no new step.
    """
    if slurm_job.is_ending():
        return (
            "is already ending: it was cancelled or requeued, or has reached its time limit; check with squeue whether "
            "it will run again"
        )
    if traits_of(spec.mode).script_saves:  # orch may see neither its steps nor its checkpoints
        return ""
    if not summary.final_checkpoint or summary.steps <= summary.resumed_at:
        return "is not requeued, because it has saved no new step: the next run would repeat this one"
    return ""
