"""Summaries of recoveries and checkpoints, each built from the spans of one trace.

A recovery has its cause and the duration of each part. A checkpoint has its step, copy time, write time and outcome.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from orch_core.contracts.event_kinds import EventKind
from orch_dashboard_panel.store import Event, Span

CHECKPOINT = "checkpoint"
COPY = "copy"
WRITE = "write"
RECOVERY = "recovery"
DEATH = "death"
VIEW = "view"
REPORTED_S = 60.0  # the leader records a recovery within this time
LOSSES: Final = (EventKind.DIED.log_name, EventKind.REMOVED.log_name)
PARTS: Final = ("detect", "agree", "reform", "redo")


def incidents(spans: Iterable[Span], events: Iterable[Event] = ()) -> list[dict[str, Any]]:
    """Return a summary of each recovery from a failure that the trace spans record, newest first.

    Every surviving worker reports its own span for a recovery. The leader's event has the times of whichever
    worker reported first, so the summary takes its times from the span that matches that event in `events`. Without the
    event, it takes them from the root span, or else from the longest span.
    """
    events = list(events)
    recovered = [e for e in events if e.name == EventKind.RECOVERED.log_name and "orch.took_s" in e.attributes]
    losses = [e for e in events if e.name in LOSSES]
    return _summaries(spans, RECOVERY, lambda trace, own: _incident(trace, own, recovered, losses))


def lost_workers(spans: Sequence[Span], events: Iterable[Event]) -> list[str]:
    """Return the workers whose loss has caused the recovery with the spans `spans`.

    A worker has no span for its death if it froze, if its agent died too, or if no coordinator was leading. The deaths
    and removals that `events` report during the recovery then identify it.
    """
    if died := {str(s.attributes["orch.worker"]) for s in spans if s.name == DEATH and "orch.worker" in s.attributes}:
        return sorted(died)
    reports = [span for span in spans if span.name == RECOVERY]
    during = [
        event.attributes
        for event in events
        if event.name in LOSSES
        and event.attributes.get("orch.cause") != "removed"  # the end of a process that had already left the job
        and any(span.start_s <= event.at_s <= span.end_s for span in reports)
    ]
    named = {name for one in during for name in str(one.get("orch.workers") or one.get("orch.worker", "")).split(",")}
    return sorted(named - {""})


def checkpoints(spans: Iterable[Span]) -> list[dict[str, Any]]:
    """Return one row per checkpoint found in `spans`, newest first. Durations are the maximum over all workers."""
    return _summaries((span for span in spans if span.name in (CHECKPOINT, COPY, WRITE)), CHECKPOINT, _checkpoint)


def _summaries(
    spans: Iterable[Span], name: str, summarize: Callable[[str, list[Span]], dict[str, Any]]
) -> list[dict[str, Any]]:
    """Group `spans` by trace, and return a summary of each trace that has a span called `name`, newest first.

    `summarize` builds one summary from a trace's id and spans.
    """
    traces: defaultdict[str, list[Span]] = defaultdict(list)
    for span in spans:
        traces[span.trace].append(span)
    found = [summarize(trace, own) for trace, own in traces.items() if any(span.name == name for span in own)]
    return sorted(found, key=lambda summary: -summary["start_s"])


def _incident(trace: str, spans: list[Span], recovered: list[Event], losses: list[Event]) -> dict[str, Any]:
    reports = [span for span in spans if span.name == RECOVERY]
    recovery = max(reports, key=lambda span: (not span.parent, span.duration_s))
    view = recovery.attributes.get("orch.view")
    end_s = recovery.end_s
    events = [e for e in recovered if e.attributes.get("orch.view") == view and abs(e.at_s - end_s) < REPORTED_S]
    if event := min(events, key=lambda event: abs(event.at_s - end_s), default=None):  # each run numbers its views anew
        took_s = float(event.attributes["orch.took_s"])
        recovery = min(reports, key=lambda span: abs(span.duration_s - took_s))
    own = [s for s in spans if s.name in PARTS and (s.parent == recovery.id or s.resource == recovery.resource)]
    parts = {name: _longest_interval(own or spans, name) for name in PARTS}
    return {
        "trace": trace,
        "start_s": recovery.start_s,
        "end_s": recovery.end_s,
        "duration_s": recovery.duration_s,
        "lost": lost_workers(spans, losses),
        "reason": next((str(s.attributes.get("orch.reason", "")) for s in spans if s.name == VIEW), ""),
        "told_by": recovery.resource.get("orch.worker", ""),
        "attributes": dict(recovery.attributes),
        "parts": parts,
        "spans": len(spans),
    }


def _longest_interval(spans: Iterable[Span], name: str) -> dict[str, float] | None:
    named = [span for span in spans if span.name == name]
    if not named:
        return None
    longest = max(named, key=lambda span: span.duration_s)
    return {"start_s": longest.start_s, "end_s": longest.end_s, "duration_s": longest.duration_s}


def _checkpoint(trace: str, spans: list[Span]) -> dict[str, Any]:
    members = [span for span in spans if span.name == CHECKPOINT]
    size = next((span.attributes["orch.bytes"] for span in members if "orch.bytes" in span.attributes), None)
    name = str(members[0].attributes.get("orch.checkpoint", ""))
    named = re.search(r"-step-(\d{1,18})-", name)  # in spans of earlier releases, `orch.step` counts evaluations too
    return {
        "trace": trace,
        "name": name,
        "step": int(named[1]) if named else members[0].attributes.get("orch.step"),
        "start_s": min(span.start_s for span in members),
        "end_s": max(span.end_s for span in members),
        "bytes": size,  # None unless the checkpoint is complete
        "reasons": sorted({str(s.attributes["orch.reason"]) for s in members if "orch.reason" in s.attributes}),
        "copy_s": _longest(spans, COPY),
        "write_s": _longest(spans, WRITE),
        "members": len(members),
    }


def _longest(spans: Iterable[Span], name: str) -> float | None:
    return max((span.duration_s for span in spans if span.name == name), default=None)
