"""The list of jobs as a table for the terminal."""

import time
from collections import Counter
from collections.abc import Sequence

from rich.cells import cell_len

from orch_jobs.curve_table import order
from orch_jobs.job import Job, Metric
from orch_runtime.api.jobs import lasted

TEXT_COLUMNS = 3  # the others are numbers


def usual_metrics(jobs: Sequence[Job], count: int) -> list[str]:
    """Return the `count` metrics that say most about `jobs`: those with a best value, and those that most jobs have."""
    seen = Counter(name for job in jobs for name in job.metrics)
    ranked = {name for job in jobs for name, metric in job.metrics.items() if metric.best is not None}
    return sorted(sorted(seen, key=lambda name: (name not in ranked, -seen[name], order(name)))[:count], key=order)


def as_text(jobs: Sequence[Job], metrics: Sequence[str]) -> str:
    """Return a table with a line for each job, and the last and best values of `metrics`."""
    rows = [["JOB", "STATE", "STARTED", "STEPS", "DURATION", "FAILURES", *(f"{name} (best)" for name in metrics)]]
    for job in jobs:
        started = time.strftime("%d %b %H:%M", time.localtime(job.started_at)) if job.started_at else "-"
        figures = [str(job.steps), lasted(job.duration_s), str(job.failures)]
        rows.append([job.name, job.state, started, *figures, *(_figures(job.metrics.get(name)) for name in metrics)])
    rows = [[cell if cell.isprintable() else ascii(cell) for cell in row] for row in rows]
    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(_line(row, widths) for row in rows)


def _line(row: Sequence[str], widths: Sequence[int]) -> str:
    pads = [" " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True)]
    return "  ".join(cell + pads[i] if i < TEXT_COLUMNS else pads[i] + cell for i, cell in enumerate(row))


def _figures(metric: Metric | None) -> str:
    if metric is None:
        return "-"
    last = "not finite" if metric.last is None else f"{metric.last:.4g}"
    return last if metric.best is None else f"{last} ({metric.best:.4g})"
