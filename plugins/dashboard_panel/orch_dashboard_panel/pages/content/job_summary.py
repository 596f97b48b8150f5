"""The cards about the whole job: how it has ended, and where its time went."""

from typing import Final

from orch_dashboard_panel.pages.content.colors import BLUE, JADE, ORANGE, RED, VIOLET, YELLOW
from orch_dashboard_panel.pages.content.job_view import JobView, Json, Missing, shared
from orch_dashboard_panel.pages.content.markup import CaptionedHtml, Html, bold, breakdown, dim, el, join, row, table
from orch_dashboard_panel.pages.content.units import (
    count,
    format_duration,
    is_known,
    listed,
    moment,
    percent,
    plural,
    short,
)

STORY_LIMIT = 12
TIMES: Final = {  # label and color; docs/reference/history.md says what each field covers
    "training_s": ("training", JADE),
    "recomputed_s": ("recomputed steps", YELLOW),
    "recovery_s": ("recovery", RED),
    "waiting_s": ("waiting", ORANGE),
    "startup_s": ("startup", BLUE),
    "queue_s": ("queue", VIOLET),
}


def running_s(job: JobView) -> float:
    return sum(job.history["time"].get(field) or 0.0 for field in TIMES)


@shared
def time_spent(job: JobView) -> CaptionedHtml:
    spent = job.history["time"]
    if not (whole_s := running_s(job)):
        raise Missing("Nothing is known about the job's time yet.")
    parts = []
    for field, (label, color) in TIMES.items():
        seconds = spent.get(field)
        amount = "unknown" if seconds is None else format_duration(seconds) if seconds else "0"
        parts.append((label, color, (seconds or 0.0) / whole_s, amount))
    note = f"{format_duration(whole_s)} in {plural(job.history['counts']['runs'], 'run')}"
    if spent.get("between_runs_s"):
        note += f", and {format_duration(spent['between_runs_s'])} between them"
    if spent.get("unknown_s"):
        note += f"; nothing is known about the last {format_duration(spent['unknown_s'])}"
    return CaptionedHtml(breakdown(parts), note)


def result_warnings(job: JobView) -> Html | None:
    """Return the card with the warnings of a running job. Those of a job that has ended are part of `ending`."""
    warnings = job.status.get("warnings")
    if not warnings or (job.is_over and job.status.get("end")):
        return None
    return el("div.card", el("h2", "Warnings about the result"), *(el("p", text) for text in warnings))


def ending(job: JobView) -> Html | None:
    if not (job.is_over and (end := job.status.get("end"))):
        return None
    story = job.status.get("story") or []
    rows = [row(dim("..."), dim(f"{len(story) - STORY_LIMIT} earlier ones: orch history"))] * (len(story) > STORY_LIMIT)
    for one in story[-STORY_LIMIT:]:
        until = el("span.dim", f" (until {moment(one['until'], job.zone)[5:16]})") if one.get("until") else ""
        rows.append(row(el("td.number.dim", moment(one["at"], job.zone)[5:16]), join(one["text"], until)))
    happened = el("div", el("h2", "History", el("small", "without routine events")), table("at|what", rows))
    answers = [join(el("dt", name), el("dd", answer)) for name, answer in _answers(job, end).items()]
    return el("div.card.beside", el("dl", *answers), bool(story) and happened)


def _answers(job: JobView, end: Json) -> dict[str, str]:
    saved = end.get("checkpoint") or {}
    step = end.get("step")
    command = end.get("short_command") or end.get("command")
    part = (
        f" of {count(saved['planned'])} ({percent(step / saved['planned'])})" if step and saved.get("planned") else ""
    )
    found = {
        "What happened": join(bold(end["how"]), f": {end['why']}" if end.get("why") else ""),
        "When": f"{moment(end['at'], job.zone)} {job.now.tzname()}",
        "How far": f"step {count(step)}{part}" if is_known(step) else "before the first step",
    }
    summary = job.status.get("summary") or {}
    if results := (summary.get("final") or {}) | {f"eval/{k}": v for k, v in (summary.get("evaluated") or {}).items()}:
        found["Last values"] = listed([f"{name} {short(value, 4)}" for name, value in results.items()])
    if summary.get("weights_sha256"):
        found["Hash of the weights"] = el("code.typed", summary["weights_sha256"])
    if warnings := summary.get("warnings"):
        found["Warnings"] = join(*(el("div", one) for one in warnings))
    if command and not job.status.get("has_new_run"):
        earlier = ", by an earlier run" if saved.get("earlier") else ""
        if saved or not end.get("part"):  # otherwise another host may have a checkpoint
            found["What is saved"] = f"step {count(saved['step'])}{earlier}" if saved else "nothing"
        copy = el("button.small", "Copy", data_copy=command)
        found[_purpose_of_command(end)] = join(el("code.typed", command), " ", copy)
    return found


def _purpose_of_command(end: Json) -> str:
    """Return the label for the command of an ended job. The command of an agent or worker can only join a job."""
    part = end.get("part")
    if end["how"] == "left" or (end["how"] == "killed" and part in ("agent", "coordinator")):
        return "To take part again"
    if part == "agent" and not end.get("short_command"):
        return "To take part again, once the coordinators run with --resume"
    return "To continue" if end.get("checkpoint") or part else "To begin anew"
