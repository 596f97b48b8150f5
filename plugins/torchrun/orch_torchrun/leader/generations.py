"""The leader's decision function for an `orch torchrun` job, which begins and ends its generations.

A generation is *running*, then *ending*, then *over*. The leader orders its end when a process fails or hangs, a host
is lost, the number of hosts should change, or the job is stopped. The agents then end their processes and report their
exits. Only now does the leader name the cause, because it can compare all exits; so one failure costs one restart,
however many processes it takes along.

Invariants:

* **Two generations never train at once.** The next one begins only when every member that still reports has ended its
  processes. A silent member's processes may be alive, but cannot complete a collective once any other member has ended.
  So at least one member must be known to have ended.
* **A job finishes only if every process of one generation has exited with code 0 by itself.** A script that handles
  SIGTERM may exit with 0 in the middle of its training.
* **No store serves two generations**: see `placement`.
"""

from dataclasses import replace

from orch_core.contracts.cluster_state import Cause, ClusterState, Failure, Finished, Training
from orch_core.contracts.ids import GlobalStep
from orch_core.contracts.job import JobStatus
from orch_core.protocol.leader import dashboard_placement, fleet_manager
from orch_core.protocol.leader.decision import NextClusterState
from orch_core.protocol.leader.failure_detector import Observed
from orch_torchrun.leader import commands, first_failure, hangs, placement, progress, repeated_steps, restart_limit
from orch_torchrun.leader.draft import Draft, Presence
from orch_torchrun.state import Ending, Interruption, Member

SETTLE_S = 1.0  # after follow-up errors only, the process that has caused them gets this long to exit by itself
ABSENCES = {
    Presence.LEAVING: (Cause.LEAVE, "is leaving"),
    Presence.SILENT: (Cause.SILENCE, "does not answer"),
    Presence.DEAD: (Cause.DEATH, "is lost"),
}


def decide(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> NextClusterState:
    """Compute the next cluster state, if anything has to change. `now` is on the judge's clock; `wall` is Unix time."""
    if cluster_state.status.final:
        return NextClusterState(None)
    draft = Draft(cluster_state, observed, now, wall)
    _take_requests(draft)
    if draft.state.generation is not None and not draft.generation.is_over:
        _watch(draft)
    if not draft.cluster.status.final and (draft.state.generation is None or draft.generation.is_over):
        _continue(draft)
    if draft.state.generation is not None:
        draft.change_cluster(places=progress.slots(draft))
    new, cluster = draft.result(), cluster_state.job.cluster
    if cluster is not None and cluster.backend:
        new = dashboard_placement.choose(fleet_manager.choose(new, observed, now, wall), observed, now, wall)
    return NextClusterState(None if new == cluster_state else replace(new, revision=cluster_state.revision + 1))


def _take_requests(draft: Draft) -> None:
    """Record an agent's request to stop the job, and a failure that only an agent can report."""
    statuses = [heard.status for heard in draft.observed.agents.values()]
    if how := next((status.stop for status in statuses if status.stop), ""):
        draft.cluster = commands.stop(draft.cluster, how, draft.wall)
    if draft.cluster.failure is None:
        draft.change_cluster(failure=next((status.failure for status in statuses if status.failure), None))


def _watch(draft: Draft) -> None:
    """Follow a generation that is running or ending."""
    members = draft.generation.members
    draft.change_generation(completed=tuple(one.agent for one in members if _has_completed(draft, one)))
    is_complete = len(draft.generation.completed) == len(members)
    if draft.generation.ending is None and not is_complete:
        draft.change_generation(ending=_reason_to_end(draft))
    is_over = is_complete or (draft.generation.ending is not None and _is_over(draft))
    repeated_steps.count(draft, is_over=is_over)
    if not is_over:
        return
    draft.change_generation(is_over=True)
    if is_complete:
        _end_job(draft, JobStatus.FINISHED)
    elif not draft.cluster.is_ending:
        _account_for_end(draft)


def _has_completed(draft: Draft, member: Member) -> bool:
    report = draft.report_of(member)
    exits = [] if report is None else [rank.exit for rank in report.ranks if rank.exit is not None]
    successes = sum(one.code == 0 and not one.was_asked for one in exits)
    return successes == member.processes or member.agent in draft.generation.completed


def _absence(draft: Draft) -> Ending | None:
    """Return the end that a lost or leaving member causes, if there is one whose processes are still needed."""
    for member in draft.generation.members:
        if member.agent not in draft.generation.completed and (absent := ABSENCES.get(draft.presence(member))):
            return Ending(absent[0], f"host {member.name} {absent[1]}", draft.wall)
    return None


def _reason_to_end(draft: Draft) -> Ending | None:
    if draft.cluster.is_ending:
        return Ending(Cause.LEAVE, "the job ends", draft.wall)
    if (absence := _absence(draft)) is not None:
        return absence
    if (first := first_failure.find(draft.generation, draft.ranks())) is not None:
        return Ending(Cause.DEATH, first.failure.message, draft.wall, SETTLE_S if first.is_follow_up else 0.0)
    if (hang := hangs.watch(draft)) is not None:
        return Ending(Cause.SILENCE, hang.message, draft.wall, hang=hang)
    return placement.resize(draft)


def _is_over(draft: Draft) -> bool:
    """Return whether an ending generation can no longer train, and all exits that can be known have been reported."""
    generation, has_ended = draft.generation, False
    for member in generation.members:
        report, presence = draft.report_of(member), draft.presence(member)
        is_idle = report is not None and not report.is_busy
        if is_idle or presence is Presence.DEAD or member.agent in generation.completed:
            has_ended = True
        elif presence is not Presence.SILENT:
            return False
    if not has_ended and not draft.cluster.is_ending and draft.cluster.status is not JobStatus.WAITING:
        draft.change_cluster(status=JobStatus.WAITING)
        hint = f"if they are gone for good, run orch evict {generation.worker(0)} --dead"
        draft.tell("waiting", f"none of the script's hosts answers, and they may still be training: {hint}")
    return has_ended or draft.cluster.is_ending


def _account_for_end(draft: Draft) -> None:
    """Name the cause of a generation that is over, and fail the job if no restart is allowed after it."""
    generation, ranks = draft.generation, draft.ranks()
    ending = generation.ending
    assert ending is not None
    first = None
    if ending.hang is not None:
        first = first_failure.FirstFailure(ending.hang, ending.hang.message)
    elif (absence := _absence(draft)) is not None:
        ending = replace(absence, at=ending.at)
        draft.tell("died" if ending.cause.is_failure else "drain", ending.reason)
        if ending.cause.is_failure and draft.settings.restart_limit is not None:
            first = first_failure.FirstFailure(Failure(generation.worker(0), "host", ending.reason, at=ending.at), "")
    elif ending.cause.is_failure and (first := first_failure.find(generation, ranks)) is not None:
        ending = replace(ending, reason=first.failure.message)
        draft.tell("died", ending.reason, first.failure.worker, stacks=first.failure.traceback)
    draft.change_generation(ending=ending)
    stepped = [rank.last_step_at for rank in ranks if rank.last_step_at is not None]
    if stepped or draft.state.interruption is None:
        draft.change(interruption=Interruption(ending.cause, max(stepped, default=ending.at), ending.at))
    if first is not None:
        restart_limit.charge(draft, first, max((rank.steps for rank in ranks), default=0))


def _continue(draft: Draft) -> None:
    """End the job, or begin its next generation, while none is running."""
    if not draft.cluster.is_ending:
        placement.begin_if_possible(draft)
    if draft.cluster.failure is not None:
        draft.change_cluster(status=JobStatus.FAILED)
        draft.tell("failed", draft.cluster.failure.message, draft.cluster.failure.worker)
    elif draft.cluster.stop:
        _end_job(draft, JobStatus(draft.cluster.stop))


def _end_job(draft: Draft, status: JobStatus) -> None:
    steps, training = GlobalStep(draft.cluster.reached), Training(0, 0, 0, regular=False)
    inexact, is_early = "orch torchrun does not control the training", status is not JobStatus.FINISHED
    finished = Finished(steps, "", "", {}, training, bit_exact=False, inexact=inexact, stopped=is_early)
    draft.change_cluster(status=status, finished=finished, failure=None)
    draft.tell("finished", f"the script ended after {steps} steps")
    draft.tell("ended", f"the job is {status}")
