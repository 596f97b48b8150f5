"""The HTTP routes of the dashboard's web pages, which forward requests to a Panel server in a child process.

Under `orch run` the child starts with the first visit, so a page that nobody opens costs nothing. Only requests that
have passed the dashboard's access control are forwarded. The Panel server has one application for each
level of access, and the visitor's token selects it.
"""

import asyncio
import contextlib
import gzip
import importlib.util
from functools import lru_cache, partial
from pathlib import Path
from typing import Final
from urllib.parse import quote

from fastapi import FastAPI, HTTPException, Request, WebSocket, WebSocketDisconnect
from fastapi.responses import HTMLResponse
from starlette.datastructures import Headers
from starlette.requests import HTTPConnection
from starlette.responses import FileResponse, Response
from starlette.staticfiles import StaticFiles
from starlette.types import Scope
from websockets.asyncio.client import ClientConnection, unix_connect
from websockets.exceptions import WebSocketException
from websockets.typing import Subprotocol

from orch_dashboard_panel import freed_memory, page_data
from orch_dashboard_panel.access_control import ACCESS
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.pages_process import DATA_SOCKET, LOG, PATH_HEADER, PagesProcess
from orch_dashboard_panel.tasks import wait_for_any

RESPONSE_TIMEOUT_S = 120.0  # enough to import Panel and read all jobs on a busy machine
HEADERS: Final = {
    "Cache-Control": "no-store",  # the page names a session
    "Content-Security-Policy": "default-src 'self'; connect-src 'self' blob:;"
    " script-src 'self' blob: 'unsafe-inline' 'unsafe-eval';"  # Bokeh evaluates the source of its tick formatters
    " style-src 'self' 'unsafe-inline'; img-src 'self' data: blob:; worker-src 'self' blob:; font-src 'self' data:;"
    " frame-ancestors 'none'; base-uri 'self'",
    "X-Content-Type-Options": "nosniff",
}

FILES_KEPT = 32  # a visit needs about a dozen, which have 1 MiB together


class PagesProxy:
    """A proxy that forwards page requests for the dashboard `board` to the Panel server, and serves static files.

    `process` is the Panel server, if it has already been started.
    """

    def __init__(self, board: DashboardState, process: PagesProcess | None = None) -> None:
        self._board = board
        self._folder = board.job.folder
        self._process = process
        self._data: asyncio.Server | None = None
        self._starting = asyncio.Lock()
        self.visitors = 0  # open tabs, and requests that wait for a page

    def add_to(self, app: FastAPI) -> None:
        app.mount("/static/orch", CompressedFiles(directory=Path(__file__).parent / "pages" / "static"))
        app.mount("/static/extensions/panel", CompressedFiles(directory=_folder("panel") / "dist"))
        app.mount("/static", CompressedFiles(directory=_folder("bokeh") / "server" / "static"))
        for path in ("", "/runs"):
            app.get(path or "/", include_in_schema=False)(self._page)
            app.websocket(f"{path}/ws")(self._relay)

    def close(self) -> None:
        for part in (self._data, self._process):
            if part is not None:
                part.close()
        self._data = self._process = None

    async def _started(self) -> Path:
        """Start the Panel server unless it is running, and return its socket when that is ready. Raises OSError."""
        async with self._starting:
            if self._process is None or self._process.has_exited():
                self.close()
                self._process = PagesProcess(self._folder)
            process = self._process
            if self._data is None:
                path = process.socket.with_name(DATA_SOCKET)
                self._data = await asyncio.start_unix_server(partial(page_data.serve, self._board), path)
        await process.ready()
        return process.socket

    async def _page(self, request: Request) -> HTMLResponse:
        if _is_embedded_elsewhere(request):
            raise HTTPException(403, "requests of other sites are refused")
        target = f"{_app(request)}?{quote(request.scope['query_string'], safe='%&=+')}"
        headers = f"Host: localhost\r\n{PATH_HEADER}: {quote(request.scope['path'])}\r\n"
        self.visitors += 1
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                reader, writer = await asyncio.open_unix_connection(await self._started())
                with contextlib.closing(writer):
                    writer.write(f"GET {target} HTTP/1.0\r\n{headers}\r\n".encode())
                    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
            if head.split()[1:2] != [b"200"]:
                raise OSError("its server has failed")
        except OSError as error:
            why = str(error) or "its server does not answer"
            raise HTTPException(503, f"the page cannot be shown: {why}; see {self._folder / LOG}") from error
        finally:
            self.visitors -= 1
        return HTMLResponse(body, headers=HEADERS)

    async def _relay(self, viewer: WebSocket) -> None:
        """Relay WebSocket messages between the browser `viewer` and the Panel server until either side disconnects."""
        protocols = [Subprotocol(name) for name in viewer.scope["subprotocols"]] or None
        counted = None
        self.visitors += 1
        try:
            counted = self._board.feed.join()  # the feed counts and limits all viewers
            path = str(await self._started())
            url = f"ws://localhost{_app(viewer)}/ws"
            async with unix_connect(
                path, url, subprotocols=protocols, compression=None, max_size=None, ping_interval=None, close_timeout=0
            ) as server:
                await viewer.accept(server.subprotocol)
                await wait_for_any(_to_server(viewer, server), _to_viewer(server, viewer))
        except OSError, ValueError, RuntimeError, WebSocketException, WebSocketDisconnect:
            with contextlib.suppress(RuntimeError, WebSocketDisconnect):  # it is closed already
                await viewer.close()
        finally:
            self.visitors -= 1
            if counted is not None:
                self._board.feed.leave(counted)
            freed_memory.release()


class CompressedFiles(StaticFiles):
    """A static file server that gzips scripts and style sheets once and caches the result, so pages load faster."""

    async def get_response(self, path: str, scope: Scope) -> Response:
        response = await super().get_response(path, scope)
        if scope["query_string"].startswith(b"v="):  # Bokeh and Panel put their versions into the address
            response.headers["Cache-Control"] = "private, max-age=31536000, immutable"
        takes_gzip = "gzip" in Headers(scope=scope).get("accept-encoding", "")
        if not (takes_gzip and path.endswith((".js", ".css")) and isinstance(response, FileResponse)):
            return response
        body = await asyncio.to_thread(_compress, Path(response.path), response.headers["etag"])
        encoded = {"content-encoding": "gzip", "content-length": str(len(body)), "vary": "Accept-Encoding"}
        return Response(body, headers={**response.headers, **encoded})


@lru_cache(FILES_KEPT)
def _compress(file: Path, _version: str) -> bytes:
    return gzip.compress(file.read_bytes(), compresslevel=1)


def _folder(package: str) -> Path:
    """Return the folder of an installed package without importing the package."""
    found = importlib.util.find_spec(package)
    assert found is not None and found.origin is not None
    return Path(found.origin).parent


def _is_embedded_elsewhere(request: Request) -> bool:
    """Return whether another site loads the page as an image, a frame or the like. Following a link is allowed."""
    site = request.headers.get("sec-fetch-site")
    destination = request.headers.get("sec-fetch-dest")
    return site in ("cross-site", "same-site") and destination != "document"


def _app(connection: HTTPConnection) -> str:
    return f"/{connection.scope[ACCESS].name}"


async def _to_server(viewer: WebSocket, server: ClientConnection) -> None:
    while (message := await viewer.receive())["type"] == "websocket.receive":
        await server.send(message["bytes"] if message.get("text") is None else message["text"])
    raise WebSocketDisconnect


async def _to_viewer(server: ClientConnection, viewer: WebSocket) -> None:
    async for message in server:
        await (viewer.send_text(message) if isinstance(message, str) else viewer.send_bytes(message))
    raise WebSocketDisconnect
