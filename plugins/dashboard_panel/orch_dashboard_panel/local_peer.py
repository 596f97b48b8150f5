"""Finding out which user of this host has opened a TCP connection, from the kernel's tables of sockets."""

import contextlib
import ipaddress
import os
import struct
from collections.abc import Iterator
from typing import Final

TABLES: Final = ("/proc/net/tcp", "/proc/net/tcp6")  # an IPv6 socket can also connect to an IPv4 address
ESTABLISHED: Final = "01"
ROOT: Final = 0

Endpoint = tuple[str, int]


def is_owner(client: Endpoint, server: Endpoint) -> bool:
    """Return whether this process's user or root holds the client's end of the connection from `client` to `server`.

    Root can read the job's files anyway, and runs port forwarders such as that of Kubernetes. The result is False for
    a client on another host. It is also False for a closed socket, which the kernel attributes to root.
    """
    port = f":{client[1]:04X} "
    for line in _sockets():
        if port not in line:
            continue
        _, local, remote, state, _, _, _, user, *_ = line.split()
        if state == ESTABLISHED and (_endpoint(local), _endpoint(remote)) == (client, server):
            return int(user) in (os.geteuid(), ROOT)
    return False


def _sockets() -> Iterator[str]:
    for table in TABLES:
        with contextlib.suppress(OSError), open(table) as lines:
            yield from lines


def _endpoint(text: str) -> Endpoint:
    """Parse ``ADDRESS:PORT`` in hexadecimal digits. The address consists of 32-bit words in the host's byte order."""
    digits, _, port = text.partition(":")
    words = struct.iter_unpack(">I", bytes.fromhex(digits))
    address = ipaddress.ip_address(b"".join(struct.pack("=I", *word) for word in words))
    return str(getattr(address, "ipv4_mapped", None) or address), int(port, 16)
