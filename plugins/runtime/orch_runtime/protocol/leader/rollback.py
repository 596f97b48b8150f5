"""A *rollback*, which restarts all workers at once from a given checkpoint. It does not count against restart limits.

A single Raft commit declares every worker dead. The job then recovers as if all members had really died (`views`), so a
new leader never has to complete a half-done rollback.

The workers that are started between two rollbacks form a *generation*. Workers of the old generation may still be
alive, and some may be unreachable or unknown to the leader. Four rules keep their training state from the new workers:

1. A worker exits when it sees a cluster state of a generation other than the one in which it was started (`Member`).
2. The leader admits only workers of the current generation (`admission`), and records only checkpoints that they
   report.
3. A new worker does not copy state from a member that the rollback has removed (`ClusterState.state_sources`).
4. No worker reads a checkpoint of the steps that the rollback has undone (`ancestry.after_failure`).
"""

from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Ending, IncarnationState
from orch_core.contracts.ids import GlobalStep
from orch_core.contracts.rollback import DivergenceDiagnosis, Rollback
from orch_runtime.protocol.checkpoint.names import step_and_view

ROLLBACKS_KEPT = 16  # by then the checkpoints that the oldest has abandoned are deleted, or newer ones come first


def roll_back(
    cluster_state: ClusterState,
    checkpoint: str,
    reason: str,
    wall: float,
    damage: DivergenceDiagnosis | None = None,
    missed_at: GlobalStep | None = None,
) -> ClusterState:
    """Return the cluster state in which all workers are replaced by new ones that continue from `checkpoint`.

    If `checkpoint` is "", they begin at the first step. The job must have a view, and must not have finished training.
    `reason` is the explanation that the user sees when the next view starts. `wall` is Unix time. The caller must add
    the rollback to the job's event history. `damage` and `missed_at` are fields of :class:`Rollback`.
    """
    view = cluster_state.view
    step = step_and_view(checkpoint)[0]
    assert view is not None
    assert cluster_state.finished is None
    rollback = Rollback(cluster_state.generation + 1, checkpoint, step, view.number, reason, damage, missed_at)
    present = [slot.worker for slot in cluster_state.places if slot.state is not IncarnationState.GONE]
    gone = tuple(
        slot
        if slot.state is IncarnationState.GONE
        else replace(slot, state=IncarnationState.GONE, why=reason, ended=Ending.EVICTED)
        for slot in cluster_state.places
    )
    older = [name for name in cluster_state.named_checkpoints if step_and_view(name)[0] < step]
    return replace(
        cluster_state,
        rollbacks=(*cluster_state.rollbacks, rollback)[-ROLLBACKS_KEPT:],
        places=gone,
        dead=tuple(dict.fromkeys((*cluster_state.dead, *view.workers, *present))),
        checkpoints=(*older, checkpoint) if checkpoint else (),
        end_at=None,  # the script decides again when to stop
        # The checkpoint holds an old request number. A new request makes the members continue above the used ones.
        save=max(cluster_state.save, cluster_state.saved, cluster_state.unsaved) + 1,
        save_at=wall,
        save_in=view.number,
    )
