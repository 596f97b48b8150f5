"""``decide``: the one pure function that turns what the leader has heard into the next document.

It runs on every status and every deadline, and each run is a short chain of rules:

1. take in what processes say about themselves (``lives.take_in``);
2. a failure ends the job;
3. if the only coordinator has lost its log, all members must be found before anything else (``log_recovery.gather``);
4. the common end of training ends it, too (``_finish``);
5. otherwise the present view stays, or is replaced by number + 1 with a reason (``views.next_view``);
6. a view whose members all hold the state is formed (``views.form``);
7. partitions that begin or heal become events (``partitions.watch``);
8. members that are stuck in the user's code while others wait for them are found (``hang_detector.find``);
9. where there are several agents, each place is assigned to one of them (``assignments.assign``).

What makes it safe is one invariant: *a view keeps a member of the formed one, or is a counted restart after certain
death.* Worker ids are never used again, so that member has been in every view since. And a step is applied only with a
barrier part from every member, so nobody outside the view can be further.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from orch_core.contracts.cluster_state import Document, Ending, Failure, LifeState, Place, View, amended
from orch_core.contracts.cursor import Cut
from orch_core.contracts.ids import MAIN, Made, Term, WorkerId, place_and_life, workers_in
from orch_core.contracts.job import JobSpec, JobStatus
from orch_core.contracts.status import Phase, ProcessState, Progress, WorkerProgress, WorkerStatus
from orch_core.protocol.leader import checkpoint_schedule, commands, hang_detector, log_recovery, replica_events
from orch_core.protocol.leader.failure_detector import STALL_S, Heard, Observed, hear, silent_at
from orch_core.protocol.leader.incarnations import places, stop, take_in
from orch_core.protocol.leader.partitions import unheard_members, watch, way_out
from orch_core.protocol.leader.slot_assignment import assign, can_make_room, has_agent, heard_agents, unhosted
from orch_core.protocol.leader.views import form, next_view

__all__ = [
    "Heard",
    "NextDocument",
    "Observed",
    "command",
    "decide",
    "first_document",
    "hear",
    "next_run",
    "progress",
    "took_over",
]


SAVING_S = 12.0  # a little more than workers take at most
EXCHANGE_S = 60.0  # state changes hands before a step in less, unless somebody who should send it has left
STARTS_KEPT = 100  # in a document's lineage: clients know the last one


@dataclass(frozen=True, slots=True)
class NextDocument:
    """A new document to commit, or nothing; and when to look again even if nothing is heard."""

    document: Document | None
    look_again_at: float | None = None


def first_document(spec: JobSpec, wall: float) -> Document:
    """The document of a job that has just been started."""
    cut = Cut(1, spec.shards) if spec.resume and spec.fixed_shards else None  # where the resumed one had others
    return Document(job=spec, started_at=wall, wanted=spec.workers, checkpoints=spec.resume, cut=cut)


def next_run(document: Document, spec: JobSpec, started_at: float) -> Document | None:
    """The first document of a run that goes on where this one has ended; None: it has not, or nobody wants to go on.

    `started_at`: of the coordinator that leads. One that has seen the end itself is about to go, too. A job that has
    finished only goes on if a person says so, because a platform would start it for ever. Lives are never started
    twice: processes of the ended run may still be alive where nobody hears them.
    """
    if not (document.had_ended(started_at) and spec.resume):
        return None
    if document.status is JobStatus.FINISHED and spec.auto_resume:
        return None
    gone = tuple(replace(p, state=LifeState.GONE, why="its run has ended", ended=Ending.LEFT) for p in document.places)
    first = first_document(spec, started_at)
    return replace(
        first,
        places=gone,
        assignments=document.assignments,
        lineage=document.lineage,
        revision=document.revision,
    )


def took_over(document: Document, term: Term, wall: float, name: str = "") -> Document:
    """The first thing a new leader writes. `name`: its own, if there is no other coordinator; see `log_recovery`."""
    if name:
        before = log_recovery.mark(document) if document.revision else ()
        document = replace(document, lineage=(*before, (name, 0))[-STARTS_KEPT:])
    if document.term == 0:
        return replace(document, term=term, revision=document.revision + 1)
    changed = replace(document, term=term, leader_changes=document.leader_changes + 1)
    return _bump(document, changed.told(wall, "leader", f"a new leader has taken over in term {term}"))


def command(document: Document, name: str, args: Mapping[str, str], wall: float) -> Document:
    """Carry out what a person asked for. Idempotent. Raises ConfigurationError for what makes no sense."""
    match name:
        case "stop":
            how = args.get("how", "stopped")
            return document if document.stop else _bump(document, stop(document, how, wall))
        case "checkpoint":
            return checkpoint_schedule.order_now(document, wall)
    changed = commands.carry_out(document, name, args)
    if changed is None:
        return document
    new, text = changed
    return _bump(document, new.told(wall, name, text))


def decide(document: Document, observed: Observed, now: float, wall: float) -> NextDocument:
    """The next document, if there is a reason for one. `now`: the judge's clock, `wall`: Unix time; seconds."""
    if document.status.final:
        return NextDocument(None)
    new = checkpoint_schedule.take_in(
        take_in(hang_detector.tell(document, observed, wall), observed, wall), observed, wall
    )
    again: float | None = None
    if new.failure is not None and (until := _saves_until(new, new.failure, observed)) > wall:
        again = now + until - wall
    elif new.failure is not None:
        new = replace(new, status=JobStatus.FAILED).told(wall, "failed", new.failure.message, new.failure.worker)
    elif new.forgotten is not None and (new.finished is None or _end_is_lost(new)):
        new, due = log_recovery.gather(new, observed, wall)
        again = None if due is None else now + due - wall
    elif new.finished is not None or (_all_done(new, observed) and not _main_is_to_come(new, observed, now)):
        new = _finish(new, observed, now, wall)
    else:
        new, again = next_view(new, observed, now, wall)
        new = form(new, observed, wall)
        new = replica_events.watch(watch(document, new, observed, now, wall), observed, now, wall)
        new = _stop(_disagreement(new, observed, now, wall), observed)
        new, next_stuck = hang_detector.find(new, observed, now, wall)
        new, due = checkpoint_schedule.order(new, wall)
        next_save = None if due is None else now + due - wall
        again = min((t for t in (again, next_stuck, next_save) if t is not None), default=None)
    new = amended(new, status=_status(new), places=places(new, observed))
    gone = {p.worker for p in new.places if p.state is LifeState.GONE}
    new = amended(new, draining=tuple(w for w in new.draining if w not in gone))
    new, loss_at = assign(new, observed, now, wall, trained=_all_done(new, observed))
    looks = [at for at in (again, loss_at) if at is not None]
    return NextDocument(_bump(document, new) if new != document else None, min(looks, default=None))


def _saves_until(document: Document, failure: Failure, observed: Observed) -> float:
    """A worker whose script has failed saves the state before the job ends. Unix time; 0: nobody does."""
    statuses = [heard.status for worker, heard in observed.workers.items() if worker not in document.dead]
    saving = any(status.is_saving and status.failure is not None for status in statuses)
    return failure.at + SAVING_S if saving else 0.0


def progress(document: Document, observed: Observed, now: float) -> Progress:
    """What is shown to people but not worth a commit. `now`: seconds of the judge's clock."""
    statuses = [h.status for w, h in observed.workers.items() if w not in document.dead]
    members = document.view.workers if document.view else ()
    ahead = max(
        (s for s in statuses if s.applied is not None), key=lambda s: (s.applied, s.worker in members), default=None
    )
    step = Made(0)
    if ahead is not None and ahead.applied is not None:
        step = ahead.made
    if document.finished is not None:
        step = document.finished.steps
    by_worker, unheard = {s.worker: s for s in statuses}, unheard_members(document, observed, now)
    # A script may evaluate after its loops, and end at once.
    told = statuses if document.finished is None else [h.status for h in observed.workers.values()]
    evaluated = max(told, key=lambda s: (s.evaluated_at or -1, len(s.evaluated)), default=None)
    return Progress(
        step=step,
        epoch=ahead.epoch if ahead else 0,
        means=ahead.means if ahead else {},
        samples_per_s=ahead.samples_per_s if ahead else 0.0,
        steps_per_s=ahead.steps_per_s if ahead else 0.0,
        first_step_at=document.first_step_at,
        workers=tuple(_worker_progress(p, by_worker.get(p.worker), document.view, unheard) for p in document.filled),
        training=next((s.training for s in statuses if s.training is not None), None),
        cursor=ahead.cursor if ahead else None,
        evaluated=evaluated.evaluated if evaluated else {},
        evaluated_at=evaluated.evaluated_at if evaluated else None,
        agents=heard_agents(document, observed, now),
        unhosted=unhosted(document, observed, now),
    )


def _all_done(document: Document, observed: Observed) -> bool:
    """Every member of the present view has finished its loops, after the same number of steps."""
    view = document.view
    if view is None or any(w in document.dead for w in view.workers):
        return False
    done = [s.done if (s := observed.status(w)) and s.phase is Phase.DONE else None for w in view.workers]
    steps = {d.steps if d else None for d in done}
    return None not in steps and len(steps) == 1


def _main_is_to_come(document: Document, observed: Observed, now: float) -> bool:
    """The main worker is not a member yet, but will be. The end of training waits for it, because code after the loops
    may run on it only."""
    view = document.view
    if document.stop or view is None or MAIN not in document.seats:
        return False
    if any(place_and_life(w)[0] == MAIN for w in view.workers):
        return False
    return has_agent(MAIN, document, observed, now) or can_make_room(document, observed, now)


def _finish(document: Document, observed: Observed, now: float, wall: float) -> Document:
    view = document.view
    assert view is not None
    if document.finished is None:
        statuses = [s for w in view.workers if (s := observed.status(w)) is not None]
        results = {s.worker: s.done for s in statuses if s.done is not None}
        first, result = next(iter(results.items()))
        for worker, other in results.items():
            if other.digest != result.digest:
                return _drifted(document, first, worker, result.steps, wall)
        document = replace(document, finished=result).told(
            wall,
            "finished",
            f"training ended after {result.steps} steps",
        )
    if document.finished is not None and _end_is_lost(document):
        steps, cursor = document.finished.steps, document.finished.cursor
        again = replace(document, finished=None, end_at=steps if cursor is None else cursor.step(steps))
        text = (
            f"all workers died before the script had ended, and the final state with them: {steps} steps are run again"
        )
        return again.told(wall, "restart", text)
    reports = [(r, agent) for r, agent in observed.reports() if r.state is not ProcessState.EXITED]
    running = any(now <= max(silent_at(r.worker, observed), agent.at + STALL_S) for r, agent in reports)
    if running or not document.ended or not any(True for _ in observed.reports()):
        return document
    how = {"interrupted": JobStatus.INTERRUPTED, "stopped": JobStatus.STOPPED}.get(document.stop, JobStatus.FINISHED)
    return replace(document, status=how).told(wall, "ended", f"the job is {how}")


def _end_is_lost(document: Document) -> bool:
    """The final state is gone with the last member: workers that still run have started too late to have it."""
    return document.view is not None and not document.ended and all(w in document.dead for w in document.view.workers)


def _drifted(document: Document, one: WorkerId, other: WorkerId, step: Made, wall: float) -> Document:
    failure = Failure(
        worker=other,
        kind="drift",
        message=(
            f"{one} and {other} ended with different states after step {step - 1}: probably the script depends on a "
            "local loss, a clock or a counter; run with --check-every 1 to find the first step and tensor that differ"
        ),
        step=step,
        at=wall,
    )
    return replace(document, failure=failure, status=JobStatus.FAILED)


def _disagreement(document: Document, observed: Observed, now: float, wall: float) -> Document:
    """Handle two members whose scripts are at different places, or of which one has left its loops while the other is
    in the next step.

    That is normal for a member that has joined in the middle of the epoch, because its script's own counters lack the
    steps before. So that member is removed and the others continue; if both have joined like that, the later one is
    removed. Otherwise the scripts differ, and the members themselves end the job when this has happened several times.

    A member that exchanges state before the next step may leave its loop there, too. But it may also wait for ever for
    what only the one that has left could send.
    """
    view = document.view
    if view is None or document.failure is not None:
        return document
    statuses = [s for w in view.workers if (s := observed.status(w)) and w not in document.dead]
    for one in statuses:
        other = next((s for s in statuses if s.worker == one.astray), None)
        if other is not None and (came := latest_newcomer(view.workers, one, other)) is not None:
            return _put_out(document, came, wall)
    for gone in statuses:
        if gone.left is None:
            continue
        for other in statuses:
            waits = other.exchanges and now < observed.workers[other.worker].moved_at + EXCHANGE_S
            if other.entered == gone.left + 1 and other.left is None and not waits:
                if (came := latest_newcomer(view.workers, gone, other)) is not None:
                    return _put_out(document, came, wall)
                last = Made(gone.made - 1)
                message = (
                    f"{gone.worker} left its loops after step {last}, but {other.worker} continued: base that "
                    "decision on run.step, batch.means or objects given to run.keep, which are equal on all workers, "
                    "or call run.stop(); and call run.evaluate() on all workers, not only where run.is_main is true"
                )
                failure = Failure(gone.worker, "configuration", message, step=last, exit_code=2)
                return replace(document, failure=failure, status=JobStatus.FAILED)
    return document


def _stop(document: Document, observed: Observed) -> Document:
    """``run.stop()`` after a step ends training with that step if all members call it there; else one of them is in the
    next step already, and training ends with that.

    Only what members say in this view counts. A follower asks where the members were before: they have gone on since,
    and so will its own script."""
    view = document.view
    if view is None or document.end_at is not None:
        return document
    known = (observed.status(w) for w in view.workers if w not in document.dead)
    statuses = [s if s is not None and s.opened == view.number else None for s in known]
    last = max((s.stops for s in statuses if s is not None and s.stops is not None), default=None)
    if last is None:
        return document
    if all(s is not None and (s.stops == last or (s.phase is Phase.DONE and s.applied == last)) for s in statuses):
        return replace(document, end_at=last + 1)
    goes_on = any(s is not None and s.entered is not None and s.entered > last for s in statuses)
    return replace(document, end_at=last + 2) if goes_on else document


def latest_newcomer(members: Sequence[WorkerId], *statuses: WorkerStatus) -> WorkerId | None:
    """The last of these members that came in the middle of an epoch, if any did."""
    return max((s.worker for s in statuses if s.newcomer), key=members.index, default=None)


def _put_out(document: Document, worker: WorkerId, wall: float) -> Document:
    text = f"{worker} is replaced: it joined within an epoch, and its script is at another point than the others'"
    return replace(document, dead=(*document.dead, worker)).told(wall, "evict", text, worker)


def _status(document: Document) -> JobStatus:
    if document.status.final:
        return document.status
    view = document.view
    if view is None:
        return JobStatus.STARTING
    living = [w for w in view.workers if w not in document.dead]
    return JobStatus.RUNNING if workers_in(living) >= max(1, document.job.min_workers) else JobStatus.WAITING


def _worker_progress(
    place: Place, status: WorkerStatus | None, view: View | None, unheard: Sequence[WorkerId]
) -> WorkerProgress:
    step = None
    if status is not None and status.applied is not None:
        step = status.made
    doing = status.doing if status else "starting"
    if status is not None and status.computing is not None:
        doing = f"computing shard {status.computing} of step {status.made}"
    if place.state is LifeState.LEAVING:
        doing = "leaves as soon as another worker has the state"
    if place.worker in unheard:
        doing = f"is not heard: {way_out(place.worker)}"
    gone = place.state is LifeState.GONE
    return WorkerProgress(
        id=place.worker,
        pid=None if gone else place.pid,  # by now it may belong to another process
        host=place.host,
        state=place.state.value,
        shards=status.shards if status and not gone else (),
        step=step,
        doing=place.why if gone else doing,
        pass_ms=0.0 if status is None or gone else status.pass_ms,
        unreachable=status.unreachable if status and view and status.view == view.number and not gone else (),
        reached=status.reached if status and not gone else (),
        owned_bytes=status.owned_bytes if status and not gone else 0,
    )


def _bump(old: Document, new: Document) -> Document:
    return replace(new, revision=old.revision + 1)
