"""A probe for the servers that tests start on loopback."""

import socket


def is_listening(port: int) -> bool:
    """Return whether a server accepts connections on this port of 127.0.0.1."""
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1.0).close()
    except ConnectionRefusedError:
        return False
    return True
