"""API routes for the job's status, its workers, its membership changes and its network connectivity."""

from typing import Any

from fastapi import APIRouter

from orch_core.contracts.event_kinds import EventKind
from orch_dashboard_panel import telemetry_export
from orch_dashboard_panel.api.shared_types import Json
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.old_events import upgrade_event
from orch_dashboard_panel.store import Event, Span

CONFIDENTIAL = ("token", "consensus_options", "telemetry_options")  # a plugin's options may hold an API key


def router(board: DashboardState) -> APIRouter:
    api = APIRouter()

    @api.get("/job", summary="Status, step, spec and when it started")
    async def job() -> Json:
        spec = {key: value for key, value in board.job.spec.items() if key not in CONFIDENTIAL}
        started = telemetry_export.iso(board.job.started_s)
        described = {"name": board.job.name, "spec": spec, "started_at": started, "now_s": board.now_s}
        return Json({**described, "status": board.describe_job()})

    @api.get("/cluster", summary="Leader, term, quorum, coordinators and the present view")
    async def cluster() -> Json:
        keys = ("leader", "term", "quorum", "stale", "coordinators", "view", "leader_changes")
        return Json({key: board.job.status.get(key) for key in keys})

    @api.get("/workers", summary="All workers")
    async def workers() -> Json:
        return Json({"workers": board.job.status.get("workers", [])})

    @api.get("/hosts", summary="The workers by host, outliers first")
    async def hosts() -> Json:
        return Json(board.describe_hosts())

    @api.get("/views", summary="Views with their reasons, newest first")
    async def views() -> Json:
        return Json({"views": describe_views(board)})

    @api.get("/reach", summary="Which workers and the leader can reach each other, and all partitions so far")
    async def reach() -> Json:
        return Json(board.describe_connectivity())

    return api


def describe_views(board: DashboardState) -> list[dict[str, Any]]:
    """Return the job's views (the successive sets of training workers) since its start or last resume, newest first.

    The leading coordinator reports each view as a trace span, but its unsent spans are lost if it dies. Events, the
    job's summary and its status are merged in to fill such gaps.
    """
    since_s = board.job.resumed_s
    spans = [span for span in board.store.all_spans() if span.name == "view" and span.end_s >= since_s]
    recent = (event for event in board.store.all_events() if event.at_s >= since_s)
    events = [event for event in recent if event.name == EventKind.VIEW.log_name and "orch.view" in event.attributes]
    # An event's text stands in for the reason unless another source has it.
    found: dict[int, dict[str, Any]] = {int(e.attributes["orch.view"]): {"reason": e.text} for e in events}
    reported = [*map(_view_of_span, spans), *map(_view_of_event, events)]
    status = board.job.status
    for view in [*((status.get("summary") or {}).get("views") or ()), status.get("view")]:
        if isinstance(view, dict) and isinstance(view.get("number"), int):
            # the status has times relative to the job's start
            at_s = board.job.started_s + float(view.get("at_s") or 0.0)
            reported.append({**view, "at_s": at_s})
    for view in reported:
        found[view["number"]] = {**found.get(view["number"], {}), **view}
    return [found[number] for number in sorted(found, reverse=True)]


def _view_of_span(span: Span) -> dict[str, Any]:
    reported = {key.removeprefix("orch."): value for key, value in span.attributes.items()}
    number = int(reported.pop("view", 0))
    return {**reported, "number": number, "at_s": span.end_s}


def _view_of_event(event: Event) -> dict[str, Any]:
    reported = {key.removeprefix("orch."): value for key, value in upgrade_event(event).attributes.items()}
    view: dict[str, Any] = {name: reported[name] for name in ("members", "cause", "reason") if name in reported}
    if "workers" in reported:
        view["members"] = str(reported["workers"]).split(",")
    return {**view, "number": int(reported["view"]), "at_s": event.at_s}
