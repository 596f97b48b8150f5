"""The network transport between Raft replicas: one asyncio TCP connection per direction, dialled by the sender.

Both ends prove that they know the job's token without sending it. The acceptor sends a nonce. The dialler answers with
its own nonce and an HMAC over both nonces, its replica id, disk id and address, and the intended peer. The acceptor
replies with another HMAC, unless the dialler wanted another replica that used to listen on the same address. After
that, length-prefixed messages flow in one direction. Sending never blocks and may drop a message, because Raft
retransmits. An incoming message waits until the receiver has room, which slows only that sender's stream. If the
`ReplicaSpec` has a `tls_token`, connections to addresses other than loopback use TLS.

A replica dials the members of its configuration. It also dials back any other replica for as long as that one is
connected, at the address from its handshake, because it must be able to answer a peer that its log does not name yet.

A broken connection is reported (`on_reset`), because it is usually the first sign of a crash. So is the moment when
both directions are up (`on_connected`). TCP_USER_TIMEOUT and keepalives detect a silent network, and connections are
redialled at short intervals: after a 10 s partition, that takes 64 ms, where the kernel's own back-off would take 3 s.
The timeouts in this module are those for a nearby peer. A distant one gets more time (`links.slack_of`).
"""

import asyncio
import hmac
import logging
import secrets
import socket
import struct
from collections.abc import Awaitable, Callable, Iterable, Mapping

import msgspec

from orch_consensus_raft.events import Received
from orch_consensus_raft.messages import LEGACY_DISK, VERSION, DiskId, Message, decode, encode
from orch_core.contracts.consensus import ReplicaSpec
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import CoordinatorId
from orch_core.network import links, round_trips
from orch_core.network.hosts import leaves_host

FRAME_LIMIT = 64 * 1024 * 1024  # bytes: a snapshot, and a tail of 32 MiB after it
HANDSHAKE_LIMIT = 1024  # bytes of a frame before the peer has proved who it is
UNSENT_LIMIT = 8 * 1024 * 1024  # bytes waiting for one peer, above which messages to it are dropped
HANDSHAKE_S = 0.2
REDIAL_S = 0.02
REDIAL_LIMIT_S = 0.1
TCP_USER_TIMEOUT_MS = 300
NONCE_SIZE = 16

_LENGTH = struct.Struct("!I")

logger = logging.getLogger(__name__)


class _Greeting(msgspec.Struct, rename={"sender": "from", "recipient": "to"}):
    """The dialler's part of the handshake, sent as JSON. `disk` is the random id of its log."""

    version: int
    sender: CoordinatorId
    disk: DiskId
    address: str
    recipient: CoordinatorId
    nonce: str  # this and `proof` are hexadecimal
    proof: str


class Transport:
    """One replica's connections to its peers.

    `deliver` is awaited for each incoming message. `on_connected` is called with a peer's id and the seconds of a
    round trip when the connections to and from that peer are both up, and `on_reset` when either breaks. All three run
    on the event loop.
    """

    def __init__(
        self,
        spec: ReplicaSpec,
        deliver: Callable[[Received], Awaitable[None]],
        on_connected: Callable[[CoordinatorId, float], None],
        on_reset: Callable[[CoordinatorId], None],
    ) -> None:
        self._me = spec.id
        self._peers = dict(spec.peers)
        self._token = spec.token.encode()
        self._tls_token = spec.tls_token
        self._listener = spec.listener
        self._deliver = deliver
        self._on_connected = on_connected
        self._on_reset = on_reset
        self._disk = LEGACY_DISK
        self._server: links.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._outbound: dict[CoordinatorId, asyncio.StreamWriter] = {}
        self._inbound: dict[tuple[CoordinatorId, DiskId], asyncio.StreamWriter] = {}
        self._dropping: set[CoordinatorId] = set()
        self._members: dict[CoordinatorId, str] = {}  # the addresses of the other members
        self._callers: dict[CoordinatorId, str] = {}  # the addresses of the peers in `_inbound`, from their handshakes
        self._diallers: dict[tuple[CoordinatorId, str], asyncio.Task[None]] = {}  # by peer and address
        self._misdirected: set[tuple[str, str]] = set()  # (sender, recipient) of misdirected handshakes already logged
        self._aborted = False

    async def start(self, disk: DiskId) -> None:
        """Start listening for peers. `disk` is the random id of this replica's log, which is sent in handshakes.

        Raises ConfigurationError if listening fails.
        """
        self._disk = disk
        address = self._peers[self._me]
        if self._listener is None:
            self._listener = links.reserve(address)
        token = self._tls_token if leaves_host(address) else ""
        self._server = links.Server(self._listener, self._accept, self._on_server_error, token)
        try:
            self._server.start()
        except OSError as error:
            raise ConfigurationError(f"replica {self._me} cannot listen on {address}: {error}") from error

    def set_members(self, peers: Iterable[CoordinatorId], addresses: Mapping[CoordinatorId, str]) -> None:
        """Stay connected to the replicas `peers` from now on, at the network addresses in `addresses`.

        An address that this replica was given at startup (`ReplicaSpec.peers`) takes precedence.
        """
        known = {**addresses, **self._peers}
        self._members = {peer: known[peer] for peer in peers if peer in known}
        self._update_diallers()

    def send(self, peer: CoordinatorId, message: Message) -> None:
        """Send a message without blocking, or drop it if `peer` is not connected or not reading."""
        writer = self._outbound.get(peer)
        if writer is None or writer.is_closing():
            return
        if writer.transport.get_write_buffer_size() > UNSENT_LIMIT:
            if peer not in self._dropping:
                logger.warning("messages dropped, peer does not read replica=%s peer=%s", self._me, peer)
            self._dropping.add(peer)
            return
        self._dropping.discard(peer)
        _write_frame(writer, encode(message))

    def abort(self) -> None:
        """Break every connection and stop listening, as a SIGKILL would."""
        self._aborted = True
        if self._server is not None:
            self._server.abort()
        for writer in [*self._outbound.values(), *self._inbound.values()]:
            writer.transport.abort()
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Close all connections and the listener, and wait for their tasks. May be called more than once."""
        self.abort()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._server is not None:
            await self._server.close()
        if self._listener is not None:
            self._listener.close()

    # ---- outbound connections ----------------------------------------------------------------------------------------

    def _update_diallers(self) -> None:
        """Start and cancel the tasks that maintain outgoing connections, so that each current peer has one task.

        The peers are the Raft group's other members, and any replica that has connected to this one. If such a replica
        has a member's id, the member's address is used, because the replica may belong to another group.
        """
        wanted = set() if self._aborted else set({**self._callers, **self._members}.items())
        for unwanted in self._diallers.keys() - wanted:
            self._diallers.pop(unwanted).cancel()
        for peer, address in wanted - self._diallers.keys():
            task = asyncio.create_task(self._dial_forever(peer, address), name=f"raft dial {peer}")
            self._diallers[peer, address] = task
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _dial_forever(self, peer: CoordinatorId, address: str) -> None:
        pause = REDIAL_S
        while True:
            try:
                reader, writer = await self._dial(peer, address)
            except (OSError, EOFError, ValueError, ConfigurationError, MalformedMessage) as error:
                logger.debug("dial failed replica=%s peer=%s error=%r", self._me, peer, error)
                pause = min(pause * 1.5, REDIAL_LIMIT_S)
            else:
                pause = REDIAL_S
                await self._serve_outbound(peer, reader, writer)
            await asyncio.sleep(pause)

    async def _dial(self, peer: CoordinatorId, address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        sock = await links.dial(address, links.CONNECT_S, self._tls_token)
        reader, writer = await links.streams(sock, unanswered_ms=TCP_USER_TIMEOUT_MS)
        try:
            async with asyncio.timeout(HANDSHAKE_S + links.slack_of(sock)):
                await self._client_handshake(peer, reader, writer)
        except BaseException:
            writer.transport.abort()
            raise
        return reader, writer

    async def _client_handshake(
        self, peer: CoordinatorId, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Perform the client side of the authentication handshake."""
        peer_nonce = await _read_frame(reader, HANDSHAKE_LIMIT)
        own_nonce = secrets.token_bytes(NONCE_SIZE)
        address = self._peers[self._me]
        proof = self._proof(b"dial", peer_nonce, own_nonce, self._me, peer, self._disk, address)
        hello = _Greeting(VERSION, self._me, self._disk, address, peer, own_nonce.hex(), proof.hex())
        _write_frame(writer, msgspec.json.encode(hello))
        answer = await _read_frame(reader, HANDSHAKE_LIMIT)
        if not hmac.compare_digest(answer, self._proof(b"accept", peer_nonce, own_nonce, self._me, peer)):
            raise MalformedMessage(f"the process that answers for {peer} does not know the job's token")

    async def _serve_outbound(
        self, peer: CoordinatorId, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._outbound[peer] = writer
        self._connected(peer)
        try:
            await reader.read(1)  # the peer never sends on this connection, so this waits for its end
        except OSError as error:
            logger.debug("link broke replica=%s peer=%s error=%r", self._me, peer, error)
        finally:
            writer.transport.abort()
            if self._outbound.get(peer) is writer:
                del self._outbound[peer]
        self._reset(peer)

    # ---- inbound connections -----------------------------------------------------------------------------------------

    async def _accept(self, sock: socket.socket) -> None:
        reader, writer = await links.streams(sock, unanswered_ms=TCP_USER_TIMEOUT_MS)
        try:
            async with asyncio.timeout(HANDSHAKE_S + links.slack_of(sock)):
                hello = await self._server_handshake(reader, writer)
            if hello is not None:
                await self._serve_inbound(hello, reader, writer)
        except (OSError, EOFError, ValueError, msgspec.DecodeError, MalformedMessage) as error:
            where = writer.get_extra_info("peername")
            logger.warning("connection refused replica=%s from=%s error=%s", self._me, where, str(error) or repr(error))
        finally:
            writer.transport.abort()

    def _on_server_error(self, error: BaseException) -> None:
        logger.error("a connection broke replica=%s", self._me, exc_info=error)

    async def _server_handshake(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> _Greeting | None:
        """Perform the server side of the authentication handshake, and return the peer's verified greeting.

        Returns None if the peer wanted to reach another replica.
        """
        own_nonce = secrets.token_bytes(NONCE_SIZE)
        _write_frame(writer, own_nonce)
        hello = msgspec.json.decode(await _read_frame(reader, HANDSHAKE_LIMIT), type=_Greeting)
        if hello.version != VERSION:
            raise MalformedMessage(f"not a greeting of version {VERSION}")
        peer, recipient = hello.sender, hello.recipient
        peer_nonce = bytes.fromhex(hello.nonce)
        expected = self._proof(b"dial", own_nonce, peer_nonce, peer, recipient, hello.disk, hello.address)
        if not hmac.compare_digest(bytes.fromhex(hello.proof), expected):
            raise MalformedMessage(f"{peer!r} does not know the job's token")
        if recipient != self._me or peer == self._me:
            if (peer, recipient) not in self._misdirected:  # the caller retries until it learns of a removal
                logger.warning(
                    "connection for another replica refused replica=%s from=%s to=%s", self._me, peer, recipient
                )
            self._misdirected.add((peer, recipient))
            return None
        _write_frame(writer, self._proof(b"accept", own_nonce, peer_nonce, peer, self._me))
        return hello

    async def _serve_inbound(
        self, hello: _Greeting, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        peer, disk = hello.sender, hello.disk
        identity = peer, disk  # a replaced replica may still connect, and must not displace its successor's link
        if (old := self._inbound.get(identity)) is not None:
            old.transport.abort()  # the peer has abandoned the old connection
        self._inbound[identity] = writer
        self._callers[peer] = hello.address
        self._update_diallers()
        self._connected(peer)
        try:
            while True:
                await self._deliver(Received(peer, decode(await _read_frame(reader, FRAME_LIMIT)), disk))
        except MalformedMessage as error:
            logger.warning("malformed message, link closed replica=%s peer=%s error=%s", self._me, peer, error)
        except (OSError, EOFError) as error:
            logger.debug("link broke replica=%s peer=%s error=%r", self._me, peer, error)
        finally:
            if self._inbound.get(identity) is writer:
                del self._inbound[identity]
                if not self._has_inbound(peer):
                    del self._callers[peer]
                    self._update_diallers()
        self._reset(peer)

    # ---- both directions ---------------------------------------------------------------------------------------------

    def _has_inbound(self, peer: CoordinatorId) -> bool:
        return any(peer == caller for caller, _ in self._inbound)

    def _connected(self, peer: CoordinatorId) -> None:
        if peer in self._outbound and self._has_inbound(peer):
            round_trip_s = round_trips.of_socket(self._outbound[peer].get_extra_info("socket"))
            logger.info("peer connected replica=%s peer=%s round_trip_s=%g", self._me, peer, round_trip_s)
            self._on_connected(peer, round_trip_s)

    def _reset(self, peer: CoordinatorId) -> None:
        logger.info("peer connection reset replica=%s peer=%s", self._me, peer)
        self._on_reset(peer)

    def _proof(self, side: bytes, server_nonce: bytes, client_nonce: bytes, *claims: str) -> bytes:
        parts = (side, server_nonce, client_nonce, *(claim.encode() for claim in claims))
        return hmac.digest(self._token, b"".join(_LENGTH.pack(len(part)) + part for part in parts), "sha256")


def _write_frame(writer: asyncio.StreamWriter, body: bytes) -> None:
    writer.write(_LENGTH.pack(len(body)) + body)


async def _read_frame(reader: asyncio.StreamReader, limit: int) -> bytes:
    (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    if length > limit:
        raise MalformedMessage(f"a frame of {length} bytes is larger than {limit}")
    return await reader.readexactly(length)
