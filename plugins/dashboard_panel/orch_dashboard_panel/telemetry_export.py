"""Streaming export of stored telemetry as CSV, JSON and Prometheus' text format. Times are UTC, in ISO 8601."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from itertools import batched
from typing import Any

import orjson

from orch_dashboard_panel.store import Logged, Series, Store
from orch_jobs.export import csv_lines

BYTE_ORDER_MARK = "\ufeff"  # without it, spreadsheets assume a legacy encoding instead of UTF-8
BATCH_ROWS = 5000


def iso(at_s: float) -> str:
    """Format a Unix time as ISO 8601 in UTC, such as `2027-01-15T08:00:00.123456Z`."""
    return datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def as_csv(store: Store, chosen: Sequence[Series], start_s: float, end_s: float) -> Iterator[str]:
    """Yield CSV text with one row per metric sample of the `chosen` series between `start_s` and `end_s`.

    The columns are time_iso, time_unix, metric, one column per label, and value.
    """
    keys = sorted({key for series in chosen for key, _ in series.labels})
    yield csv_lines([["time_iso", "time_unix", "metric", *keys, "value"]])
    for series in chosen:
        labels = dict(series.labels)
        cells = [series.name, *(labels.get(key, "") for key in keys)]
        times, values = store.points(series, start_s, end_s)
        for begin in range(0, len(times), BATCH_ROWS):
            piece = slice(begin, begin + BATCH_ROWS)
            points = zip(times[piece].tolist(), values[piece].tolist(), strict=True)
            yield csv_lines([iso(at), f"{at:.6f}", *cells, value] for at, value in points)


def as_json(store: Store, chosen: Sequence[Series], start_s: float, end_s: float, *, whole: bool) -> Iterator[bytes]:
    """Yield, piece by piece, a JSON object with the samples of the `chosen` series between `start_s` and `end_s`.

    With `whole`, the object also has that period's events and trace spans. NaN and infinities become null.
    """
    yield b'{"version":1,"series":['
    for number, series in enumerate(chosen):
        times, values = store.points(series, start_s, end_s)
        points = [[iso(at), value] for at, value in zip(times.tolist(), values.tolist(), strict=True)]
        yield (b"," if number else b"") + orjson.dumps({**describe(series), "points": points})
    yield b"]"
    if whole:
        events = [event for event in store.all_events() if start_s <= event.at_s <= end_s]
        spans = [span for span in store.all_spans() if start_s <= span.start_s <= end_s]
        yield b',"events":' + orjson.dumps([{"time_iso": iso(event.at_s), **asdict(event)} for event in events])
        yield b',"spans":' + orjson.dumps([{"time_iso": iso(span.start_s), **asdict(span)} for span in spans])
    yield b"}"


def steps_as_csv(steps: Iterable[Logged], names: Sequence[str]) -> Iterator[str]:
    """Yield CSV text with one row per training step: its number, its time, and the logged values listed in `names`.

    Missing values are empty cells.
    """
    yield csv_lines([["step", "time", *map(column, names)]])
    for batch in batched(steps, BATCH_ROWS, strict=False):
        yield csv_lines([one.step, iso(one.at_s), *(_cell(one.values.get(name)) for name in names)] for one in batch)


def steps_as_json(steps: Iterable[Logged], names: Sequence[str]) -> Iterator[bytes]:
    """Yield one JSON line per training step, with its number, its time, and the logged values listed in `names`."""
    for batch in batched(steps, BATCH_ROWS, strict=False):
        rows = (
            {"step": one.step, "time": iso(one.at_s), **{column(n): one.values.get(n) for n in names}} for one in batch
        )
        yield b"".join(orjson.dumps(row) + b"\n" for row in rows)


def steps_as_array(steps: Iterable[Logged], names: Sequence[str]) -> Iterator[bytes]:
    """Yield the pieces of one JSON array with the rows of :func:`steps_as_json`."""
    yield b"["
    for index, lines in enumerate(steps_as_json(steps, names)):
        yield (b"," if index else b"") + b",".join(lines.splitlines())
    yield b"]"


def column(name: str) -> str:
    """Return the column name for a logged value. "step" and "time" are reserved, so they get the prefix "logged_"."""
    return f"logged_{name}" if name in ("step", "time") else name


def _cell(value: float | None) -> float | None:
    return None if value is None or math.isnan(value) else value


def describe(series: Series) -> dict[str, Any]:
    metric = series.metric
    return {
        "metric": series.name,
        "prometheus": series.prometheus,
        "kind": metric.kind.value,
        "unit": metric.unit,
        "labels": dict(series.labels),
    }


def exposition(store: Store, now_s: float) -> str:
    """Return the latest value of every series that is not stale, in Prometheus' text format."""
    with store.lock:
        fresh = [s for s in store.series.values() if now_s - s.ring.newest_s <= s.stale_after_s]
    families: dict[str, list[Series]] = {}
    for series in fresh:
        families.setdefault(series.metric.prometheus, []).append(series)
    return "".join(_family(name, families[name]) for name in sorted(families))


def _family(name: str, members: list[Series]) -> str:
    metric = members[0].metric
    lines = [f"# HELP {name} {_escaped(metric.description, quote=False)}"] if metric.description else []
    lines.append(f"# TYPE {name} {metric.kind}")
    for series in sorted(members, key=_order):
        labels = ",".join(f'{key}="{_escaped(value)}"' for key, value in series.labels)
        lines.append(f"{series.prometheus}{{{labels}}} {number_text(series.ring.newest)}")
    return "\n".join(lines) + "\n"


def _order(series: Series) -> tuple[Any, ...]:
    """Return a sort key that keeps a histogram's series together: buckets by increasing bound, then sum and count."""
    labels = dict(series.labels)
    bound = float(labels.pop("le", "inf"))
    return (sorted(labels.items()), {"bucket": 0, "sum": 1, "count": 2}.get(series.part, 0), bound)


def number_text(value: float) -> str:
    """Format a value as Prometheus does."""
    if math.isnan(value):
        return "NaN"
    return repr(float(value)) if math.isfinite(value) else ("+Inf" if value > 0 else "-Inf")


def _escaped(text: str, *, quote: bool = True) -> str:
    text = text.replace("\\", r"\\").replace("\n", r"\n")
    return text.replace('"', r"\"") if quote else text
