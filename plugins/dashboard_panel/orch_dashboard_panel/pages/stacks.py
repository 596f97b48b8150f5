"""The Stacks page, which shows the job's owner where the workers are in their code. Its address is #stacks/WORKER."""

from typing import Final

from orch_dashboard_panel.pages.cards import Card, Page
from orch_dashboard_panel.pages.content.job_view import JobView, Json, Missing, no_workers_reason, shared
from orch_dashboard_panel.pages.content.markup import CaptionedHtml, Html, el, join, link
from orch_dashboard_panel.pages.content.units import listed, when

ALL = "all"
NEEDS_OWNER: Final = (
    "Only the job's owner can see the workers' code. Run orch dashboard, and open the address that it prints after "
    "“all your jobs”."
)


class Stacks(Page):
    def __init__(self, *, is_owner: bool) -> None:
        content = stacks if is_owner else lambda _: el("p.none", NEEDS_OWNER)
        super().__init__("Stacks", Card("Stacks", content, width=12, key="stacks"))


@shared
def stacks(job: JobView) -> CaptionedHtml:
    """Return the stack of the chosen worker, or those of all workers, grouped as by `orch stacks`."""
    if job.is_over:
        raise Missing(no_workers_reason(job))
    report = job.fetch("stacks")
    worker = "" if job.choice == ALL else job.choice
    groups = [group for group in (*report["groups"], *report["unknown"]) if not worker or worker in _workers(group)]
    body = join(*map(_group, groups)) or el(
        "p.none", f"{worker} is not running." if worker else "No worker is running."
    )
    note = f"at {when(report['at_s'], job.now)}, the innermost call last; the script's own calls are bold"
    return CaptionedHtml(body, join(note, worker and join("; ", link("a", f"stacks/{ALL}", "show all workers"))))


def _workers(group: Json) -> list[str]:
    return [*dict.fromkeys(process["worker"] for process in group["processes"])]


def _group(group: Json) -> Html:
    body = el("pre", *map(_frame, group["frames"])) if "frames" in group else el("p.dim", group["message"])
    return el("section", el("h3", listed(_workers(group))), body)


def _frame(frame: Json) -> Html:
    place = f"{frame['file']}:{frame['line']} in {frame['function']}"
    return join(el("b" if frame["owner"] == "user" else "span.dim", place), "\n")
