"""The leader's rules for `orch update`, which moves a running job to other code or arguments.

An update passes through these stages. Each change of stage is one Raft commit.

1. *saving*: The members write a checkpoint and pause at its step.
2. *trying*: The leader puts the new code into `ClusterState.job`, and restarts all workers from that checkpoint
   (`rollback.roll_back`). The new members compute one step and pause. This test is called the *trial*.
3. *done*: All members have completed that step, and training continues.

Either of the first two stages can end in *failed*. During the trial, anything that would normally fail the job or
restart a worker fails the update instead. All workers then restart from the checkpoint with the old code. That is the
safe choice even if the hardware was the cause.

No view mixes old and new code, whichever processes die. A single commit changes the code and orders the restart, and
workers from before a restart never share a view with workers from after it.

The two pauses (`worker.update_holds`) make the code change at an exact step. The old code applies no step after the
checkpoint. Until the update is done, the new code applies only one step and writes no checkpoint.

If a member is lost in the stage *saving*, the leader requests a new checkpoint, for which the others train one more
step. No worker joins in that stage, unless the members cannot continue without it.
"""

from collections.abc import Mapping
from dataclasses import replace

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.code_update import CodeUpdate, UpdateStage
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import MAIN, slot_and_incarnation
from orch_core.contracts.job import CodeVersion, JobSpec, JobStatus
from orch_runtime.messages.status import ProcessState, WorkerStatus
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol.exit_codes import how_it_ended
from orch_runtime.protocol.leader import checkpoint_schedule, differences
from orch_runtime.protocol.leader.admission import ready
from orch_runtime.protocol.leader.failure_detector import Observed, is_regular
from orch_runtime.protocol.leader.rollback import roll_back
from orch_runtime.protocol.leader.slot_assignment import has_agent, main_lacks_device, unhosted
from orch_runtime.protocol.worker.member import EVICTED

TRACEBACK_LIMIT = 8192  # characters; every later commit carries them
CANCELLED = "it was cancelled"


def command(cluster_state: ClusterState, args: Mapping[str, str], wall: float) -> ClusterState:
    """Begin or cancel a change of the job's code (`orch update`), and return the new cluster state.

    Returns `cluster_state` itself if the command has already taken effect.

    `args["id"]` identifies the update. If `args` has the key "cancel", that update is cancelled. Otherwise `args` holds
    JSON strings: the new version in "code", a time limit in "timeout_s", and optionally new script arguments in "args".
    Raises ConfigurationError if the job cannot be updated now.
    """
    update = cluster_state.update
    job = cluster_state.job
    if update is not None and update.id == args.get("id"):
        cancels = "cancel" in args and update.stage.is_open and not cluster_state.status.final
        return _fail(cluster_state, CANCELLED, wall) if cancels else cluster_state
    if "cancel" in args:
        return cluster_state
    if why := _refusal(cluster_state):
        raise ConfigurationError(why)
    assert job.code is not None
    try:
        code = codec.decode(CodeVersion, args["code"])
        timeout_s = float(args["timeout_s"])
        script_args = codec.decode(tuple[str, ...], args["args"]) if "args" in args else job.args
        update = CodeUpdate(args["id"], code, script_args, job.code, job.args, timeout_s)
    except (KeyError, ValueError, MalformedMessage) as error:
        raise ConfigurationError(f"the request for an update is malformed: {error}") from error
    requested = checkpoint_schedule.order_hold(replace(cluster_state, update=update), wall)
    return requested.with_event(
        wall, EventKind.UPDATE, f"the job is updated to code {_short(code)} after the next checkpoint"
    )


def why_never(job: JobSpec) -> str:
    """Return why `orch update` can never change the code of a job with these settings, or "" if it can."""
    if traits_of(job.mode).script_saves:
        return f"under orch {job.mode} only the script can write a checkpoint: stop the job, and start it again"
    if job.code is None:
        return "this job has not stored its code, so it cannot be updated: stop it, and start it again with --resume"
    return "" if job.checkpoint else "an update needs a checkpoint, and this job runs with --checkpoint off"


def _refusal(cluster_state: ClusterState) -> str:
    """Return why `orch update` cannot change the job's code right now, or "" if it can."""
    if why := why_never(cluster_state.job):
        return why
    if cluster_state.is_ending or cluster_state.end_at is not None:
        return "the job is ending, so it is too late to update it: --resume runs the present code"
    if cluster_state.hold is not None:
        return "another update is under way: wait until `orch status` shows its outcome"
    if cluster_state.is_rolling_back or cluster_state.forgotten is not None:
        return "the job is recovering or restarting from a checkpoint: try again when it trains"
    if cluster_state.status is not JobStatus.RUNNING or cluster_state.first_step_at is None:
        return "the job is not training, so it cannot write the checkpoint for an update: try again when it trains"
    return ""


def advance(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Move a running code update to its next stage, if the workers' statuses or its time limit require that."""
    update = cluster_state.update
    if update is None or cluster_state.forgotten is not None:
        return cluster_state
    cluster_state = _after_rollback(cluster_state)
    if not update.stage.is_open:
        return cluster_state
    if cluster_state.stop:
        return _fail(cluster_state, "the job was asked to stop", wall)
    if cluster_state.finished is not None:
        return _fail(cluster_state, "training has ended", wall)
    if cluster_state.failure is not None:
        return contain_failure(cluster_state, wall)
    if update.stage is UpdateStage.SAVING:
        return _save(cluster_state, update, observed, wall)
    return _try(cluster_state, update, observed, now, wall)


def due_at(cluster_state: ClusterState) -> float | None:
    """Return the Unix time at which the running code update times out, or None if it has no deadline now."""
    update = cluster_state.update
    if update is None or not update.stage.is_open or update.paused_at is None or cluster_state.forgotten:
        return None
    return update.paused_at + update.timeout_s


def awaits_workers(cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    """Return whether training must wait for more workers to start after `orch update` has changed the code.

    The job waits for as many workers as it had before, provided that they have hosts, because the new code may fail on
    any of them. It also waits for the main worker (slot w0), even if that worker was missing before the update, because
    some parts of the script run only there.
    """
    update = cluster_state.update
    if update is None or not cluster_state.is_trying_update or cluster_state.living_members:
        return False
    hosted = len(cluster_state.wanted_slots) - unhosted(cluster_state, observed, now)
    slots = {slot_and_incarnation(member.worker)[0] for member in ready(cluster_state, observed)}
    lacks_main = MAIN not in slots and _can_main_start(cluster_state, observed, now)
    return lacks_main or len(slots) < min(update.workers, hosted)


def _can_main_start(cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    is_hosted = has_agent(MAIN, cluster_state, observed, now) and not main_lacks_device(cluster_state, observed, now)
    return is_hosted and MAIN in cluster_state.wanted_slot_set


def contain_failure(cluster_state: ClusterState, wall: float) -> ClusterState:
    """Abort a running `orch update` if the job has a failure.

    If the workers already run the new code, the failure is cleared and the job continues with its old code. If they
    still run the old code, the job fails as usual.
    """
    failure = cluster_state.failure
    if failure is None or cluster_state.hold is None:
        return cluster_state
    if not cluster_state.is_trying_update:
        return _fail(cluster_state, "the job has failed", wall)
    survived = replace(cluster_state, failure=None, status=JobStatus.WAITING)
    return _fail(survived, f"{failure.worker} failed: {failure.message}", wall, failure.traceback)


def _save(cluster_state: ClusterState, update: CodeUpdate, observed: Observed, wall: float) -> ClusterState:
    if cluster_state.end_at is not None:
        return _fail(cluster_state, "the script has ended training", wall)
    if checkpoint_schedule.has_member_left(cluster_state):
        return checkpoint_schedule.order_hold(replace(cluster_state, update=replace(update, paused_at=None)), wall)
    if cluster_state.unsaved >= cluster_state.save:
        reasons = (received.status.unsaved for received in observed.workers.values())
        why = next(
            (f": {unsaved[1]}" for unsaved in reasons if unsaved is not None and unsaved[0] >= cluster_state.save), ""
        )
        return _fail(cluster_state, f"the checkpoint could not be written{why}", wall)
    held = _held(cluster_state, observed)
    is_written = cluster_state.saved >= cluster_state.save and not any(status.is_saving for status in held)
    if is_written and _are_all(held, cluster_state):
        digests = {status.worker: status.held_digest for status in held}
        if differences.differ_at_end(digests, observed):  # the new workers would all agree on a damaged state
            return differences.respond_at_end(cluster_state, digests, held[0].global_step, observed, wall)
        return _switch(cluster_state, update, wall)
    is_timed = bool(held) or not _awaits_epoch(cluster_state, observed)
    if is_timed != (update.paused_at is not None):
        return replace(cluster_state, update=replace(update, paused_at=wall if is_timed else None))
    if _is_overdue(cluster_state, wall):
        return _fail(cluster_state, f"the checkpoint was not complete within --timeout {update.timeout_s:g}", wall)
    return cluster_state


def _awaits_epoch(cluster_state: ClusterState, observed: Observed) -> bool:
    """Return whether the job is training, but has to reach the start of an epoch before it can switch to new code.

    Some scripts can resume only there. That may take any time, so the update's timeout does not run meanwhile.
    """
    return cluster_state.status is JobStatus.RUNNING and not is_regular(observed.statuses(cluster_state.living_members))


def _switch(cluster_state: ClusterState, update: CodeUpdate, wall: float) -> ClusterState:
    """Restart all workers with the new code, from the checkpoint at which they have paused."""
    checkpoint = cluster_state.checkpoints[-1]
    workers = len(cluster_state.living_members)
    new = roll_back(cluster_state, checkpoint, "the code is updated", wall)
    step = new.rollbacks[-1].step
    update = replace(update, stage=UpdateStage.TRYING, paused_at=wall, checkpoint=checkpoint, step=step)
    update = replace(update, code=replace(update.code, since=step), generation=new.generation, workers=workers)
    new = replace(new, job=replace(new.job, code=update.code, args=update.args), update=update)
    text = f"all workers restart with code {_short(update.code)} from the checkpoint of step {step}"
    return new.with_event(wall, EventKind.UPDATE_TRIAL, text, step=step)


def _try(cluster_state: ClusterState, update: CodeUpdate, observed: Observed, now: float, wall: float) -> ClusterState:
    if cluster_state.generation != update.generation:
        return _fail(cluster_state, "the states of the new workers differed", wall)
    if why := _why_trial_fails(cluster_state, observed, now):
        return _fail(cluster_state, why, wall)
    if _are_all(_held(cluster_state, observed), cluster_state):
        done = replace(cluster_state, update=replace(update, stage=UpdateStage.DONE))
        text = f"the job runs code {_short(update.code)} from step {update.step} on"
        return done.with_event(wall, EventKind.UPDATED, text, step=update.step)
    if _is_overdue(cluster_state, wall):
        return _fail(cluster_state, f"the new code completed no step within --timeout {update.timeout_s:g}", wall)
    return cluster_state


def _why_trial_fails(cluster_state: ClusterState, observed: Observed, now: float) -> str:
    """Return why the new code of `orch update` cannot complete its first step, or "" if it still may.

    The caller handles the errors that workers report themselves.
    """
    generation = cluster_state.generation
    for report, _ in observed.reports():
        if report.generation == generation and report.state is ProcessState.EXITED and report.exit_code != EVICTED:
            return f"{report.worker} {how_it_ended(report.exit_code, guess=True)} before it had completed a step"
    statuses = observed.of_generation(generation)
    if any(status.done is not None for status in statuses):
        return "the new code has no step left to train"
    if cluster_state.living_members or awaits_workers(cluster_state, observed, now):
        return ""
    is_unread = bool(statuses) and all(status.starts_anew or status.read_older for status in statuses)
    return "no new worker can read the checkpoint" if is_unread else ""


def _fail(cluster_state: ClusterState, why: str, wall: float, traceback: str = "") -> ClusterState:
    """Mark the running code update as failed, and return to the old code if the new code has been started."""
    update = cluster_state.update
    assert update is not None
    if update.stage is UpdateStage.TRYING:
        job = replace(cluster_state.job, code=update.old_code, args=update.old_args)
        if cluster_state.finished is None:
            checkpoint = cluster_state.rollbacks[-1].checkpoint  # the update's, unless states have differed since
            cluster_state = roll_back(cluster_state, checkpoint, "the old code continues", wall)
        cluster_state = replace(cluster_state, job=job)
    failed = replace(update, stage=UpdateStage.FAILED, error=why, traceback=traceback[-TRACEBACK_LIMIT:])
    text = f"the update has failed, and the job keeps its old code: {why}"
    return replace(cluster_state, update=failed).with_event(wall, EventKind.UPDATE_FAILED, text, step=update.step)


def _after_rollback(cluster_state: ClusterState) -> ClusterState:
    """Update `job.code.since`, the step from which the current code is used, after a return to an older checkpoint.

    For example, `orch update` changes the code at step 100, and the job later returns to the checkpoint of step 80. The
    new code then computes all steps from 80 on, so `since` becomes 80.
    """
    code = cluster_state.job.code
    if code is None or not cluster_state.rollbacks or (step := cluster_state.rollbacks[-1].step) >= code.since:
        return cluster_state
    return replace(cluster_state, job=replace(cluster_state.job, code=replace(code, since=step)))


def _held(cluster_state: ClusterState, observed: Observed) -> list[WorkerStatus]:
    """Return the statuses of the live members that have paused where the running `orch update` requires it.

    Members with the old code pause at a checkpoint. Members with the new code pause after their first step.
    """
    hold = cluster_state.hold
    return [status for status in observed.statuses(cluster_state.living_members) if status.held == hold]


def _are_all(held: list[WorkerStatus], cluster_state: ClusterState) -> bool:
    return 0 < len(held) == len(cluster_state.living_members)


def _is_overdue(cluster_state: ClusterState, wall: float) -> bool:
    return (due := due_at(cluster_state)) is not None and wall >= due


def _short(code: CodeVersion) -> str:
    return code.digest[:12]
