"""The dashboard's HTTP API: REST under /api/v1, the WebSocket stream, /metrics and /healthz.

/api/openapi.json describes the REST routes, and /api shows that description. The routes that Prometheus has too
respond in its format, and accept POST where it does. An invalid request gets a 4xx response with a one-sentence
message. Access control is in `access_control.py`.
"""

from collections.abc import Mapping
from typing import Any, Final

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import RedirectResponse
from starlette.middleware.gzip import GZipMiddleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from orch_dashboard_panel.api import (
    actions,
    alerts,
    description_page,
    discovery,
    job,
    metrics,
    spans_and_events,
    websocket_and_health,
)
from orch_dashboard_panel.api.metrics import BadQuery
from orch_dashboard_panel.api.shared_types import REFUSED, Json, Refusal
from orch_dashboard_panel.api.websocket_and_health import API
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import JobError
from orch_dashboard_panel.receiver import kind_of, routes
from orch_dashboard_panel.rules import RuleError

FORM: Final = "application/x-www-form-urlencoded"
#: These paths also accept their parameters as a posted form.
QUERIES: Final = frozenset({"/api/v1/query", "/api/v1/query_range", "/api/v1/labels", "/api/v1/series"})
BODY_LIMIT = 256 * 1024  # bytes: more than the longest query needs


def create_app(board: DashboardState) -> FastAPI:
    """Create the FastAPI application with all API routes, but without the HTML page and static files."""
    app = FastAPI(
        title="orch dashboard",
        version="1",
        docs_url=None,  # its page would load scripts from elsewhere
        redoc_url=None,
        openapi_url="/api/openapi.json",
        default_response_class=Json,
        responses={401: {"model": Refusal}, 403: {"model": Refusal}},
    )
    app.include_router(job.router(board), prefix=API, tags=["job"], responses=REFUSED)
    app.include_router(metrics.router(board), prefix=API, tags=["metrics"])
    app.include_router(discovery.router(board), prefix=API, tags=["metrics"])
    app.include_router(spans_and_events.router(board), prefix=API, tags=["traces and events"], responses=REFUSED)
    app.include_router(alerts.router(board), prefix=API, tags=["alerts and insights"], responses=REFUSED)
    app.include_router(actions.router(board), prefix=API, tags=["actions"], responses=REFUSED)
    app.include_router(websocket_and_health.router(board))
    app.add_route("/api", lambda _: description_page.render(app.openapi()), include_in_schema=False)
    app.add_route("/api/docs", lambda _: RedirectResponse("/api"), include_in_schema=False)
    app.router.routes.extend(routes(board.intake))
    app.add_middleware(PostedQueries)
    app.add_middleware(GZipMiddleware, minimum_size=2048, compresslevel=1)
    _add_error_handlers(app)
    return app


def _add_error_handlers(app: FastAPI) -> None:
    @app.exception_handler(RequestValidationError)
    async def invalid(request: Request, error: RequestValidationError) -> Json:
        sentence = "; ".join(_problem(problem) for problem in error.errors())
        if request.url.path in QUERIES or request.url.path.startswith((f"{API}/label/", f"{API}/metadata")):
            return _as_prometheus(BadQuery(sentence))
        return Json({"detail": sentence}, 422)

    @app.exception_handler(BadQuery)
    async def bad_query(_: Request, error: BadQuery) -> Json:
        return _as_prometheus(error)

    app.add_exception_handler(RuleError, lambda _, error: Json({"detail": str(error)}, 400))
    app.add_exception_handler(JobError, lambda _, error: Json({"detail": str(error)}, 409))


def _as_prometheus(error: BadQuery) -> Json:
    body = {"status": "error", "errorType": error.kind, "error": str(error), "detail": str(error)}
    return Json(body, error.code)


def _problem(problem: Mapping[str, Any]) -> str:
    location = ".".join(str(part) for part in problem.get("loc", ())[1:])
    return f"{location}: {problem.get('msg')}" if location else str(problem.get("msg"))


class PostedQueries:
    """ASGI middleware that rewrites a form-encoded POST to a query route into the equivalent GET.

    Prometheus accepts such forms, too, because long queries do not fit in a URL.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["method"] == "POST" and scope["path"] in QUERIES:
            request = Request(scope, receive)
            if kind_of(request.headers) in (FORM, ""):
                # the body takes precedence
                given = b"&".join(filter(None, [scope["query_string"], await _read_body(request)]))
                scope = {**scope, "method": "GET", "query_string": given}
                receive = _empty_body
        await self._app(scope, receive, send)


async def _read_body(request: Request) -> bytes:
    """Read at most BODY_LIMIT bytes of the request body, which contains a PromQL query.

    BODY_LIMIT far exceeds the maximum query length, so a query that is cut to this size is rejected as too long instead
    of being evaluated.
    """
    body = b""
    async for part in request.stream():
        body += part
        if len(body) > BODY_LIMIT:
            break
    return body[:BODY_LIMIT]


async def _empty_body() -> Message:
    return {"type": "http.request", "body": b"", "more_body": False}
