"""Startup and shutdown of the dashboard's web server, OTLP receivers and background tasks.

A job has at most one dashboard. A lock file in the job folder enforces that, and ``dashboard.json`` has the addresses.
"""

import asyncio
import contextlib
import errno
import fcntl
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

import uvicorn
from tenacity import Retrying, retry_if_result, stop_after_delay, wait_fixed

from orch_core.contracts.address import joined
from orch_core.contracts.errors import ConfigurationError
from orch_core.filesystem import write_atomically
from orch_core.network import links
from orch_dashboard_panel import backfill, lingering, process
from orch_dashboard_panel.access_control import Guard, is_loopback
from orch_dashboard_panel.api import create_app
from orch_dashboard_panel.cpu_priority import CpuPriority, own_session
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.otlp_ports import OtlpPorts
from orch_dashboard_panel.pages_process import PagesProcess
from orch_dashboard_panel.pages_proxy import PagesProxy
from orch_dashboard_panel.process import PORT
from orch_dashboard_panel.reverse_proxy import ReverseProxyMiddleware
from orch_dashboard_panel.sqlite_storage import FILE as HISTORY
from orch_dashboard_panel.tasks import cancel_all, wait_for_any
from orch_dashboard_panel.tokens import SENDER_HEADER, Tokens, api_token

PORTS_TRIED = 100
LOCK = "dashboard.lock"
ADDRESSES = "dashboard.json"
NICENESS = 10  # a tenth of a busy core on kernels without autogroups; for the others, see `cpu_priority`
ANY_ADDRESS = ("0.0.0.0", "::")
NOT_ENCRYPTED = (
    "the page is not encrypted, so others on the network could read along: put a proxy with TLS in front of it, or use"
    " an SSH tunnel"
)
MESSAGE_LIMIT = 64 * 1024  # bytes of a WebSocket message from a viewer
END_S = 2
RESULT_S = 2.5  # the longest that an open tab makes the job wait for its final status
DELIVERY_S = 1.5  # for that status to reach the tab
UNSURE_S = 30.0  # a job that has not ended this long after the dashboard's parent continues on other hosts
PAGES_START_S = 4.0  # how long the addresses are held back for a Panel server that is still starting


class ServeError(Exception):
    """The dashboard cannot start, for example because no port is free or the job already has a dashboard."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The options of the dashboard process, from its command line."""

    job_folder: Path
    host: str = "127.0.0.1"
    port: int = PORT
    rules: Path | None = None
    insecure: bool = False
    url: str = ""  # the public URL behind a proxy
    receive_at: str = ""  # the address at which the job's other hosts reach this one, if known
    stands_in: bool = False  # for the dashboard of the submitting host
    ends_with: int = 0  # the id of the parent process, if the dashboard ends when that does


@dataclass(frozen=True, slots=True)
class Addresses:
    """The URLs and process id of a running dashboard, as announced at startup and stored in ``dashboard.json``."""

    page: str = ""
    otlp_grpc: str = ""
    otlp_http: str = ""
    pid: int = 0
    note: str = ""  # a notice for the user, e.g. that the requested port was in use
    version: int = 1
    otlp_hosts: str = ""  # for the job's processes on other hosts; "": there are none
    visit: str = ""  # the URL to open in a browser, with a token
    all_jobs: str = ""  # the URL of the Runs page, with the token for all jobs
    ends_with: int = 0  # see `Settings`
    token: str = ""  # the API token
    logged: str = ""  # replaces `visit` in output that others may read
    otlp_headers: str = ""  # what the job's processes send to `otlp_grpc`, as in OTEL_EXPORTER_OTLP_HEADERS

    @property
    def port(self) -> int:
        return urlsplit(self.page).port or 0


async def serve(
    settings: Settings, announce: Any, ended: asyncio.Event, pages: PagesProcess | None, orphaned: asyncio.Event
) -> None:
    """Load a job's history and serve its dashboard until `ended` is set.

    Args:
        settings: The job folder and the server's options.
        announce: Called with the `Addresses` once all ports are listening.
        ended: Set this event to shut down.
        pages: The Panel server, if it has been started in advance.
        orphaned: Set this event when the parent process ends. The dashboard then shuts down too, but may first
            keep serving browser tabs that are still open.

    Raises:
        ServeError, JobError, HistoryError, ConfigurationError: The dashboard cannot start.
    """
    job = Job(settings.job_folder, settings.receive_at, stands_in=settings.stands_in)
    with _dashboard_lock(job.folder):
        if (job.folder / HISTORY).exists():  # loading history requires knowing whether, and when, the job ended
            await wait_for_any(job.fetch_status(), ended.wait(), orphaned.wait())
        os.nice(NICENESS)  # only now: at low priority, fetching the status would be slow on a busy machine
        board = DashboardState(job, settings.rules)
        await asyncio.to_thread(board.load)
        if pages is not None:
            with contextlib.suppress(OSError):  # also a timeout: the first visit waits on, or reports the error
                await asyncio.wait_for(pages.ready(), PAGES_START_S)
        await serve_board(board, settings, announce, ended, pages, orphaned)


async def serve_board(
    board: DashboardState,
    settings: Settings,
    announce: Any,
    ended: asyncio.Event,
    started: PagesProcess | None = None,
    orphaned: asyncio.Event | None = None,
) -> None:
    """Run the web server and telemetry receivers for `board` until `ended` is set, and then close `board`.

    `announce` is called with the `Addresses` once all ports are listening. `started` is the Panel server process, if it
    is already running. Set `orphaned` when the parent process ends: the dashboard then shuts down too, but may first
    keep serving browser tabs that are still open.
    """
    before = _addresses_in(board.job.folder) or Addresses()
    tokens = _tokens(board.job.folder)
    listening, note = _listen(settings.host, settings.port)
    app = create_app(board)
    pages = PagesProxy(board, started)
    pages.add_to(app)
    priority = CpuPriority(own_session())
    guarded = Guard(priority.boost_on_requests(app), tokens, settings.url)
    config = uvicorn.Config(
        ReverseProxyMiddleware(guarded, settings.url),
        log_config=None,
        access_log=False,
        lifespan="off",
        proxy_headers=False,  # the guard needs the client's real address, which X-Forwarded-For would replace
        ws_max_size=MESSAGE_LIMIT,
        timeout_graceful_shutdown=END_S,
    )
    web = _Web(config, ended)
    tasks = [
        asyncio.create_task(board.run(), name="board"),
        asyncio.create_task(board.job.watch(), name="watch"),
        asyncio.create_task(backfill.run(board), name="backfill"),
    ]
    otlp = OtlpPorts(board.intake, board.job, tokens)
    async with contextlib.AsyncExitStack() as serving, contextlib.AsyncExitStack() as recording:
        for listener in listening:
            serving.callback(listener.close)
        serving.callback(pages.close)
        recording.push_async_callback(board.close)
        recording.push_async_callback(cancel_all, tasks)
        recording.push_async_callback(otlp.close)
        allows_plaintext = settings.insecure or is_loopback(settings.host)
        await otlp.open(settings.host if allows_plaintext else "127.0.0.1", before.otlp_grpc, before.otlp_hosts)
        running = asyncio.create_task(web.serve(sockets=listening), name="web")
        addresses = _addresses(settings, listening[0].getsockname()[1], otlp, tokens, note)
        board.sender.page = settings.url or addresses.page
        write_atomically(board.job.folder / ADDRESSES, json.dumps(asdict(addresses)).encode(), mode=0o600)
        announce(addresses)
        priority_loop = priority.run(lambda: _waiting(board) + pages.visitors)
        tasks.append(asyncio.create_task(priority_loop, name="share"))  # training starts now
        await wait_for_any(asyncio.shield(running), ended.wait(), (orphaned or ended).wait())
        priority.boost()
        is_old = board.job.is_over and not board.job.has_ended_since_start
        if pages.visitors and not (ended.is_set() or running.done() or is_old):
            await wait_for_any(_show_result(board, pages, addresses, recording), ended.wait())
        ended.set()
        await running


async def _show_result(
    board: DashboardState, pages: PagesProxy, addresses: Addresses, recording: contextlib.AsyncExitStack
) -> None:
    """Stop recording telemetry, and keep serving the job's final state to open browser tabs.

    `recording` holds the cleanup callbacks that stop the telemetry receivers and close the database.
    """
    job = board.job
    tasks = list[asyncio.Task[None]]()
    unsure_until = time.monotonic() + UNSURE_S

    def is_current() -> bool:
        return _addresses_in(job.folder) == addresses and (job.is_over or time.monotonic() < unsure_until)

    async def follow(watching: asyncio.Task[None]) -> None:
        await watching
        await asyncio.gather(board.run(), backfill.run(board))

    async def finish() -> None:
        await recording.aclose()
        if is_current():
            board.reopen_read_only()
            watching = asyncio.create_task(job.watch(), name="watch")
            tasks.extend((watching, asyncio.create_task(follow(watching), name="board")))
            await asyncio.wait([watching], timeout=RESULT_S)
            await asyncio.sleep(DELIVERY_S)

    try:
        await lingering.linger(addresses.port, finish, lambda: pages.visitors, is_current)
    finally:
        await cancel_all(tasks)


def _waiting(board: DashboardState) -> int:
    """Return a count that is positive if someone is waiting on the dashboard, which then needs a higher CPU priority.

    The count is the number of connected viewers plus the number of alert destinations, plus one if the job has ended.
    """
    return len(board.feed) + len(board.alerts.rules.receivers) + board.job.is_over


class _Web(uvicorn.Server):
    """A web server that runs until `ended` is set."""

    def __init__(self, config: uvicorn.Config, ended: asyncio.Event) -> None:
        super().__init__(config)
        self._ended = ended

    async def main_loop(self) -> None:
        """Wait for shutdown without polling. uvicorn's own loop polls ten times a second, which costs CPU time."""
        while not self._ended.is_set():
            await self.on_tick(0)  # renews the Date header
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._ended.wait(), 1.0)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Disable uvicorn's signal handlers, because the process has more to shut down than the web server."""
        yield


def existing(folder: Path) -> Addresses | None:
    """Return the addresses of the running dashboard of the job in `folder`, or None if none runs or is ready yet.

    If the dashboard's parent process has exited, stop the dashboard and wait for it to exit.
    """
    waiting = Retrying(
        retry=retry_if_result(lambda found: found is not None and _is_orphan(found)),
        before_sleep=lambda _: lingering.evict((_addresses_in(folder) or Addresses()).port),
        wait=wait_fixed(0.05),
        stop=stop_after_delay(process.END_S),
        retry_error_callback=lambda _: None,
    )
    return waiting(_lock_holder, folder)


def _lock_holder(folder: Path) -> Addresses | None:
    try:
        with _dashboard_lock(folder):
            return None
    except ServeError:
        found = _addresses_in(folder)
        # None: it is still starting
        return found if found is not None and Path(f"/proc/{found.pid}").exists() else None


def _is_orphan(dashboard: Addresses) -> bool:
    try:
        parent = int(Path(f"/proc/{dashboard.pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return True
    return dashboard.ends_with not in (0, parent)


def _addresses_in(folder: Path) -> Addresses | None:
    try:
        return Addresses(**json.loads((folder / ADDRESSES).read_bytes()))
    except OSError, ValueError, TypeError:
        return None


def end_with_signals(ended: asyncio.Event) -> None:
    """Make SIGTERM and SIGINT set the event `ended`, and ignore the signals that warn of a time limit."""
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)


def set_when_stdin_closes(event: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    os.set_blocking(sys.stdin.fileno(), False)
    loop.add_reader(sys.stdin.fileno(), _drain_stdin, loop, event)


def _drain_stdin(loop: asyncio.AbstractEventLoop, ended: asyncio.Event) -> None:
    if not os.read(sys.stdin.fileno(), 4096):
        loop.remove_reader(sys.stdin.fileno())
        ended.set()


@contextlib.contextmanager
def _dashboard_lock(folder: Path) -> Iterator[None]:
    """Hold the job's dashboard lock. Raises ServeError if another dashboard has it or the folder is not writable."""
    try:
        descriptor = os.open(folder / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise ServeError(f"cannot write in {folder}: {error}") from error
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError as error:
        raise ServeError(f"a dashboard of this job runs already: see {folder / ADDRESSES}") from error
    finally:
        os.close(descriptor)


def _tokens(folder: Path) -> Tokens:
    try:
        return Tokens(api_token(folder))
    except OSError as error:
        raise ServeError(f"cannot keep the dashboard's token in {folder}: {error}") from error


def _listen(host: str, port: int) -> tuple[list[socket.socket], str]:
    """Listen on `port` or the next free port.

    Return the sockets, and a notice if the port differs. Raises ServeError.
    """
    for tried in range(port, min(port + PORTS_TRIED, 65_536)) if port else [0] * PORTS_TRIED:
        lingering.evict(tried)
        try:
            listeners = _listeners(host, tried)
        except ConfigurationError as error:
            raise ServeError(str(error)) from error
        except OSError as error:
            if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                raise ServeError(f"cannot listen on {host}: {error}") from error
            continue
        return listeners, f"port {port} is in use, so the page is on port {tried}" if tried != port else ""
    raise ServeError(f"ports {port} to {port + PORTS_TRIED - 1} are all busy: choose another --port")


def _listeners(host: str, port: int) -> list[socket.socket]:
    """Listen on `host`, and for 127.0.0.1 also on ::1 if this host has IPv6. Raises OSError or ConfigurationError.

    Browsers try ::1 first for ``localhost``. Another user's server on that address would receive the printed token.
    """
    first = links.listen(host, port)
    if host != "127.0.0.1":
        return [first]
    try:
        return [first, links.listen("::1", first.getsockname()[1])]
    except (OSError, ConfigurationError) as error:
        if not (isinstance(error, OSError) and error.errno == errno.EADDRINUSE):
            return [first]
        first.close()
        raise


def _addresses(settings: Settings, port: int, otlp: OtlpPorts, tokens: Tokens, note: str) -> Addresses:
    """Return the dashboard's URLs and access tokens, together with `note`, a notice for the user."""
    host = settings.host
    page = f"http://{joined('localhost' if host == '127.0.0.1' else host, port)}/"
    visit = f"{page}?token={tokens.terminal}"
    logged = f"{page}?token={tokens.logged}"
    notes = [note]
    if settings.url or not is_loopback(host):  # shared: visitors come from other hosts, or through a proxy
        named = f"http://{joined(socket.gethostname(), port)}/" if host in ANY_ADDRESS else page
        visit = logged = f"{settings.url or named}?token={tokens.guest}"
    if not (settings.url or settings.insecure or is_loopback(host)):
        notes.append(NOT_ENCRYPTED)
    return Addresses(
        page,
        otlp.local_url,
        f"http://{joined(host, port)}",
        os.getpid(),
        "; ".join(filter(None, notes)),
        otlp_hosts=otlp.remote_url,
        visit=visit,
        all_jobs=urljoin(visit, f"runs?token={tokens.all_jobs}"),
        token=tokens.api,
        logged=logged,
        otlp_headers=f"{SENDER_HEADER}={tokens.sender}",
        ends_with=settings.ends_with,
    )
