"""What `orch status --json` prints, as one replica sees it. Every key is always there, even if its value is not known.
Pure."""

from collections.abc import Sequence
from typing import Any

from orch_core.checkpoints import manifests
from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Document, Event, LifeState, Place
from orch_core.contracts.consensus import ConsensusStatus
from orch_core.contracts.ids import Made
from orch_core.contracts.job import CoordinatorAddress, JobFile
from orch_core.contracts.status import Progress, WorkerProgress
from orch_core.protocol.leader.decision import first_document
from orch_core.protocol.time_estimate import remaining_s

EVENTS_SHOWN = 10


def status_json(
    job: JobFile,
    pid: int,
    consensus: ConsensusStatus,
    document: Document | None,
    progress: Progress | None,
    wall: float,
) -> dict[str, Any]:
    """`document` None: no leader has written one yet. `progress` None: this replica does not lead, and what it shows
    may be old. `wall`: Unix time, seconds."""
    document = document or first_document(job.spec, job.started_at)
    return {
        "version": 1,
        "job": job.job,
        "by": consensus.id,
        **_document(document),
        "checkpoint": _checkpoint(document, wall),
        **_progress(
            progress if progress is not None and _is_heard(progress) else unheard(document, progress), document
        ),
        "remaining_s": None if progress is None else remaining_s(document, progress, wall),
        "leader": consensus.leader,
        "term": consensus.term,
        "quorum": consensus.quorum,
        "stale": progress is None or not consensus.quorum,
        "coordinators": [_coordinator(row, pid, consensus) for row in job.coordinators],
        "end": None,  # what `orch status` adds when the job is over
    }


def _coordinator(row: CoordinatorAddress, pid: int, consensus: ConsensusStatus) -> dict[str, Any]:
    """Each replica knows only itself for sure; the client asks all of them and combines the rows."""
    if row.id == consensus.id:
        return {"id": row.id, "pid": pid, "address": row.address, "role": consensus.role}
    role = "leader" if row.id == consensus.leader else "refused" if row.id in consensus.refused else "unknown"
    return {"id": row.id, "pid": None, "address": row.address, "role": role}


def saved_at(document: Document) -> float | None:
    """Unix time at which this job's newest checkpoint was completed. None: there is none, or its event is too old to be
    kept."""
    return next((event.at for event in reversed(document.events) if event.kind == "checkpoint"), None)


def _checkpoint(document: Document, wall: float) -> dict[str, Any] | None:
    """The newest one. `age_s` None: it is from the job that this one resumes."""
    if not document.named_checkpoints:
        return None
    name, at = document.named_checkpoints[-1], saved_at(document)
    return {"name": name, "step": manifests.step_of(name), "age_s": None if at is None else max(0.0, wall - at)}


def _document(document: Document) -> dict[str, Any]:
    return {
        "status": document.status.value,
        "view": codec.to_json(document.view),
        "checkpoints": list(document.named_checkpoints),
        "revision": document.revision,
        "started_at": document.started_at,
        "wanted": document.wanted,
        "min_workers": document.job.min_workers,
        "max_workers": document.job.max_workers,
        "formed": document.formed,
        "views": document.views_total,
        "restarts": document.restarts,
        "leader_changes": document.leader_changes,
        "lost_steps": document.lost_steps,
        "stop": document.stop,
        "finished": codec.to_json(document.finished),
        "failure": codec.to_json(document.failure),
        "partitions": codec.to_json(document.partitions),
        "events": codec.to_json(_latest(document.events)),
    }


def _latest(events: Sequence[Event]) -> Sequence[Event]:
    """Of checkpoints only the newest one: short epochs have so many that nothing else would be seen."""
    newest = next((event for event in reversed(events) if event.kind == "checkpoint"), None)
    return [event for event in events if event.kind != "checkpoint" or event is newest][-EVENTS_SHOWN:]


def _is_heard(progress: Progress) -> bool:
    """Whether somebody lives who knows how far training is."""
    return bool(progress.step) or progress.cursor is not None


def unheard(document: Document, progress: Progress | None = None) -> Progress:
    """As far as the document says. `progress`: of workers that hold no state."""
    view, checkpoints = document.view, document.named_checkpoints
    saved = manifests.step_of(checkpoints[-1]) if checkpoints else None
    step = document.finished.steps if document.finished else max(view.at_step if view else 0, saved or 0)
    known = progress or Progress(workers=tuple(_worker(place) for place in document.filled))
    return Progress(
        Made(step),
        first_step_at=document.first_step_at,
        workers=known.workers,
        agents=known.agents,
        unhosted=known.unhosted,
    )


def _progress(progress: Progress, document: Document) -> dict[str, Any]:
    live = {
        name: codec.to_json(getattr(progress, name))
        for name in (
            *("step", "epoch", "means", "evaluated", "evaluated_at"),
            *("samples_per_s", "steps_per_s", "first_step_at", "training"),
        )
    }
    addresses = document.addresses_of_hosts
    hosts = [
        {"name": a.host, "address": addresses.get(a.host), "room": a.room, "workers": a.workers, "free": a.free}
        for a in progress.agents
    ]
    workers = [codec.to_json(worker) for worker in progress.workers]
    return {**live, "workers": workers, "hosts": hosts, "unhosted": progress.unhosted}


def _worker(place: Place) -> WorkerProgress:
    pid = None if place.state is LifeState.GONE else place.pid
    return WorkerProgress(place.worker, pid, place.host, place.state.value, shards=(), step=None)
