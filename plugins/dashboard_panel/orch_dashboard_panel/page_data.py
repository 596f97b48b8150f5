"""The read-only data service that the Panel server process queries over a private Unix socket.

A request is a kind and its arguments. A connection carries a JSON list of requests, and returns a pickled list of their
results, which contain arrays. No request changes anything, so no Panel callback can act on the job through this socket.
"""

import asyncio
import contextlib
import inspect
import json
import logging
import pickle
from collections.abc import Callable, Mapping
from dataclasses import asdict
from itertools import islice
from pathlib import Path
from typing import Any, Final

import numpy as np
import orjson

from orch_core.contracts.event_kinds import EventKind
from orch_dashboard_panel import rule_preview, trace_summaries, traces, worker_output
from orch_dashboard_panel.api.alerts import rule_report
from orch_dashboard_panel.api.job import describe_views
from orch_dashboard_panel.api.spans_and_events import describe_history, stored_trace
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.promql import QueryError, evaluate, parse
from orch_dashboard_panel.series_buffers import Floats
from orch_dashboard_panel.status_types import PageStatus
from orch_dashboard_panel.store import Event, SpanKind

SERIES_LIMIT = 400
POINTS_LIMIT = 1200
QUERY_POINTS = 400
EVENTS_LIMIT = 500
PHASES_LIMIT = 20_000
STACKS_S = 60.0  # `orch stacks` inherits the dashboard's low priority
PHASES_S = 600.0  # a script may continue after its last step

Points = tuple[dict[str, str], Floats, Floats]  # labels, times, values

logger = logging.getLogger(__name__)


async def serve(board: DashboardState, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Read a JSON list of data requests from the Panel server, and reply with a pickled list of the results."""
    with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):  # the pages' process has ended
        writer.write(pickle.dumps([await result(board, *request) for request in json.loads(await reader.read())]))
        await writer.drain()


async def result(board: DashboardState, kind: str, *arguments: Any) -> Any:
    """Answer one data request from a web page by calling the handler `KINDS[kind]` with `board` and `arguments`.

    A failure is returned as a ValueError instead of being raised, so that other requests in the same batch succeed.
    """
    try:
        found = KINDS[kind](board, *arguments)
        return await found if inspect.isawaitable(found) else found
    except Exception as error:
        if not isinstance(error, QueryError):
            logger.exception("event=page-data-failed kind=%s", kind)
        return ValueError(str(error))


def _series(board: DashboardState, name: str, period_s: float, end_s: float | None = None) -> list[Points]:
    found = []
    start_s = (end_s or board.now_s) - period_s
    for series in [one for one in board.store.named(name) if one.ring.newest_s >= start_s][-SERIES_LIMIT:]:
        times, values = board.store.points(series, start_s, end_s or np.inf)
        if len(times) > POINTS_LIMIT:  # a power of two keeps the choice of points stable while the series grows
            apart_s = 2 ** np.ceil(np.log2(np.ptp(times) / POINTS_LIMIT))
            kept = np.diff(times // apart_s, append=np.inf) > 0
            times = times[kept]
            values = values[kept]
        if len(times):
            found.append((dict(series.labels), times, values))
    return found


def _times(board: DashboardState, period_s: float, end_s: float | None = None) -> Floats:
    """Return the times at which to evaluate a query for the period that ends at `end_s`, or now."""
    end_s = end_s or board.now_s
    runs = (board.job.status.get("history") or {}).get("runs")
    period_s = min(period_s, max(60, end_s - (runs[0]["started_at"] if runs else board.job.started_s)))
    return end_s - np.arange(0, period_s, max(0.5, period_s / QUERY_POINTS))[::-1]


async def _preview(board: DashboardState, query: str, for_s: float, *period: float) -> rule_preview.Preview:
    return await asyncio.to_thread(rule_preview.preview, board.store, query, for_s, _times(board, *period))


async def _stacks(board: DashboardState) -> dict[str, Any]:
    report = await board.job.run_command("stacks", "--json", timeout_s=STACKS_S, may_be_partial=True)
    return {**json.loads(report), "at_s": board.now_s}


def _query(board: DashboardState, query: str, *period: float) -> list[Points]:
    times = _times(board, *period)
    rows = [row for row in evaluate(parse(query), board.store, times).rows if row.present.any()]
    return [({"__name__": row.name, **dict(row.labels)}, times[row.present], row.values[row.present]) for row in rows]


def _events(board: DashboardState, name: str) -> list[dict[str, Any]]:
    """Return the newest events called `name`. If `name` is empty, include all kinds of events except checkpoints."""
    found = (
        e for e in reversed(board.events()) if (e.name == name if name else e.name != EventKind.CHECKPOINT.log_name)
    )
    return [
        {"at_s": e.at_s, "name": e.name, "text": e.text, "severity": e.severity, "attributes": e.attributes}
        for e in islice(found, EVENTS_LIMIT)
    ]


def _status(board: DashboardState) -> PageStatus:
    return {**board.describe_job(), "now_s": board.now_s}


def _traces(board: DashboardState, events: list[Event], status: PageStatus) -> dict[str, Any]:
    """Return the steps, recoveries and checkpoints that the Traces page offers."""
    spans = [span for span in board.store.all_spans() if span.kind is not SpanKind.OTHER]
    now_s = np.inf if board.job.has_result else board.now_s
    return {
        "steps": traces.recent_steps(board.store, board.job.resumed_s, now_s, is_large=bool(status.get("is_large"))),
        "recoveries": trace_summaries.incidents(spans, events),
        "checkpoints": trace_summaries.checkpoints(spans),
    }


def _rules(board: DashboardState) -> dict[str, Any]:
    groups = board.alerts.rules.groups
    rules = [rule_report(board, group.name, rule) for group in groups for rule in group.rules]
    book = board.rulebook
    return {"rules": rules, "file": str(book.path), "error": book.error, "added": book.added}


def _catalogue(board: DashboardState) -> list[dict[str, Any]]:
    return [asdict(one) | {"prometheus": one.prometheus, "series": n} for one, n in board.store.metrics().items()]


def _run_folder(board: DashboardState, runs_ago: int) -> Path:
    return [board.job.folder, *board.job.earlier_runs][runs_ago]


KINDS: Final[Mapping[str, Callable[..., Any]]] = {
    "status": _status,
    "spec": lambda board: board.job.spec,
    "has_result": lambda board: board.job.has_result,
    "log_names": lambda board, ago: asyncio.to_thread(worker_output.find_logs, _run_folder(board, ago)),
    "logs": lambda board, ago, *rest: asyncio.to_thread(worker_output.read_excerpts, _run_folder(board, ago), *rest),
    "series": _series,
    "query": lambda board, query, *period: asyncio.to_thread(_query, board, query, *period),
    "rule_preview": _preview,
    "stacks": _stacks,
    "catalogue": lambda board: asyncio.to_thread(_catalogue, board),
    "events": _events,
    "views": describe_views,
    "hosts": DashboardState.describe_hosts,
    "reach": lambda board: orjson.loads(orjson.dumps(board.describe_connectivity())),  # as in the REST API
    "phases": lambda board: board.store.phase_columns(
        max(board.job.resumed_s, board.now_s - PHASES_S), np.inf, PHASES_LIMIT
    ),
    "traces": lambda board: asyncio.to_thread(_traces, board, board.events(), _status(board)),
    "trace": stored_trace,
    "details": describe_history,
    "alerts": DashboardState.describe_alerts,
    "alert_history": lambda board: board.alert_history()[:EVENTS_LIMIT],
    "rules": _rules,
    "silences": lambda board: [silence.to_json() for silence in board.alerts.silences.values()],
    "insights": DashboardState.describe_insights,
    "dismissed": lambda board: sum(insight.id in board.dismissed for insight in board.insights),
}
