"""Support for a reverse proxy that serves the dashboard under a path prefix.

The proxy may keep the prefix (``/jobs/demo/api``) or strip it (``/api``). All URLs in the page are relative, so the
page does not need to know the prefix.
"""

from collections.abc import MutableMapping
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from starlette.datastructures import MutableHeaders
from starlette.responses import RedirectResponse
from starlette.types import ASGIApp, Receive, Scope, Send


class ReverseProxyMiddleware:
    """ASGI middleware that strips a proxy's path prefix from requests and makes redirects relative."""

    def __init__(self, app: ASGIApp, url: str = "") -> None:
        """Wrap `app`. The path of `url`, the dashboard's public URL, is the prefix to strip; "" means no prefix."""
        self._app = app
        self._prefix = unquote(urlsplit(url).path).rstrip("/")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
            return
        path = scope["path"]
        if self._prefix and path == self._prefix:  # the page's relative URLs need the trailing slash
            query = scope["query_string"].decode("latin-1")
            answer = RedirectResponse(f"./{quote(path.rpartition('/')[2])}/{'?' if query else ''}{query}", 308)
            await answer(scope, receive, send)
            return
        if self._prefix and path.startswith(f"{self._prefix}/"):
            path = path.removeprefix(self._prefix)
            scope = {key: value for key, value in scope.items() if key != "raw_path"} | {"path": path}

        async def sending(message: MutableMapping[str, Any]) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                if "location" in headers:
                    headers["location"] = relative(path, headers["location"])
            await send(message)

        await self._app(scope, receive, sending)


def relative(path: str, location: str) -> str:
    """Convert `location`, a URL on this server, to a URL relative to the request path `path`."""
    to = urlsplit(location)
    up = "../" * (path.count("/") - 1) or "./"
    return f"{up}{to.path.lstrip('/')}{'?' if to.query else ''}{to.query}"
