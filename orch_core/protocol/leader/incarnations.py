"""Lives and deaths: what processes say about themselves, and what the document keeps of it.

Each place of a job is filled by one life after another. A worker is known to be dead when a later life of its place is
heard, or when its agent reports that it has reaped the process. The document remembers which shard a dead worker was
computing: a shard on which three workers have died ends the job as *poison*.
"""

from collections.abc import Iterable
from dataclasses import replace

from orch_core.contracts.cluster_state import (
    HAS_LEFT,
    RECOVERIES_KEPT,
    Death,
    Document,
    Ending,
    Failure,
    LifeState,
    Place,
    amended,
)
from orch_core.contracts.ids import Made, Shard, WorkerId, place_and_life, worker_order
from orch_core.contracts.status import Phase, ProcessReport, ProcessState, WorkerStatus
from orch_core.protocol.leader.failure_detector import Observed, death_of, end_of, leaves, reached
from orch_core.protocol.leader.slot_assignment import is_superseded
from orch_core.protocol.worker.member import EVICTED, is_failure

POISON_DEATHS = 3
DEATHS_KEPT = 32
REACHED_EVERY_S = 1.0  # progress is committed this often: a new leader may count `lost_steps` wrong by as much


def take_in(document: Document, observed: Observed, wall: float) -> Document:
    """The document with what the statuses say: lives, deaths, the first failure, a stop, progress and recoveries."""
    document = _bury(document, observed, wall)  # before a later life takes the place, which would only prove a death
    document = _lives(document, observed)
    document = _bury(document, observed, wall)
    document = _asked_to_stop(document, observed, wall)
    if document.failure is None:
        failures = [r.failure for r, _ in observed.reports() if r.failure]
        failures += [h.status.failure for h in observed.workers.values() if h.status.failure]
        failures += [h.status.failure for h in observed.agents.values() if h.status.failure]
        failures += list(_poison(document, observed))
        if failures:
            document = replace(document, failure=min(failures, key=lambda f: f.at))
    if document.first_step_at is None:
        firsts = [h.status.first_step_at for h in observed.workers.values() if h.status.first_step_at is not None]
        document = amended(document, first_step_at=min(firsts, default=None))
    step, evaluations = reached(document, observed)
    if step > document.reached and wall - document.reached_at >= REACHED_EVERY_S:
        document = replace(document, reached=step, reached_evaluations=evaluations, reached_at=wall)
    return _recoveries(document, observed)


def _lives(document: Document, observed: Observed) -> Document:
    """The newest life of each place; it proves the earlier ones dead."""
    newest = {p.id: p for p in document.places}
    dead, restarts = list(document.dead), document.restarts
    seen = [h.status.worker for h in observed.workers.values()] + [r.worker for r, _ in observed.reports()]
    for worker in sorted(set(seen), key=worker_order):
        place, life = place_and_life(worker)
        known = newest.get(place)
        if (known is not None and place_and_life(known.worker)[1] >= life) or is_superseded(worker, document):
            continue
        if known is not None:
            if document.forgotten is not None and known.worker in _members(document) - {*dead}:
                continue  # whether it has really left the job is not known yet
            # Where a place went from one agent to another, the earlier life may just be cut off.
            proves = known.state is not LifeState.GONE or not document.assignments
            if proves and known.worker not in dead and known.worker in _relevant(document):
                dead.append(known.worker)
            restarts += _was_failure(known, observed)
        newest[place] = Place(place, worker, LifeState.STARTING)
    places = tuple(sorted(newest.values(), key=lambda p: worker_order(p.worker)))
    return amended(document, places=places, dead=tuple(dead), restarts=restarts)


def _was_failure(place: Place, observed: Observed) -> bool:
    """Whether the next life of the place is a restart that counts."""
    found = observed.report(place.worker)
    code = found[0].exit_code if found else None
    return is_failure(code) and (place.ended is None or place.ended.is_failure)


def _relevant(document: Document) -> set[WorkerId]:
    """The workers whose death still matters: members of the formed and of the present view, and present lives."""
    view = document.view
    return {*document.formed_members, *(view.workers if view else ()), *(p.worker for p in document.places)}


def _bury(document: Document, observed: Observed, wall: float) -> Document:
    """The deaths that agents report."""
    dead, deaths, ended = list(document.dead), list(document.deaths), list(document.ended)
    members = _members(document)
    for report, _ in observed.reports():
        if report.state is not ProcessState.EXITED or report.worker in ended:
            continue
        if report.exit_code == 0 and document.finished is not None and report.worker in members:
            ended.append(report.worker)  # only members have the final state
        if report.worker in members and _may_have_gone_over(report, document):
            continue
        if report.worker in dead or report.worker not in _relevant(document):
            continue
        dead.append(report.worker)
        expected = report.exit_code == 0 or was_sent_away(report.worker, document)
        kind = "exited" if expected else "died"
        document = document.told(wall, kind, f"{report.worker} {end_of(report)}", report.worker)
        if report.exit_code is not None and report.exit_code < 0 and report.note is not None:
            stuck = any(s.worker == report.worker and s.replaced for s in document.stuck)
            deaths.append(Death(report.worker, report.note.step, report.note.shard, stuck))
    relevant = _relevant(document)
    return amended(
        document,
        dead=tuple(w for w in dead if w in relevant),
        deaths=tuple(deaths[-DEATHS_KEPT:]),
        ended=tuple(ended),
    )


def _members(document: Document) -> set[WorkerId]:
    return set() if document.view is None else {*document.view.workers}


def _may_have_gone_over(report: ProcessReport, document: Document) -> bool:
    """Before it died: to a view that the only coordinator has forgotten."""
    if document.forgotten is None:
        return False
    last_known, unused = document.forgotten
    return report.saw is None or last_known < report.saw <= unused


def was_sent_away(worker: WorkerId, document: Document) -> bool:
    """It was asked to leave before it was a member. Then its end is no failure, whatever the exit code."""
    waits = (LifeState.STARTING, LifeState.READY)
    return document.sends_away(worker) and any(p.worker == worker and p.state in waits for p in document.places)


def _poison(document: Document, observed: Observed) -> Iterable[Failure]:
    by_shard: dict[tuple[Made, Shard], list[Death]] = {}
    for death in document.deaths:
        by_shard.setdefault((death.step, death.shard), []).append(death)
    for (step, shard), deaths in by_shard.items():
        if len(deaths) >= POISON_DEATHS:
            workers = [death.worker for death in deaths]
            found = observed.report(workers[-1])
            note = found[0].note if found is not None else None
            did, hint = "died", "check its samples, and the memory that they need"
            if any(death.stuck for death in deaths):
                did, hint = "hung or died", "check its samples, and what the script waits for there"
            yield Failure(
                worker=workers[-1],
                kind="poison",
                message=(
                    f"{len(workers)} workers in a row ({', '.join(workers)}) {did} in shard {shard} of step {step}: "
                    f"{hint}"
                ),
                step=step,
                shard=shard,
                samples=note.samples if note is not None else (),
            )


def _asked_to_stop(document: Document, observed: Observed, wall: float) -> Document:
    if document.stop:
        return document
    asked = next((h.status.stop for h in observed.agents.values() if h.status.stop), "")
    return stop(document, asked, wall) if asked else document


def stop(document: Document, how: str, wall: float) -> Document:
    return replace(document, stop=how).told(wall, "stop", f"the job ends after its current step ({how})")


def _recoveries(document: Document, observed: Observed) -> Document:
    known = {r.view for r in document.recoveries}
    recoveries = list(document.recoveries)
    for worker in sorted(observed.workers, key=worker_order):
        recovery = observed.workers[worker].status.recovery
        if recovery is not None and recovery.view not in known and recovery.cause.is_failure:
            known.add(recovery.view)
            recoveries.append(recovery)
    return amended(document, recoveries=tuple(recoveries[-RECOVERIES_KEPT:]))


def places(document: Document, observed: Observed) -> tuple[Place, ...]:
    view = document.view
    members = view.workers if view else ()
    return tuple(_place(p, document, members, observed.status(p.worker), observed) for p in document.places)


def _place(
    place: Place, document: Document, members: tuple[WorkerId, ...], status: WorkerStatus | None, observed: Observed
) -> Place:
    found = observed.report(place.worker)
    host, address = (status.host, status.address) if status else (place.host, place.address)
    if found and document.assignments:
        host = found[1].status.host  # the name that a person has given to the agent's host
    pid = status.pid if status else found[0].pid if found else place.pid
    if place.state is LifeState.GONE:
        return place
    if place.worker in document.dead:
        why, ended = death_of(place.worker, observed), Ending.DIED
        if was_sent_away(place.worker, document):
            why, ended = HAS_LEFT, Ending.LEFT
        if found is not None and found[0].exit_code == EVICTED:
            why, ended = f"evicted: {why}", Ending.EVICTED  # its agent stops reporting it once it has read this
        return amended(place, state=LifeState.GONE, why=why, ended=ended)
    if place.state in (LifeState.MEMBER, LifeState.LEAVING) and place.worker not in members:
        if not (place.state is LifeState.LEAVING or (status is not None and status.leaving)):
            return amended(
                place, state=LifeState.GONE, why="removed, because it could not be reached", ended=Ending.EVICTED
            )
        if document.view is not None and document.formed != document.view.number:
            return amended(place, state=LifeState.LEAVING)  # until it is sure that the others have the state
        return amended(place, state=LifeState.GONE, why=HAS_LEFT, ended=Ending.LEFT)
    if place.worker in members:
        goes = place.state is LifeState.LEAVING or leaves(place.worker, document, observed)
        state = LifeState.LEAVING if goes else LifeState.MEMBER
    elif status is not None and status.phase is Phase.READY:
        state = LifeState.READY
    else:
        state = LifeState.STARTING
    return amended(place, state=state, host=host, pid=pid, address=address)
