"""A small TLS reverse proxy for tests, which serves one site under a path prefix and supports WebSockets."""

import asyncio
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from orch_core.network.certificate_authority import identity
from orch_testing.polling import hang_limit

NAME = "cluster.example"
TOKEN = "0123456789abcdef0123456789abcdef"  # for the certificate
LIMIT = 1 << 20
START_S = hang_limit(20.0)


class Proxy:
    """A reverse proxy for the site on local port `port`.

    Args:
        port: The site's port.
        prefix: The path prefix of the site, without a trailing slash.
        strips: Whether to remove the prefix from forwarded requests.
        host: The Host header to forward; "" keeps the browser's.
    """

    def __init__(self, port: int, prefix: str, *, strips: bool, host: str = "") -> None:
        self.port, self._prefix, self._strips, self._host = port, prefix, strips, host
        self._transports: list[asyncio.WriteTransport] = []

    def disconnect(self) -> None:
        """End all connections at once, also those that a browser has opened in advance and never used."""
        for transport in self._transports:
            transport.abort()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one request, then relay bytes in both directions until the connection closes."""
        self._transports.append(writer.transport)
        with suppress(OSError, asyncio.IncompleteReadError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
            site_reader, site_writer = await asyncio.open_connection("127.0.0.1", self.port, limit=LIMIT)
            self._transports.append(site_writer.transport)
            site_writer.write(self._passed_on(head).encode("latin-1"))
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(_copy(reader, site_writer))
                tasks.create_task(_copy(site_reader, writer))

    def _passed_on(self, head: str) -> str:
        request, *headers = head.removesuffix("\r\n\r\n").split("\r\n")
        method, target, version = request.split(" ")
        if not target.startswith(self._prefix):
            target = "/not-of-this-site"
        elif self._strips:
            target = "/" + target.removeprefix(self._prefix).lstrip("/")
        if self._host:
            headers = [f"Host: {self._host}" if line.lower().startswith("host:") else line for line in headers]
        if not any(line.lower().startswith("upgrade:") for line in headers):
            headers = [line for line in headers if not line.lower().startswith("connection:")] + ["Connection: close"]
        return "\r\n".join([f"{method} {target} {version}", *headers, "", ""])


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(LIMIT):
            writer.write(data)
            await writer.drain()
    writer.close()


def certificate(folder: Path) -> tuple[Path, Path]:
    """Write a certificate for NAME and its key to `folder`, and return the two paths."""
    known = identity(TOKEN, NAME)
    paths = folder / "certificate.pem", folder / "key.pem"
    for path, text in zip(paths, (known.certificate, known.key), strict=True):
        path.write_bytes(text)
    return paths


@contextmanager
def proxied(proxy: Proxy, folder: Path) -> Iterator[int]:
    """Run the proxy with TLS in the background, and yield its port."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificate(folder))
    ready = threading.Event()
    started: list[tuple[int, asyncio.AbstractEventLoop, asyncio.Event]] = []

    async def run() -> None:
        ended = asyncio.Event()
        async with await asyncio.start_server(proxy.serve, "127.0.0.1", 0, ssl=context, limit=LIMIT) as server:
            started.append((server.sockets[0].getsockname()[1], asyncio.get_running_loop(), ended))
            ready.set()
            await ended.wait()
            proxy.disconnect()

    running = threading.Thread(target=lambda: asyncio.run(run()), name="proxy")
    running.start()
    assert ready.wait(START_S)
    port, loop, ended = started[0]
    try:
        yield port
    finally:
        loop.call_soon_threadsafe(ended.set)
        running.join()
