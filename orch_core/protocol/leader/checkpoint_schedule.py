"""When checkpoints are written: the leader's side. `orch_core.worker.checkpoint.writer` writes them.

An order is a number in the document. Members follow it at one step, on which their barrier agrees
(:mod:`orch_core.protocol.checkpoint.parts`). A checkpoint counts when the document names it.

One order is open at a time: a store that is slower than the interval gets fewer checkpoints. If a member that may have
had a part in the open one is gone, the part may be missing. So the next order follows at once, which also shows the
others that the old checkpoint will not be completed. If a member could not write its part, the next order comes when it
would have come anyway.
"""

from dataclasses import replace
from itertools import pairwise

from orch_core.contracts.cluster_state import Document, LifeState
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import ViewNumber
from orch_core.contracts.job import UNHEARD
from orch_core.protocol.leader.failure_detector import Observed

NAMES_KEPT = 8
HURRY_S = 0.5  # between two orders where all members are about to go
QUIET_S = 3600.0  # the same failure is reported once in this time


def take_in(document: Document, observed: Observed, wall: float) -> Document:
    """Name the checkpoints that members have completed, and say why others are missing."""
    statuses = [heard.status for heard in observed.workers.values()]
    for name, number in sorted((s.saved for s in statuses if s.saved is not None), key=lambda saved: saved[1]):
        if name not in document.checkpoints and number >= document.saved:
            names = (*(known for known in document.checkpoints if known != UNHEARD), name)[-NAMES_KEPT:]
            document = replace(document, checkpoints=names, saved=number)
            document = document.told(wall, "checkpoint", f"checkpoint {name} is complete")
    for status in statuses:
        if status.unsaved is not None and document.saved < status.unsaved[0] > document.unsaved:
            document = replace(document, unsaved=status.unsaved[0])
            text = f"{status.worker} could not write its part of a checkpoint: {status.unsaved[1]}"
            document = _complain(document, wall, text)
        for text in status.warnings:
            document = _complain(document, wall, text, "checkpoint-warning")
    if document.job.checkpoint and document.formed and not document.checkpoints and not document.living_members:
        document = replace(document, checkpoints=(UNHEARD,))  # the last member may have saved the state before it went
    return document


def order(document: Document, wall: float) -> tuple[Document, float | None]:
    """The document with a new order if one is due, and when the next one is (Unix time)."""
    view, job = document.view, document.job
    if job.checkpoint_every_steps:
        return document, None  # members know by themselves
    if not job.checkpoint or view is None or document.formed != view.number or document.first_step_at is None:
        return document, None
    hurries = _all_leave(document)
    due = max(document.save_at, document.first_step_at) + (HURRY_S if hurries else job.checkpoint_every_s)
    if document.save > max(document.saved, document.unsaved):
        if not _somebody_has_gone(document):
            if wall < due:
                return document, due
            if hurries:
                return document, None
            late = f"a checkpoint takes longer than the {job.checkpoint_every_s:g} s between two of them"
            return _complain(document, wall, f"{late}: the next one waits for it"), None  # the same words each time
        due = wall
    if wall < due:
        return document, due
    return _ordered(document, wall), wall + job.checkpoint_every_s


def order_now(document: Document, wall: float) -> Document:
    """A user asks for one. Raises ConfigurationError if the job cannot write checkpoints."""
    if not document.job.checkpoint:
        raise ConfigurationError("this job writes no checkpoints: it runs with --checkpoint off")
    return replace(_ordered(document, wall), revision=document.revision + 1)


def _ordered(document: Document, wall: float) -> Document:
    number = ViewNumber(0) if document.view is None else document.view.number
    return replace(document, save=max(document.save, document.saved) + 1, save_at=wall, save_in=number)


def _all_leave(document: Document) -> bool:
    """Several members were told to end, and none can: each has optimizer state that the others lack. They may be killed
    soon, so they write one checkpoint after the other."""
    leaving = {place.worker for place in document.places if place.state is LifeState.LEAVING}
    return len(document.living_members) > 1 and leaving.issuperset(document.living_members)


def _somebody_has_gone(document: Document) -> bool:
    """Whether a member has left the view since the newest order."""
    changes = (change for change in pairwise(document.views) if change[1].number > document.save_in)
    return any(not {*before.workers} <= {*after.workers} for before, after in changes)


def _complain(document: Document, wall: float, text: str, kind: str = "checkpoint-failed") -> Document:
    """Add an event, but not the same one every minute."""
    known = {event.text for event in document.events if event.kind == kind and event.at > wall - QUIET_S}
    return document if text in known else document.told(wall, kind, text)
