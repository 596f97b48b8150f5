"""The dashboard's HTTP API: REST under /api/v1, the WebSocket stream, /metrics and /healthz.

/api/openapi.json describes the REST routes. `query` and `query_range` respond in Prometheus' format and also accept
POST. An invalid request gets a 4xx response with a one-sentence message. Access control is in `access_control.py`.
"""

from collections.abc import Mapping
from typing import Any

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from starlette.middleware.gzip import GZipMiddleware

from orch_dashboard_panel.access_control import QUERIES
from orch_dashboard_panel.api import (
    actions,
    alerts,
    job,
    logged_values_export,
    metrics,
    spans_and_events,
    websocket_and_health,
)
from orch_dashboard_panel.api.form_post_middleware import PostedQueries
from orch_dashboard_panel.api.metrics import BadQuery
from orch_dashboard_panel.api.shared_types import REFUSED, TOKEN, Json
from orch_dashboard_panel.api.websocket_and_health import API
from orch_dashboard_panel.dashboard_state import Board
from orch_dashboard_panel.receiver import routes


def create_app(board: Board) -> FastAPI:
    """Create the FastAPI application with all API routes, but without the HTML page and static files."""
    app = FastAPI(
        title="orch dashboard",
        version="1",
        docs_url=None,  # its page would load scripts from elsewhere
        redoc_url=None,
        openapi_url="/api/openapi.json",
        default_response_class=Json,
    )
    app.include_router(job.router(board), prefix=API, tags=["job"], responses=REFUSED)
    app.include_router(metrics.router(board), prefix=API, tags=["metrics"])
    app.include_router(logged_values_export.router(board), prefix=API, tags=["metrics"])
    app.include_router(spans_and_events.router(board), prefix=API, tags=["traces and events"], responses=REFUSED)
    app.include_router(alerts.router(board), prefix=API, tags=["alerts and insights"], responses=REFUSED)
    app.include_router(actions.router(board), prefix=API, tags=["actions"], responses=TOKEN)
    app.include_router(websocket_and_health.router(board))
    app.router.routes.extend(routes(board.intake))
    app.add_middleware(PostedQueries)
    app.add_middleware(GZipMiddleware, minimum_size=2048, compresslevel=1)
    _add_error_handlers(app)
    return app


def _add_error_handlers(app: FastAPI) -> None:
    @app.exception_handler(RequestValidationError)
    async def invalid(request: Request, error: RequestValidationError) -> Json:
        sentence = "; ".join(_problem(problem) for problem in error.errors())
        if request.url.path in QUERIES:
            return _as_prometheus(BadQuery(sentence))
        return Json({"detail": sentence}, 422)

    @app.exception_handler(BadQuery)
    async def bad_query(_: Request, error: BadQuery) -> Json:
        return _as_prometheus(error)


def _as_prometheus(error: BadQuery) -> Json:
    body = {"status": "error", "errorType": error.kind, "error": str(error), "detail": str(error)}
    return Json(body, error.code)


def _problem(problem: Mapping[str, Any]) -> str:
    location = ".".join(str(part) for part in problem.get("loc", ())[1:])
    return f"{location}: {problem.get('msg')}" if location else str(problem.get("msg"))
