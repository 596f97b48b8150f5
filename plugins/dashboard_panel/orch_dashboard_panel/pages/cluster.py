"""The Cluster page: workers, coordinators, shards, membership changes and network connectivity.

The page also has buttons that remove or replace a worker, and that change the number of workers.
"""

from collections.abc import Mapping

import panel as pn

from orch_dashboard_panel.pages.browser_tab import action_button, set_questions
from orch_dashboard_panel.pages.cards import Card, Page, UrgentCard, controls, pane, set_options
from orch_dashboard_panel.pages.charts import BarCard, LineCard, PeriodBarCard
from orch_dashboard_panel.pages.content import (
    confirmations,
    lines,
    lists,
    membership,
    processes,
    reach,
    steps,
    timelines,
)
from orch_dashboard_panel.pages.content.job_view import JobView, shared
from orch_dashboard_panel.pages.content.markup import CaptionedHtml, Html, bold, clamped, dim, number, row, table
from orch_dashboard_panel.pages.content.units import DASH, natural, slot, when
from orch_dashboard_panel.runs.style import widget

VIEWS_LIMIT = 60


class Cluster(Page):
    def __init__(self) -> None:
        lanes = "a row per worker and coordinator; violet: it leads, with its term"
        super().__init__(
            "Cluster",
            Card("Outliers", processes.outliers, width=5),
            Card("Hosts", processes.hosts, width=7),
            PeriodBarCard("Membership and leadership", membership.lanes, lanes, width=12, height=260, key="members"),
            Card("Who can reach whom", reach.connectivity, "✓: the row receives what the column sends", width=12),
            Workers(),
            Card("Coordinators", processes.coordinators),
            Card("Embedding tables", processes.holders, width=12),
            Card("Views", views, "changes of the list of workers in this run, newest first"),
            [
                Card("Shards", processes.shards, "which worker computes which"),
                BarCard("Each worker's time by phase", timelines.worker_shares, "newest steps, %"),
            ],
            LineCard("Computing time", steps.worker_times, width=4),
            LineCard("Raft term", terms, "per coordinator", width=4),
            LineCard("Heartbeat age", heartbeats, "seconds since a worker's last report to the leader", width=4),
            UrgentCard("Events", lists.events, lists.ABOUT_EVENTS, width=12),
        )


class Workers(Card):
    """The table of workers, with buttons for `orch drain` and `orch scale`."""

    def __init__(self) -> None:
        self._worker = pn.widgets.Select(**widget(width=100))
        self._wanted = pn.widgets.IntInput(value=None, start=1, end=10_000, **widget(width=90))
        remove = action_button("Remove", self._worker, "workers/{}/drain", replace=False)
        replace = action_button("Replace", self._worker, "workers/{}/drain", replace=True)
        scale = action_button("Scale", self._wanted, "scale", workers="{}")
        self._questions = {
            remove: confirmations.for_removal,
            replace: confirmations.for_replacement,
            scale: confirmations.for_scaling,
        }
        unit = pane("workers").clone(sizing_mode=None, align="center")
        self._drains = self._worker, remove, replace
        self._buttons = controls(*self._drains, pn.Spacer(width=12), self._wanted, unit, scale)
        super().__init__("Workers", self._table, controls=[self._buttons], key="workers")

    def _table(self, job: JobView) -> CaptionedHtml:
        members = sorted((one["id"] for one in processes.shown_workers(job) if one["state"] == "member"), key=natural)
        self._buttons.visible = bool(processes.shown_workers(job))
        set_options(self._worker, [*members], default=-1)  # not the main worker, which cannot simply be removed
        for button, questions in self._questions.items():
            set_questions(button, questions(job))
        for control in self._drains:
            control.disabled = not members or bool(job.status.get("mode"))  # under orch torchrun no worker leaves alone
        self._wanted.param.update(start=job.status.get("min_workers") or 1, end=job.status.get("max_workers") or 10_000)
        self._wanted.value = self._wanted.value or job.status.get("wanted") or None
        return processes.workers(job)


@shared
def views(job: JobView) -> Html:
    rows = []
    for view in job.fetch("views")[:VIEWS_LIMIT]:
        members = view.get("members", DASH)
        cells = (
            bold(view["number"]),
            when(view["at_s"], job.now),
            len(members) if isinstance(members, list) else members,
        )
        rows.append(row(*map(number, cells), view.get("cause"), dim(clamped(view.get("reason")))))
    return table("view|at|members|cause|reason", rows, f"No view has been recorded{'' if job.is_over else ' yet'}.")


def terms(job: JobView) -> lines.Lines:
    return lines.of_metric(job, "orch.raft.term")


def heartbeats(job: JobView) -> lines.Lines:
    return lines.of_metric(job, "orch.worker.heartbeat.age", _worker)


def _worker(labels: Mapping[str, str]) -> str:
    return slot(labels.get("orch_worker", ""))
