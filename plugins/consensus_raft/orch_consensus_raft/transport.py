"""The network transport between Raft replicas: one asyncio TCP connection per direction, dialled by the sender.

Both ends prove that they know the job's token without sending it. The acceptor sends a nonce. The dialler answers with
its own nonce and an HMAC over both nonces, its replica id, disk id and address, and the intended peer. The acceptor
replies with another HMAC, unless another replica was meant: one that used to listen on the same address. After that,
length-prefixed messages flow in one direction. Sending never blocks and may drop a message, because Raft retransmits.
An incoming message waits until the receiver has room, which slows only that sender's stream. If the spec has a
`tls_token`, connections to addresses other than loopback use TLS.

A replica dials the members of its configuration. It also dials back any other replica for as long as that one is
connected, at the address from its handshake, because it must be able to answer a peer that its log does not name yet.

A broken connection is reported (`on_reset`), because it is usually the first sign of a crash. So is the moment when
both directions are up (`on_connected`). TCP_USER_TIMEOUT and keepalives detect a silent network, and connections are
redialled at short intervals: after a 10 s partition, that takes 64 ms, where the kernel's own back-off would take 3 s.
"""

import asyncio
import hmac
import json
import logging
import secrets
import socket
import struct
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import NamedTuple

from orch_consensus_raft.events import Received
from orch_consensus_raft.messages import UNNAMED, VERSION, DiskId, Message, decode, encode
from orch_core.contracts.consensus import ReplicaSpec
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import CoordinatorId
from orch_core.network import links
from orch_core.network.hosts import leaves_host

FRAME_LIMIT = 64 * 1024 * 1024  # bytes: a snapshot, and a tail of 32 MiB after it
GREETING_LIMIT = 1024  # bytes of a frame before the peer has proved who it is
UNSENT_LIMIT = 8 * 1024 * 1024  # bytes waiting for one peer, above which messages to it are dropped
CONNECT_TIMEOUT_S = 0.2  # for connecting and for the greeting, each
REDIAL_S, REDIAL_LIMIT_S = 0.02, 0.1
UNANSWERED_MS = 300
NONCE_SIZE = 16

_LENGTH = struct.Struct("!I")

logger = logging.getLogger(__name__)


class _Caller(NamedTuple):
    """The identity that a dialling replica has proved in its handshake."""

    id: CoordinatorId
    disk: DiskId
    address: str


class Transport:
    """One replica's connections to its peers.

    `deliver` is awaited for each incoming message. `on_connected` and `on_reset` are called on the event loop.
    """

    def __init__(
        self,
        spec: ReplicaSpec,
        deliver: Callable[[Received], Awaitable[None]],
        on_connected: Callable[[CoordinatorId], None],
        on_reset: Callable[[CoordinatorId], None],
    ) -> None:
        self._me, self._peers, self._token = spec.id, dict(spec.peers), spec.token.encode()
        self._tls_token = spec.tls_token
        self._listener = spec.listener
        self._deliver, self._on_connected, self._on_reset = deliver, on_connected, on_reset
        self._disk = UNNAMED
        self._server: links.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._outward: dict[CoordinatorId, asyncio.StreamWriter] = {}
        self._inward: dict[tuple[CoordinatorId, DiskId], asyncio.StreamWriter] = {}
        self._dropping: set[CoordinatorId] = set()
        self._members: dict[CoordinatorId, str] = {}  # the addresses of the other members
        self._callers: dict[CoordinatorId, str] = {}  # the addresses of the peers in `_inward`, from their handshakes
        self._diallers: dict[tuple[CoordinatorId, str], asyncio.Task[None]] = {}  # by peer and address
        self._misdirected: set[tuple[str, str]] = set()  # (from, to) of the greetings for other replicas, once logged
        self._aborted = False

    async def start(self, disk: DiskId) -> None:
        """Start listening, identifying as `disk`.

        Raises ConfigurationError if listening fails.
        """
        self._disk = disk
        address = self._peers[self._me]
        if self._listener is None:
            self._listener = links.reserve(address)
        token = self._tls_token if leaves_host(address) else ""
        self._server = links.Server(self._listener, self._accept, self._broke, token)
        try:
            self._server.start()
        except OSError as error:
            raise ConfigurationError(f"replica {self._me} cannot listen on {address}: {error}") from error

    def set_members(self, peers: Iterable[CoordinatorId], addresses: Mapping[CoordinatorId, str]) -> None:
        """Keep connections to `peers` from now on. An address in the replica's spec overrides one in `addresses`."""
        known = {**addresses, **self._peers}
        self._members = {peer: known[peer] for peer in peers if peer in known}
        self._update_diallers()

    def send(self, peer: CoordinatorId, message: Message) -> None:
        """Send a message without blocking, or drop it if `peer` is not connected or not reading."""
        writer = self._outward.get(peer)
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
        for writer in [*self._outward.values(), *self._inward.values()]:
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

    # ---- outward -----------------------------------------------------------------------------------------------------

    def _update_diallers(self) -> None:
        """Run one dialling task for each member and each connected caller, and cancel the others.

        A member's address overrides that of a caller with the same id, which may belong to another group.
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
                await self._hold_outward(peer, reader, writer)
            await asyncio.sleep(pause)

    async def _dial(self, peer: CoordinatorId, address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        sock = await links.dial(address, CONNECT_TIMEOUT_S, self._tls_token)
        reader, writer = await links.streams(sock, unanswered_ms=UNANSWERED_MS)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await self._greet(peer, reader, writer)
        except BaseException:
            writer.transport.abort()
            raise
        return reader, writer

    async def _greet(self, peer: CoordinatorId, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Perform the dialler's side of the authentication handshake."""
        theirs, mine = await _read_frame(reader, GREETING_LIMIT), secrets.token_bytes(NONCE_SIZE)
        proof = self._proof(b"dial", theirs, mine, self._me, peer, self._disk, self._peers[self._me])
        hello = {
            "version": VERSION,
            "from": self._me,
            "disk": self._disk,
            "address": self._peers[self._me],
            "to": peer,
            "nonce": mine.hex(),
            "proof": proof.hex(),
        }
        _write_frame(writer, json.dumps(hello).encode())
        answer = await _read_frame(reader, GREETING_LIMIT)
        if not hmac.compare_digest(answer, self._proof(b"accept", theirs, mine, self._me, peer)):
            raise MalformedMessage(f"the process that answers for {peer} does not know the job's token")

    async def _hold_outward(
        self, peer: CoordinatorId, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._outward[peer] = writer
        self._connected(peer)
        try:
            await reader.read(1)  # the peer never sends on this connection, so this waits for its end
        except OSError as error:
            logger.debug("link broke replica=%s peer=%s error=%r", self._me, peer, error)
        finally:
            writer.transport.abort()
            if self._outward.get(peer) is writer:
                del self._outward[peer]
        self._reset(peer)

    # ---- inward ------------------------------------------------------------------------------------------------------

    async def _accept(self, sock: socket.socket) -> None:
        reader, writer = await links.streams(sock, unanswered_ms=UNANSWERED_MS)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                caller = await self._answer(reader, writer)
            if caller is not None:
                await self._hold_inward(caller, reader, writer)
        except (OSError, EOFError, ValueError, MalformedMessage) as error:
            where = writer.get_extra_info("peername")
            logger.warning("connection refused replica=%s from=%s error=%s", self._me, where, str(error) or repr(error))
        finally:
            writer.transport.abort()

    def _broke(self, error: BaseException) -> None:
        logger.error("a connection broke replica=%s", self._me, exc_info=error)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> _Caller | None:
        """Perform the acceptor's side of the handshake, and return the caller, or None if it means another replica."""
        mine = secrets.token_bytes(NONCE_SIZE)
        _write_frame(writer, mine)
        hello = json.loads(await _read_frame(reader, GREETING_LIMIT))
        if not isinstance(hello, dict) or hello.get("version") != VERSION:
            raise MalformedMessage(f"not a greeting of version {VERSION}")
        given = [hello.get(key) for key in ("from", "disk", "address", "to", "nonce", "proof")]
        if not all(isinstance(value, str) for value in given):
            raise MalformedMessage("a greeting lacks something")
        peer, disk, address, meant, nonce, proof = map(str, given)
        theirs = bytes.fromhex(nonce)
        expected = self._proof(b"dial", mine, theirs, peer, meant, disk, address)
        if not hmac.compare_digest(bytes.fromhex(proof), expected):
            raise MalformedMessage(f"{peer!r} does not know the job's token")
        if meant != self._me or peer == self._me:
            if (peer, meant) not in self._misdirected:  # the caller retries until it learns of a removal
                logger.warning("connection for another replica refused replica=%s from=%s to=%s", self._me, peer, meant)
            self._misdirected.add((peer, meant))
            return None
        _write_frame(writer, self._proof(b"accept", mine, theirs, peer, self._me))
        return _Caller(CoordinatorId(peer), DiskId(disk), address)

    async def _hold_inward(self, caller: _Caller, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer, disk, address = caller
        who = peer, disk  # a replaced replica may still run and dial; that must not affect its successor's link
        if (old := self._inward.get(who)) is not None:
            old.transport.abort()  # its dialler has abandoned it
        self._inward[who], self._callers[peer] = writer, address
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
            if self._inward.get(who) is writer:
                del self._inward[who]
                if not self._is_calling(peer):
                    del self._callers[peer]
                    self._update_diallers()
        self._reset(peer)

    # ---- both --------------------------------------------------------------------------------------------------------

    def _is_calling(self, peer: CoordinatorId) -> bool:
        return any(peer == one for one, _ in self._inward)

    def _connected(self, peer: CoordinatorId) -> None:
        if peer in self._outward and self._is_calling(peer):
            logger.info("peer connected replica=%s peer=%s", self._me, peer)
            self._on_connected(peer)

    def _reset(self, peer: CoordinatorId) -> None:
        logger.info("peer connection reset replica=%s peer=%s", self._me, peer)
        self._on_reset(peer)

    def _proof(self, side: bytes, acceptors: bytes, diallers: bytes, *claims: str) -> bytes:
        parts = (side, acceptors, diallers, *(claim.encode() for claim in claims))
        return hmac.digest(self._token, b"".join(_LENGTH.pack(len(part)) + part for part in parts), "sha256")


def _write_frame(writer: asyncio.StreamWriter, body: bytes) -> None:
    writer.write(_LENGTH.pack(len(body)) + body)


async def _read_frame(reader: asyncio.StreamReader, limit: int) -> bytes:
    (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    if length > limit:
        raise MalformedMessage(f"a frame of {length} bytes is larger than {limit}")
    return await reader.readexactly(length)
