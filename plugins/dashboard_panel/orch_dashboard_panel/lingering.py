"""Keeping the dashboard running after its job has ended, so that open browser tabs remain usable.

The job waits until the tabs have had time to receive the result, because a container or a scheduler ends all processes
when the job exits. After that the dashboard *lingers* without a parent. It exits when the last tab has closed, when
the job is resumed or deleted, when another dashboard needs its port, and after LIMIT_S at the latest.
"""

import asyncio
import contextlib
import os
import socket
import struct
import sys
import time
from collections.abc import Awaitable, Callable

from orch_dashboard_panel.process import LINGERS

LIMIT_S = 3600.0
RELOAD_S = 5.0  # a tab that is being reloaded has this long to connect again
POLL_S = 0.5
EXIT_S = 10.0  # the longest wait for a lingering dashboard to free its port


async def linger(
    port: int, finish: Callable[[], Awaitable[None]], count_tabs: Callable[[], int], is_current: Callable[[], bool]
) -> None:
    """Keep an ended job's dashboard running for its open browser tabs, and return when it is no longer needed.

    Args:
        port: The dashboard's HTTP port. This function returns early if a new dashboard asks for the port.
        finish: The shutdown work, such as saving telemetry. The parent process may exit once this work is done.
        count_tabs: Returns the number of open tabs.
        is_current: Returns whether the dashboard still shows the job's latest state.
    """
    with socket.socket(socket.AF_UNIX) as listener:
        try:
            listener.bind(_address(port))
        except OSError:  # another dashboard lingers on this port of another address
            return
        listener.listen()
        listener.setblocking(False)
        os.dup(listener.fileno())  # connections stay open until this process exits, which is what `evict` waits for
        await finish()
        _release_parent()
        began = viewed_at = time.monotonic()
        while is_current() and not _is_evicted(listener):
            if count_tabs():
                viewed_at = time.monotonic()
            if time.monotonic() > min(began + LIMIT_S, viewed_at + RELOAD_S):
                return
            await asyncio.sleep(POLL_S)


def evict(port: int) -> None:
    """Stop this user's dashboard of a finished job if it still occupies `port`, and wait until it has exited."""
    with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(OSError):
        connection.settimeout(EXIT_S)
        connection.connect(_address(port))
        if _is_own(connection):
            connection.recv(1)


def _is_evicted(listener: socket.socket) -> bool:
    """Return whether a new dashboard of the same user has connected to `listener` to ask for this dashboard's port."""
    with contextlib.suppress(BlockingIOError), listener.accept()[0] as successor:
        if _is_own(successor):
            successor.detach()
            return True
    return False


def _is_own(connection: socket.socket) -> bool:
    """Return whether the process at the other end of the socket belongs to the current user.

    The dashboard gives up its HTTP port only to the same user, because open browser tabs send their login cookies to
    whichever server listens on that port.
    """
    _pid, user, _group = struct.unpack("3I", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return bool(user == os.geteuid())


def _address(port: int) -> str:
    """Return the abstract Unix socket address through which a new dashboard asks an old one to free `port`."""
    return f"\0orch-dashboard-{os.getuid()}-{port}"


def _release_parent() -> None:
    """Notify the parent process that it need not wait for this dashboard to exit.

    Also redirect stdout and stderr to /dev/null. A pipeline such as `orch run 2>&1 | tee` would otherwise not finish
    while this process holds the pipe open.
    """
    with contextlib.suppress(OSError):  # the parent was killed
        os.write(sys.stdout.fileno(), LINGERS)
    with open(os.devnull, "wb") as nothing:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(nothing.fileno(), stream.fileno())
