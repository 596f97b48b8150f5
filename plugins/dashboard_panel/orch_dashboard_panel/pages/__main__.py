"""The Panel server behind the dashboard's pages: `python -m orch_dashboard_panel.pages JOB_FOLDER SOCKET`.

It listens on a Unix socket in a private folder, and leaves access control to the dashboard. It serves one
application for each level of `Access`, such as ``/GUEST``. The socket appears when the server is ready, and the server
exits when its standard input closes. With ``--read-ahead``, the server preloads all jobs before it creates the socket.
"""

import asyncio
import gc
import logging
import os
import sys
import threading
import weakref
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import panel as pn
from bokeh.settings import settings

from orch_dashboard_panel import freed_memory
from orch_dashboard_panel.pages.app import App
from orch_dashboard_panel.pages.reader import Reader
from orch_dashboard_panel.pages_process import DATA_SOCKET
from orch_dashboard_panel.runs import plugin_tabs, style
from orch_dashboard_panel.runs.job_table import JobTable
from orch_dashboard_panel.runs.series import Selected
from orch_dashboard_panel.runs.shared_job_cache import Snapshot
from orch_dashboard_panel.tokens import Access
from orch_jobs import Catalog

CONNECT_MS = 120_000  # a session is freed if its page takes longer to connect
CHECK_MS = 2000  # and otherwise this soon after its tab has closed


def _session(reader: Reader, snapshot: Snapshot, job: str, scope: str, *, is_owner: bool) -> pn.Template:
    document: Any = pn.state.curdoc
    document.config.update(reconnect_session=False, notify_connection_status=False)  # browser_tab.js does both
    pn.state.onload(_free_when_closed)
    pn.config.theme = "default"  # type: ignore[misc]  # whatever the URL says: see `style`
    app = App(reader, snapshot, job, is_owner=is_owner)
    # Without a handler, Panel shows the viewer a traceback. A strong reference would keep the session alive for good.
    pn.config.exception_handler = partial(App.show_error, weakref.proxy(app))
    return app.template(scope)


def _free_when_closed() -> None:
    """Let Bokeh destroy the current session as soon as it has no connection."""
    document: Any = pn.state.curdoc
    document.session_context.session.request_expiration()


def _read_ahead(snapshot: Snapshot, job: str) -> Selected | None:
    """Load all jobs into the cache `snapshot`, and read the training curves of `job`, to speed up the first visit.

    The curves stay cached only while the caller holds the return value.
    """
    JobTable(lambda _: None)  # imports what Panel imports for its first table
    with suppress(Exception):  # the first visit shows the error
        snapshot.read()
        return Selected.of(snapshot.jobs[job], style.GREY)
    return None


async def _serve(folder: Path, socket: Path, *, reads_ahead: bool) -> None:
    job = folder.name.partition("@")[0]
    catalog = Catalog(folder.parent)
    os.dup2(2, 1)  # what users' panels print goes to the log
    settings.resources.set_value("server")  # nothing is loaded from the internet
    pn.extension("tabulator")
    plugin_tabs.with_tab()
    every = Snapshot(catalog)
    one = Snapshot(catalog, job)
    reader = Reader(socket.with_name(DATA_SOCKET), folder)
    only = f"job {job} only: orch dashboard prints the link to all your jobs"
    apps: dict[str, Any] = {
        f"/{Access.GUEST.name}": lambda: _session(reader, one, job, only, is_owner=False),
        f"/{Access.JOB.name}": lambda: _session(reader, one, job, only, is_owner=True),
        f"/{Access.ALL_JOBS.name}": lambda: _session(
            reader, every, job, f"all jobs in {catalog.home.name}", is_owner=True
        ),
    }
    _kept = _read_ahead(every, job) if reads_ahead else None
    gc.freeze()
    gc.enable()
    bound = socket.with_suffix(".new")
    server = pn.io.server.get_server(
        apps,
        unix_socket=str(bound),
        title="orch",
        unused_session_lifetime_milliseconds=CONNECT_MS,
        check_unused_sessions_milliseconds=CHECK_MS,
    )
    server.start()
    bound.rename(socket)  # only now does it accept connections
    await asyncio.gather(reader.run(), _release_memory_of_visits(server))


async def _release_memory_of_visits(server: Any) -> None:
    """Return freed memory to the operating system whenever a browser session has ended."""
    before = set[str]()
    while True:
        await asyncio.sleep(CHECK_MS / 1000)
        present = {session.id for session in server.get_sessions()}
        if before - present:
            freed_memory.release()
        before = present


def _exit_with_parent(socket: Path) -> None:
    """Exit this process when its standard input closes, which happens when the parent process ends.

    The function first removes the Unix `socket` and its folder. It runs in its own thread, so it works even while a
    plugin's code blocks the main thread.
    """
    while os.read(0, 4096):
        pass
    with suppress(OSError):
        for file in (socket, socket.with_suffix(".new"), socket.with_name(DATA_SOCKET)):
            file.unlink(missing_ok=True)
        socket.parent.rmdir()
    os._exit(0)


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
    job_folder, address = map(Path, sys.argv[1:3])
    threading.Thread(target=_exit_with_parent, args=(address,), name="parent", daemon=True).start()
    asyncio.run(_serve(job_folder, address, reads_ahead="--read-ahead" in sys.argv[3:]))
