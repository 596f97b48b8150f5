"""The leader's bookkeeping of worker starts and deaths, based on the statuses of workers and agents.

The successive processes in a slot, such as `w1.1` and `w1.2`, are its *incarnations*. A worker is known to be dead when
its agent has seen it exit, or when a later incarnation reports. There is an exception in jobs with several agents. A
worker that the leader has removed may be replaced on another host while it still runs behind a network partition.

When a signal kills a worker, the cluster state records which shard it was computing. If three workers die that way in
the same shard, the job fails with a failure of the kind "poison".
"""

from collections.abc import Iterable
from dataclasses import replace

from orch_core.contracts.cluster_state import (
    HAS_LEFT,
    RECOVERIES_KEPT,
    ClusterState,
    Death,
    Ending,
    Event,
    Failure,
    IncarnationState,
    Slot,
    replace_if_changed,
)
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import GlobalStep, Shard, Step, WorkerId, slot_and_incarnation, worker_order
from orch_runtime.messages.status import Phase, ProcessReport, ProcessState
from orch_runtime.protocol.exit_codes import cause_of
from orch_runtime.protocol.leader.bad_hosts import is_excused
from orch_runtime.protocol.leader.failure_detector import Observed, death_of, end_of, leaves, reached
from orch_runtime.protocol.leader.slot_assignment import is_superseded
from orch_runtime.protocol.worker.member import EVICTED, is_failure

POISON_DEATHS = 3
ASKED_TO_LEAVE = {
    "SIGTERM": "asked to leave by SIGTERM, as at a time limit or a preemption",
    "SIGINT": "asked to leave by Ctrl-C",
    "SIGHUP": "asked to leave, because its terminal was closed",
}
DEATHS_KEPT = 32
REACHED_EVERY_S = 1.0  # progress is committed this often: a new leader may count `lost_steps` wrong by as much


def take_in(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Record in the cluster state what workers and agents have reported.

    That includes new and dead workers, the job's first failure, a request to stop, the step reached, and recoveries.
    """
    # first, because a later incarnation would prove the death but lose its details
    cluster_state = _record_exits(cluster_state, observed, wall)
    cluster_state = _record_incarnations(cluster_state, observed)
    cluster_state = _record_exits(cluster_state, observed, wall)
    cluster_state = _asked_to_stop(cluster_state, observed, wall)
    if cluster_state.failure is None:
        failures = [
            failure for failure in reported_failures(cluster_state, observed) if not is_excused(cluster_state, failure)
        ]
        failures += [h.status.failure for h in observed.agents.values() if h.status.failure]
        failures += list(_poison(cluster_state, observed))
        if failures:
            cluster_state = replace(cluster_state, failure=min(failures, key=lambda f: f.at))
    if cluster_state.first_step_at is None:
        firsts = [h.status.first_step_at for h in observed.workers.values() if h.status.first_step_at is not None]
        cluster_state = replace_if_changed(cluster_state, first_step_at=min(firsts, default=None))
    step, evaluations = reached(cluster_state, observed)
    if step > cluster_state.reached and wall - cluster_state.reached_at >= REACHED_EVERY_S:
        cluster_state = replace(cluster_state, reached=step, reached_evaluations=evaluations, reached_at=wall)
    return _recoveries(cluster_state, observed)


def reported_failures(cluster_state: ClusterState, observed: Observed) -> list[Failure]:
    """Return the failures that workers have reported, themselves or through their agents."""
    generation = cluster_state.generation  # earlier workers may have run other code
    failures = [r.failure for r, _ in observed.reports() if r.failure and r.generation == generation]
    # A dead worker's last status still shows its failure after the leader has blamed the host for it.
    judged = cluster_state.dead_set if cluster_state.assignments else ()
    statuses = (received.status for worker, received in observed.workers.items() if worker not in judged)
    return failures + [s.failure for s in statuses if s.failure and s.generation == generation]


def _record_incarnations(cluster_state: ClusterState, observed: Observed) -> ClusterState:
    """Record each newly started worker, and mark the previous worker in its slot as dead if that is certain."""
    seen = {*observed.workers, *(r.worker for r, _ in observed.reports())} - cluster_state.slot_of.keys()
    if not seen:
        return cluster_state
    newest = dict(cluster_state.slots_by_id)
    relevant = _relevant(cluster_state)
    dead = list(cluster_state.dead)
    restarts = cluster_state.restarts
    for worker in sorted(seen, key=worker_order):
        slot, incarnation = slot_and_incarnation(worker)
        known = newest.get(slot)
        if (known is not None and slot_and_incarnation(known.worker)[1] >= incarnation) or is_superseded(
            worker, cluster_state
        ):
            continue
        if known is not None:
            is_dead = known.worker in cluster_state.dead_set
            if cluster_state.forgotten is not None and known.worker in _members(cluster_state) and not is_dead:
                continue  # whether it has really left the job is not known yet
            # If the slot moved to another agent, the earlier incarnation may only be partitioned.
            proves = known.state is not IncarnationState.GONE or not cluster_state.assignments
            if proves and not is_dead and known.worker in relevant:
                dead.append(known.worker)
            restarts += _was_failure(known, cluster_state, observed)
        newest[slot] = Slot(slot, worker, IncarnationState.STARTING)
    slots = tuple(sorted(newest.values(), key=lambda p: worker_order(p.worker)))
    return replace_if_changed(cluster_state, places=slots, dead=tuple(dead), restarts=restarts)


def _was_failure(slot: Slot, cluster_state: ClusterState, observed: Observed) -> bool:
    """Return whether a slot's worker has ended by a failure, so that replacing it counts as a restart."""
    reported = observed.report(slot.worker)
    has_run = slot.pid or (reported and reported[0].pid)
    if cluster_state.view is None and not has_run:  # see `_is_from_before_the_run`
        return False
    code = reported[0].exit_code if reported else None
    return is_failure(code) and (slot.ended is None or slot.ended.is_failure)


def _is_from_before_the_run(report: ProcessReport, cluster_state: ClusterState) -> bool:
    """Return whether a new agent reports a worker as dead that has never trained in this run, and may never have run.

    A new agent reports all workers that are assigned to its name as dead, because its predecessor may have started
    them. After a resume, these assignments are those of the previous run, so nothing has been lost.
    """
    return report.death == "host" and cluster_state.view is None


def _relevant(cluster_state: ClusterState) -> set[WorkerId]:
    """Return the workers that must stay on the cluster state's list of dead workers if they have died.

    These are the newest worker of each slot and the current members. They also include the members of the last view
    whose members all held the training state. Other dead workers can be forgotten.
    """
    view = cluster_state.view
    return {*cluster_state.formed_members, *(view.workers if view else ()), *cluster_state.slot_of}


def _record_exits(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    """Record in the cluster state the worker exits that agents report."""
    exits = [report for report, _ in observed.reports() if report.state is ProcessState.EXITED]
    if not exits and not cluster_state.dead:
        return cluster_state
    dead = dict.fromkeys(cluster_state.dead)  # ordered sets
    ended = dict.fromkeys(cluster_state.ended)
    deaths = list(cluster_state.deaths)
    events = []
    finished = cluster_state.finished
    members = _members(cluster_state)
    relevant = _relevant(cluster_state)
    for report in exits:
        if report.worker in ended:
            continue
        is_current = report.worker in members and report.generation == cluster_state.generation
        if report.exit_code == 0 and report.agreed and finished is None and is_current:
            text = f"training ended after {report.agreed.steps} steps, while there was no leader"
            finished = report.agreed
            events.append(Event(wall, EventKind.FINISHED, text))
        if report.exit_code == 0 and finished is not None and report.worker in members:
            ended[report.worker] = None  # only members have the final state
        if report.worker in members and _may_know_forgotten_view(report, cluster_state):
            continue
        if report.worker in dead or report.worker not in relevant:
            continue
        dead[report.worker] = None
        events.append(exit_event(report, cluster_state, wall))
        if report.exit_code is not None and report.exit_code < 0 and report.note is not None:
            stuck = [s for s in cluster_state.stuck if s.worker == report.worker and s.replaced]
            if not any(s.device for s in stuck):  # `hang_detector` counts those
                deaths.append(Death(report.worker, report.note.step, report.note.shard, bool(stuck)))
    return replace_if_changed(
        _with_last_steps(cluster_state, events, observed).with_events(events),
        finished=finished,
        dead=tuple(w for w in dead if w in relevant),
        deaths=tuple(deaths[-DEATHS_KEPT:]),
        ended=tuple(ended),
    )


def exit_event(report: ProcessReport, cluster_state: ClusterState, wall: float) -> Event:
    """Return the event that reports a worker's exit to the user.

    The step of the worker's last pass is included only for a member, because a joiner may be behind the job.
    """
    worker = report.worker
    text = f"{report.worker} {end_of(report)}"
    if report.exit_code == 0 or was_dismissed_before_joining(worker, cluster_state):
        return Event(wall, EventKind.EXITED, text, worker)
    if _is_from_before_the_run(report, cluster_state):
        return Event(wall, EventKind.EXITED, f"{worker} was not running when its agent started", worker)
    if _has_left_at_the_end(report, cluster_state):
        return Event(wall, EventKind.EXITED, f"{worker} has left at the end of training", worker)
    if _has_handed_over(report, cluster_state):
        cause = leave_cause(report)
        text = f"{worker} was {ASKED_TO_LEAVE[cause]}"
        return Event(wall, EventKind.REMOVED, text, worker, cause=cause, workers=(worker,))
    cause = report.death or ("removed" if report.exit_code == EVICTED else cause_of(report.exit_code))
    return Event(
        wall, EventKind.DIED, text, worker, step=report.step if worker in _members(cluster_state) else None, cause=cause
    )


def leave_cause(report: ProcessReport | None) -> str:
    """Return the signal that has made a worker leave, as a key of ASKED_TO_LEAVE.

    The worker itself always receives SIGTERM, so only its agent's `report` can name another signal.
    """
    return report.asked_by if report is not None and report.asked_by in ASKED_TO_LEAVE else "SIGTERM"


def _has_left_at_the_end(report: ProcessReport, cluster_state: ClusterState) -> bool:
    """Return whether a leaving worker has exited because training ended in the first view without it.

    Its exit code is not 0, because that would mean that it has run the rest of the script.
    """
    slot = cluster_state.slot_of.get(report.worker)
    is_leaving = slot is not None and slot.state is IncarnationState.LEAVING
    is_left_out = cluster_state.view is not None and report.worker not in cluster_state.view.worker_set
    return is_leaving and is_left_out and cluster_state.finished is not None and report.exit_code == EVICTED


def _has_handed_over(report: ProcessReport, cluster_state: ClusterState) -> bool:
    """Return whether a member has left in an orderly way after SIGTERM, so that its exit is not reported as a death.

    The job's last member leaves in this way after it has saved a checkpoint. Its agent may exit before reporting the
    exit code. So a leaving member also counts if the launcher (such as Slurm) only reports that its host is gone.
    """
    slot = cluster_state.slot_of.get(report.worker)
    is_leaving = slot is not None and slot.state is IncarnationState.LEAVING and slot.worker in _members(cluster_state)
    is_intended = cluster_state.must_leave(report.worker) or bool(cluster_state.stop)
    return is_leaving and not is_intended and (report.exit_code == EVICTED or report.death == "host")


def _with_last_steps(cluster_state: ClusterState, exits: Iterable[Event], observed: Observed) -> ClusterState:
    """Return the cluster state with its step count raised to the highest step in which a member has died.

    A member can die before it reports its latest steps. The events in `exits` show how far it really got.
    """
    step = max((event.step for event in exits if event.step is not None), default=None)
    if (
        step is None
        or cluster_state.may_have_lost_steps
        or step <= (known := reached(cluster_state, observed)).global_step
    ):
        return cluster_state
    return replace(cluster_state, reached=Step(step + known.evaluations), reached_evaluations=known.evaluations)


def _members(cluster_state: ClusterState) -> frozenset[WorkerId]:
    return frozenset() if cluster_state.view is None else cluster_state.view.worker_set


def _may_know_forgotten_view(report: ProcessReport, cluster_state: ClusterState) -> bool:
    """Return whether a dead worker may have been in a view that the leader has forgotten by losing its Raft log.

    Other workers may then still be training in that view.
    """
    if cluster_state.forgotten is None:
        return False
    last_known, unused = cluster_state.forgotten
    return report.saw is None or last_known < report.saw <= unused


def was_dismissed_before_joining(worker: WorkerId, cluster_state: ClusterState) -> bool:
    """Return whether the worker was asked to leave before becoming a member, so that its exit is not a failure."""
    waits = (IncarnationState.STARTING, IncarnationState.READY)
    slot = cluster_state.slot_of.get(worker)
    return slot is not None and slot.state in waits and cluster_state.must_leave(worker)


def _poison(cluster_state: ClusterState, observed: Observed) -> Iterable[Failure]:
    by_shard: dict[tuple[GlobalStep, Shard], list[Death]] = {}
    for death in cluster_state.deaths:
        by_shard.setdefault((death.step, death.shard), []).append(death)
    for (step, shard), deaths in by_shard.items():
        if len(deaths) >= POISON_DEATHS:
            workers = [death.worker for death in deaths]
            reported = observed.report(workers[-1])
            note = reported[0].note if reported is not None else None
            verb = "died"
            hint = "check its samples, and the memory that they need"
            if any(death.stuck for death in deaths):
                verb = "hung or died"
                hint = "check its samples, and what the script waits for there"
            yield Failure(
                worker=workers[-1],
                kind="poison",
                message=(
                    f"{len(workers)} workers in a row ({', '.join(workers)}) {verb} in shard {shard} of step {step}: "
                    f"{hint}"
                ),
                step=step,
                shard=shard,
                samples=note.samples if note is not None else (),
            )


def _asked_to_stop(cluster_state: ClusterState, observed: Observed, wall: float) -> ClusterState:
    if cluster_state.stop:
        return cluster_state
    asked = next((h.status.stop for h in observed.agents.values() if h.status.stop), "")
    return stop(cluster_state, asked, wall) if asked else cluster_state


def stop(cluster_state: ClusterState, how: str, wall: float) -> ClusterState:
    return replace(cluster_state, stop=how).with_event(
        wall, EventKind.STOP, f"the job ends after its current step ({how})", cause=how
    )


def _recoveries(cluster_state: ClusterState, observed: Observed) -> ClusterState:
    known = {r.view for r in cluster_state.recoveries}
    recoveries = list(cluster_state.recoveries)
    reporters = [
        w for w, received in observed.workers.items() if (r := received.status.recovery) and r.view not in known
    ]
    for worker in sorted(reporters, key=worker_order):
        recovery = observed.workers[worker].status.recovery
        if recovery is not None and recovery.view not in known and recovery.cause.is_failure:
            known.add(recovery.view)
            recoveries.append(recovery)
    return replace_if_changed(cluster_state, recoveries=tuple(recoveries[-RECOVERIES_KEPT:]))


def updated_slots(cluster_state: ClusterState, observed: Observed) -> tuple[Slot, ...]:
    members = _members(cluster_state)
    return tuple(_updated_slot(slot, cluster_state, members, observed) for slot in cluster_state.places)


def _updated_slot(slot: Slot, cluster_state: ClusterState, members: frozenset[WorkerId], observed: Observed) -> Slot:
    status = observed.status(slot.worker)
    reported = observed.report(slot.worker)
    host, address = (status.host, status.address) if status else (slot.host, slot.address)
    if reported and cluster_state.assignments:
        host = reported[1].status.host  # the name that the user gave the agent's host
    pid = status.pid if status else reported[0].pid if reported else slot.pid
    if slot.state is IncarnationState.GONE:
        return slot
    if slot.worker in cluster_state.dead_set:
        why = death_of(slot.worker, observed)
        ended = Ending.DIED
        if was_dismissed_before_joining(slot.worker, cluster_state):
            why = HAS_LEFT
            ended = Ending.LEFT
        if reported is not None and reported[0].exit_code == EVICTED:
            why = f"evicted: {why}"  # its agent stops reporting it once it has read this
            ended = Ending.EVICTED
        return replace_if_changed(slot, state=IncarnationState.GONE, why=why, ended=ended)
    if slot.state in (IncarnationState.MEMBER, IncarnationState.LEAVING) and slot.worker not in members:
        if not (slot.state is IncarnationState.LEAVING or (status is not None and status.leaving)):
            return replace_if_changed(
                slot, state=IncarnationState.GONE, why="removed, because it could not be reached", ended=Ending.EVICTED
            )
        if cluster_state.view is not None and cluster_state.formed != cluster_state.view.number:
            # until the others are known to hold the state
            return replace_if_changed(slot, state=IncarnationState.LEAVING)
        return replace_if_changed(slot, state=IncarnationState.GONE, why=HAS_LEFT, ended=Ending.LEFT)
    if slot.worker in members:
        is_leaving = slot.state is IncarnationState.LEAVING or leaves(slot.worker, cluster_state, observed)
        if slot.state is not IncarnationState.LEAVING and slot.worker in cluster_state.retained_set:
            is_leaving = False  # the worker would begin to hand over its blocks to too few holders
        state = IncarnationState.LEAVING if is_leaving else IncarnationState.MEMBER
    elif status is not None and status.phase is Phase.READY:
        state = IncarnationState.READY
    else:
        state = IncarnationState.STARTING
    if (state, host, pid, address) == (slot.state, slot.host, slot.pid, slot.address):
        return slot  # the usual case, in which even `replace_if_changed` costs too much
    return Slot(slot.id, slot.worker, state, host, pid, address, slot.why, slot.ended)
