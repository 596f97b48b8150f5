"""The API route that exports the values that the script logged, one row per step, as CSV or JSON Lines."""

import asyncio
import difflib
import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, takewhile
from typing import Annotated, Any, Final, Literal

from fastapi import APIRouter, HTTPException, Query
from fastapi.responses import StreamingResponse

from orch_core.curves.file_format import FOLDER
from orch_dashboard_panel import recorded_curves, telemetry_export
from orch_dashboard_panel.api.shared_types import LATEST_S, MISSING, Moment, seconds_or
from orch_dashboard_panel.dashboard_state import Board
from orch_jobs.curve_table import order

NAMES_LIMIT = 100
NOTHING: Final = "no step has logged anything yet"
OR_OLD: Final = ", or an earlier version of orch has recorded this job: then /api/v1/export has the metrics"
TEXT: Final = {"schema": {"type": "string"}}
TABLE: Final[dict[int | str, dict[str, Any]]] = {
    200: {"content": {"text/csv": TEXT, "application/x-ndjson": TEXT}},
    **MISSING,
}
Names = Annotated[list[str], Query(max_length=NAMES_LIMIT, description="as in run.log(NAME=...); none: all")]
Mark = Annotated[bool, Query(description="begin a CSV file with a byte order mark, for spreadsheets")]


def router(board: Board) -> APIRouter:
    api = APIRouter()

    @api.get("/steps", summary="One row per step with all that the script has logged", responses=TABLE)
    async def steps(
        metric: Names = [],  # noqa: B006  # FastAPI copies it
        format: Literal["csv", "jsonl"] = "csv",
        start: Moment | None = None,
        end: Moment | None = None,
        bom: Mark = False,
    ) -> StreamingResponse:
        await board.keep_logged()
        recorded = (await asyncio.to_thread(recorded_curves.read, board.job)).steps
        if not (known := [*dict.fromkeys([*board.logged_names(), *sorted(recorded, key=order)])]):
            raise HTTPException(404, NOTHING + ("" if (board.job.folder / FOLDER).exists() else OR_OLD))
        names = _chosen(known, metric)
        period = seconds_or(start, 0.0), seconds_or(end, LATEST_S)
        first = min((curve.step[0] for curve in recorded.values()), default=math.inf)
        before = takewhile(lambda row: row.step < first, board.logged(*period))  # from a release without curves
        found = chain(before, recorded_curves.logged(recorded, *period))
        headers = {"content-disposition": f'attachment; filename="{board.job.name}-steps.{format}"'}
        if format == "csv":
            pieces = marked(telemetry_export.steps_as_csv(found, names), bom=bom)
            return StreamingResponse(pieces, media_type="text/csv", headers=headers)
        lines = telemetry_export.steps_as_json(found, names)
        return StreamingResponse(lines, media_type="application/x-ndjson", headers=headers)

    return api


def marked(pieces: Iterable[str], *, bom: bool) -> Iterator[str]:
    if bom:
        yield telemetry_export.BYTE_ORDER_MARK
    yield from pieces


def _chosen(known: Sequence[str], wanted: Sequence[str]) -> Sequence[str]:
    for name in wanted:
        if name not in known:
            near = difflib.get_close_matches(name, known, 1)
            hint = f"did you mean {near[0]!r}?" if near else f"there are {', '.join(known[:NAMES_LIMIT])}"
            raise HTTPException(400, f"the script has logged no {name!r}: {hint}")
    return list(dict.fromkeys(wanted)) or known
