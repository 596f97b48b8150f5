"""The compact file format of recorded telemetry: xz-compressed JSON, with times in 1/64 s and five-digit values."""

import json
import lzma
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np

from orch_dashboard_panel.metric_names import Kind, Metric
from orch_dashboard_panel.series_buffers import RAW
from orch_dashboard_panel.store import Event, Phase, Span, Store

BEGAN_S = 1_800_000_000.0
PARTS = 64  # time units per second
DIGITS = 5


def write(path: Path, recorded: Store, began_s: float, ended_s: float) -> None:
    def ticks(at_s: float) -> int:
        return round((at_s - began_s) * PARTS)

    series = []
    for one in recorded.series.values():
        times, values = recorded.points(one, began_s, ended_s)
        if len(times):
            metric = one.metric
            series.append({
                "name": metric.name, "kind": metric.kind, "unit": metric.unit, "part": one.part, "labels": one.labels,
                "times": np.diff([ticks(at_s) for at_s in times.tolist()], prepend=0).tolist(),
                "values": [float(f"{value:.{DIGITS}g}") for value in values.tolist()],
            })  # fmt: skip
    phases = [(ticks(p.start_s), ticks(p.end_s), p.step, p.worker, p.name) for p in recorded.phases(began_s, ended_s)]
    spans = [
        asdict(span) | {"start_s": ticks(span.start_s), "end_s": ticks(span.end_s)}
        for span in recorded.spans
        if began_s <= span.start_s <= span.end_s <= ended_s
    ]
    events = [asdict(e) | {"at_s": ticks(e.at_s)} for e in recorded.events if began_s <= e.at_s <= ended_s]
    told = {"series": series, "phases": list(zip(*phases, strict=True)), "spans": spans, "events": events}
    path.write_bytes(lzma.compress(json.dumps(told, separators=(",", ":")).encode(), preset=9))


def read(path: Path) -> Store:
    told: dict[str, Any] = json.loads(lzma.decompress(path.read_bytes()))
    store = Store()
    for one in told["series"]:
        rows = np.array((_times(np.cumsum(one["times"])), one["values"]))
        labels = tuple((key, value) for key, value in one["labels"])
        store.restore(Metric(one["name"], Kind(one["kind"]), one["unit"]), one["part"], labels, RAW, rows)
    starts, ends, *others = told["phases"]
    store.restore_phases([Phase(*row) for row in zip(*map(_times, (starts, ends)), *others, strict=True)])
    for span in told["spans"]:
        store.spans.append(Span(**span | {"start_s": _times(span["start_s"]), "end_s": _times(span["end_s"])}))
    store.events.extend(Event(**event | {"at_s": _times(event["at_s"])}) for event in told["events"])
    return store


def _times(ticks: Any) -> Any:
    return BEGAN_S + np.asarray(ticks) / PARTS
