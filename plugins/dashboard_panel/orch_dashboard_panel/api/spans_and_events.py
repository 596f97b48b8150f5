"""API routes for step phases, spans, incidents, checkpoints and events."""

import asyncio
from dataclasses import asdict, replace
from typing import Annotated, Any, Literal

import numpy as np
from fastapi import APIRouter, HTTPException, Path, Query

from orch_dashboard_panel import telemetry_export, traces
from orch_dashboard_panel.api.shared_types import LATEST_S, MISSING, PAGE_LIMIT, Json, Limit, Moment, seconds_or
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_history import with_span_details
from orch_dashboard_panel.sqlite_storage import EarlierRuns
from orch_dashboard_panel.store import Phase, SpanKind
from orch_dashboard_panel.trace_summaries import checkpoints, incidents, lost_workers

LONGEST_PHASE_S = 60.0  # a trace shows the phases of other steps that began at most this long before it


def router(board: DashboardState) -> APIRouter:
    api = APIRouter()

    @api.get("/phases", summary="The newest phases of steps that begin in a period (default: the last 10 s)")
    async def phases(
        start: Moment | None = None,
        end: Moment | None = None,
        worker: Annotated[str | None, Query(max_length=100)] = None,
        limit: Limit = PAGE_LIMIT,
    ) -> Json:
        end_s = seconds_or(end, board.now_s)
        start_s = seconds_or(start, end_s - 10)
        found = await stored_phases(board, start_s, end_s)
        chosen = [phase for phase in found if worker in (None, phase.worker)]
        return Json({"phases": chosen[-limit:], "total": len(chosen)})

    @api.get("/traces", summary="Spans, newest first")
    async def spans(
        name: Annotated[str | None, Query(max_length=200)] = None,
        start: Moment | None = None,
        end: Moment | None = None,
        limit: Limit = 200,
    ) -> Json:
        start_s = seconds_or(start, 0.0)
        end_s = seconds_or(end, LATEST_S)
        spans = [s for s in board.store.all_spans() if name in (None, s.name) and start_s <= s.start_s <= end_s]
        return Json({"spans": spans[::-1][:limit], "total": len(spans)})

    @api.get("/traces/{trace}", summary="One trace", responses=MISSING)
    async def trace(trace: Annotated[str, Path(pattern="^[0-9a-f]{32}$")]) -> Json:
        spans = [span for span in board.store.all_spans() if span.trace == trace]
        if not spans:
            raise HTTPException(404, f"there is no trace {trace}")
        return Json({"trace": trace, "spans": sorted(spans, key=lambda span: span.start_s)})

    @api.get("/traces/{trace}/chrome", summary="A trace, or step-N, as a file for Perfetto", responses=MISSING)
    async def chrome(trace: Annotated[str, Path(pattern=traces.KEY_PATTERN)]) -> Json:
        if (found := await stored_trace(board, trace)) is None:
            raise HTTPException(404, f"there is no trace {trace}")
        headers = {"content-disposition": f'attachment; filename="trace-{trace}.json"'}
        return Json(traces.chrome_format(found), headers=headers)

    @api.get("/history", summary="Counts, times, runs, incidents and checkpoints of all runs, as in orch status")
    async def history() -> Json:
        return Json(describe_history(board))

    @api.get("/incidents", summary="Recoveries with the time of each part, newest first")
    async def recoveries(limit: Limit = 100) -> Json:
        found = incidents(board.store.all_spans(), board.events())
        return Json({"incidents": found[:limit], "total": len(found)})

    @api.get("/checkpoints", summary="Checkpoints with their duration and result, newest first")
    async def saved(limit: Limit = 100) -> Json:
        found = checkpoints(board.store.all_spans())
        return Json({"checkpoints": found[:limit], "total": len(found)})

    @api.get("/events", summary="What has happened, newest first")
    async def events(
        since: Moment | None = None,
        severity: Literal["debug", "info", "warning", "error"] | None = None,
        name: Annotated[str | None, Query(max_length=200, description="or how it begins")] = None,
        without: Annotated[str | None, Query(max_length=200, description="a name to leave out")] = None,
        limit: Limit = 200,
    ) -> Json:
        since_s = seconds_or(since, 0.0)
        found = [e for e in board.events() if e.at_s >= since_s and severity in (None, e.severity)]
        found = [event for event in found if event.name != without and event.name.startswith(name or "")]
        rows = [{"time": telemetry_export.iso(event.at_s), **asdict(event)} for event in found[::-1][:limit]]
        return Json({"events": rows, "total": len(found)})

    return api


def describe_history(board: DashboardState) -> dict[str, Any]:
    return with_span_details(board.job.status.get("history") or {}, board.store.all_spans(), board.events())


async def stored_trace(board: DashboardState, key: str) -> traces.Trace | None:
    """Return the trace with the key `key`, which is "step-N" or a trace id, or None if it is not stored."""
    with board.store.lock:
        spans = [*board.store.spans]
        events = [*board.store.events]
        complete_s = board.store.spans.complete_since_s(SpanKind.OTHER)
    if key.startswith(traces.STEP_KEY):
        core = traces.step_spans(board.store, int(key.removeprefix(traces.STEP_KEY)))
    else:
        core = [span for span in spans if span.trace == key]
    if not core:
        return None
    start_s = min(span.start_s for span in core)
    end_s = max(span.end_s for span in core)
    since_s = start_s - min(LONGEST_PHASE_S, 1 + 2 * (end_s - start_s))
    phases = await stored_phases(board, since_s, end_s)
    saved = await asyncio.to_thread(board.history.other_spans, since_s, end_s) if since_s < complete_s else []
    found = await asyncio.to_thread(traces.assemble, core, phases, [*saved, *spans])
    found = replace(found, lost=lost_workers(core, events))
    return replace(found, may_lack_own=start_s < complete_s and not saved) if found.processes else None


async def stored_phases(board: DashboardState, start_s: float, end_s: float) -> list[Phase]:
    """Return the timed parts of training steps, such as forward passes, that begin between `start_s` and `end_s`.

    Recent timings come from memory and older ones from the database. If neither has any, the databases from before the
    job was resumed are searched.
    """
    found = board.store.phases(start_s, end_s)
    since_s = float(np.nextafter(board.store.phases_since_s, 0.0))
    if start_s <= since_s:
        found = await asyncio.to_thread(board.history.phases, start_s, min(end_s, since_s)) + found
    if not found and start_s < board.job.resumed_s:
        found = await asyncio.to_thread(EarlierRuns(board.job.earlier_runs).phases, start_s, end_s)
    return found
