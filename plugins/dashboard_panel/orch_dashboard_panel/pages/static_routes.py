"""Routes that serve the dashboard page and the static files of orch, Panel and Bokeh, all from the local host."""

import asyncio
import importlib.util
import sys
from pathlib import Path
from typing import Final

from fastapi import FastAPI, HTTPException
from fastapi.responses import HTMLResponse
from starlette.staticfiles import StaticFiles

from orch_dashboard_panel.pages import page_cache

DRAW_S = 600.0  # rendering takes 2 s of CPU time, but an unwatched dashboard gets 1/30 of a busy core
OWN: Final = Path(__file__).parent / "static"
WAITING: Final = Path(__file__).parent / "waiting.html"
HEADERS: Final = {
    "Cache-Control": "no-cache",
    "Content-Security-Policy": "default-src 'self'; connect-src 'self';"
    " script-src 'self' blob: 'unsafe-inline' 'unsafe-eval';"  # Bokeh evaluates the source of its tick formatters
    " style-src 'self' 'unsafe-inline'; img-src 'self' data: blob:; worker-src 'self' blob:; font-src 'self' data:;"
    " frame-ancestors 'none'; base-uri 'self'",
    "X-Content-Type-Options": "nosniff",
}


class Site:
    """The dashboard's HTML page and static files. `cache` is a folder that stores the rendered page for later use."""

    def __init__(self, cache: Path | None = None) -> None:
        self._cache = cache
        self._shipped = page_cache.shipped()
        self._drawing: asyncio.Task[str] | None = None

    def start(self) -> None:
        """Start loading or rendering the page in the background, if needed, so the first viewer need not wait."""
        if self._shipped is not None:
            return
        if self._drawing is None or (self._drawing.done() and self._failed(self._drawing)):
            self._drawing = asyncio.create_task(self._drawn(), name="page")

    async def close(self) -> None:
        if self._drawing is not None:
            self._drawing.cancel()
            await asyncio.gather(self._drawing, return_exceptions=True)

    def add_to(self, app: FastAPI) -> None:
        app.mount("/static/orch", StaticFiles(directory=OWN), name="scripts")
        app.mount("/static/extensions/panel", StaticFiles(directory=_folder("panel") / "dist"), name="panel")
        app.mount("/static", StaticFiles(directory=_folder("bokeh") / "server" / "static"), name="bokeh")

        @app.get("/", response_class=HTMLResponse, include_in_schema=False)
        async def page() -> HTMLResponse:
            return self._answer()

    def _answer(self) -> HTMLResponse:
        """Return the page or, while it is still being rendered, a placeholder that reloads itself."""
        if self._shipped is not None:
            return HTMLResponse(self._shipped, headers=HEADERS)
        if self._drawing is None or not self._drawing.done():
            self.start()
            return HTMLResponse(WAITING.read_text(), 202, HEADERS)
        try:
            return HTMLResponse(self._drawing.result(), headers=HEADERS)
        except OSError as error:
            self.start()
            raise HTTPException(503, f"the page cannot be drawn: {error}") from error

    async def _drawn(self) -> str:
        if self._cache is None:
            return await _draw()
        path = page_cache.path_in(self._cache)
        page = page_cache.read(path)
        if page is None:
            page = await _draw()
            page_cache.write(path, page)
        return page

    @staticmethod
    def _failed(drawing: asyncio.Task[str]) -> bool:
        return drawing.cancelled() or drawing.exception() is not None


async def _draw() -> str:
    """Render the page in a child process, which keeps Panel's CPU time and 100 MiB of memory out of the server."""
    words = (sys.executable, "-m", "orch_dashboard_panel.pages")
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(*words, stdin=asyncio.subprocess.DEVNULL, stdout=pipe, stderr=pipe)
    try:
        async with asyncio.timeout(DRAW_S):
            drawn, complaint = await child.communicate()
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()
    if child.returncode:
        lines = complaint.decode(errors="replace").strip().splitlines()
        raise OSError(lines[-1] if lines else f"exit status {child.returncode}")
    return drawn.decode()


def _folder(package: str) -> Path:
    """Return the folder of an installed package without importing the package."""
    found = importlib.util.find_spec(package)
    assert found is not None
    assert found.submodule_search_locations is not None
    return Path(next(iter(found.submodule_search_locations)))
