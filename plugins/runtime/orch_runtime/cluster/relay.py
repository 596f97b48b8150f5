"""A loopback port that forwards connections to an address which can change, for clients that cannot be reconfigured.

Bytes are passed on unchanged, so TLS runs from the client to the server. The relay has its own thread, and holds at
most one buffer per direction: a server that does not read only stalls its own clients.
"""

import asyncio
import logging
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

from orch_core.contracts.address import joined
from orch_core.contracts.errors import ConfigurationError
from orch_core.network import links

HOST = "127.0.0.1"
BUFFER_BYTES = 64 * 1024
DIAL_S = 2.0
LOOK_S = 0.5  # how often a connection checks whether the target has changed
HOLD_S = 120.0  # gRPC's longest back-off

logger = logging.getLogger(__name__)


class Relay:
    """A TCP relay from a free loopback port to `target()`, which returns ``host:port``, or "" if there is no server.

    Connections to an earlier target are closed. While no server answers, a new connection is held and not refused,
    because a refusal would make its client back off.
    """

    def __init__(self, target: Callable[[], str]) -> None:
        self._target = target
        self._thread: threading.Thread | None = None

    def start(self) -> str:
        """Start relaying, and return the address that clients connect to. Raises OSError."""
        listener = links.listen(HOST)
        address = joined(HOST, listener.getsockname()[1])
        self._loop = asyncio.new_event_loop()
        self._ended = asyncio.Event()
        self._thread = threading.Thread(
            target=self._loop.run_until_complete, args=(self._serve(listener),), name="relay", daemon=True
        )
        self._thread.start()
        return address

    def close(self) -> None:
        """Close the port and all connections. Idempotent."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._loop.call_soon_threadsafe(self._ended.set)
            thread.join()
            self._loop.close()

    async def _serve(self, listener: socket.socket) -> None:
        server = links.Server(listener, self._relay, lambda error: logger.warning("event=relay-failed why=%r", error))
        server.start()
        await self._ended.wait()
        await server.close()

    async def _relay(self, client: socket.socket) -> None:
        with client, suppress(TimeoutError):
            async with asyncio.timeout(HOLD_S):
                target, server = await self._dial()
            with server:
                copies = [asyncio.create_task(_copy(*ends)) for ends in ((client, server), (server, client))]
                try:
                    while self._target() == target and not any(copy.done() for copy in copies):
                        await asyncio.wait(copies, timeout=LOOK_S, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    for copy in copies:
                        copy.cancel()
                    await asyncio.wait(copies)

    async def _dial(self) -> tuple[str, socket.socket]:
        """Connect to the relay's current target, retrying until that succeeds. Return its address and the socket."""
        while True:
            if target := self._target():
                with suppress(OSError, ConfigurationError):
                    return target, await links.dial(target, DIAL_S)
            await asyncio.sleep(LOOK_S)


async def _copy(source: socket.socket, sink: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    with suppress(OSError):
        while data := await loop.sock_recv(source, BUFFER_BYTES):
            await loop.sock_sendall(sink, data)
