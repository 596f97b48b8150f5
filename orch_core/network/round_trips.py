"""The distance to other hosts, as the shortest round trip that the kernel has measured on a TCP connection.

The shortest round trip depends neither on queues nor on the load of the two processes. So a busy local network never
looks distant, and keeps its short timeouts. :func:`orch_core.timeouts.slack_s` turns a round trip into additional time.

gRPC hides its sockets, so this module also remembers the round trip to each host that this process has dialled.
"""

import socket
import struct
import threading
import time

from orch_core.contracts.address import host_of
from orch_core.timeouts import NEARBY_S

FRESH_S = 60.0  # a route may change, so a host is measured again for a later connection
HOSTS_KEPT = 4096

_SHORTEST_ROUND_TRIP = struct.Struct("=148xI")  # tcpi_min_rtt in the kernel's struct tcp_info, in microseconds
_UNMEASURED = 2**32 - 1

_lock = threading.Lock()
_measured: dict[str, tuple[float, float]] = {}  # by host, oldest first: the round trip, and when it was measured


def shortest_round_trip_us(sock: socket.socket) -> int | None:
    """Return the shortest round-trip time that the kernel has recently seen on a connection, or None if unknown."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SHORTEST_ROUND_TRIP.size)
        microseconds: int = _SHORTEST_ROUND_TRIP.unpack(info)[0]
    except OSError, struct.error:  # it is closed or no TCP socket, or a sandbox hides the option
        return None
    return None if microseconds == _UNMEASURED else microseconds


def of_socket(sock: socket.socket) -> float:
    """Return the seconds of a round trip to the peer of `sock`, or 0 if the peer is nearby or nothing is known."""
    seconds = round((shortest_round_trip_us(sock) or 0) / 1e6, 3)
    return 0.0 if seconds < NEARBY_S else seconds


def record(address: str, sock: socket.socket) -> None:
    """Remember the round trip of `sock`, which has just connected to ``host:port``."""
    host, measurement = host_of(address), (of_socket(sock), time.monotonic())
    with _lock:
        _measured.pop(host, None)
        _measured[host] = measurement
        if len(_measured) > HOSTS_KEPT:
            del _measured[next(iter(_measured))]


def known_s(address: str) -> float:
    """Return the last recorded round trip to the host of `address`, or 0 if the host is nearby or was never dialled."""
    return _measured.get(host_of(address), (0.0, 0.0))[0]


def is_fresh(address: str) -> bool:
    """Return whether the round trip to the host of `address` was recorded recently."""
    measurement = _measured.get(host_of(address))
    return measurement is not None and time.monotonic() - measurement[1] < FRESH_S
