"""API routes for the WebSocket stream, the Prometheus endpoint /metrics and the health check /healthz."""

import asyncio
from collections.abc import Sequence

import orjson
from fastapi import APIRouter, WebSocket
from fastapi.responses import PlainTextResponse
from starlette.websockets import WebSocketDisconnect

from orch_dashboard_panel import telemetry_export
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import name_digest
from orch_dashboard_panel.live_feed import StreamError, Viewer, encode

API = "/api/v1"
MESSAGE_LIMIT = 64 * 1024  # characters of a viewer's message


def router(board: DashboardState) -> APIRouter:
    api = APIRouter()

    @api.get("/healthz", response_class=PlainTextResponse, summary="Health check")
    async def healthz() -> PlainTextResponse:
        return PlainTextResponse("ok\n", headers={"Orch-Job": name_digest(board.job.name)})

    @api.get("/metrics", response_class=PlainTextResponse, summary="The newest values, for Prometheus")
    async def exposition() -> PlainTextResponse:
        text = telemetry_export.exposition(board.store, board.clock())
        return PlainTextResponse(text, media_type="text/plain; version=0.0.4; charset=utf-8")

    @api.websocket(f"{API}/stream")
    async def stream(socket: WebSocket, topics: str = "") -> None:
        await socket.accept()
        try:
            viewer = board.feed.join()
        except StreamError as error:
            await socket.close(1013, str(error))
            return
        try:
            async with asyncio.TaskGroup() as tasks:
                sending = tasks.create_task(_send(socket, viewer))
                _subscribe(board, viewer, [topic for topic in topics.split(",") if topic])
                async for text in socket.iter_text():  # until the viewer disconnects
                    _handle_message(text, board, viewer)
                sending.cancel()
        except* WebSocketDisconnect, OSError, RuntimeError:
            pass  # a viewer may leave at any moment
        finally:
            board.feed.leave(viewer)

    return api


async def _send(socket: WebSocket, viewer: Viewer) -> None:
    while True:
        await socket.send_text((await viewer.next()).decode())


def _handle_message(text: str, board: DashboardState, viewer: Viewer) -> None:
    try:
        message = orjson.loads(text[:MESSAGE_LIMIT])
    except orjson.JSONDecodeError:
        message = None
    topics = message.get("topics") if isinstance(message, dict) and message.get("op") == "subscribe" else None
    if not isinstance(topics, list) or not all(isinstance(topic, str) for topic in topics):
        viewer.offer(encode("error", 'send {"op": "subscribe", "topics": ["events", ...]}'))
        return
    _subscribe(board, viewer, topics)


def _subscribe(board: DashboardState, viewer: Viewer, topics: Sequence[str]) -> None:
    try:
        board.feed.subscribe(viewer, topics)
    except StreamError as error:
        viewer.offer(encode("error", str(error)))
