"""The routes of the Runs page, which pass requests on to a Panel server in a child process.

Under `orch run` the child starts with the first visit, so a page that nobody opens costs nothing. Only requests that
have passed the dashboard's access control reach it, and this module alone decides whether they see one job or all.
"""

import asyncio
import contextlib
from pathlib import Path
from urllib.parse import quote

from fastapi import FastAPI, HTTPException, Request, WebSocket, WebSocketDisconnect
from fastapi.responses import HTMLResponse
from starlette.requests import HTTPConnection
from websockets.asyncio.client import ClientConnection, unix_connect
from websockets.exceptions import WebSocketException
from websockets.typing import Subprotocol

from orch_dashboard_panel import freed_memory
from orch_dashboard_panel.access_control import IS_OWNER
from orch_dashboard_panel.pages.static_routes import HEADERS
from orch_dashboard_panel.runs_process import LOG, RunsProcess

ANSWER_S = 120.0  # enough to import Panel and read all jobs on a busy machine


class RunsProxy:
    """The Runs page of the dashboard of the job in `folder`. `process` is its server, if that has been started."""

    def __init__(self, folder: Path, process: RunsProcess | None = None) -> None:
        self._folder, self._process = folder, process
        self.viewers = 0

    def add_to(self, app: FastAPI) -> None:
        app.get("/runs", include_in_schema=False)(self._page)
        app.websocket("/runs/ws")(self._relay)

    def close(self) -> None:
        if self._process is not None:
            self._process.close()
            self._process = None

    async def _started(self) -> Path:
        """Start the Panel server unless it is running, and return its socket when that is ready. Raises OSError."""
        if self._process is None or self._process.has_exited():
            self.close()
            self._process = RunsProcess(self._folder)
        process = self._process
        await process.ready()
        return process.socket

    async def _page(self, request: Request) -> HTMLResponse:
        if _is_embedded_elsewhere(request):
            raise HTTPException(403, "requests of other sites are refused")
        target = f"{_app(request)}?{quote(request.scope['query_string'], safe='%&=+')}"
        self.viewers += 1
        try:
            async with asyncio.timeout(ANSWER_S):
                reader, writer = await asyncio.open_unix_connection(await self._started())
                with contextlib.closing(writer):
                    writer.write(f"GET {target} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
                    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
            if head.split()[1:2] != [b"200"]:
                raise OSError("its server has failed")
        except OSError as error:
            why = str(error) or "its server does not answer"
            raise HTTPException(503, f"the Runs page cannot be shown: {why}; see {self._folder / LOG}") from error
        finally:
            self.viewers -= 1
        return HTMLResponse(body, headers={**HEADERS, "Cache-Control": "no-store"})  # it names a session

    async def _relay(self, viewer: WebSocket) -> None:
        """Pass the messages of Bokeh's protocol in both directions, until one side closes."""
        protocols = [Subprotocol(name) for name in viewer.scope["subprotocols"]] or None
        self.viewers += 1
        try:
            path, url = str(await self._started()), f"ws://localhost{_app(viewer)}/ws"
            async with unix_connect(
                path, url, subprotocols=protocols, compression=None, max_size=None, ping_interval=None
            ) as server:
                await viewer.accept(server.subprotocol)
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(_to_server(viewer, server))
                    tasks.create_task(_to_viewer(server, viewer))
        except* (OSError, ValueError, RuntimeError, WebSocketException, WebSocketDisconnect):
            with contextlib.suppress(RuntimeError, WebSocketDisconnect):  # it is closed already
                await viewer.close()
        finally:
            self.viewers -= 1
            freed_memory.release()  # a visit also loads several MiB of scripts, which threads compress


def _is_embedded_elsewhere(request: Request) -> bool:
    """Return whether another site loads the page as an image, a frame or the like. Following a link is allowed."""
    site, destination = request.headers.get("sec-fetch-site"), request.headers.get("sec-fetch-dest")
    return site in ("cross-site", "same-site") and destination != "document"


def _app(connection: HTTPConnection) -> str:
    return "/all" if connection.scope.get(IS_OWNER) else "/job"


async def _to_server(viewer: WebSocket, server: ClientConnection) -> None:
    while (message := await viewer.receive())["type"] == "websocket.receive":
        await server.send(message["bytes"] if message.get("text") is None else message["text"])
    raise WebSocketDisconnect


async def _to_viewer(server: ClientConnection, viewer: WebSocket) -> None:
    async for message in server:
        await (viewer.send_text(message) if isinstance(message, str) else viewer.send_bytes(message))
    raise WebSocketDisconnect
