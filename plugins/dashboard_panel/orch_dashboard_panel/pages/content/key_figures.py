"""The row of key figures at the top of the Overview."""

import math

import numpy as np

from orch_core.contracts.ids import WorkerId, is_server, workers_in
from orch_dashboard_panel.pages.content import curves, history, training
from orch_dashboard_panel.pages.content.job_summary import running_s
from orch_dashboard_panel.pages.content.job_view import JobView, Loading, Missing, shared
from orch_dashboard_panel.pages.content.markup import Html, el, figure
from orch_dashboard_panel.pages.content.units import DASH, count, format_duration, is_known, plural, short, size

LOSS_VALUES = 50  # at most; a young job's loss changes quickly, so fewer are averaged
OVERDUE = 3  # times the interval of checkpoints


@shared
def figures(job: JobView) -> Html:
    parts = _step, _loss, _throughput, _step_time, _goodput, _workers, _incidents, _checkpoint
    return el("div.figures", *(part(job) for part in parts))


def _is_idle(job: JobView) -> bool:
    return job.progress["state"] in ("stalled", "unknown")


def _step(job: JobView) -> Html:
    status = job.status
    state = job.progress["state"]
    step = status.get("step") or (0 if state and not _is_idle(job) else None)
    if state == "stalled":
        pace = (
            f"no step for {'at least ' if job.progress.get('is_lower_bound') else ''}"
            f"{format_duration(job.progress['idle_s'])}"
        )
    elif state == "unknown":
        pace = "last known" if status.get("age_s") is None else f"as of {format_duration(status['age_s'])} ago"
    elif status.get("steps_per_s"):
        pace = f"{short(status['steps_per_s'])} steps/s{_time_left(job)}"
    else:
        pace = "at the end" if job.is_over else state or "unknown"
    total = status.get("total_steps") or ((status.get("end") or {}).get("checkpoint") or {}).get("planned")
    return figure("step", count(step) + f" of {count(total)}" * bool(total), pace, warns=_is_idle(job))


def _time_left(job: JobView) -> str:
    """Return the estimate of the remaining time. It says so if it does not follow from the speed beside it."""
    status = job.status
    left_s = status.get("remaining_s")
    steps_per_s = status.get("steps_per_s")
    if left_s is None or not steps_per_s:
        return ""
    at_this_speed_s = ((status.get("total_steps") or 0) - (status.get("step") or 0)) / steps_per_s
    basis = "" if math.isclose(left_s, at_this_speed_s, rel_tol=0.2, abs_tol=1.0) else " at the average speed"
    return f", {format_duration(left_s)} left{basis}"


def _loss(job: JobView) -> Html:
    try:
        values = curves.training_losses(job)
    except Loading, Missing:  # the other figures do not wait for a long job's curves
        return figure("loss", DASH, "not read yet")
    if values is None:
        return figure("loss", DASH, "none recorded")
    recent = values[-min(LOSS_VALUES, 1 + len(values) // 20) :]
    if not np.isfinite(recent[-1]):
        return figure("loss", str(recent[-1]), "not finite", warns=True)
    mean = float((recent := recent[np.isfinite(recent)]).mean())
    note = f"mean of the last {len(recent)} values" if len(recent) > 1 else "the last value"
    return figure("loss", short(mean, 2 if abs(mean) < 0.01 else 4), note)


def _throughput(job: JobView) -> Html:
    """Return the tile with the samples per second: those of `orch status`, or the median of a job that has ended."""
    if job.progress["state"] == "stalled":
        return figure("throughput", "0 /s", "training stands still", warns=True)
    if job.is_over and len(values := training.samples_per_s(job).y):
        return figure("throughput", f"{count(np.median(values))} /s", "samples, median")
    value = job.status.get("samples_per_s")
    if _is_idle(job) or job.is_over or job.status.get("mode") or not value:
        return figure("throughput", DASH, "unknown" if _is_idle(job) else "not measured")
    workers = len(_present(job, servers=False))
    return figure(
        "throughput", f"{count(value)} /s", f"samples, {count(value / workers)} per worker" if workers else ""
    )


def _step_time(job: JobView) -> Html:
    """Return the tile with the time from one step to the next, which is the inverse of the speed in the first tile."""
    if not _is_idle(job) and (steps_per_s := job.status.get("steps_per_s")):
        note = "mean of the last run" if job.is_over else "mean of the newest steps"
        return figure("step time", format_duration(1 / steps_per_s), note)
    usual_s = job.progress.get("usual_step_s")
    return figure("step time", format_duration(usual_s), "of a usual step" if is_known(usual_s) else "unknown")


def _goodput(job: JobView) -> Html:
    training_s = job.history["time"].get("training_s")
    if training_s is None or not running_s(job) or job.progress["state"] == "unknown":
        return figure("goodput", DASH, "unknown")
    return figure("goodput", f"{100 * training_s / running_s(job):.1f} %", "of the time is training")


def _workers(job: JobView) -> Html:
    status = job.status
    wanted = job.status.get("wanted") or 0
    each = f"× {status['procs_per_worker']} processes, " if (status.get("procs_per_worker") or 1) > 1 else ""
    if job.is_over:
        views = history.views(job)
        return figure(
            "workers", count(workers_in(map(WorkerId, views[-1].members))) if views else DASH, f"{each}at the end"
        )
    if status.get("stale") or "workers" not in status:
        is_running = status["status"] == "running"
        return figure("workers", f"?/{wanted}" if wanted else DASH, "no leader answers", warns=is_running)
    workers = len(_present(job, servers=False))
    servers = len(_present(job, servers=True))
    wanted_servers = job.spec.get("servers") or 0
    if wanted_servers:
        note = f"and {servers} of {plural(wanted_servers, 'server')}"
    else:
        note = f"{wanted - workers} missing" if workers < wanted else "none is missing"
    return figure("workers", f"{workers}/{wanted}", each + note, warns=workers < wanted or servers < wanted_servers)


def _present(job: JobView, *, servers: bool) -> list[str]:
    """Return the ids of the workers, or of the servers, that are members and report."""
    silent = history.silent_since(job)
    members = (one["id"] for one in job.status.get("workers") or () if one["state"] == "member")
    return [member for member in members if member not in silent and is_server(WorkerId(member)) == servers]


def _incidents(job: JobView) -> Html:
    counts = job.history["counts"]
    incidents = job.history["incidents"]
    if not incidents:
        return figure("incidents", count(counts.get("incidents")), "none recorded" if counts else "unknown")
    ago = format_duration(max(1, round(job.now_s - incidents[-1]["at"])))
    note = f"{plural(counts['lost_steps'], 'step')} {'repeated' if job.is_over else f'lost; last {ago} ago'}"
    is_open = not job.is_over and any(one["is_open"] for one in incidents)
    return figure("incidents", count(counts["incidents"]), note, warns=is_open)


def _checkpoint(job: JobView) -> Html:
    """Return the HTML tile with the newest checkpoint's age, or with its step if the job has ended.

    The age shows how much training would be lost if all workers died now.
    """
    written = (job.history["checkpoints"] or [{}])[-1]
    if not (newest := job.status.get("checkpoint") or written):
        note = "unknown" if not job.history["counts"] else "none" if job.is_over else "none yet"
        return figure("checkpoint", DASH, "up to the script" if job.status.get("mode") else note)
    if job.is_over:
        return figure("checkpoint", count(newest["step"]), "newest saved step")
    if (age_s := newest.get("age_s")) is None:
        age_s = max(0, job.now_s - written["at"]) if written.get("name") == newest["name"] else math.nan
    stored, interval_s = (
        max(((line.x[-1], line.y[-1]) for line in job.metric(f"orch.checkpoint.{name}")), default=(0, math.nan))[1]
        for name in ("size", "interval")
    )
    note = f"step {count(newest['step'])}{f', {size(stored)}' if stored > 0 else ''}"
    return figure("checkpoint age", format_duration(age_s), note, warns=age_s > OVERDUE * interval_s)
