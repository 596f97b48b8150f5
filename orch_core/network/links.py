"""TCP connections between a job's processes: dialling, listening and accepting, with optional TLS.

Connections are non-blocking unless stated otherwise. TCP keepalives end an idle connection to a vanished host after
three seconds. They need no thread, and work even while the script holds the GIL in a C call.

A connection to a distant host gets more time for its keepalives and acknowledgements: see :func:`slack_of`.
"""

import asyncio
import errno
import logging
import math
import socket
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, TypeAlias

from orch_core import network
from orch_core.contracts.address import split
from orch_core.contracts.errors import ConfigurationError
from orch_core.network import port_range, round_trips, tls
from orch_core.network.hosts import Endpoint, endpoints, is_local_peer, leaves_host, look_up
from orch_core.timeouts import slack_s

KEEPALIVE_S = 1
KEEPALIVE_PROBES = 2
CONNECT_S = 1.0  # a timeout for `dial` that suits any distance on earth
ATTEMPT_S = 0.2  # between two attempts to connect; the kernel would repeat a lost SYN only after a second
ATTEMPTS_LIMIT = 8  # that are open at once
BACKLOG = 4096  # all workers of a job may dial at once; the kernel lowers it to net.core.somaxconn
ACCEPT_AGAIN_S = 0.05
HEAD_LIMIT = 8192  # the maximum bytes in the HTTP headers of a request to a proxy, or of its response

Receive: TypeAlias = Callable[[socket.socket], Coroutine[Any, Any, None]]

_opened: weakref.WeakSet[socket.socket] = weakref.WeakSet()

logger = logging.getLogger(__name__)


def configure(sock: socket.socket) -> None:
    """Make `sock` non-blocking and, if it is a TCP socket, enable TCP_NODELAY and keepalives.

    TCP_USER_TIMEOUT is not set, because it also ends a connection whose peer is alive but does not read, as a worker
    does during a long computation. `tcp_framing.unreachable` checks connections with data in flight.
    """
    sock.setblocking(False)
    if sock.family in (socket.AF_INET, socket.AF_INET6):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_S)
        _set_keepalive_probes(sock)


def slack_of(sock: socket.socket) -> float:
    """Return the seconds to add to a timeout on the connected socket `sock`, which is 0 unless its peer is distant."""
    return slack_s(round_trips.of_socket(sock))


def _set_keepalive_probes(sock: socket.socket) -> None:
    probes = KEEPALIVE_PROBES + math.ceil(slack_of(sock) / KEEPALIVE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, probes)


def set_ack_timeout(sock: socket.socket, silence_ms: int) -> None:
    """Make the connection fail if sent data stays unacknowledged for `silence_ms`. The value 0 removes the limit.

    A distant peer gets more time.
    """
    limit_ms = silence_ms + round(1000 * slack_of(sock)) if silence_ms else 0
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)


def opened() -> Sequence[socket.socket]:
    """Return the sockets that this process has dialled, accepted or listens on, so that a forked child can close them.

    Some of the sockets may be closed already.
    """
    return list(_opened)


# ---- clients


async def dial(
    address: str,
    timeout_s: float,
    token: str = "",
    *,
    spares_host: bool = False,
    connected: Callable[[socket.socket], None] = lambda sock: None,
) -> socket.socket:
    """Open a TCP connection, through the proxy in ORCH_PROXY if there is one.

    Args:
        address: The ``host:port`` to connect to. The addresses of a name are tried in turn, and an attempt that
            gets no answer is repeated every ATTEMPT_S while the earlier ones stay open.
        timeout_s: The timeout for each address, or for connecting through the proxy.
        token: The job's token, with which the connection is encrypted unless the address is on loopback. With "", it is
            never encrypted.
        spares_host: Whether to skip encryption if the peer turns out to be on this host. The :class:`Server` must have
            this option, too.
        connected: A function that is called with the socket once TCP has connected, before any TLS handshake.

    Returns:
        A connected, non-blocking socket, which the caller must close.

    Raises:
        ConfigurationError: If the address is malformed, or the name is unknown.
        OSError: If the connection or the TLS handshake fails or times out.
    """
    via = network.proxy()
    sock = await (_dial_through(via, address, timeout_s) if via else dial_directly(address, timeout_s))
    connected(sock)
    if not token or not leaves_host(address) or (spares_host and not via and is_local_peer(sock)):
        return sock
    return _tracked(await tls.encrypt(sock, token, accepted=False))  # a proxy forwards TLS unchanged


async def dial_directly(address: str, timeout_s: float) -> socket.socket:
    """Return a non-blocking TCP socket that is connected to ``host:port``, without a proxy and without encryption."""
    found = await look_up(*split(address))
    if len(found) == 1 and not leaves_host(address):
        async with asyncio.timeout(timeout_s):
            return await _connect(found[0])
    sock = await _connect_first(found, timeout_s * len(found))
    _set_keepalive_probes(sock)
    round_trips.record(address, sock)
    return sock


async def measure(address: str, timeout_s: float = CONNECT_S) -> bool:
    """Make `round_trips` know the distance to ``host:port``, for a gRPC channel that is about to be opened.

    This opens and closes a connection, unless the host is this one or was measured recently. Returns False if that
    connection fails, because the channel would fail too.
    """
    try:
        if leaves_host(address) and not network.proxy() and not round_trips.is_fresh(address):
            (await dial_directly(address, timeout_s)).close()
    except (OSError, ConfigurationError) as error:
        logger.debug("event=unmeasured address=%s cause=%r", address, str(error) or type(error).__name__)
        return False
    return True


def dial_blocking(address: str, timeout_s: float, token: str = "", *, spares_host: bool = False) -> socket.socket:
    """Open a connection like :func:`dial`, from a thread without an event loop, and return a blocking socket."""
    sock = asyncio.run(dial(address, timeout_s, token, spares_host=spares_host))
    sock.setblocking(True)
    return sock


async def _connect_first(found: Sequence[Endpoint], timeout_s: float) -> socket.socket:
    """Start overlapping attempts to connect to the endpoints in turn, and return the first connection (RFC 8305).

    One short attempt after another would never reach a distant host, and one long attempt would be slow to notice that
    a partition has healed. Time is counted in waits, so a stall of this process does not make the peer seem silent.

    Raises TimeoutError after `timeout_s`, or the last OSError once each endpoint has failed.
    """
    candidates = deque(found)
    attempts: dict[asyncio.Task[socket.socket], Endpoint] = {}
    try:
        while timeout_s > 0:
            if len(attempts) < ATTEMPTS_LIMIT:
                attempts[asyncio.create_task(_connect(candidates[0]), name="connect")] = candidates[0]
                candidates.rotate(-1)
            wait_s = min(ATTEMPT_S, timeout_s)
            done, _ = await asyncio.wait(attempts, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            timeout_s -= 0 if done else wait_s
            for attempt in [attempt for attempt in attempts if attempt in done]:  # the oldest first
                endpoint = attempts.pop(attempt)
                try:
                    return attempt.result()
                except OSError:
                    candidates = deque(other for other in candidates if other != endpoint)
                    if not candidates:
                        raise
        raise TimeoutError
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_close_unused)


def _close_unused(attempt: asyncio.Task[socket.socket]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()


async def _connect(endpoint: Endpoint) -> socket.socket:
    sock = _tracked(socket.socket(endpoint.family, socket.SOCK_STREAM))
    try:
        configure(sock)
        await asyncio.get_running_loop().sock_connect(sock, endpoint.address)
    except BaseException:
        sock.close()
        raise
    return sock


async def _dial_through(proxy: str, address: str, timeout_s: float) -> socket.socket:
    """Connect to `address` through `proxy` with HTTP CONNECT (RFC 9110, 9.3.6)."""
    async with asyncio.timeout(timeout_s):
        sock = await dial_directly(proxy, timeout_s)
        try:
            loop = asyncio.get_running_loop()
            await loop.sock_sendall(sock, f"CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
            answer = await read_head(sock)
            if answer.split()[1:2] != [b"200"]:
                raise ConnectionRefusedError(f"the proxy {proxy} does not reach {address}")
        except BaseException:
            sock.close()
            raise
    return sock


async def read_head(sock: socket.socket) -> bytes:
    """Read the head of an HTTP message from a non-blocking socket, leaving all later bytes unread.

    Returns:
        The start line and headers, including the final blank line.

    Raises:
        ConnectionResetError: If the connection ends first, or the head is longer than HEAD_LIMIT.
    """
    loop = asyncio.get_running_loop()
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        if not (byte := await loop.sock_recv(sock, 1)) or len(head) == HEAD_LIMIT:
            raise ConnectionResetError("an HTTP message ended early")
        head += byte
    return head


# ---- servers


def reserve(address: str, *, within: str = "") -> socket.socket:
    """Bind a port without listening, to hold it for a process that will listen on it later.

    Other sockets with SO_REUSEPORT can bind the port, but only if they belong to the same user.

    Args:
        address: The ``host:port`` to bind. Port 0 selects a free port.
        within: The range from which a free port is selected, such as `JobSpec.ports`. It does not apply on loopback.

    Returns:
        The bound socket, which holds the port until it is closed.

    Raises:
        ConfigurationError: If the address is malformed or cannot be bound, or no port of the range is free.
    """
    host, port = split(address)
    try:
        if port or not port_range.confines(within, host):
            # SO_REUSEADDR ignores the closed connections that an earlier server has left on the port.
            reserved = _bind(endpoints(host, port)[0], socket.SO_REUSEPORT, *[socket.SO_REUSEADDR] * bool(port))
        else:
            reserved = listen(host, within=within)  # with SO_REUSEPORT, a port that is reserved would seem free
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
            reserved.shutdown(socket.SHUT_RD)  # stops listening, and keeps the port
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    except OSError as error:
        raise ConfigurationError(f"cannot listen on {address}: {error.strerror or error}") from error
    _opened.discard(reserved)  # an agent that forks into the background must keep its reservations
    return reserved


def claim(address: str) -> socket.socket | None:
    """Try to lock a local address, in order to elect one of several processes that were given the same address.

    Returns the socket that holds the lock, or None if the address belongs to another host or is already locked. The
    socket binds the UDP port, so the TCP port stays free. Raises ConfigurationError if the host name is unknown.
    """
    endpoint = endpoints(*split(address))[0]
    lock = _tracked(socket.socket(endpoint.family, socket.SOCK_DGRAM))
    try:
        lock.bind(endpoint.address)
    except OSError:
        lock.close()
        return None
    return lock


def listen(host: str, port: int = 0, *, within: str = "") -> socket.socket:
    """Return a TCP socket that listens on `host`.

    Args:
        host: The name or IP address to bind.
        port: The port to bind, or 0 for any free port.
        within: The range from which a free port is selected, such as `JobSpec.ports`. It does not apply on loopback.

    Returns:
        The listening socket, which the caller must close or pass to a :class:`Server`.

    Raises:
        ConfigurationError: If the name is unknown, or no port of the range is free.
        OSError: If the port cannot be bound.
    """
    if port or not port_range.confines(within, host):
        return _listen(endpoints(host, port)[0])
    family, (ip_address, _, *scope) = endpoints(host, 0)[0]
    for candidate in port_range.shuffled(within):
        try:
            return _listen(Endpoint(family, (ip_address, candidate, *scope)))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise port_range.PortsExhausted(within, host)


def _listen(endpoint: Endpoint) -> socket.socket:
    listener = _bind(endpoint, socket.SO_REUSEADDR)
    try:
        listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener


def _bind(endpoint: Endpoint, *options: int) -> socket.socket:
    listener = _tracked(socket.socket(endpoint.family, socket.SOCK_STREAM))
    try:
        for option in options:
            listener.setsockopt(socket.SOL_SOCKET, option, 1)
        listener.bind(endpoint.address)
    except OSError:
        listener.close()
        raise
    return listener


class Server:
    """A TCP server that passes each accepted connection to a coroutine function, in a task of its own.

    Args:
        listener: A bound socket, from :func:`listen` or :func:`reserve`. The server closes it when it stops.
        receive: The coroutine function that is called with each accepted socket, and must close it. The server closes
            the socket only if the function raises an exception or its task is cancelled.
        failed: A function that is called with the exception of a failed task. The server keeps running.
        token: The job's token if connections must be encrypted, and otherwise "".
        spares_host: Whether to accept unencrypted connections from this host even with a `token`.

    Example::

        server = Server(listen("127.0.0.1"), receive, failed)
        server.start()
        ...
        await server.close()
    """

    def __init__(
        self,
        listener: socket.socket,
        receive: Receive,
        failed: Callable[[BaseException], None],
        token: str = "",
        *,
        spares_host: bool = False,
    ) -> None:
        self._listener = listener
        self._receive = receive
        self._failed = failed
        self._token = token
        self._spares_host = spares_host
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        """Start accepting connections on the running event loop.

        Raises:
            OSError: If another socket already listens on the address.
        """
        self._listener.setblocking(False)
        # Connections inherit the option. Without it, closed ones would keep the port from other servers for a minute.
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._listener.listen(BACKLOG)
        self._resume_accepting()

    def abort(self) -> None:
        """Stop listening and cancel all connection tasks, without waiting for them. May be called more than once."""
        if self._listener.fileno() >= 0:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Stop listening, cancel all connection tasks and wait until they have ended."""
        self.abort()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _resume_accepting(self) -> None:
        if self._listener.fileno() >= 0:
            asyncio.get_running_loop().add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        """Accept one connection and start its task.

        This is a callback and not a task, because a cancelled task could lose a connection that it has just accepted.
        """
        loop = asyncio.get_running_loop()
        try:
            sock = _tracked(self._listener.accept()[0])
        except BlockingIOError:
            return  # the client has disconnected
        except OSError as error:  # for example, out of file descriptors
            logger.warning("event=accept-failed cause=%r", str(error))
            loop.remove_reader(self._listener)
            loop.call_later(ACCEPT_AGAIN_S, self._resume_accepting)
            return
        task = loop.create_task(self._serve_connection(sock), name="receive-connection")
        self._tasks.add(task)
        task.add_done_callback(partial(self._on_task_done, sock))

    async def _serve_connection(self, sock: socket.socket) -> None:
        """Configure an accepted connection, perform the TLS handshake if required, and pass it to `receive`."""
        caller: object = None
        try:
            caller = sock.getpeername()
            configure(sock)
            if self._token and not (self._spares_host and await tls.is_local_plaintext(sock)):
                sock = _tracked(await tls.encrypt(sock, self._token, accepted=True))
        except OSError as error:  # the client has disconnected, or does not belong to the job
            logger.info("event=connection-lost caller=%s cause=%r", caller, str(error) or type(error).__name__)
            sock.close()
            return
        try:
            await self._receive(sock)
        except BaseException:  # `_on_task_done` only has the socket from before the TLS handshake
            sock.close()
            raise

    def _on_task_done(self, sock: socket.socket, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            sock.close()
        elif (error := task.exception()) is not None:
            sock.close()
            self._failed(error)


# ---- clients and servers


async def streams(sock: socket.socket, *, unanswered_ms: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Wrap a connected socket in asyncio streams.

    Args:
        sock: The socket, which the streams then own. It is closed if this function fails.
        unanswered_ms: How long sent data may stay unacknowledged before the connection fails (TCP_USER_TIMEOUT). A
            distant peer gets more time.

    Returns:
        The reader and the writer.

    Raises:
        OSError: If the socket cannot be set up.
    """
    try:
        set_ack_timeout(sock, unanswered_ms)
        return await asyncio.open_connection(sock=sock)
    except BaseException:
        sock.close()
        raise


def _tracked(sock: socket.socket) -> socket.socket:
    """Add `sock` to the sockets that a forked child process must close, and return `sock`."""
    _opened.add(sock)
    return sock
