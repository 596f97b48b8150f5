"""Rows for timeline charts of the workers, built from their step logs and from recorded job statuses."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any

from orch_demo.charts import Span
from orch_demo.step_log import Entry
from orch_testing.live import members

Lane = tuple[str, Sequence[Span]]


def lives(diaries: Mapping[str, Sequence[Entry]], since: Callable[[float], float]) -> list[Lane]:
    """Return a row for each slot, with a span for each incarnation from its first step to its last."""
    written = sorted((worker.partition("."), steps) for worker, steps in diaries.items() if steps)
    lanes: list[Lane] = []
    for place, group in groupby(written, key=lambda row: row[0][0]):
        spans = [
            Span(since(steps[0].at), since(steps[-1].at), f"{place}.{life}", colour=int(life) - 1)
            for (_, _, life), steps in sorted(group, key=lambda row: int(row[0][2]))
        ]
        lanes.append((place, spans))
    return lanes


def shares(seen: Iterable[tuple[float, Mapping[str, Any]]], shards: int, since: Callable[[float], float]) -> list[Lane]:
    """Return a row for each slot, with spans that show how many shards its worker computed (darker for more)."""
    open_spans: dict[str, tuple[float, int]] = {}
    lanes: dict[str, list[Span]] = {}
    at = 0.0

    def close(place: str) -> None:
        began, share = open_spans.pop(place)
        if share:
            lanes.setdefault(place, []).append(Span(began, at, str(share), weight=0.35 + 0.65 * share / shards))

    for when, status in seen:
        at = since(when)
        dealt = {w["id"].partition(".")[0]: len(w["shards"]) for w in members(status)} if status["view"] else {}
        for place in [p for p, (_, share) in open_spans.items() if dealt.get(p, 0) != share]:
            close(place)
        for place, share in dealt.items():
            open_spans.setdefault(place, (at, share))
    for place in list(open_spans):
        close(place)
    return sorted(lanes.items())
