"""The opening and monitoring of a worker's links to the other members, in a background thread's event loop.

When a view starts, each member describes its state in a *hello* message. Hellos are relayed in batches, or *waves*.

**Each link carries data in one direction.** The sender opens it, and there is at most one for each sender, receiver and
view. So members need not agree on who connects to whom, and messages of an old view cannot arrive in a new one.

The members are arranged in a tree. Links between neighbours in that tree are opened when a view starts. They first
carry a message that names the view and the sender, and then the hellos. Any other link is opened when it is first
needed, and begins with a greeting that the receiver answers with one byte. After that, a link carries training data,
and this module only watches for it to break.

**A joiner tests its connections** to and from its future neighbours, because the next view would break without them
(see `reachability`). It tells the leader the results, and repeats the test until it is a member.
"""

import asyncio
import contextlib
import logging
import select
import socket
import time
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from orch_core import failpoints
from orch_core.contracts import codec
from orch_core.contracts.address import joined
from orch_core.contracts.cluster_state import ViewMember
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import ViewNumber, WorkerId
from orch_core.network import links
from orch_core.network.hosts import leaves_host, to_listen_on
from orch_runtime.dataplane.wire.link_ends import Link
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import SILENCE_MS, SILENT, is_quiet, is_silent
from orch_runtime.local.peer_memory import Neighbour, Window, reach
from orch_runtime.protocol.worker.hello_exchange import Introduction, Wave
from orch_runtime.protocol.worker.leaderless import VOTE_VALID_S, Vote
from orch_runtime.protocol.worker.link_deadlines import SLOW_PEER_S
from orch_runtime.protocol.worker.member_events import (
    Event,
    HellosDelivered,
    HellosReceived,
    Introduced,
    LinkAccepted,
    LinkOpened,
    LinkUnanswered,
    LinkWanted,
)
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.view import token_proof
from orch_runtime.worker.view.greetings import (
    READS_MEMORY,
    READS_SOCKET,
    Greeting,
    exactly,
    framed,
    pack_ports,
    read_frame,
)
from orch_runtime.worker.view.reachability import ANSWER, SLOW_ANSWER_S, ReachabilityProbe
from orch_runtime.worker.view.request_links import RequestLinks
from orch_runtime.worker.view.state_sender import StateSender

LOOK_UP_AGAIN_S = 0.2  # after a peer's name was unknown
REDIAL_S = 0.02
_ENDED = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Listener:
    """The callbacks through which :class:`Peers` notifies the control thread. They are called in its event loop."""

    happened: Callable[[Event], None]  # an event for the membership state machine
    broken: Callable[[ViewNumber, WorkerId, bool], None]  # a link ended; True: because the peer went silent
    reached: Callable[[], None]  # the results of the probes have changed
    failed: Callable[[BaseException], None]  # an error in orch itself
    voted: Callable[[Vote], None] = lambda vote: None  # a peer's vote has arrived


@dataclass(slots=True)
class _ViewLinks:
    """The sockets and asyncio tasks that belong to one view.

    `group` is set when the members are ready to exchange tensors. The `PeerGroup` in it then closes the sockets when
    the view ends.
    """

    dialled: dict[WorkerId, socket.socket] = field(default_factory=dict)
    arrived: dict[WorkerId, tuple[socket.socket, Neighbour | None]] = field(default_factory=dict)
    # by neighbour: the encoded waves that wait to be sent, each with whether it is the last
    waves: dict[WorkerId, asyncio.Queue[tuple[bytes, bool]]] = field(default_factory=dict)
    tasks: set[asyncio.Task[None]] = field(default_factory=set)
    group: tuple[Plan, PeerGroup] | None = None


class Peers:
    """The owner of a worker's listening socket and of its connections to the other members.

    Call ``start()`` once. Then, for each view:

    1. :meth:`greet` connects to other members.
    2. :meth:`relay` forwards the messages in which the members describe their states, once for each batch of them.
    3. :meth:`open_group` makes the links available for tensors, when all those messages have arrived.
    4. :meth:`drop` gives up the links when the view is over.
    """

    def __init__(
        self,
        host: str,
        token: str,
        listener: Listener,
        feeds: StateSender,
        tls_token: str = "",
        ports: tuple[int, ...] = (),
        within: str = "",
    ) -> None:
        """Start listening for connections from other workers, which reach this one by the name `host`.

        `token` is the job's shared secret. `tls_token` is the same secret if connections between hosts are encrypted,
        and "" otherwise. In a worker's first process, `ports` lists the ports on which its other processes listen.
        `within` is the job's range of ports, or "". Raises ConfigurationError if none of them is free.
        """
        self._ports = ports
        self._token = token
        self._tls_token = tls_token
        self._feeds = feeds
        self._listener = listener
        accepting = links.listen(to_listen_on(host), within=within)
        self.address = joined(host, accepting.getsockname()[1])
        sealed_by = tls_token if leaves_host(self.address) else ""
        self._server = links.Server(accepting, self._receive, listener.failed, sealed_by, spares_host=True)
        self._watch = LinkWatch(listener.broken)
        self._views: dict[ViewNumber, _ViewLinks] = {}
        self._dropped_below = ViewNumber(0)
        self._memory = Window.open()
        self._request_links: RequestLinks | None = None
        own_addresses = (self.address, *(joined(host, port) for port in ports))
        self.probe = ReachabilityProbe(token, listener.reached, tls_token, own_addresses)
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        self._watch.start()
        self._server.start()
        self._spawn(self.probe.run(), "probe")

    def carry_requests(self, request_links: RequestLinks) -> None:
        """Provide the connections on which `request_links` exchanges requests and answers with other workers.

        From now on, incoming connections for requests are handed to it. It also gets a function that opens outgoing
        connections, which other threads may call.
        """
        loop = asyncio.get_running_loop()
        frame = framed(codec.encode(Greeting(requests=True)))

        async def connect(peer: ViewMember, timeout_s: float) -> socket.socket:
            view = request_links.view_number
            accepted: list[socket.socket] = []
            try:
                async with asyncio.timeout(timeout_s):
                    return await self._connect_and_greet(
                        peer.address, frame, timeout_s, self._tls_token, accepted.append
                    )
            except OSError as error:
                # The view may have no link between these two members yet, and so would never notice a partition.
                is_unanswered = isinstance(error, TimeoutError) or is_silent(error)
                if is_unanswered and not accepted and timeout_s >= SLOW_ANSWER_S:
                    self._listener.broken(view, peer.worker, True)
                raise

        def dial(peer: ViewMember, timeout_s: float) -> socket.socket:
            return asyncio.run_coroutine_threadsafe(connect(peer, timeout_s), loop).result()

        self._request_links = request_links
        request_links.dial = dial

    async def close(self) -> None:
        await self._server.close()
        self._feeds.close()
        self.drop(ViewNumber(max(self._views, default=0) + 1))
        self._watch.close()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def greet(self, introduction: Introduction, peers: tuple[WorkerId, ...]) -> None:
        """Start connecting to `peers` for a new view, and send each of them the message `introduction`.

        That message names the view and this worker. Each connection is retried in the background until the peer answers
        or this worker gives up the view.
        """
        number = introduction.view.number
        self.drop(number)
        view_links = self._views.setdefault(number, _ViewLinks())
        frame = framed(codec.encode(Greeting(introduction, memory=self._memory)))
        for member in introduction.view.members:
            if member.worker in peers:
                view_links.waves[member.worker] = asyncio.Queue()
                self._spawn(self._send_hellos(number, member, frame), f"dial {member.worker}", view_links)

    def relay(self, view: ViewNumber, peers: Iterable[WorkerId], wave: Wave) -> None:
        """Queue the message `wave` for sending to each of `peers`, while a new view is forming.

        Each member of a new view describes the training state that it has, and the members forward these descriptions
        to each other. `wave` contains several of them. Call :meth:`greet` first, to connect to the peers.
        """
        frame = framed(codec.encode(wave))
        for peer in peers:
            self._views[view].waves[peer].put_nowait((frame, wave.last))

    def open_group(self, plan: Plan, *, is_greeted: bool = True) -> PeerGroup:
        """Return the `PeerGroup` through which a view's members exchange tensors, once their handshake is done.

        The group becomes responsible for closing the sockets, but this object still watches them.

        Only a worker's first process takes part in the handshake. Its other processes pass ``is_greeted=False``, and
        open each link when they first need it.
        """
        number = plan.view.number
        index_of = plan.tree.index_of
        loop = asyncio.get_running_loop()
        view_links = self._views.setdefault(number, _ViewLinks())
        neighbours = plan.tree.neighbours(plan.me) if is_greeted else ()

        def want(peer: int) -> None:
            try:
                loop.call_soon_threadsafe(self._listener.happened, LinkWanted(number, plan.view.workers[peer]))
            except RuntimeError:
                group.abort()  # the control thread has ended

        initial_links = {
            index_of[peer]: Link(view_links.dialled[peer], *view_links.arrived[peer]) for peer in neighbours
        }
        dial = want if len(initial_links) + 1 < len(index_of) else None
        group = PeerGroup(plan.index, initial_links, plan.tree.indices, dial, may_spin=is_greeted and not self._ports)
        view_links.group = plan, group
        for peer in view_links.arrived.keys() - neighbours:
            self._hand_over(view_links, peer)
        return group

    def dial(self, view: ViewNumber, peer: ViewMember) -> None:
        """Start opening a link to `peer` in a view that has already formed.

        The connection is retried in the background until the peer answers or this worker gives up the view.
        """
        self._spawn(self._add_link(view, peer), f"dial {peer.worker}", self._views[view])

    def knock(self, view: ViewNumber, peer: ViewMember) -> None:
        """Test whether `peer` can be reached over the network, by opening a connection and closing it at once.

        The connection is retried in the background until it succeeds or this worker gives up `view`.
        """

        async def knock() -> None:
            (await self._connect(view, peer, b"", "")).close()

        self._spawn(knock(), f"knock at {peer.worker}", self._views[view])

    def send_vote(self, vote: Vote, addresses: Iterable[str]) -> None:
        """Send `vote` to the members at `addresses`, with one connection attempt for each.

        When there is no leader, the members use these votes to agree among themselves that training has ended.
        """
        frame = framed(codec.encode(Greeting(vote=vote)))
        for address in addresses:
            self._spawn(self._deliver(address, frame), f"vote to {address}")

    def silent(self, view: ViewNumber) -> set[WorkerId]:
        """Return the members of `view` whose links have gone quiet, even if the kernel has not timed them out yet."""
        return self._watch.silent(view)

    def drop(self, below: ViewNumber) -> None:
        """Stop opening and monitoring links for all views whose number is less than `below`.

        The links of a view that has not formed yet are closed here. Those of other views belong to a `PeerGroup`
        object, which closes them itself.
        """
        self._dropped_below = max(self._dropped_below, below)
        self._watch.forget(below)
        for view_links in [self._views.pop(number) for number in [*self._views] if number < below]:
            for task in view_links.tasks:
                task.cancel()
            if view_links.group is None:
                for sock in (*view_links.dialled.values(), *(sock for sock, _ in view_links.arrived.values())):
                    _close_in_use(sock)

    # ---------------------------------------------------------------- incoming connections

    async def _receive(self, sock: socket.socket) -> None:
        try:
            async with asyncio.timeout(SLOW_PEER_S):  # keepalives find a vanished host much sooner
                await token_proof.admit(sock, self._token, self.address)
                greeting = await read_frame(sock, Greeting)
        except (OSError, EOFError, MalformedMessage) as error:
            level = logging.WARNING if isinstance(error, PermissionError) else logging.INFO
            logger.log(level, "event=hello-unread cause=%r", str(error) or type(error).__name__)
            sock.close()
            return
        introduction = greeting.introduction
        joiner = greeting.follower
        link = greeting.link if introduction is None else (introduction.view.number, introduction.sender)
        if link is not None:
            self._accept_link(*link, sock, greeting)
        elif joiner is not None:
            logger.info("event=followed follower=%s had=%s", joiner, greeting.had)
            if self._ports:
                _answer(sock, pack_ports(self._ports))
            self._feeds.accept(joiner, sock, greeting.had, greeting.attempt)
        elif greeting.requests and self._request_links is not None:
            self._request_links.accept(sock)
        else:
            with sock:
                _answer(sock, await self.probe.dial_back(greeting.dial_back) if greeting.dial_back else ANSWER)
            if greeting.vote is not None:
                self._listener.voted(greeting.vote)

    def _accept_link(self, view: ViewNumber, peer: WorkerId, sock: socket.socket, greeting: Greeting) -> None:
        if view < self._dropped_below or peer in (view_links := self._views.setdefault(view, _ViewLinks())).arrived:
            logger.info("event=link-refused view=%d sender=%s", view, peer)
            sock.close()
            return
        memory = reach(greeting.memory)
        view_links.arrived[peer] = sock, memory
        self._watch.add(view, peer, sock)
        if greeting.introduction is not None:
            self._spawn(self._read_hellos(view, peer, sock), f"hellos from {peer}", view_links)
            self._listener.happened(Introduced(greeting.introduction))
        else:
            _answer(sock, READS_MEMORY if memory else READS_SOCKET)
            self._hand_over(view_links, peer)

    def _hand_over(self, ours: _ViewLinks, peer: WorkerId) -> None:
        """Give the incoming link from `peer` to the view's `PeerGroup`, the object that transfers tensors.

        If that object does not exist yet, this does nothing. :meth:`open_group` hands the link over later.
        """
        if ours.group is not None:
            plan, group = ours.group
            group.ends.add_incoming(plan.index_of(peer), *ours.arrived[peer])

    async def _read_hellos(self, view: ViewNumber, peer: WorkerId, sock: socket.socket) -> None:
        while True:
            try:
                wave = await read_frame(sock, Wave)
            except (OSError, EOFError, MalformedMessage) as error:
                self._lost(view, peer, error)
                return
            self._listener.happened(HellosReceived(view, peer, wave))
            if wave.last or view < self._dropped_below:
                return

    # ---------------------------------------------------------------- outgoing connections

    async def _send_hellos(self, view: ViewNumber, peer: ViewMember, frame: bytes) -> None:
        view_links = self._views[view]
        is_last = False
        waves = view_links.waves[peer.worker]
        while not waves.empty():  # in a small view, all waves are queued already
            wave, is_last = waves.get_nowait()
            frame += wave
        sock = view_links.dialled[peer.worker] = await self._connect(view, peer, frame, self._tls_token)
        self._watch.add(view, peer.worker, sock)
        failpoints.reach("hello-sent", view)
        self._listener.happened(LinkOpened(view, peer.worker))
        while not is_last:
            wave, is_last = await waves.get()
            try:
                await asyncio.get_running_loop().sock_sendall(sock, wave)
            except OSError as error:
                self._lost(view, peer.worker, error)
                return
        self._listener.happened(HellosDelivered(view, peer.worker))

    async def _add_link(self, view: ViewNumber, peer: ViewMember) -> None:
        opened = self._views[view].group
        assert opened is not None
        plan, group = opened
        frame = framed(codec.encode(Greeting(link=(view, plan.me), memory=self._memory)))
        sock = await self._connect(view, peer, frame, self._tls_token, SILENCE_MS)
        try:
            answer = await exactly(sock, len(READS_MEMORY))
        except BaseException as error:
            _close_in_use(sock)
            if not isinstance(error, OSError | EOFError):
                raise
            self._lost(view, peer.worker, error)
            return
        links.set_ack_timeout(sock, 0)
        self._watch.add(view, peer.worker, sock)
        group.ends.add_outgoing(plan.index_of(peer.worker), sock, is_reader=answer == READS_MEMORY)
        self._listener.happened(LinkOpened(view, peer.worker))

    async def _connect(
        self, view: ViewNumber, peer: ViewMember, frame: bytes, tls_token: str, silence_ms: int = 0
    ) -> socket.socket:
        """Connect to `peer`, send it the message `frame`, and return the socket. Retry until that succeeds.

        If an attempt's timeout fires late, this host is overloaded, so the next attempt gets more time. A nonzero
        `silence_ms` makes the connection fail when sent data stays unacknowledged for that long.

        A failed authentication is reported as a broken link. It means that the peer has gone, or that another program
        has taken its port.
        """
        timeout_s = links.CONNECT_S
        lost = partial(self._lost, view, peer.worker)
        is_accepted = False

        def accepted(sock: socket.socket) -> None:
            nonlocal is_accepted
            is_accepted = True
            links.set_ack_timeout(sock, silence_ms)
            self._listener.happened(LinkAccepted(view, peer.worker))

        while True:
            due = time.monotonic() + timeout_s
            was_accepted = is_accepted
            is_accepted = False
            try:
                return await self._connect_and_greet(peer.address, frame, timeout_s, tls_token, accepted, lost)
            except ConfigurationError as error:
                logger.info("event=address-unknown peer=%s address=%s cause=%r", peer.worker, peer.address, str(error))
                pause_s = LOOK_UP_AGAIN_S
            except OSError, EOFError:
                late_s = 0.0 if is_accepted else max(0.0, time.monotonic() - due)
                timeout_s = min(links.CONNECT_S + 2 * late_s, SLOW_PEER_S)
                pause_s = REDIAL_S
            if was_accepted and not is_accepted:
                self._listener.happened(LinkUnanswered(view, peer.worker))
            await asyncio.sleep(pause_s)

    async def _deliver(self, address: str, frame: bytes) -> None:
        try:
            async with asyncio.timeout(VOTE_VALID_S):
                with await self._connect_and_greet(address, frame, VOTE_VALID_S, self._tls_token) as sock:
                    await asyncio.get_running_loop().sock_recv(sock, len(ANSWER))
        except (OSError, EOFError, ConfigurationError) as error:
            logger.info("event=vote-unsent address=%s cause=%r", address, str(error) or type(error).__name__)

    async def _connect_and_greet(
        self,
        address: str,
        frame: bytes,
        timeout_s: float,
        tls_token: str,
        accepted: Callable[[socket.socket], None] = lambda sock: None,
        lost: Callable[[Exception], None] = lambda error: None,
    ) -> socket.socket:
        """Connect to `address` and return the socket. Unless the message `frame` is empty, authenticate and send it.

        Raises OSError or EOFError if the connection fails, and ConfigurationError if the address cannot be resolved.
        """
        sock = await links.dial(address, timeout_s, tls_token, spares_host=True, connected=accepted)
        try:
            if frame:
                await token_proof.greet(sock, self._token, address, frame)
        except BaseException as error:
            _close_in_use(sock)
            if isinstance(error, OSError | EOFError):
                lost(error)
            raise
        return sock

    def _lost(self, view: ViewNumber, peer: WorkerId, error: Exception) -> None:
        logger.info("event=hellos-interrupted view=%d peer=%s cause=%r", view, peer, str(error))
        self._listener.broken(view, peer, isinstance(error, OSError) and is_silent(error))

    def _spawn(self, coroutine: Coroutine[Any, Any, None], name: str, view: _ViewLinks | None = None) -> None:
        """Run `coroutine` in a background task, which is cancelled when this object is closed.

        If `view` is given, the task is also cancelled when this worker gives up that view.
        """
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        for tasks in (self._tasks,) if view is None else (self._tasks, view.tasks):
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        task.add_done_callback(self._report_failure)

    def _report_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._listener.failed(error)


class LinkWatch:
    """A monitor that uses epoll to detect broken links, without reading from them.

    On a hang-up or an error it calls ``broken(view, peer, silent)``. `silent` is true if the peer has stopped
    responding, and false if it has closed the connection.
    """

    def __init__(self, broken: Callable[[ViewNumber, WorkerId, bool], None]) -> None:
        self._broken = broken
        self._epoll = select.epoll()
        self._watched: dict[int, tuple[ViewNumber, WorkerId, socket.socket]] = {}

    def start(self) -> None:
        asyncio.get_running_loop().add_reader(self._epoll.fileno(), self._ended)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._epoll.fileno())
        self._watched.clear()
        self._epoll.close()

    def add(self, view: ViewNumber, peer: WorkerId, sock: socket.socket) -> None:
        self._watched[sock.fileno()] = view, peer, sock
        self._epoll.register(sock.fileno(), _ENDED | select.EPOLLET)

    def forget(self, below: ViewNumber) -> None:
        """Stop watching the links of the views before `below`."""
        for fd in [fd for fd, (view, _, _) in self._watched.items() if view < below]:
            del self._watched[fd]
            with contextlib.suppress(OSError):  # closed already, and so forgotten
                self._epoll.unregister(fd)

    def silent(self, view: ViewNumber) -> set[WorkerId]:
        """Return the members of `view` whose links have gone quiet, even if the kernel has not timed them out yet."""
        return {peer for number, peer, sock in self._watched.values() if number == view and is_quiet(sock)}

    def _ended(self) -> None:
        for fd, _ in self._epoll.poll(0):
            if fd in self._watched and _has_ended(fd):
                view, peer, sock = self._watched.pop(fd)
                # The script may have consumed the error already. Then only the kernel's timers reveal a silent peer.
                self._broken(view, peer, _error(sock) in SILENT or is_quiet(sock))


def _has_ended(fd: int) -> bool:
    """Return whether the socket that currently has the descriptor `fd` is disconnected or closed.

    This filters out stale epoll events. When another thread closes a socket, the kernel frees its descriptor before it
    removes the socket from the epoll. So an event for the old socket can carry a descriptor that a new, healthy link
    already uses.
    """
    poll = select.poll()
    poll.register(fd, select.POLLRDHUP)
    return bool(poll.poll(0))


def _error(sock: socket.socket) -> int:
    """Return the socket's pending error number, or 0 if there is none or the script has just closed the socket."""
    try:
        return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    except OSError:
        return 0


def _answer(sock: socket.socket, answer: bytes) -> None:
    try:
        sock.send(answer)
    except OSError as error:
        logger.debug("event=greeting-unanswered cause=%r", str(error))


def _close_in_use(sock: socket.socket) -> None:
    """Close a socket for which a cancelled task may still be waiting.

    The event loop would unregister the descriptor only later, when its number may belong to a new connection.
    """
    loop = asyncio.get_running_loop()
    if (fd := sock.fileno()) >= 0:
        loop.remove_reader(fd)
        loop.remove_writer(fd)
    sock.close()
