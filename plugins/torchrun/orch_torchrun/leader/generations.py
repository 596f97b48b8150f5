"""The leader's decision function for an `orch torchrun` job, which begins and ends its generations.

A generation is *running*, then *ending*, then *over*. The leader orders its end when a process fails or hangs, a host
is lost, the number of hosts should change, or the job is stopped. The agents then end their processes and report their
exits. Only now does the leader name the cause, because it can compare all exits; so one failure costs one restart,
however many processes it takes along.

A script that can save (`process.save_votes`) does so before a planned end, and then *parks*. For a stop or a leaving
host the agents wait for that during the grace period. A resize has no deadline, so the generation keeps running, and is
watched as usual, until its ranks have parked.

Invariants:

* **Two generations never train at once.** The next one begins only when every member that still reports has ended its
  processes. A silent member's processes may be alive, but cannot complete a collective once any other member has ended.
  So at least one member must be known to have ended. They can still write files until their own agent kills them.
  A process that SIGKILL has not ended counts as ended, because it will never run the script's code again.
* **A job finishes only if every process of one generation has exited with code 0 by itself.** A script that handles
  SIGTERM may exit with 0 in the middle of its training. Nor may a process that a rank has left running have been
  killed, because it may have been writing a checkpoint.
* **With `--autosave`, a job finishes or stops only if its state is in a save**: see `saves.check_result`.
* **Only a script that can resume is restarted**: see `restart_limit`, and `process.overwrite_guard` for one that
  does not resume after all.
* **No store serves two generations**: see `placement`.
"""

from dataclasses import replace

from orch_core.contracts.cluster_state import Cause, ClusterState, Failure, Finished, Training
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_core.contracts.job import JobStatus
from orch_runtime.api.rules import NextClusterState, Observed, place_dashboard, place_fleet
from orch_torchrun.leader import (
    blame,
    commands,
    first_failure,
    hangs,
    placement,
    progress,
    repeated_steps,
    restart_limit,
    restart_path,
    saves,
    silence,
    warning_signals,
)
from orch_torchrun.leader.draft import Draft, Presence
from orch_torchrun.state import Ending, Interruption, Member

SETTLE_S = 1.0  # after follow-up errors only, the process that has caused them gets this long to exit by itself
ABSENCES = {
    Presence.LEAVING: (Cause.LEAVE, "is leaving"),
    Presence.SILENT: (Cause.SILENCE, "does not answer"),
    Presence.DEAD: (Cause.DEATH, "is lost"),
}


def decide(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> NextClusterState:
    """Compute the next cluster state, if anything must change. `now` is on the leader's clock; `wall` is Unix time."""
    if cluster_state.status.final:
        return NextClusterState(None)
    draft = Draft(cluster_state, observed, now, wall)
    _take_requests(draft)
    blame.review(draft)
    if draft.state.generation is not None and not draft.generation.is_over:
        _watch(draft)
    if not draft.cluster.status.final and (draft.state.generation is None or draft.generation.is_over):
        _continue(draft)
    if draft.state.generation is not None:
        draft.change_cluster(places=progress.slots(draft))
    new = draft.result()
    cluster = cluster_state.job.cluster
    if cluster is not None and cluster.backend:
        new = place_dashboard(place_fleet(new, observed, now, wall), observed, now, wall)
    return NextClusterState(None if new == cluster_state else replace(new, revision=cluster_state.revision + 1))


def _take_requests(draft: Draft) -> None:
    """Record an agent's request to stop the job, and a failure that only an agent can report."""
    statuses = [  # not those of an earlier job's agents, which fail when they find this job at their endpoint
        heard.status
        for agent, heard in draft.observed.agents.items()
        if agent in draft.reports or not heard.status.mode_report
    ]
    if how := next((status.stop for status in statuses if status.stop), ""):
        draft.cluster = commands.stop(draft.cluster, how, draft.wall)
    for status in statuses:
        if status.failure is None or draft.cluster.failure is not None:
            continue
        if not blame.is_agent_excused(draft, status.agent, status.failure):
            draft.change_cluster(failure=status.failure)


def _watch(draft: Draft) -> None:
    """Follow a generation that is running or ending."""
    warning_signals.record(draft)
    members = draft.generation.members
    draft.change_generation(completed=tuple(one.agent for one in members if _has_completed(draft, one)))
    reports = [report for report in map(draft.report_of, members) if report is not None and report.cut_short]
    if reports and not draft.generation.cut_short:
        draft.change_generation(cut_short=reports[0].cut_short)
    is_complete = len(draft.generation.completed) == len(members)
    saves.record(draft)
    if draft.generation.ending is None and not is_complete:
        draft.change_generation(ending=_reason_to_end(draft))
    saves.watch_end(draft)
    is_over = is_complete or (draft.generation.ending is not None and _is_over(draft))
    repeated_steps.count(draft, is_over=is_over)
    if not is_over:
        return
    draft.change_generation(is_over=True)
    saves.record(draft)  # its first step may have been unknown until now
    saves.count_unsaved(draft)
    if not is_complete:
        saves.report_unsaved(draft)
    if is_complete and draft.generation.cut_short:
        message = f"the script has ended, but its output may be incomplete, because {draft.generation.cut_short}"
        draft.change_cluster(failure=Failure(WorkerId("agent"), "exit", message, at=draft.wall))
    elif is_complete:
        if saves.check_result(draft):
            warning_signals.report_end(draft)
            _end_job(draft, JobStatus.FINISHED)
    elif not draft.cluster.is_ending:
        _account_for_end(draft)


def _has_completed(draft: Draft, member: Member) -> bool:
    if (report := draft.reports.get(member.agent)) is not None and report.boot != member.boot:
        return False  # a new command on that host must not end successfully without having run its script
    if member.agent in draft.generation.completed:
        return True
    if (report := draft.report_of(member)) is None:
        return False
    status = draft.observed.agents[member.agent].status
    exits = [rank.exit for rank in report.ranks if rank.exit is not None]
    is_signaled = bool(status.stop) or status.leaving  # Slurm may have signaled the ranks before their agent
    return not is_signaled and sum(one.code == 0 and not one.was_asked for one in exits) == member.processes


def _absent(draft: Draft) -> list[Member]:
    """Return the members that are lost or leaving, and whose processes are still needed."""
    return [member for member in draft.generation.needed if draft.presence(member) is not Presence.PRESENT]


def _ending_without(draft: Draft, member: Member) -> Ending:
    cause, phrase = ABSENCES[draft.presence(member)]
    return Ending(cause, f"host {member.name} {phrase}", draft.wall, is_absence=True, absent_rank=member.first_rank)


def _reason_to_end(draft: Draft) -> Ending | None:
    if draft.cluster.is_ending:
        return Ending(Cause.LEAVE, "the job ends", draft.wall)
    if _waits_for_all(draft):
        return None
    silence.record(draft)
    for member in _absent(draft):
        if draft.presence(member) is not Presence.SILENT or silence.is_lost(draft, member):
            return _ending_without(draft, member)
    if draft.generation.saves.is_parked:
        return placement.resize(draft) or Ending(Cause.LEAVE, "the ranks wait for a planned restart", draft.wall)
    ranks = draft.ranks()
    if (first := first_failure.find(draft.generation, ranks)) is not None:
        return Ending(Cause.DEATH, first.failure.message, draft.wall, SETTLE_S if first.is_follow_up else 0.0)
    if any(rank.exit is not None and rank.exit.was_asked for rank in ranks):
        return Ending(Cause.UNREACHABLE, "a host has ended its processes while it had no leader", draft.wall)
    if (hang := hangs.watch(draft)) is not None:
        return Ending(Cause.SILENCE, hang.message, draft.wall, hang=hang, is_local_hang=hangs.is_local(draft))
    if not restart_limit.may_restart(draft):
        placement.report_spares(draft)
        return None
    resize = placement.resize(draft)
    draft.change_generation(awaits_resize=resize is not None and draft.generation.saves.can_save)
    return None if draft.generation.awaits_resize else resize


def _waits_for_all(draft: Draft) -> bool:
    """Return whether all members are silent. They may all be training, so nothing can replace them, or ends them."""
    generation = draft.generation
    status = draft.cluster.status
    waits = not generation.completed and all(draft.presence(one) is Presence.SILENT for one in generation.members)
    draft.change_cluster(status=JobStatus.WAITING if waits else JobStatus.RUNNING)
    if waits and status is not JobStatus.WAITING:
        hint = f"if they are gone for good, run orch evict {generation.worker(0)} --dead"
        draft.tell(
            EventKind.WAITING,
            f"none of the script's hosts answers, and they may still be training: {hint}",
            cause="last-holder",
        )
    return waits


def _is_over(draft: Draft) -> bool:
    """Return whether an ending generation can no longer train, and all exits that can be known have been reported."""
    generation = draft.generation
    has_ended = False
    for member in generation.members:
        report = draft.report_of(member)
        presence = draft.presence(member)
        is_idle = report is not None and not report.is_busy
        if is_idle or presence is Presence.DEAD or member.agent in generation.completed:
            has_ended = True
        elif not draft.is_silent(member.agent):
            return False
    if not has_ended and not draft.cluster.is_ending:
        _waits_for_all(draft)
    return has_ended or (draft.cluster.is_ending and not saves.may_be_saving(draft))


def _account_for_end(draft: Draft) -> None:
    """Name the cause of a generation that is over, and fail the job if no restart is allowed after it."""
    generation = draft.generation
    ranks = draft.ranks()
    ending = generation.ending
    assert ending is not None
    first = first_failure.find(generation, ranks) if ending.cause is Cause.DEATH and not ending.is_absence else None
    if first is not None and (member := _absent_cause(draft, first)) is not None:
        first = None
        ending = replace(_ending_without(draft, member), at=ending.at)
    if first is not None:
        ending = replace(ending, reason=first.failure.message)
        worker = first.failure.worker
        stacks = first.failure.traceback
        draft.tell(
            EventKind.DIED,
            ending.reason,
            worker,
            host=generation.member_of(worker).name,
            cause=first.cause,
            stacks=stacks,
        )
    elif ending.hang is not None:
        first = first_failure.FirstFailure(ending.hang, "hang", cause="stuck", is_local=ending.is_local_hang)
    elif ending.is_absence:
        worker = generation.worker(ending.absent_rank)
        kind = EventKind.DIED if ending.cause.is_failure else EventKind.DRAIN
        absent = generation.member_of(worker)
        workers = tuple(map(generation.worker, absent.ranks))
        draft.tell(kind, ending.reason, host=absent.name, cause=ending.cause.value, workers=workers)
        if ending.cause.is_failure and (
            draft.settings.restart_limit is not None or not restart_limit.may_restart(draft)
        ):
            first = first_failure.FirstFailure(Failure(worker, "host", ending.reason, at=ending.at), "")
    draft.change_generation(ending=ending)
    if why := restart_limit.why_not_resumable(draft, first):
        _end_without_restart(draft, ending, first, why)
        return
    stepped = [rank.last_step_at for rank in ranks if rank.last_step_at is not None]
    if stepped or draft.state.interruption is None:
        draft.change(interruption=Interruption(ending.cause, max(stepped, default=ending.at), ending.at))
    steps = max((rank.steps for rank in ranks), default=0)
    restart_path.note_failure(draft, steps)
    is_last = first is not None and restart_limit.is_last(draft, first, steps)
    if not blame.is_excused(draft, first, is_last=is_last) and first is not None:
        restart_limit.charge(draft, first, steps)


def _end_without_restart(draft: Draft, ending: Ending, first: first_failure.FirstFailure | None, why: str) -> None:
    """Fail a job whose script cannot resume. A host that was asked to leave, as at a time limit, interrupts it."""
    message = f"{ending.reason}; {why}"
    if ending.cause.is_failure:
        failure = Failure(draft.generation.worker(0), "host", "", at=ending.at) if first is None else first.failure
        draft.change_cluster(failure=replace(failure, message=message))
    else:
        draft.change_cluster(stop="interrupted")
        draft.tell(EventKind.STOP, f"the job ends, because {message}")


def _absent_cause(draft: Draft, first: first_failure.FirstFailure) -> Member | None:
    """Return the lost or leaving member whose absence explains a failure, or None."""
    for member in _absent(draft):
        is_killed_there = not first.failure.traceback and first.failure.worker in map(
            draft.generation.worker, member.ranks
        )
        if first.is_follow_up or is_killed_there:
            return member
    return None


def _continue(draft: Draft) -> None:
    """End the job, or begin its next generation, while none is running."""
    if not draft.cluster.is_ending:
        placement.begin_if_possible(draft)
    if draft.cluster.stop:
        saves.check_result(draft)
    if (failure := draft.cluster.failure) is not None:
        saves.warn_of_failed_save(draft)
        warning_signals.report_end(draft)
        draft.change_cluster(status=JobStatus.FAILED)
        draft.tell(EventKind.FAILED, failure.message, failure.worker)
    elif draft.cluster.stop:
        _end_job(draft, JobStatus(draft.cluster.stop))


def _end_job(draft: Draft, status: JobStatus) -> None:
    steps = GlobalStep(draft.cluster.reached)
    training = Training(0, 0, 0, regular=False)
    inexact = "orch torchrun does not control the training"
    is_early = status is not JobStatus.FINISHED
    finished = Finished(steps, "", "", {}, training, bit_exact=False, inexact=inexact, stopped=is_early)
    draft.change_cluster(status=status, finished=finished, failure=None)
    draft.tell(EventKind.FINISHED, f"the script ended after {steps} steps")
    draft.tell(EventKind.ENDED, f"the job is {status}")
