"""A worker's links to the other members: listening, dialling, hellos and watching. Runs in the control thread's loop.

**Links are simplex.** For each ordered pair of members there is one connection per view, dialled by the sender. Its
first frame is the hello, and everything after that belongs to the data plane. So members need not agree on who dials
whom, the hello always comes first, and frames of an old view cannot arrive in a new one.

After the hello, the control thread reads nothing from a link. It only watches for the link's end, through a separate
epoll that reports only hang-ups and errors.
"""

import asyncio
import hmac
import logging
import select
import socket
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Literal

from orch_core import failpoints
from orch_core.contracts import codec
from orch_core.contracts.address import joined
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import Step, ViewNumber, WorkerId
from orch_core.dataplane.wire.peer_links_poll_loop import Link
from orch_core.dataplane.wire.tcp_framing import SILENT, is_quiet
from orch_core.local.peer_memory import Neighbour, Window, reach
from orch_core.network import links
from orch_core.network.hosts import leaves_host, to_listen_on
from orch_core.protocol.worker.leaderless_timeouts import VOTE_VALID_S, Vote
from orch_core.protocol.worker.member import Hello
from orch_core.worker.view.reachability_probe import ANSWER, Probe
from orch_core.worker.view.state_sender import Feeds

CONNECT_S, REDIAL_S = 0.2, 0.02
HELLO_S = 2.0  # from an accepted connection to its whole hello
_LENGTH = struct.Struct("<I")
_ENDED = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR

logger = logging.getLogger(__name__)

Key = tuple[ViewNumber, WorkerId]


@dataclass(frozen=True, slots=True)
class Greeting:
    """The first frame on a connection between workers: a hello, a vote, a request to catch up, or a probe."""

    token: str
    hello: Hello | None = None
    # instead of a hello: the joiner that asks to catch up. With neither, this is a probe, which gets one byte as an
    # answer
    follower: WorkerId | None = None
    had: Step | None = None  # the last step that the joiner has received; None: it has no state yet
    memory: Window | None = None  # for members on the same host
    vote: Vote | None = None  # instead of a hello; it is answered like a probe
    version: Literal[1] = 1


@dataclass(frozen=True, slots=True)
class Listener:
    """The callbacks through which :class:`Peers` notifies the control thread. They are called in its event loop."""

    greeted: Callable[[ViewNumber, WorkerId], None]  # our hello is written
    heard: Callable[[Hello], None]  # a peer's hello has arrived
    broken: Callable[[ViewNumber, WorkerId, bool], None]  # a link ended; True: because the peer went silent
    reached: Callable[[], None]  # the set of reachable workers has changed
    failed: Callable[[BaseException], None]  # an error in orch itself
    voted: Callable[[Vote], None] = lambda vote: None  # a peer's vote has arrived


class Peers:
    """The owner of a worker's listening socket and of its connections to the other members.

    Call ``start()`` once. For each view, call :meth:`greet`, then :meth:`links` when all hellos have arrived, and
    :meth:`drop` when the view is over.
    """

    def __init__(self, host: str, token: str, listener: Listener, feeds: Feeds, tls_token: str = "") -> None:
        """Start listening. `host` is the name by which other workers reach this one; for `tls_token`, see `JobFile`."""
        self._token = token
        self._tls_token = tls_token
        self._feeds = feeds
        self._listener = listener
        accepting = links.listen(to_listen_on(host))
        self.address = joined(host, accepting.getsockname()[1])
        sealed_by = tls_token if leaves_host(self.address) else ""
        self._server = links.Server(accepting, self._receive, listener.failed, sealed_by, spares_host=True)
        self._epoll = select.epoll()
        self._watched: dict[int, tuple[Key, socket.socket]] = {}
        self._dialled: dict[Key, socket.socket] = {}
        self._arrived: dict[Key, socket.socket] = {}
        self._memory = Window.open()
        self._neighbours: dict[WorkerId, Neighbour | None] = {}  # by the newest hello of each
        self._given: set[Key] = set()  # their sockets belong to a group
        self.probe = Probe(framed(codec.encode(Greeting(token))), listener.reached, tls_token)
        self._tasks: set[asyncio.Task[None]] = set()
        self._dialling: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        asyncio.get_running_loop().add_reader(self._epoll.fileno(), self._ended)
        self._server.start()
        self._spawn(self.probe.run(), "probe", self._tasks)

    async def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._epoll.fileno())
        await self._server.close()
        tasks = [*self._tasks, *self._dialling]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        self._forget()
        self._epoll.close()

    def greet(self, hello: Hello, peers: tuple[WorkerId, ...]) -> None:
        """Send `hello` to each of `peers` on a new connection, redialling until it answers or until :meth:`drop`."""
        addresses = {member.worker: member.address for member in hello.view.members}
        frame = framed(codec.encode(Greeting(self._token, hello, memory=self._memory)))
        for peer in peers:
            self._spawn(self._dial((hello.view.number, peer), addresses[peer], frame), f"dial {peer}", self._dialling)

    def send_vote(self, vote: Vote, addresses: Iterable[str]) -> None:
        """Try once to send `vote` to each address, on a new connection."""
        frame = framed(codec.encode(Greeting(self._token, vote=vote)))
        for address in addresses:
            self._spawn(self._deliver(address, frame), f"vote to {address}", self._tasks)

    def links(self, view: ViewNumber, peers: list[WorkerId]) -> list[Link]:
        """Return the links to `peers` in `view`, in order. The group must close the sockets; this object keeps
        watching.
        """
        self._given.update((view, peer) for peer in peers)
        return [
            Link(self._dialled[view, peer], self._arrived[view, peer], self._neighbours.get(peer)) for peer in peers
        ]

    def silent(self, view: ViewNumber) -> set[WorkerId]:
        """Return the members of `view` whose links have gone quiet, even if the kernel has not timed them out yet."""
        return {peer for (number, peer), sock in self._watched.values() if number == view and is_quiet(sock)}

    def drop(self, below: ViewNumber) -> None:
        """Stop all dialling, stop watching the links of views before `below`, and close those that no group owns."""
        for task in self._dialling:
            task.cancel()
        self._forget(below)

    # ---------------------------------------------------------------- the tasks

    async def _receive(self, sock: socket.socket) -> None:
        try:
            async with asyncio.timeout(HELLO_S):
                greeting = codec.decode(Greeting, await _read_frame(sock))
        except (OSError, EOFError, TimeoutError, MalformedMessage) as error:
            logger.info("event=hello-unread cause=%r", str(error) or type(error).__name__)
            sock.close()
            return
        hello, joiner = greeting.hello, greeting.follower
        if not hmac.compare_digest(greeting.token.encode(), self._token.encode()):
            sender = hello.sender if hello is not None else joiner
            logger.warning("event=hello-refused sender=%s cause='wrong token'", sender)
            sock.close()
            return
        if hello is None:
            if joiner is not None:
                logger.info("event=followed follower=%s had=%s", joiner, greeting.had)
                self._feeds.accept(joiner, sock, greeting.had)
            else:
                _answer(sock)
            if greeting.vote is not None:
                self._listener.voted(greeting.vote)
            return
        key = (hello.view.number, hello.sender)
        if key in self._arrived:
            logger.info("event=hello-again view=%d sender=%s", *key)
            sock.close()
            return
        self._arrived[key] = sock
        self._neighbours[hello.sender] = reach(greeting.memory)
        self._watch(sock, key)
        self._listener.heard(hello)

    async def _dial(self, key: Key, address: str, frame: bytes) -> None:
        while True:
            try:
                sock = await self._greeted(address, frame)
            except ConfigurationError as error:
                logger.info("event=address-unknown peer=%s address=%s cause=%r", key[1], address, str(error))
                await asyncio.sleep(CONNECT_S)
                continue
            except OSError:
                await asyncio.sleep(REDIAL_S)
                continue
            self._dialled[key] = sock
            self._watch(sock, key)
            failpoints.reach("hello-sent", int(key[0]))
            self._listener.greeted(*key)
            return

    async def _deliver(self, address: str, frame: bytes) -> None:
        try:
            async with asyncio.timeout(VOTE_VALID_S):
                with await self._greeted(address, frame) as sock:
                    await asyncio.get_running_loop().sock_recv(sock, len(ANSWER))
        except (OSError, ConfigurationError) as error:
            logger.info("event=vote-unsent address=%s cause=%r", address, str(error) or type(error).__name__)

    async def _greeted(self, address: str, frame: bytes) -> socket.socket:
        """Connect to `address`, send `frame`, and return the socket. Raises the same errors as `links.dial`."""
        sock = await links.dial(address, CONNECT_S, self._tls_token, spares_host=True)
        try:
            await asyncio.get_running_loop().sock_sendall(sock, frame)
        except BaseException:
            sock.close()
            raise
        return sock

    # ---------------------------------------------------------------- watching

    def _watch(self, sock: socket.socket, key: Key) -> None:
        self._watched[sock.fileno()] = (key, sock)
        self._epoll.register(sock.fileno(), _ENDED | select.EPOLLET)

    def _ended(self) -> None:
        for fd, _ in self._epoll.poll(0):
            watched = self._watched.pop(fd, None)
            if watched is not None:
                (view, peer), sock = watched
                # The script may have consumed the error already. Then only the kernel's timers reveal a silent peer.
                self._listener.broken(view, peer, _error(sock) in SILENT or is_quiet(sock))

    def _forget(self, below: ViewNumber | None = None) -> None:
        for fd, (key, _) in list(self._watched.items()):
            if below is None or key[0] < below:
                del self._watched[fd]
                try:
                    self._epoll.unregister(fd)
                except OSError:
                    pass  # closed already, and so forgotten
        for table in (self._dialled, self._arrived):
            for key in [key for key in table if below is None or key[0] < below]:
                sock = table.pop(key)
                if key not in self._given:
                    sock.close()
        self._given = {key for key in self._given if below is not None and key[0] >= below}

    def _spawn(
        self, coroutine: "asyncio._CoroutineLike[None]", name: str, tasks: set[asyncio.Task[None]]
    ) -> "asyncio.Task[None]":
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        task.add_done_callback(self._report_failure)
        return task

    def _report_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._listener.failed(error)


def framed(body: bytes) -> bytes:
    """Prefix an encoded greeting with its 4-byte length."""
    return _LENGTH.pack(len(body)) + body


def _answer(sock: socket.socket) -> None:
    """Answer a probe with one byte, and close its socket."""
    with sock:
        try:
            sock.send(ANSWER)
        except OSError as error:
            logger.debug("event=probe-unanswered cause=%r", str(error))


def _error(sock: socket.socket) -> int:
    """Return the socket's pending error number, or 0 if there is none or the script has just closed the socket."""
    try:
        return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    except OSError:
        return 0


async def _read_frame(sock: socket.socket) -> bytes:
    (length,) = _LENGTH.unpack(await _exactly(sock, _LENGTH.size))
    if length > codec.MESSAGE_LIMIT:
        raise MalformedMessage(f"a hello of {length} bytes is larger than {codec.MESSAGE_LIMIT}")
    return await _exactly(sock, length)


async def _exactly(sock: socket.socket, size: int) -> bytes:
    """Read exactly `size` bytes and no more, because the following bytes belong to the data plane."""
    loop = asyncio.get_running_loop()
    data = bytearray()
    while len(data) < size:
        more = await loop.sock_recv(sock, size - len(data))
        if not more:
            raise EOFError("the peer has gone")
        data += more
    return bytes(data)
