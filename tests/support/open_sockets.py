"""A record of the sockets that this process creates, which shows which test has left one open.

Python warns about an unclosed socket when it collects it. If the socket is reachable from a reference cycle, that
happens during some later test, or never.
"""

import socket
import sys
import time
import weakref
from typing import Any

#: Files whose sockets outlive a test on purpose: gRPC's one poller, and the template of warm starts.
LASTING = ("/grpc/aio/", "/tests/support/warm.py")
PLACES = 3  # how many calls describe where a socket was created

_origins: weakref.WeakKeyDictionary[socket.socket, list[tuple[str, int]]] = weakref.WeakKeyDictionary()


def install() -> None:
    """Record every socket that is created from now on, also by `accept`, `socketpair`, asyncio or `ssl`."""
    create = socket.socket.__init__

    def record(self: socket.socket, *args: Any, **options: Any) -> None:
        create(self, *args, **options)
        _origins[self] = _calls()

    socket.socket.__init__ = record  # type: ignore[method-assign]


def forget() -> None:
    """Forget the sockets that exist now."""
    _origins.clear()


def close_leaked(grace_s: float) -> list[str]:
    """Close the recorded sockets that no other thread closes within `grace_s`, and return where they were created."""
    known = (reference() for reference in _origins.keyrefs())  # a copy, because other threads may add sockets
    leaked = [one for one in known if one is not None and not any(name in _origins[one][0][0] for name in LASTING)]
    deadline = time.monotonic() + grace_s
    while (leaked := [one for one in leaked if one.fileno() != -1]) and time.monotonic() < deadline:
        time.sleep(0.005)
    for one in leaked:
        one.close()
    origins = {" from ".join(f"{file}:{line}" for file, line in _origins[one]) for one in leaked}
    return [f"socket of {origin}" for origin in sorted(origins)]


def _calls() -> list[tuple[str, int]]:
    """Return the innermost calls that have led to a new socket, without the standard library's if there are others."""
    calls, frame = [], sys._getframe(1)
    while (frame := frame.f_back) is not None:  # type: ignore[assignment]
        calls.append((frame.f_globals.get("__name__", "").partition(".")[0], frame.f_code.co_filename, frame.f_lineno))
    chosen = [call for call in calls if call[0] not in sys.stdlib_module_names] or calls
    return [(file, line) for _, file, line in chosen[:PLACES]]
