"""The leader's response to a new main worker which reports that code of the main worker was skipped.

The previous main worker has died in code that only it runs, such as a save, and the others have trained past the state
that this code needs. So all workers return to a checkpoint from before that code, which then runs in its right place.

Sometimes the job cannot go back. It then finishes its training, so that no work is lost, and fails at its end.
"""

from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import MAIN, WorkerId
from orch_runtime.messages.status import MissedWork
from orch_runtime.protocol.checkpoint.ancestry import before_difference
from orch_runtime.protocol.checkpoint.names import step_and_view
from orch_runtime.protocol.leader.failure_detector import Observed
from orch_runtime.protocol.leader.rollback import roll_back

REPEATS_WORK = "code that only the main worker runs was left incomplete"
REPEATS = 3  # for the same code, because the code itself may be what ends the main worker
YOUNG_S = 300.0  # a job that has trained for less may begin anew, even if it has a later checkpoint or writes none


def respond(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Return to a checkpoint if the main worker reports skipped code, or else let the job fail at its end."""
    slot = cluster_state.slots_by_id.get(MAIN)
    status = None if slot is None else observed.status(slot.worker)
    if status is None or (work := status.missed_work) is None:
        return cluster_state
    is_current = status.generation == cluster_state.generation and status.worker not in cluster_state.dead_set
    has_certain_view = cluster_state.view is not None and cluster_state.forgotten is None
    if not (is_current and has_certain_view) or cluster_state.deferred_failure is not None:
        return cluster_state
    if cluster_state.runs_end:
        return _fail_at_end(cluster_state, status.worker, work, "the job was stopped before it could go back", wall)
    if cluster_state.is_ending:  # a resumed job goes back
        return cluster_state
    checkpoint = before_difference(cluster_state.named_checkpoints, work.latest_checkpoint)
    if why := _obstacle(cluster_state, work, checkpoint, wall):
        return _fail_at_end(cluster_state, status.worker, work, why, wall)
    start = f"checkpoint {checkpoint}" if checkpoint else "the first step"
    text = f"{REPEATS_WORK}, after step {work.step}: new workers repeat the steps from {start} on"
    restarted = roll_back(cluster_state, checkpoint, REPEATS_WORK, wall, missed_at=work.step)
    return restarted.with_event(wall, EventKind.RESTART, text)


def _obstacle(cluster_state: ClusterState, work: MissedWork, checkpoint: str, wall: float) -> str:
    """Return why the job cannot return to `checkpoint`, or "" if it can. Without a name, it would begin anew."""
    job = cluster_state.job
    awaits_first_checkpoint = bool(job.checkpoint) and not cluster_state.named_checkpoints
    is_young = wall - (cluster_state.first_step_at or wall) < YOUNG_S
    has_resumed = bool(cluster_state.resumed_at) or any(step_and_view(name)[0] for name in job.resume)
    was_young = work.trained_s is not None and work.trained_s < YOUNG_S  # when the code was missed
    may_begin_anew = was_young if has_resumed else awaits_first_checkpoint or is_young
    if not (checkpoint or may_begin_anew):
        return "there is no checkpoint from before it"
    if work.obstacle and work.obstacle_step >= step_and_view(checkpoint)[0]:
        return f"orch does not run that code again, because {work.obstacle}"
    earlier = sum(rollback.missed_at == work.step for rollback in cluster_state.rollbacks)
    return f"{earlier} repetitions have not helped" if earlier >= REPEATS else ""


def _fail_at_end(cluster_state: ClusterState, main: WorkerId, work: MissedWork, why: str, wall: float) -> ClusterState:
    message = (
        f"{REPEATS_WORK}, after step {work.step}, and {why}. So what it saves or logs there may be missing from "
        f"its files{f', such as {work.files}' if work.files else ''}, and a resume does not write it. The weights are "
        f"not affected: `orch checkpoint export` has them"
    )
    failed = replace(cluster_state, deferred_failure=Failure(main, "exit", message, exit_code=1, at=wall))
    return failed.with_event(wall, EventKind.INCOMPLETE, f"training continues, but the job will fail: {message}")
