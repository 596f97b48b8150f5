"""Export of curves and of the list of jobs as CSV and JSON Lines."""

import csv
import io
import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

from orch_jobs.curve_table import Table, order
from orch_jobs.job import Job

FORMULA: Final = ("=", "+", "-", "@", "\t", "\r")  # prefixes that make a spreadsheet evaluate a cell as a formula


def as_csv(table: Table) -> Iterator[str]:
    """Yield CSV text with a row for each step. A value that was not logged in a step is an empty cell."""
    yield csv_lines([["step", "time", *table.curves]])
    for rows in table.rows():
        yield csv_lines([step, at, *map(values.get, table.curves)] for step, at, values in rows)


def compared_as_csv(tables: Mapping[str, Table]) -> Iterator[str]:
    """Yield CSV text like :func:`as_csv` for several jobs, whose names are the keys and fill the first column."""
    names = sorted({name for table in tables.values() for name in table.curves}, key=order)
    yield csv_lines([["job", "step", "time", *names]])
    for job, table in tables.items():
        for rows in table.rows():
            yield csv_lines([job, step, at, *map(values.get, names)] for step, at, values in rows)


def as_json_lines(table: Table) -> Iterator[str]:
    """Yield an object for each step, with the values that it has. NaN and infinities become null."""
    for rows in table.rows():
        objects = (
            {"step": step, "time": at, **{name: x if math.isfinite(x) else None for name, x in values.items()}}
            for step, at, values in rows
        )
        yield "".join(json.dumps(one) + "\n" for one in objects)


def jobs_as_csv(jobs: Sequence[Job]) -> str:
    """Return CSV text with a row for each job, and the last and best value of each metric."""
    names = sorted({name for job in jobs for name in job.metrics}, key=order)
    figures = [(name, figure) for name in names for figure in ("last", "best")]
    rows: list[list[object]] = [["job", "state", "steps", "started", "duration_s", "failures"]]
    rows[0] += [f"{figure} {name}" for name, figure in figures]
    for job in jobs:
        started = datetime.fromtimestamp(job.started_at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ") if job.started_at else None
        values = [getattr(job.metrics.get(name), figure, None) for name, figure in figures]
        rows.append([job.name, job.state, job.steps, started, round(job.duration_s, 3), job.failures, *values])
    return csv_lines(rows)


def csv_lines(rows: Iterable[Iterable[object]]) -> str:
    """Return rows as CSV, in which text that looks like a formula is quoted so that it stays text."""
    text = io.StringIO()
    cells = ([f"'{x}" if isinstance(x, str) and x.startswith(FORMULA) else x for x in row] for row in rows)
    csv.writer(text).writerows(cells)
    return text.getvalue()
