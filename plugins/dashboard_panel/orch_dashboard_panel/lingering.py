"""The dashboard's life after the end of its job, during which open tabs show the result and can still be used.

The job waits until the tabs have had time to receive the result, because a container or a scheduler ends all processes
when the job exits. After that the dashboard *lingers* without a parent. It exits when the last tab has closed, when
the job is resumed or deleted, when another dashboard needs its port, and after LIMIT_S at the latest.
"""

import asyncio
import contextlib
import os
import socket
import sys
import time
from collections.abc import Callable

from orch_dashboard_panel.process import LINGERS

LIMIT_S = 3600.0
RELOAD_S = 5.0  # a tab that is being reloaded has this long to connect again
DELIVERY_S = 1.5  # for the result to reach the tabs
POLL_S = 0.5
EXIT_S = 10.0  # the longest wait for a lingering dashboard to free its port


async def linger(port: int, count_tabs: Callable[[], int], is_current: Callable[[], bool]) -> None:
    """Let the parent process exit, and return when the dashboard on `port` is no longer needed.

    Args:
        port: The port of the pages.
        count_tabs: Returns the number of open tabs.
        is_current: Returns whether the job's folder still belongs to the run that the dashboard shows.
    """
    with socket.socket(socket.AF_UNIX) as listener:
        try:
            listener.bind(_address(port))
        except OSError:  # another dashboard lingers on this port of another address
            return
        listener.listen()
        listener.setblocking(False)
        await asyncio.sleep(DELIVERY_S)
        _release_parent()
        began = viewed_at = time.monotonic()
        while is_current() and time.monotonic() < min(began + LIMIT_S, viewed_at + RELOAD_S):
            with contextlib.suppress(TimeoutError):
                successor, _ = await asyncio.wait_for(asyncio.get_running_loop().sock_accept(listener), POLL_S)
                successor.detach()  # it stays open until this process exits, which is what `evict` waits for
                return
            if count_tabs():
                viewed_at = time.monotonic()


def evict(port: int) -> None:
    """End this user's lingering dashboard on `port`, if there is one, and wait until it has exited."""
    with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(OSError):
        connection.settimeout(EXIT_S)
        connection.connect(_address(port))
        connection.recv(1)


def _address(port: int) -> str:
    """Return the name of an abstract socket. Like the port, it belongs to the network namespace and leaves no file."""
    return f"\0orch-dashboard-{os.getuid()}-{port}"


def _release_parent() -> None:
    """End the parent's wait, and close the inherited output, so that a pipeline such as `orch run | tee` ends too."""
    with contextlib.suppress(OSError):  # the parent was killed
        os.write(sys.stdout.fileno(), LINGERS)
    with open(os.devnull, "wb") as nothing:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(nothing.fileno(), stream.fileno())
