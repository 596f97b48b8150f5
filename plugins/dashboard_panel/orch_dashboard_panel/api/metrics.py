"""API routes that list metrics, answer Prometheus-compatible queries, and export data.

`/export` returns metric samples. `/steps` returns the values that the training script logged, one row per training
step, as CSV, JSON or JSON Lines.
"""

import asyncio
import difflib
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from itertools import chain, takewhile
from time import monotonic
from typing import Annotated, Any, Final, Literal

import numpy as np
from fastapi import APIRouter, HTTPException, Query
from fastapi.responses import StreamingResponse
from pydantic import BaseModel

from orch_core.curves.file_format import FOLDER
from orch_dashboard_panel import metric_spelling_hints, recorded_curves, telemetry_export
from orch_dashboard_panel.api.shared_types import LATEST_S, MISSING, REFUSED, Json, Moment, PromQL, Step, seconds_or
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.promql import Matrix, QueryError, QueryTimeout, Row, evaluate, parse
from orch_dashboard_panel.promql.evaluate import select
from orch_dashboard_panel.promql.syntax import Kind, Selector
from orch_dashboard_panel.series_buffers import Floats
from orch_dashboard_panel.store import Series
from orch_jobs.curve_table import order

TIMES_LIMIT = 11_000  # points per series in one range query, as in Prometheus
POINTS_LIMIT = 1_000_000  # in one response; each takes about 200 bytes of memory until it is encoded
TIMEOUT_S = 30.0  # the default of a query's `timeout`, and its upper bound
ROUNDING_S = 1e-6  # of Unix times as floats, which must not cost a range query its last point
NAMES_LIMIT = 100
NO_STEPS_MESSAGE: Final = "no step has logged anything yet"
OLD_RELEASE_HINT: Final = ", or an earlier version of orch has recorded this job: then /api/v1/export has the metrics"
MEDIA_TYPES: Final = {"csv": "text/csv", "json": "application/json", "jsonl": "application/x-ndjson"}
STEP_WRITERS: Final[dict[str, Callable[..., Iterable[str | bytes]]]] = {
    "csv": telemetry_export.steps_as_csv,
    "json": telemetry_export.steps_as_array,
    "jsonl": telemetry_export.steps_as_json,
}

Names = Annotated[list[str], Query(max_length=NAMES_LIMIT, description="as in run.log(NAME=...); none: all")]
Mark = Annotated[bool, Query(description="begin a CSV file with a byte order mark, for spreadsheets")]


class PromRefusal(BaseModel):
    status: Literal["error"]
    errorType: str  # noqa: N815  # Prometheus' name
    error: str
    detail: str  # repeats `error` under the key that all other error responses use


TEXT: Final = {"schema": {"type": "string"}}
EXPORTED: Final[dict[int | str, dict[str, Any]]] = {200: {"content": {"text/csv": TEXT}}, **REFUSED}
TABLE: Final[dict[int | str, dict[str, Any]]] = {
    200: {"content": {"text/csv": TEXT, "application/x-ndjson": TEXT}},
    **MISSING,
}
PROM: Final[dict[int | str, dict[str, Any]]] = {400: {"model": PromRefusal}, 422: {"model": PromRefusal}}


def router(board: DashboardState) -> APIRouter:
    api = APIRouter()

    @api.get("/metrics", summary="Every metric with kind, unit, names and number of series")
    async def metrics() -> Json:
        known = sorted(board.store.metrics().items(), key=lambda item: item[0].name)
        rows = [{**asdict(metric), "prometheus": metric.prometheus, "series": count} for metric, count in known]
        return Json({"metrics": rows})

    @api.get("/query", summary="A query at one time, in Prometheus' form", responses=PROM)
    async def query(query: PromQL, time: Moment | None = None, timeout: Step = TIMEOUT_S) -> Json:
        times = np.array([seconds_or(time, board.now_s)])
        return await asyncio.to_thread(_answer, board, query, times, timeout, instant=True)

    @api.get("/query_range", summary="A query over a period, in Prometheus' form", responses=PROM)
    async def query_range(
        query: PromQL,
        start: Moment | None = None,
        end: Moment | None = None,
        step: Step = 5.0,
        timeout: Step = TIMEOUT_S,
    ) -> Json:
        end_s = seconds_or(end, board.now_s)
        start_s = seconds_or(start, end_s - 900)
        if start_s > end_s:
            raise BadQuery("start should not be after end")
        if (end_s - start_s) / step > TIMES_LIMIT:
            raise BadQuery(f"more than {TIMES_LIMIT} times: take a larger step or a shorter span")
        steps = math.floor((end_s - start_s + min(ROUNDING_S, step / 2)) / step)
        times: Floats = start_s + step * np.arange(steps + 1, dtype=np.float64)
        return await asyncio.to_thread(_answer, board, query, times, timeout, instant=False)

    @api.get("/export", summary="Points of a selector's series, or everything, as CSV or JSON", responses=EXPORTED)
    async def exported(
        format: Literal["csv", "json"] = "json",
        match: Annotated[str | None, Query(min_length=1, max_length=10_000, description="none: everything")] = None,
        start: Moment | None = None,
        end: Moment | None = None,
        bom: Mark = False,
    ) -> StreamingResponse:
        with board.store.lock:
            chosen = list(board.store.series.values()) if match is None else _selected(board, match)
        start_s = seconds_or(start, 0.0)
        end_s = seconds_or(end, LATEST_S)
        if format == "csv":
            return _download(telemetry_export.as_csv(board.store, chosen, start_s, end_s), board.job.name, format, bom)
        whole = telemetry_export.as_json(board.store, chosen, start_s, end_s, whole=match is None)
        return _download(whole, board.job.name, format, bom)

    @api.get("/steps", summary="One row per step with all that the script has logged", responses=TABLE)
    async def steps(
        metric: Names = [],  # noqa: B006  # FastAPI copies it
        format: Literal["csv", "json", "jsonl"] = "csv",
        start: Moment | None = None,
        end: Moment | None = None,
        bom: Mark = False,
    ) -> StreamingResponse:
        await board.save_logged()
        recorded = (await asyncio.to_thread(recorded_curves.read, board.job)).steps
        if not (known := [*dict.fromkeys([*board.logged_names(), *sorted(recorded, key=order)])]):
            raise HTTPException(
                404, NO_STEPS_MESSAGE + ("" if (board.job.folder / FOLDER).exists() else OLD_RELEASE_HINT)
            )
        names = _chosen(known, metric)
        period = seconds_or(start, 0.0), seconds_or(end, LATEST_S)
        first = min((curve.step[0] for curve in recorded.values()), default=math.inf)
        before = takewhile(lambda row: row.step < first, board.logged(*period))  # from a release without curves
        found = chain(before, recorded_curves.logged(recorded, *period))
        return _download(STEP_WRITERS[format](found, names), f"{board.job.name}-steps", format, bom)

    return api


def _download(pieces: Iterable[str | bytes], name: str, format: str, bom: bool) -> StreamingResponse:
    """Return a response that a browser saves as a file. With `bom`, a CSV file begins with a byte order mark."""
    mark = [telemetry_export.BYTE_ORDER_MARK] if bom and format == "csv" else []
    headers = {"content-disposition": f'attachment; filename="{name}.{format}"'}
    return StreamingResponse(chain(mark, pieces), media_type=MEDIA_TYPES[format], headers=headers)


def _chosen(known: Sequence[str], wanted: Sequence[str]) -> Sequence[str]:
    for name in wanted:
        if name not in known:
            near = difflib.get_close_matches(name, known, 1)
            hint = f"did you mean {near[0]!r}?" if near else f"there are {', '.join(known[:NAMES_LIMIT])}"
            raise HTTPException(400, f"the script has logged no {name!r}: {hint}")
    return list(dict.fromkeys(wanted)) or known


def _selected(board: DashboardState, match: str) -> list[Series]:
    """Return the time series that match the PromQL selector `match`.

    An empty result raises HTTPException (400), unless the selector names a built-in metric that has no data yet.
    """
    matchers = parse_selector(match).matchers
    found = select(board.store, matchers)
    if not found and (mistake := metric_spelling_hints.mistake(board.store, matchers)):
        raise HTTPException(400, mistake)
    return found


def parse_selector(text: str) -> Selector:
    """Parse a PromQL selector without a range or an offset. Raises BadQuery."""
    try:
        selector = parse(text)
    except QueryError as error:
        raise BadQuery(str(error)) from error
    if not isinstance(selector, Selector) or selector.range_s or selector.offset_s:
        raise BadQuery("match should be a selector and nothing else")
    return selector


class BadQuery(Exception):
    """An invalid query, which is reported to the client in Prometheus' error format."""

    kind = "bad_data"
    code = 400


class NotExecuted(BadQuery):
    """A syntactically valid query whose evaluation failed."""

    kind = "execution"
    code = 422


class TimedOut(NotExecuted):
    """A query whose evaluation has reached its time limit."""

    kind = "timeout"


def _answer(board: DashboardState, query: str, times: Floats, timeout_s: float, *, instant: bool) -> Json:
    """Evaluate a query and encode its result. Both can take seconds, so call this function in a thread."""
    try:
        expression = parse(query)
    except QueryError as error:
        raise BadQuery(str(error)) from error
    try:
        matrix = evaluate(expression, board.store, times, timeout_s=min(timeout_s, TIMEOUT_S), clock=monotonic)
    except QueryTimeout as error:
        raise TimedOut(str(error)) from error
    except QueryError as error:
        raise NotExecuted(str(error)) from error
    if sum(int(row.present.sum()) for row in matrix.rows) > POINTS_LIMIT:
        raise NotExecuted(
            f"the result has more than {POINTS_LIMIT:,} points: select fewer series, or use a larger step"
        )
    return _prometheus(matrix, instant=instant)


def _prometheus(matrix: Matrix, *, instant: bool) -> Json:
    if matrix.kind is Kind.SCALAR and instant:
        kind = "scalar"
        result = _points(matrix, matrix.rows[0])[0]
    elif instant:
        kind = "vector"
        result = [{"metric": _labels(row), "value": _points(matrix, row)[0]} for row in matrix.rows]
    else:
        kind = "matrix"
        result = [{"metric": _labels(row), "values": _points(matrix, row)} for row in matrix.rows]
    return Json({"status": "success", "data": {"resultType": kind, "result": result}})


def _points(matrix: Matrix, row: Row) -> list[list[Any]]:
    times = matrix.times[row.present].tolist()
    values = row.values[row.present].tolist()
    return [[at, telemetry_export.number_text(value)] for at, value in zip(times, values, strict=True)]


def _labels(row: Row) -> dict[str, str]:
    return {**({"__name__": row.name} if row.name else {}), **dict(row.labels)}
