"""Summaries of failure recoveries (cause, and duration of each part), each built from the spans of one trace."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final

from orch_dashboard_panel.store import Span

RECOVERY, DEATH, VIEW = "recovery", "death", "view"
PARTS: Final = ("detect", "agree", "reform", "redo")


def incidents(spans: Iterable[Span]) -> list[dict[str, Any]]:
    """Return one summary per trace that contains a recovery, newest first.

    Every surviving worker reports its own recovery span, and the longest is used.
    """
    traces: defaultdict[str, list[Span]] = defaultdict(list)
    for span in spans:
        traces[span.trace].append(span)
    found = [_incident(trace, members) for trace, members in traces.items() if any(s.name == RECOVERY for s in members)]
    return sorted(found, key=lambda incident: -incident["start_s"])


def _incident(trace: str, spans: list[Span]) -> dict[str, Any]:
    whole = max((span for span in spans if span.name == RECOVERY), key=lambda span: span.end_s - span.start_s)
    own = [s for s in spans if s.name in PARTS and (s.parent == whole.id or s.resource == whole.resource)]
    parts = {name: _lasted(own or spans, name) for name in PARTS}
    return {
        "trace": trace,
        "start_s": whole.start_s,
        "end_s": whole.end_s,
        "duration_s": whole.end_s - whole.start_s,
        "lost": sorted(
            {str(s.attributes["orch.worker"]) for s in spans if s.name == DEATH and "orch.worker" in s.attributes}
        ),
        "reason": next((str(s.attributes.get("orch.reason", "")) for s in spans if s.name == VIEW), ""),
        "told_by": whole.resource.get("orch.worker", ""),
        "attributes": dict(whole.attributes),
        "parts": parts,
        "spans": len(spans),
    }


def _lasted(spans: Iterable[Span], name: str) -> dict[str, float] | None:
    named = [span for span in spans if span.name == name]
    if not named:
        return None
    longest = max(named, key=lambda span: span.end_s - span.start_s)
    return {"start_s": longest.start_s, "end_s": longest.end_s, "duration_s": longest.end_s - longest.start_s}
