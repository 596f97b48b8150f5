"""The leader's decision function, which computes the next cluster state from the statuses it has received.

:func:`decide` runs when a status reports a change, when a timeout expires, and several times a second in any case. It
applies these rules in order:

1. record what processes report about their hosts (``host_failures``), themselves (``worker_lifecycle.take_in``), their
   devices (``device_faults``) and the start of their scripts (``setup_failures``, ``failed_joins``, ``decisions``);
2. return to a checkpoint if the members' training states differ (``differences``), advance a running `orch update`
   (``code_updates``), retain drained holders of table rows (``handover``), and end the job if there is a failure;
3. if the only coordinator has lost its log, locate all members before anything else (``log_recovery.gather``);
4. end the job if all members have finished training (``_finish``);
5. otherwise adapt the shard count (``recutting``), and keep the current view or replace it (``views.next_view``);
6. mark the view as *formed* once all its members hold the training state (``views.form``);
7. add events for network partitions that begin or heal (``partitions.watch``);
8. handle members that have taken different paths through the script (``_disagreement``) or have called ``run.stop()``
   (``_stop``);
9. find workers that hang in user code or on their device (``hang_detector.find``);
10. request a checkpoint if one is due (``checkpoint_schedule.order``);
11. with several agents, exclude faulty hosts (``host_failures.review``) and assign slots (``slot_assignment.assign``);
12. choose the agent that starts and replaces hosts (``fleet_placement.choose``);
13. choose the agent that runs the dashboard (``dashboard_placement.choose``);
14. stop the job if it has waited too long for a new main worker in slot w0 (``main_worker.limit_wait``);
15. continue without a slot whose new workers keep failing, or else stop the job (``replacement_limit``).

Rules 5 to 10 are skipped if one of rules 2 to 4 applies.

Safety rests on one invariant: *each new view keeps a member of the last formed view.* The only exception is when all of
those members are certainly dead, which counts as a restart of the job. Worker ids are never reused, so the kept member
has been in every view in between. A step is applied only after every member has sent a message for it. So no worker
outside the new view can be further ahead.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace

from orch_core.contracts.cluster_state import (
    ClusterState,
    Ending,
    Failure,
    IncarnationState,
    Recutting,
    Slot,
    replace_if_changed,
)
from orch_core.contracts.cursor import ExchangeKind, Resharding
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import MAIN, SUBMITTER, GlobalStep, Term, WorkerId, workers_in
from orch_core.contracts.job import JobSpec, JobStatus
from orch_runtime.messages.status import Phase, ProcessState, Progress, WorkerProgress, WorkerStatus
from orch_runtime.protocol.leader import (
    bad_hosts,
    blocked_ports,
    changed_command,
    checkpoint_schedule,
    code_updates,
    commands,
    dashboard_placement,
    decisions,
    device_faults,
    differences,
    failed_joins,
    fleet_placement,
    handover,
    hang_detector,
    host_failures,
    log_recovery,
    main_worker,
    missed_work,
    recutting,
    replacement_limit,
    reported_events,
    setup_failures,
)
from orch_runtime.protocol.leader.failure_detector import STALL_S, Heard, Observed, hear, is_busy, silent_at
from orch_runtime.protocol.leader.partitions import evict_hint, silent_members, watch
from orch_runtime.protocol.leader.slot_assignment import (
    LOST_S,
    assign,
    can_make_room,
    has_agent,
    heard_agents,
    main_lacks_device,
    unhosted,
)
from orch_runtime.protocol.leader.views import form, next_view
from orch_runtime.protocol.leader.worker_lifecycle import reported_failures, stop, take_in, updated_slots

__all__ = [
    "Heard",
    "NextClusterState",
    "Observed",
    "command",
    "decide",
    "hear",
    "initial_cluster_state",
    "next_run",
    "progress",
    "took_over",
]


SAVING_S = 12.0  # slightly longer than workers may take to save the state
EXCHANGE_S = 60.0  # a state transfer before a step takes less, unless its sender has left
DIVERGED = (
    "its script reads other data or takes another path than the others'; the data, their order and the script's "
    "decisions must not depend on the process, the time, or variables that a new worker lacks"
)
STARTS_KEPT = 100  # coordinator starts kept in `lineage`; clients know the last one


@dataclass(frozen=True, slots=True)
class NextClusterState:
    """The result of `decide`: a cluster state to commit, if any, and when to decide again without new statuses."""

    cluster_state: ClusterState | None
    look_again_at: float | None = None


def initial_cluster_state(spec: JobSpec, wall: float) -> ClusterState:
    """Return the cluster state of a job that has just started."""
    record = None if spec.recut_after_s is None else Recutting(spec.workers, spec.shards, too_few=spec.too_few_shards)
    # the checkpoint may have another shard count
    resharding = Resharding(1, spec.shards) if spec.resume and (spec.fixed_shards or record) else None
    new = ClusterState(
        job=spec, started_at=wall, wanted=spec.workers, checkpoints=spec.resume, cut=resharding, recutting=record
    )
    return new.with_event(wall, EventKind.ARGUMENTS_CHANGED, spec.other_arguments) if spec.other_arguments else new


def next_run(cluster_state: ClusterState, spec: JobSpec, started_at: float) -> ClusterState | None:
    """Return the initial cluster state for the next run of a job that has ended, or None if there should be none.

    `started_at` is the time at which the leader started. The job must have ended before then, because otherwise this
    leader belongs to the ended run and is about to exit. A job that has finished successfully resumes only if the user
    asks for it. Otherwise a platform that restarts exited processes would rerun it forever.

    Without `--resume`, a command with another script, arguments or seed begins anew. Others do not, because they may
    only be meant to bring back a coordinator that has died before all agents learned of the end.

    The new run reuses no worker ids, because workers of the ended run may still be alive but unreachable.
    """
    if not cluster_state.had_ended(started_at):
        return None
    is_other_command = changed_command.contradictions(cluster_state.job, spec, is_updated=bool(cluster_state.update))
    if not spec.resume and (spec.cluster is not None or not is_other_command):
        return None
    if cluster_state.status is JobStatus.FINISHED and spec.auto_resume:
        return None
    gone = tuple(
        replace(p, state=IncarnationState.GONE, why="its run has ended", ended=Ending.LEFT)
        for p in cluster_state.places
    )
    first = initial_cluster_state(spec, started_at)
    return replace(
        first,
        places=gone,
        assignments=cluster_state.assignments,
        lineage=cluster_state.lineage,
        revision=cluster_state.revision,
    )


def took_over(
    cluster_state: ClusterState, term: Term, wall: float, name: str = "", led_at: float | None = None
) -> ClusterState:
    """Return the first cluster state that a new leader commits, which records its term.

    If the leader is the only coordinator, `name` uniquely identifies this start of its process. `log_recovery` uses it
    to detect a lost Raft log.

    A change of leader adds an event that says for how long the job had no leader. `led_at` is the Unix time at which
    this coordinator last knew of a leader. If it is None, the reported duration is only an upper bound.
    """
    if name:
        before = log_recovery.mark(cluster_state) if cluster_state.revision else ()
        cluster_state = replace(cluster_state, lineage=(*before, (name, 0))[-STARTS_KEPT:])
    if cluster_state.term == 0:
        return replace(cluster_state, term=term, revision=cluster_state.revision + 1)
    changed = replace(cluster_state, term=term, leader_changes=cluster_state.leader_changes + 1)
    took_s = round(max(0.0, wall - max(led_at or 0.0, cluster_state.active_at)), 3)
    text = f"a new leader has taken over in term {term}"
    cause = "restarted" if led_at is None else "election"
    changed = changed.with_event(
        wall, EventKind.LEADER, text, step=cluster_state.reached_step, took_s=took_s, cause=cause
    )
    return _next_revision(cluster_state, changed)


def command(cluster_state: ClusterState, name: str, args: Mapping[str, str], wall: float) -> ClusterState:
    """Apply a user's command and return the new cluster state. Raises ConfigurationError for an invalid command.

    Commands are idempotent, with two exceptions. Each "checkpoint" requests another checkpoint, and each "evict" of a
    coordinator adds another event to the job's history.
    """
    match name:
        case "stop" if cluster_state.stop:
            if args.get("finish") and not cluster_state.runs_end:
                raise ConfigurationError("the job is already stopping: resume it, and then run `orch stop --finish`")
            return cluster_state
        case "stop":
            stopped = stop(cluster_state, args.get("how", "stopped"), wall)
            return _next_revision(cluster_state, replace(stopped, runs_end=args.get("finish") == "yes"))
        case "checkpoint":
            return checkpoint_schedule.order_now(cluster_state, wall)
        case "restore":
            restored = bad_hosts.restore(cluster_state, args.get("host", ""), wall)
            return cluster_state if restored is cluster_state else _next_revision(cluster_state, restored)
        case "update":
            updated = code_updates.command(cluster_state, args, wall)
            return cluster_state if updated is cluster_state else _next_revision(cluster_state, updated)
    changed = commands.carry_out(cluster_state, name, args)
    if changed is None:
        return cluster_state
    new, text = changed
    is_complete = name == "scale" and new.view is not None and new.view.slots >= new.wanted_slot_set
    return _next_revision(
        cluster_state, new.with_event(wall, EventKind(name), text, cause="complete" if is_complete else None)
    )


def decide(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> NextClusterState:
    """Compute the next cluster state, if anything has to change, from the current one and the received statuses.

    Each rule sees the result of the rules before it, and only the final result is committed. So the rules first record
    what has happened, then decide how the job continues, and last decide where processes run.

    `now` is the time on the leader's clock and `wall` is Unix time, both in seconds.
    """
    if cluster_state.status.final:
        return NextClusterState(None)
    # Failures are judged before `take_in` records them: it fails the job for any error that has not been excused, and a
    # worker that it has marked as dead no longer counts against its host. A hang is reported before the death that it
    # leads to.
    new = host_failures.take_in(hang_detector.report_stuck(cluster_state, observed, wall), observed, now, wall)
    new = setup_failures.take_in(new, reported_failures(new, observed), observed, wall)
    new = failed_joins.take_in(new, observed)
    new = main_worker.take_in(decisions.take_in(new, observed), observed)
    # Deaths and new checkpoints come next, because the rules below need to know who is alive and which checkpoint the
    # job can return to.
    new = checkpoint_schedule.take_in(take_in(new, observed, wall), observed, wall)
    new = differences.respond(device_faults.respond(new, observed, now, wall), observed, now, wall)
    new = missed_work.respond(new, observed, wall)
    new = reported_events.add_guard_findings(new, observed, wall)
    new = reported_events.add_slow_exchange(new, observed, wall)
    new = reported_events.add_mixed_hardware(new, observed, wall)
    # This follows the rules that find failures, and precedes the branches that act on them: a failure of updated code
    # must restore the old code instead of ending the job.
    new = code_updates.advance(new, observed, now, wall)
    # Both `next_view` and `updated_slots` must know which drained holders of table rows may not leave yet.
    new = handover.review(new, observed, now, wall)
    check_at: float | None = None
    # At most one branch runs. A failure overrides everything else. After a lost log the view may be outdated, so it
    # must be confirmed before it is changed. And members that have finished training need no new view.
    if new.failure is not None and (until := _saves_until(new, new.failure, observed)) > wall:
        new = differences.compare_at_failure(new, observed, wall)
        check_at = now + until - wall
    elif new.failure is not None:
        new = _failed(new, new.failure, wall)
    elif new.forgotten is not None and (new.finished is None or _end_is_lost(new)):
        new, due = log_recovery.gather(new, observed, wall)
        check_at = None if due is None else now + due - wall
    elif new.finished is not None or (_all_done(new, observed) and not _is_main_expected(new, observed, now)):
        new = _finish(new, observed, now, wall)
    elif not code_updates.awaits_workers(new, observed, now):
        # `fall_back` marks workers as leaving, which `next_view` takes into account. The other rules follow it, because
        # the shard count, the last step, hangs and checkpoint requests all depend on who the members are now.
        new, check_at = next_view(recutting.fall_back(new, observed, wall), observed, now, wall)
        new = failed_joins.reset_after_other_losses(cluster_state, new)
        new = recutting.end_if_stranded(form(new, observed, wall), observed, wall)
        new, recut_due = recutting.recut(new, observed, wall)
        new = log_recovery.watch_votes(watch(cluster_state, new, observed, now, wall), observed, now, wall)
        new = _stop(_disagreement(new, observed, now, wall), observed)
        new, next_stuck = hang_detector.find(new, observed, now, wall)
        new, due = checkpoint_schedule.order(new, wall)
        next_save, next_recut = (None if at is None else now + at - wall for at in (due, recut_due))
        check_at = min((t for t in (check_at, next_stuck, next_save, next_recut) if t is not None), default=None)
    is_stopped = new.status is JobStatus.STOPPED
    if is_stopped and (failure := decisions.final_failure(new) or main_worker.missed_end(new, wall)):
        new = _failed(new, failure, wall)
    # The branches above may have found another failure of updated code.
    new = code_updates.contain_failure(new, wall)
    # The slots' states follow from the new view. They are updated before `assign`, so that the commit that records a
    # death also allows the replacement. Hosts are reviewed before it too, so that a faulty one gets no slot.
    new = replace_if_changed(new, status=_status(new), places=updated_slots(new, observed))
    gone = {p.worker for p in new.places if p.state is IncarnationState.GONE}
    new = replace_if_changed(new, draining=tuple(w for w in new.draining if w not in gone))
    trained = _all_done(new, observed)
    only_end_remains = trained or main_worker.restarts_for_end(new)
    new, loss_at = assign(host_failures.review(new, observed, now, wall), observed, now, wall, trained=only_end_remains)
    # Only after `assign` is it known whether the main worker has found a host.
    if trained:
        new = device_faults.wait_for_main(failed_joins.renew_main_slot(new), observed, now, wall)
    new = fleet_placement.choose(new, observed, now, wall)
    new = dashboard_placement.choose(new, observed, now, wall)
    new, main_due = main_worker.limit_wait(new, observed, wall, trained=only_end_remains)
    if not trained:
        new = replacement_limit.respond(cluster_state, new, wall, needs_main=main_worker.is_awaited(new, ()))
    deadlines = (now + at - wall for at in (code_updates.due_at(new), main_due) if at is not None)
    check_times = [at for at in (check_at, loss_at, *deadlines) if at is not None]
    return NextClusterState(
        _next_revision(cluster_state, new) if new != cluster_state else None, min(check_times, default=None)
    )


def _failed(cluster_state: ClusterState, failure: Failure, wall: float) -> ClusterState:
    failed = replace(cluster_state, failure=failure, status=JobStatus.FAILED)
    return failed.with_event(
        wall, EventKind.FAILED, failure.message, failure.worker, step=failure.step, cause=failure.kind
    )


def _saves_until(cluster_state: ClusterState, failure: Failure, observed: Observed) -> float:
    """Return the Unix time until which a failing job delays its end, so that a worker can finish a last checkpoint.

    Return 0 if no failed worker is writing a checkpoint.
    """
    statuses = observed.statuses(observed.workers.keys() - cluster_state.dead_set)
    saving = any(status.is_saving and status.failure is not None for status in statuses)
    return failure.at + SAVING_S if saving else 0.0


def progress(cluster_state: ClusterState, observed: Observed, now: float) -> Progress:
    """Summarize the workers' status messages for users: the step, the speed, the metrics and each worker's activity.

    The result is not written to the Raft log. `now` is on the leader's clock.
    """
    statuses = [h.status for w, h in observed.workers.items() if w not in cluster_state.dead_set]
    members = cluster_state.view.worker_set if cluster_state.view else frozenset()
    furthest = max(
        (s for s in statuses if s.applied is not None), key=lambda s: (s.applied, s.worker in members), default=None
    )
    step = cluster_state.rollbacks[-1].step if cluster_state.is_rolling_back else GlobalStep(0)
    if furthest is not None:
        step = furthest.global_step
    if cluster_state.finished is not None:
        step = cluster_state.finished.steps
    unheard = {*silent_members(cluster_state, observed, now)}
    # A script may evaluate after its loops, and end at once.
    reporting = statuses if cluster_state.finished is None else [h.status for h in observed.workers.values()]
    evaluated = max(reporting, key=lambda s: (s.evaluated_at or -1, len(s.evaluated)), default=None)
    # After training, each worker may have logged values of its own.
    values = {} if cluster_state.finished is None else {name: v for s in reporting for name, v in s.evaluated.items()}
    return Progress(
        step=step,
        epoch=furthest.epoch if furthest else 0,
        means=furthest.means if furthest else {},
        samples_per_s=furthest.samples_per_s if furthest else 0.0,
        steps_per_s=furthest.steps_per_s if furthest else 0.0,
        first_step_at=cluster_state.first_step_at,
        workers=tuple(_worker_progress(p, cluster_state, unheard, observed, now) for p in cluster_state.active_slots),
        training=next((s.training for s in statuses if s.training is not None), None),
        cursor=furthest.cursor if furthest else None,
        evaluated={**values, **evaluated.evaluated} if evaluated else {},
        evaluated_at=evaluated.evaluated_at if evaluated else None,
        agents=heard_agents(cluster_state, observed, now),
        unhosted=unhosted(cluster_state, observed, now),
        results="" if (submitter := observed.agents.get(SUBMITTER)) is None else submitter.status.results,
    )


def _all_done(cluster_state: ClusterState, observed: Observed) -> bool:
    """Return whether every member of the current view has finished its loops after the same number of steps."""
    view = cluster_state.view
    if view is None or any(w in cluster_state.dead_set for w in view.workers):
        return False
    done = [s.done if (s := observed.status(w)) and s.phase is Phase.DONE else None for w in view.workers]
    steps = {d.steps if d else None for d in done}
    return None not in steps and len(steps) == 1


def _is_main_expected(cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    """Return whether the main worker (slot w0, like rank 0) is not a member yet but is expected to join.

    The end of training waits for it, because the code after the loops may run only on the main worker.
    """
    view = cluster_state.view
    if cluster_state.stop or view is None or not main_worker.is_missing(cluster_state, view.workers):
        return False
    if view.awaits_main:
        return True  # `main_worker.limit_wait` limits this wait
    if main_lacks_device(cluster_state, observed, now):
        return True  # `device_faults.wait_for_main` limits this wait
    return has_agent(MAIN, cluster_state, observed, now) or can_make_room(cluster_state, observed, now)


def _can_repeat_end(cluster_state: ClusterState, observed: Observed, now: float) -> bool:
    """Return whether a new main worker has a place for the script's end, now that all workers have exited."""
    view = cluster_state.view
    assert view is not None
    if has_agent(MAIN, cluster_state, observed, now):
        return True
    # A main worker whose host was lost after training may still be writing its files behind a partition.
    if not main_worker.is_missing(cluster_state, view.workers):
        return False
    # The last member could not make room while it held the only copy of the state, but now a checkpoint has that.
    has_enough_places = workers_in(view.workers) >= cluster_state.job.min_workers
    without_workers = replace(cluster_state, places=())
    return has_enough_places and can_make_room(without_workers, observed, now)


def _finish(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    view = cluster_state.view
    assert view is not None
    if cluster_state.finished is None:
        results = {s.worker: s.done for s in observed.statuses(view.workers) if s.done is not None}
        result = next(iter(results.values()))
        digests = {worker: finished.digest for worker, finished in results.items()}
        if differences.differ_at_end(digests, observed):
            new = differences.respond_at_end(cluster_state, digests, result.steps, observed, wall)
            return new if new.failure is None else replace(new, status=JobStatus.FAILED)
        if (wrong := main_worker.wrong_end(cluster_state, result, wall)) is not None:
            return _failed(cluster_state, wrong, wall)
        cluster_state = replace(cluster_state, finished=result).with_event(
            wall,
            EventKind.FINISHED,
            f"training ended after {result.steps} steps",
            step=result.steps,
        )
    if cluster_state.finished is not None and _end_is_lost(cluster_state):
        steps = cluster_state.finished.steps
        cursor = cluster_state.finished.cursor
        end_at = steps if cursor is None else cursor.step(steps)
        is_known = not cluster_state.job.mixed_hardware  # alignments are protocol steps, and their number may vary
        reopened = replace(cluster_state, finished=None, end_at=end_at if is_known else None)
        text = (
            f"all workers died before the script had ended, and the final state with them: {steps} steps are run again"
        )
        return reopened.with_event(wall, EventKind.RESTART, text)
    alive = {slot.worker for slot in cluster_state.places if slot.state is not IncarnationState.GONE}

    def may_run_until(worker: WorkerId, reported_at: float) -> float:
        if worker in alive:
            return max(silent_at(worker, observed), reported_at + STALL_S)
        return reported_at + LOST_S + observed.slack_s  # a lost host's last report may still list a replaced worker

    reports = ((r, agent) for r, agent in observed.reports() if r.state is not ProcessState.EXITED)
    running = any(now <= may_run_until(report.worker, agent.at) for report, agent in reports)
    if running or not cluster_state.ended or not any(True for _ in observed.reports()):
        return cluster_state
    if main_worker.may_be_running(cluster_state, observed, now):
        return cluster_state
    final_status = {"interrupted": JobStatus.INTERRUPTED, "stopped": JobStatus.STOPPED}.get(
        cluster_state.stop, JobStatus.FINISHED
    )
    failure = None
    if final_status is JobStatus.STOPPED:
        failure = decisions.final_failure(cluster_state) or main_worker.missed_end(cluster_state, wall)
    elif final_status is JobStatus.FINISHED and main_worker.is_missing(cluster_state, cluster_state.ended):
        can_start = _can_repeat_end(cluster_state, observed, now)
        cluster_state = main_worker.make_up_end(cluster_state, wall, can_start=can_start)
        repeats_end = cluster_state.finished is None
        failure = cluster_state.failure or (None if repeats_end else decisions.final_failure(cluster_state))
    elif final_status is JobStatus.FINISHED:
        failure = decisions.final_failure(cluster_state)
    if failure is not None:
        return _failed(cluster_state, failure, wall)
    if cluster_state.finished is None:
        return cluster_state
    if main_worker.owes_end(cluster_state) and not cluster_state.finished.stopped:  # stopped in the script's end
        cluster_state = cluster_state.with_event(wall, EventKind.INCOMPLETE, main_worker.INCOMPLETE)
    return replace(cluster_state, status=final_status).with_event(wall, EventKind.ENDED, f"the job is {final_status}")


def _end_is_lost(cluster_state: ClusterState) -> bool:
    """Return whether the final training state is lost, because all members died before any completed the script.

    Workers that are not members do not matter here. They have started too late to receive the final state.
    """
    return cluster_state.view is not None and not cluster_state.ended and not cluster_state.living_members


def _disagreement(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Remove a member, or fail the job, if the members have taken different paths through the user's script.

    Two members disagree if they are at different positions in the data, or if one has left its training loop while the
    other has begun the next step. This can happen to a member that joined in the middle of an epoch, because counters
    in its script have missed the earlier steps. That member is removed. If both joined mid-epoch, the newer is removed.

    If neither joined mid-epoch, the script is at fault. This function then fails the job if one of them has left its
    loop early. Different data positions are handled by the members, who fail the job after several occurrences.

    A member that is transferring state between two steps may still be about to leave its loop. It counts as having
    begun the next step only after EXCHANGE_S seconds. The limit is needed because it may be waiting forever for data
    from the member that has left the loop.
    """
    view = cluster_state.view
    if view is None or cluster_state.failure is not None:
        return cluster_state
    statuses = observed.statuses(cluster_state.living_members)
    by_worker = {status.worker: status for status in statuses}
    for member in statuses:
        other = None if member.astray is None else by_worker.get(member.astray)
        if other is not None and (newcomer := latest_newcomer(view.workers, member, other)) is not None:
            return _evict_newcomer(cluster_state, newcomer, wall)
    continuing: dict[int | None, list[WorkerStatus]] = {}  # the members that are in their loops, by step
    for member in statuses:
        waits = member.exchanges and now < observed.workers[member.worker].moved_at + EXCHANGE_S
        if member.left is None and not waits:
            continuing.setdefault(member.entered, []).append(member)
    for leaver in statuses:
        if leaver.left is None or leaver.left + 1 not in continuing:
            continue
        other = continuing[leaver.left + 1][0]
        if (newcomer := latest_newcomer(view.workers, leaver, other)) is not None:
            return _evict_newcomer(cluster_state, newcomer, wall)
        last = GlobalStep(leaver.global_step - 1)
        message = (
            f"{leaver.worker} left its loops after step {last}, but {other.worker} continued: base that "
            "decision on run.step, batch.means or objects given to run.keep, which are equal on all workers, "
            "or call run.stop(); and call run.evaluate() on all workers, not only where run.is_main is true"
        )
        failure = Failure(leaver.worker, "configuration", message, step=last, exit_code=2)
        return replace(cluster_state, failure=failure, status=JobStatus.FAILED)
    return cluster_state


def _stop(cluster_state: ClusterState, observed: Observed) -> ClusterState:
    """Set the step at which training ends after a member has called ``run.stop()``.

    If all members called it after the same step, training ends with that step. If some member has already gone on to
    the next step, training ends one step later. With `--mixed-hardware`, some steps only copy one version of the
    training state to all workers. If the next step is of that kind, training ends with the step after it.

    Only calls that members report in the current view count. A joiner that is catching up may call ``run.stop()`` at a
    step that the members have already passed. Such a call is ignored, and the joiner keeps training.
    """
    view = cluster_state.view
    if view is None or cluster_state.end_at is not None:
        return cluster_state
    known = map(observed.status, cluster_state.living_members)
    statuses = [s if s is not None and s.opened == view.number else None for s in known]
    last = max((s.stops for s in statuses if s is not None and s.stops is not None), default=None)
    if last is None:
        return cluster_state
    if all(s is not None and (s.stops == last or (s.phase is Phase.DONE and s.applied == last)) for s in statuses):
        return replace(cluster_state, end_at=last + 1)
    ahead = [s for s in statuses if s is not None and _continues_after(s, last)]
    aligns = any(s.cursor is not None and s.cursor.kind is ExchangeKind.ALIGNMENT for s in ahead)
    return replace(cluster_state, end_at=last + 2 + aligns) if ahead else cluster_state


def _continues_after(status: WorkerStatus, step: int) -> bool:
    """Return whether a member's `status` shows that its script wants to train beyond `step`.

    That is so if the member has begun a later step. It is also so if orch has paused the member right after `step`,
    unless its script has called ``run.stop()``.
    """
    if status.entered is not None:
        return status.entered > step
    return status.paused and status.applied == step and status.stops is None


def latest_newcomer(members: Sequence[WorkerId], *statuses: WorkerStatus) -> WorkerId | None:
    """Choose which worker to replace when the scripts of the workers in `statuses` disagree about their loops.

    The suspects are those that have joined in the middle of the current epoch. Return the suspect that joined last, or
    None if there is no suspect. `members` lists the view's members, oldest first.
    """
    return max((s.worker for s in statuses if s.newcomer), key=members.index, default=None)


def _evict_newcomer(cluster_state: ClusterState, worker: WorkerId, wall: float) -> ClusterState:
    text = f"{worker} is replaced: it joined within an epoch, and its script is at another point than the others'"
    cluster_state = failed_joins.record(cluster_state, {worker: DIVERGED})
    return replace(cluster_state, dead=(*cluster_state.dead, worker)).with_event(
        wall, EventKind.EVICT, text, worker, cause="diverged"
    )


def _status(cluster_state: ClusterState) -> JobStatus:
    if cluster_state.status.final:
        return cluster_state.status
    view = cluster_state.view
    if view is None:
        return JobStatus.STARTING
    living = workers_in(cluster_state.living_members)
    return JobStatus.RUNNING if living >= max(1, cluster_state.job.min_workers) else JobStatus.WAITING


def _worker_progress(
    slot: Slot, cluster_state: ClusterState, unheard: Set[WorkerId], observed: Observed, now: float
) -> WorkerProgress:
    status = None if slot.worker in cluster_state.dead_set else observed.status(slot.worker)
    step = None if status is None or status.applied is None else status.global_step
    if slot.state is IncarnationState.GONE:  # by now its pid may belong to another process
        return WorkerProgress(slot.worker, None, slot.host, slot.state.value, (), step, slot.why)
    doing = status.doing if status else "starting"
    if status is not None and status.computing is not None:
        doing = f"computing shard {status.computing} of step {status.global_step}"
    if blocked := blocked_ports.confirmed(slot.worker, observed):
        doing = f"{blocked_ports.KEPT_OUT}{blocked[0]}"
    if slot.state is IncarnationState.LEAVING:
        doing = "leaves as soon as another worker has the state"
    if slot.worker in cluster_state.retained_set:
        doing = "leaves as soon as another process can take over its table rows"
    if is_busy(slot.worker, observed, now):
        doing = "is busy in a long call that holds the GIL"
    if slot.worker in unheard:
        doing = f"is not heard: {evict_hint(slot.worker)}"
    view = cluster_state.view
    return WorkerProgress(
        id=slot.worker,
        pid=slot.pid,
        host=slot.host,
        state=slot.state.value,
        shards=status.shards if status else (),
        step=step,
        doing=doing,
        pass_ms=status.pass_ms if status else 0.0,
        unreachable=status.unreachable if status and view and status.view == view.number else (),
        reached=status.reached if status else (),
        owned_bytes=status.owned_bytes if status else 0,
        blocks=status.blocks if status else None,
        profile=status.profile if status else None,
        phases_ms=status.phases_ms if status else {},
        other_pids=reported[0].other_pids if (reported := observed.report(slot.worker)) else (),
    )


def _next_revision(old: ClusterState, new: ClusterState) -> ClusterState:
    return replace(new, revision=old.revision + 1)
