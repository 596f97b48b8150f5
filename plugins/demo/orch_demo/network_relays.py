"""Simulated hosts that need no privileges: their traffic passes through relays that can hold it back.

The interface is that of :class:`orch_testing.netns.Hosts`, which needs root. Each host has its own loopback
address, and its processes connect through its relay (ORCH_PROXY). A partition is silent, like an unplugged cable: data
stays in the relay and arrives when the partition heals, as after a TCP retransmission.
"""

import asyncio
import os
import socket
import subprocess
import threading
import uuid
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, Self

from orch_core.contracts.address import split
from orch_core.network import PROXY, links
from orch_testing.die_with_parent import end_with_parent
from orch_testing.live import MARKER, kill_marked

CHUNK = 1 << 18
DIAL_S = 5.0


class Host:
    def __init__(self, number: int, marker: str) -> None:
        own = os.getpid() * 4 + number  # at most 24 bits: demos that run at once never share an address
        self._marker = marker
        self.address = f"127.{own >> 16}.{own >> 8 & 255}.{own & 255}"
        self.listener = links.listen("127.0.0.1")
        self._started: list[subprocess.Popen[Any]] = []

    def popen(self, argv: Sequence[str], *, env: dict[str, str], **options: Any) -> subprocess.Popen[Any]:
        port = self.listener.getsockname()[1]
        env = env | {
            PROXY: f"127.0.0.1:{port}",
            "no_grpc_proxy": "nowhere",
            MARKER: self._marker,
        }  # no_grpc_proxy takes precedence over $no_proxy
        self._started.append(subprocess.Popen(argv, env=env, preexec_fn=end_with_parent, **options))
        return self._started[-1]

    def close(self) -> None:
        for process in self._started:
            process.kill()
            process.wait()


class Relays:
    """A network of up to three simulated hosts that can be partitioned."""

    def __init__(self, names: Sequence[str]) -> None:
        self._marker = uuid.uuid4().hex
        self._hosts = {name: Host(number, self._marker) for number, name in enumerate(names, start=1)}
        self._names = {host.address: name for name, host in self._hosts.items()}
        self._apart: frozenset[str] = frozenset()
        self._loop = asyncio.new_event_loop()
        self._whole = asyncio.Event()
        self._over = asyncio.Event()
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=[self._serve()], name="relays")

    def __getitem__(self, name: str) -> Host:
        return self._hosts[name]

    def __enter__(self) -> Self:
        self._whole.set()
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        for host in self._hosts.values():
            host.close()
        kill_marked(self._marker)
        self._loop.call_soon_threadsafe(self._over.set)
        self._thread.join()
        self._loop.close()

    def isolate(self, names: Collection[str]) -> None:
        """Partition the network, with the named hosts on one side and all others on the other."""
        asyncio.run_coroutine_threadsafe(self._cut(frozenset(names)), self._loop).result()

    def heal(self) -> None:
        self.isolate(())

    async def _cut(self, apart: frozenset[str]) -> None:
        """Set the isolated hosts and the event that signals a whole network together.

        If the event were set during a partition, `_open_way` would spin and block the event loop.
        """
        self._apart = apart
        if apart:
            self._whole.clear()
        else:
            self._whole.set()

    async def _serve(self) -> None:
        servers = []
        for name, host in self._hosts.items():
            servers.append(links.Server(host.listener, partial(self._relay, name), lambda error: None))
            servers[-1].start()
        await self._over.wait()
        for server in servers:
            await server.close()

    async def _relay(self, caller: str, near: socket.socket) -> None:
        """Serve one proxy connection, from its CONNECT request until it closes."""
        with near:
            loop = asyncio.get_running_loop()
            try:
                address = (await links.read_head(near)).split()[1].decode()
            except ConnectionResetError:
                return
            called = self._names.get(split(address)[0], caller)
            await self._open_way(caller, called)
            try:
                far = await links.dial_directly(address, DIAL_S)
            except OSError:
                await loop.sock_sendall(near, b"HTTP/1.1 502 Bad Gateway\r\n\r\n")
                return
            with far:
                await loop.sock_sendall(near, b"HTTP/1.1 200 OK\r\n\r\n")
                try:
                    async with asyncio.TaskGroup() as both:
                        both.create_task(self._pass_on(near, far, caller, called))
                        both.create_task(self._pass_on(far, near, caller, called))
                except* OSError:
                    pass  # one end is gone; closing both sockets notifies the other

    async def _pass_on(self, source: socket.socket, target: socket.socket, one: str, other: str) -> None:
        loop = asyncio.get_running_loop()
        while data := await loop.sock_recv(source, CHUNK):
            await self._open_way(one, other)
            await loop.sock_sendall(target, data)
        await self._open_way(one, other)
        target.shutdown(socket.SHUT_WR)

    async def _open_way(self, one: str, other: str) -> None:
        """Wait until no partition separates the two hosts."""
        while (one in self._apart) != (other in self._apart):
            await self._whole.wait()
