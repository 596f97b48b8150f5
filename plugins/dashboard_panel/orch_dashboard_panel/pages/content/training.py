"""The charts of training: the loss, evaluations, throughput, and every other value that the script logs."""

from dataclasses import replace
from itertools import accumulate, cycle

import numpy as np

from orch_dashboard_panel.pages.content import history, lines, markers
from orch_dashboard_panel.pages.content.colors import BLUE, EVALUATIONS, GREEN, VIOLET
from orch_dashboard_panel.pages.content.job_view import JobView, Line, Missing, shared, unmeasured, unseen
from orch_dashboard_panel.pages.content.lines import Lines, over_time
from orch_dashboard_panel.pages.content.units import count, short
from orch_jobs.curve_table import EVALUATED, order

BUCKET_S = 2.0
SMOOTHING, FEW = 0.2, 10  # the weight of a new value; it is higher while there are few, which change quickly


@shared
def losses(job: JobView) -> tuple[Line, Line]:
    """Return the mean loss over time, as reported and smoothed."""
    x, means = lines.bucketed(job.metric("orch.train.loss"), BUCKET_S / 4)
    y, weight = np.nanmean(means, axis=0), max(SMOOTHING, FEW / max(FEW, len(x)))
    smooth = np.array([*accumulate(y.tolist(), lambda kept, value: kept + weight * (value - kept))])
    return Line("loss", x, y, BLUE, 1, 0.35), Line("loss, smoothed", x, smooth, BLUE, 2.2)


@shared
def samples_per_s(job: JobView) -> Line:
    series = [] if job.status.get("mode") else job.metric("orch.train.samples")
    line = series[0] if job.is_large and series else lines.total_rate(series, BUCKET_S)
    return Line("samples/s", line.x, line.y, GREEN, 2)


@shared
def loss(job: JobView) -> Lines:
    extra = [replace(line, label=f"{line.label}, evaluated") for line in _evaluations(job) if _is_loss(line)]
    extra = [replace(line, color=color) for line, color in zip(extra, cycle(EVALUATIONS))]
    legend = [("training", BLUE), *((line.label, line.color) for line in extra)] if extra else []
    marks = [
        markers.Marker(one["at"], f"checkpoint of step {count(one['step'])}") for one in job.history["checkpoints"]
    ]
    absent = unseen(job, "loss", "No loss was logged in this period. A script logs it with run.log(loss=loss).")
    shown = [*losses(job), *extra]
    return over_time(job, shown, absent, start=_start_s(job), legend=legend, flags=markers.flags(job), marks=marks)


@shared
def evaluated(job: JobView) -> Lines | None:
    found = [line for line in _evaluations(job) if not _is_loss(line)]
    shown = [replace(line, color=color) for line, color in zip(found, cycle(EVALUATIONS))]
    legend = [(f"{line.label} {short(line.y[-1], 4)}", line.color) for line in shown]
    return over_time(job, shown, start=_start_s(job), legend=legend) if shown else None


@shared
def throughput(job: JobView) -> Lines:
    absent = unseen(job, "samples", unmeasured(job, "No samples have been reported recently."))
    flags = [flag for flag in markers.flags(job) if flag.hue == "bad"]
    chart = over_time(job, [samples_per_s(job)], absent, start=_start_s(job), flags=flags)
    return replace(chart, legend=(), from_zero=True, is_filled=True)


def logged_names(job: JobView) -> list[str]:
    """Return the names of all that the script logs, those without a card of their own first."""
    return sorted({*job.curves, *_reported(job)}, key=lambda name: (not all(order(name)[:2]), order(name)))


@shared
def logged(job: JobView, name: str, by_step: bool) -> Lines:
    """Return the chart of a logged value. By time, telemetry continues the recorded curve up to the present."""
    curve, reported = job.curves.get(name), _reported(job).get(name)
    x, y = (np.empty(0), np.empty(0)) if curve is None else (curve.time, curve.value)
    if by_step and curve is not None:
        curve = curve[curve.time >= job.start_s]
        if not np.isfinite((line := lines.thinned(Line(name, curve.step.astype(float), curve.value, VIOLET))).y).any():
            raise Missing("There are no finite values in this period.")
        legend = [(f"{name} {short(y[-1], 4)}", VIOLET)]
        return Lines([line], line.x[0] - 0.5, line.x[-1] + 0.5, legend, is_time=False)
    if reported is not None:
        is_new = reported.x > x.max(initial=0)
        x, y = np.append(x, reported.x[is_new]), np.append(y, reported.y[is_new])
    line = Line(f"{name} {short(y[-1], 4)}", x, y, VIOLET, has_gaps=not name.startswith(EVALUATED))
    return over_time(job, [line], note="by time, because its steps have not been recorded" if by_step else "")


@shared
def _reported(job: JobView) -> dict[str, Line]:
    series = [*job.metric("orch.train.loss"), *job.metric("orch.train.logged")]
    found = {line.label: line for line in lines.merged(series, lambda labels: labels.get("orch_name", "loss"))}
    return found | {EVALUATED + line.label: line for line in _evaluations(job)}


@shared
def _evaluations(job: JobView) -> list[Line]:
    """Return the evaluations. A result is exported until there is a newer one, so only changes and the end count."""
    found = []
    for line in lines.merged(job.metric("orch.train.evaluated"), lambda labels: labels.get("orch_name", "")):
        kept = np.append(True, line.y[1:] != line.y[:-1])
        kept[-1] = True
        found.append(replace(line, x=line.x[kept], y=line.y[kept], width=2.2, has_gaps=False))
    return found


def _is_loss(line: Line) -> bool:
    return "loss" in line.label.lower()


def _start_s(job: JobView) -> float:
    return max(job.start_s, next((view.at_s for view in history.views(job)), job.now_s))
