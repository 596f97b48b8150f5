"""The rows of the checkpoint table (step, copy time, write time, outcome), built from spans."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final

from orch_dashboard_panel.store import Span

CHECKPOINT: Final = "checkpoint"
COPY: Final = "copy"
WRITE: Final = "write"


def checkpoints(spans: Iterable[Span]) -> list[dict[str, Any]]:
    """Return one row per checkpoint found in `spans`, newest first. Durations are the maximum over all members."""
    traces: defaultdict[str, list[Span]] = defaultdict(list)
    for span in spans:
        if span.name in (CHECKPOINT, COPY, WRITE):
            traces[span.trace].append(span)
    found = [_row(trace, parts) for trace, parts in traces.items() if any(s.name == CHECKPOINT for s in parts)]
    return sorted(found, key=lambda row: -row["start_s"])


def _row(trace: str, spans: list[Span]) -> dict[str, Any]:
    members = [span for span in spans if span.name == CHECKPOINT]
    size = next((span.attributes["orch.bytes"] for span in members if "orch.bytes" in span.attributes), None)
    return {
        "trace": trace,
        "name": members[0].attributes.get("orch.checkpoint", ""),
        "step": members[0].attributes.get("orch.step"),
        "start_s": min(span.start_s for span in members),
        "end_s": max(span.end_s for span in members),
        "bytes": size,  # None unless the checkpoint is complete
        "reasons": sorted({str(s.attributes["orch.reason"]) for s in members if "orch.reason" in s.attributes}),
        "copy_s": _longest(spans, COPY),
        "write_s": _longest(spans, WRITE),
        "members": len(members),
    }


def _longest(spans: Iterable[Span], name: str) -> float | None:
    return max((span.end_s - span.start_s for span in spans if span.name == name), default=None)
