"""Middleware that accepts queries as POST forms, as Prometheus does, because long queries do not fit in a URL."""

from typing import Final

from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from orch_dashboard_panel.access_control import QUERIES
from orch_dashboard_panel.receiver import kind_of

FORM: Final = "application/x-www-form-urlencoded"
BODY_LIMIT = 256 * 1024  # bytes: more than the longest query needs


class PostedQueries:
    """ASGI middleware that rewrites a form-encoded POST to a query route into the equivalent GET."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["method"] == "POST" and scope["path"] in QUERIES:
            request = Request(scope, receive)
            if kind_of(request.headers) in (FORM, ""):
                # the body takes precedence
                given = b"&".join(filter(None, [scope["query_string"], await _read_body(request)]))
                scope, receive = {**scope, "method": "GET", "query_string": given}, _empty_body
        await self._app(scope, receive, send)


async def _read_body(request: Request) -> bytes:
    """Read at most BODY_LIMIT bytes of the request body.

    A truncated query is still longer than allowed, so validation rejects it.
    """
    body = b""
    async for part in request.stream():
        body += part
        if len(body) > BODY_LIMIT:
            break
    return body[:BODY_LIMIT]


async def _empty_body() -> Message:
    return {"type": "http.request", "body": b"", "more_body": False}
