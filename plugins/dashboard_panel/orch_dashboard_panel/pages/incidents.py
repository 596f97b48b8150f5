"""The Incidents page, which shows the history of all runs of the job.

If telemetry is available, the page also shows the parts of each recovery and the cost of each checkpoint, with links to
their traces.
"""

from typing import Any, Final

from orch_dashboard_panel.pages import logs
from orch_dashboard_panel.pages.cards import Card, Page
from orch_dashboard_panel.pages.content import history, job_summary, lists, markup
from orch_dashboard_panel.pages.content.colors import RECOVERY
from orch_dashboard_panel.pages.content.job_view import JobView, Json, Missing, no_script_data_reason, shared
from orch_dashboard_panel.pages.content.markup import (
    CaptionedHtml,
    Html,
    bold,
    dim,
    el,
    join,
    number,
    row,
    swatch,
    table,
    tag,
)
from orch_dashboard_panel.pages.content.units import count, format_duration, listed, moment, plural, size, when

LINKS_LIMIT = 8
UNREAD: Final = "The job's history has not been read yet."
COUNTS: Final = {
    "runs": "starts of this job: the first, and each resume",
    "incidents": "of all kinds",
    "failures": "lost workers and broken runs",
    "lost_workers": "died or were removed",
    "lost_hosts": "with all their processes",
    "lost_steps": "were computed again",
    "leader_changes": "among the coordinators",
    "checkpoints": "written completely",
}


class Incidents(Page):
    def __init__(self) -> None:
        super().__init__(
            "Incidents",
            Card("", counts, width=12),
            Card("Where the time went", runs, width=12),
            Card("Incidents", incidents, width=6),
            Card("What happened", incident_events, "events of the chosen incident", width=6),
            Card("Checkpoints", checkpoints, width=12),
        )


def counts(job: JobView) -> Html:
    known = job.history["counts"]
    return el("div.figures", *(markup.figure(k.replace("_", " "), count(known.get(k)), v) for k, v in COUNTS.items()))


def runs(job: JobView) -> CaptionedHtml:
    (bar, note) = job_summary.time_spent(job)
    rows = []
    for run in reversed(job.history["runs"]):
        times = (
            moment(run["started_at"], job.zone),
            format_duration(round((run["ended_at"] or job.now_s) - run["started_at"])),
        )
        cells = bold(run["number"]), *times, count(run["first_step"]), count(run["last_step"])
        end = ": ".join(filter(None, (run["how"], run["why"]))) if run["ended_at"] else "has not ended"
        rows.append(row(*map(number, cells), markup.clamped(end)))
    return CaptionedHtml(join(bar, table("run|started|lasted|from step|to step|end", rows)), note)


@shared
def incidents(job: JobView) -> CaptionedHtml:
    if not job.history["incidents"]:
        raise Missing("No incident has been recorded." if job.history["counts"] else UNREAD)
    note = _newest(job, "incidents")
    if missing := job.history["counts"].get("missing_events"):
        note += f"; may be incomplete: {plural(missing, 'event')} missing"
    return CaptionedHtml(join(*(_incident(job, one) for one in reversed(job.history["incidents"]))), note)


@shared
def incident_events(job: JobView) -> Html | None:
    found = [event for event in reversed(job.events) if history.incident_of(job, event) is _chosen(job)[0]]
    return lists.event_table(job, found) if found else None


@shared
def checkpoints(job: JobView) -> CaptionedHtml:
    costs = {one["name"]: one["cost"] for one in job.fetch("details")["checkpoints"] if one["cost"]}
    rows = []
    for one in reversed(job.history["checkpoints"]):
        cost = costs.get(one["name"], {})
        cells = [when(one["at"], job.now), bold(count(one["step"])), count(one["run"])]
        cells += [
            size(cost.get("bytes")),
            format_duration(cost.get("copy_s")),
            format_duration(cost.get("write_s")),
        ] * bool(costs)
        rows.append(
            row(
                *map(number, cells),
                dim(markup.link("a.more", f"traces/{cost['trace']}", one["name"]) if cost else one["name"]),
            )
        )
    absent = no_script_data_reason(
        job, "checkpoints", f"No checkpoint {'was written' if job.is_over else 'has been written yet'}."
    )
    heads = f"at|step|run|{'size|training paused|written in|' * bool(costs)}name"
    body = table(heads, rows, absent if job.history["counts"] else UNREAD)
    command = el("code", "orch checkpoint ls")
    return CaptionedHtml(body, join(_newest(job, "checkpoints"), "; ", command, " shows those that are still kept"))


def _newest(job: JobView, kind: str) -> str:
    shown = len(job.history[kind])
    total = job.history["counts"][kind]
    return f"the newest {shown} of {count(total)}; orch history has all" if shown < total else "newest first"


@shared
def _recoveries(job: JobView) -> dict[Any, Json]:
    return {one["id"]: one["recovery"] or {} for one in job.fetch("details")["incidents"]}


@shared
def _chosen(job: JobView) -> tuple[Json, Json]:
    """Return the incident to show in detail, and the timings of the recovery from it. A missing item is {}.

    The URL selects an incident by its id or trace id. The default is the newest incident with recovery timings, or else
    the newest incident.
    """
    found = [(one, _recoveries(job).get(one["id"], {})) for one in job.history["incidents"]]
    named = [(one, recovery) for one, recovery in found if job.choice in (str(one["id"]), recovery.get("trace"))]
    return (named or [pair for pair in found if pair[1]] or found or [({}, {})])[-1]


def _incident(job: JobView, one: Json) -> Html:
    facts = {"run": len(job.history["runs"]) > 1 and one["run"]}
    facts |= {"step": "unknown" if one["step"] is None else count(one["step"]), "cause": one["cause"]}
    facts |= {name: listed(one[name]) for name in ("hosts", "workers", "coordinators")} | {"view": listed(one["views"])}
    ongoing = one["is_open"] and not job.is_over and tag("ongoing", "warn")
    top = el("span.top", tag(*history.kind_of(one)), ongoing, el("span.end.number", when(one["at"], job.now)))
    is_end = one["kind"] in ("job-killed", "job-failed") and one["run"] == job.history["counts"]["runs"]
    recovery = _recoveries(job).get(one["id"], {})
    outputs = (
        markup.link("a", logs.route(one["run"], name), f"Last lines of {name}") for name in one["workers"][:LINKS_LIMIT]
    )
    return el(
        "div.incident.here" if one is _chosen(job)[0] else "div.incident",
        el(
            "span.row",
            top,
            markup.link("a.title", f"incidents/{one['id']}", bold(one["text"])),
            el("span", one["outcome"]),
        ),
        el("span.facts", *(el("span", f"{name} ", bold(value)) for name, value in facts.items() if value)),
        _parts(recovery) if recovery else None,
        markup.remedy(one["remedy"] or ((job.status.get("end") or {}).get("command") if is_end else "")),
        el(
            "span.facts.outputs",
            bool(recovery) and markup.link("a", f"traces/{recovery['trace']}", "Trace of the recovery"),
            *outputs,
        ),
        data_route=f"incidents/{one['id']}",
    )


def _parts(recovery: Json) -> Html:
    parts = [(name, RECOVERY[name], part["duration_s"]) for name, part in recovery["parts"].items() if part]
    bar = markup.shares((name, color, seconds / (recovery["duration_s"] or 1)) for name, color, seconds in parts)
    facts = [el("span", swatch(color), f"{name} ", bold(format_duration(seconds))) for name, color, seconds in parts]
    return join(bar, el("span.facts", *facts, recovery["told_by"] and el("span", "on ", bold(recovery["told_by"]))))
