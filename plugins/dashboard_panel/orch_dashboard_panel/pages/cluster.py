"""The Cluster page: workers, coordinators, shards, views and connectivity, and the buttons that drain and scale."""

from collections.abc import Mapping

import panel as pn

from orch_dashboard_panel.pages.browser_tab import action_button
from orch_dashboard_panel.pages.cards import Card, Page, UrgentCard, controls, offer, pane
from orch_dashboard_panel.pages.charts import BarCard, LineCard
from orch_dashboard_panel.pages.content import lines, lists, membership, processes, reach, steps, timelines
from orch_dashboard_panel.pages.content.job_view import JobView, shared
from orch_dashboard_panel.pages.content.markup import Html, Noted, bold, clamped, dim, number, row, table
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
            BarCard(
                "Membership and leadership", membership.lanes, lanes, width=12, height=260, pans=True, key="members"
            ),
            Card("Who can reach whom", reach.connectivity, "✓: the row receives what the column sends", width=12),
            Workers(),
            Card("Coordinators", processes.coordinators),
            Card("Views", views, "changes of the list of workers in this run, newest first"),
            [
                Card("Shards", processes.shards, "which worker computes which"),
                BarCard("Each worker's time by phase", timelines.worker_shares, "newest steps, %"),
            ],
            LineCard("Computing time", steps.worker_times, width=4),
            LineCard("Raft term", terms, "per coordinator", width=4),
            LineCard("Heartbeat age", heartbeats, "s since the leader last heard from a worker", width=4),
            UrgentCard("Events", lists.events, lists.ABOUT_EVENTS, width=12),
        )


class Workers(Card):
    """The table of workers, with buttons for `orch drain` and `orch scale`."""

    def __init__(self) -> None:
        self._worker = pn.widgets.Select(**widget(width=100))
        self._wanted = pn.widgets.IntInput(value=None, start=1, end=10_000, **widget(width=90))
        question = "Remove {} from the job? The job then has one worker less; the others continue."
        remove = action_button("Remove", self._worker, question, "workers/{}/drain", replace=False)
        question = "Replace {} by a new worker? The others continue."
        replace = action_button("Replace", self._worker, question, "workers/{}/drain", replace=True)
        question = "Change the number of workers to {}? Training continues meanwhile."
        scale = action_button("Scale", self._wanted, question, "scale", workers="{}")
        unit = pane("workers").clone(sizing_mode=None, align="center")
        self._drains = self._worker, remove, replace
        self._orders = controls(*self._drains, pn.Spacer(width=12), self._wanted, unit, scale)
        super().__init__("Workers", self._table, controls=[self._orders], key="workers")

    def _table(self, job: JobView) -> Noted:
        members = sorted((one["id"] for one in processes.shown_workers(job) if one["state"] == "member"), key=natural)
        self._orders.visible = bool(processes.shown_workers(job))
        offer(self._worker, members)
        for control in self._drains:
            control.disabled = not members
        self._wanted.value = self._wanted.value or job.status.get("wanted") or None
        return processes.workers(job)


@shared
def views(job: JobView) -> Html:
    rows = []
    for view in job.fetch("views")[:VIEWS_LIMIT]:
        members = view.get("members", DASH)
        cells = (
            bold(view["number"]),
            when(view["at_s"], job.now_s),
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
