"""Non-blocking, zero-copy framing on one-directional TCP connections.

A frame is a fixed-size header followed by either the payload or an *offer*: the payload's location in the sender's
memory, for a peer on the same host that can read it there. A :class:`Sender` owns the queue of one outgoing socket, and
a :class:`Receiver` the frames expected on one incoming socket. Both move bytes only when their `pump` is called, and
never wait. The group does the waiting, and decides what a broken link means.
"""

import enum
import errno
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from itertools import islice

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor

from orch_core.contracts.errors import MalformedMessage
from orch_core.network.links import KEEPALIVE_S, slack_of
from orch_runtime.local.peer_memory import Neighbour, size_of_offer

VERSION = 5
MAGIC = 0x6F44
SILENT = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)
SILENCE_MS = 2_000  # data in flight and no acknowledgement for this long: the peer's host cannot be reached
PROBES = 4  # this many unanswered zero-window probes mean the same
VIEWS_PER_CALL = 64  # buffers passed to the kernel at once
BYTES_PER_TURN = 4 * 1024 * 1024  # bytes of one link before the others get their turn

_HEADER = struct.Struct("<HBBIqIIIIIQ")
HEADER_BYTES = _HEADER.size
_TCP_INFO = struct.Struct("=8B13I")  # the head of the kernel's struct tcp_info, up to tcpi_last_ack_recv


class Kind(enum.IntEnum):
    """The type of a frame's payload."""

    PARTIALS = 1  # slices of a member's partial sums, to the member that adds them
    SUM = 2  # a piece of a round's result, from the member that added it up
    BARRIER = 3
    RESULTS = 4
    STATE = 5
    SHARD_STATE = 6
    FOLLOWED_STATE = 7  # to a joiner
    FOLLOWED_RESULTS = 8
    OUTPACED = 9  # to a joiner that cannot catch up, so it should join as it is
    EVALUATION = 10  # a barrier without any rounds before it
    UPDATE = 11  # new values of parameters, from one of their owners
    OWNED = 12  # optimizer state, to a new owner
    ROLL_CALL = 13  # the sender is about to call its collective
    GATHERED = 14  # a member's values in a gather round, if they are too large to be relayed
    ALIGNMENT = 15  # a member's digests, before a state is copied between different kinds of hardware
    PUSH = 16  # gradients of partitioned weights, to a holder of their blocks
    WEIGHTS = 20  # the weights of shards, before rounds over 16-bit gradients
    ROUTES = 21  # the checksum of a member's routes, before the first round of a view


OFFER = 0x80  # the frame has the payload's location instead of the payload
CAN_READ = 0x40  # the sender can read the receiver's memory
_FLAGS = OFFER | CAN_READ


class Header(msgspec.Struct, frozen=True):
    """The fixed-size header of a frame.

    `signature` is a checksum of the operation, by which both ends verify that they perform the same one.
    """

    kind: Kind
    step: int
    bucket: int = 0
    round: int = 0
    part: int = 0
    signature: int = 0
    length: int = 0  # payload bytes; for a blob, only those of its JSON
    behind: int = 0  # in results for a joiner: the steps queued after these; in an offer: its buffer count
    flags: int = 0
    mark: int = 0  # a checksum of the sender's position in the script

    @property
    def key(self) -> Key:
        return Key(self.kind, self.step, self.bucket, self.round, self.part)

    def pack(self, flags: int = 0) -> bytes:
        """Serialize the header, with `flags` set in addition to its own."""
        fields = (self.step, self.bucket, self.round, self.part, self.signature, self.mark, self.length)
        return _HEADER.pack(MAGIC, VERSION, self.kind | self.flags | flags, self.behind, *fields)

    @staticmethod
    def unpack(data: bytes | bytearray) -> Header:
        magic, version, kind, behind, step, bucket, round_, part, signature, mark, length = _HEADER.unpack(data)
        if magic != MAGIC or version != VERSION:
            raise MalformedMessage(f"a data frame starts with {bytes(data[:4]).hex()}, which is not version {VERSION}")
        try:
            flags = kind & _FLAGS
            return Header(_KINDS[kind & ~_FLAGS], step, bucket, round_, part, signature, length, behind, flags, mark)
        except KeyError as error:
            raise MalformedMessage(f"a data frame is of unknown kind {kind}") from error


_KINDS = {kind.value: kind for kind in Kind}  # calling an enumeration is slow


class Key(msgspec.Struct, frozen=True):
    """The header fields by which a receiver matches an incoming message to one that it is waiting for."""

    kind: Kind
    step: int
    bucket: int = 0
    round: int = 0
    part: int = 0

    def __str__(self) -> str:
        match self.kind:
            case Kind.PARTIALS | Kind.SUM | Kind.GATHERED:
                return f"round {self.round} of bucket {self.bucket} in step {self.step}"
            case _:
                return f"the {self.kind.name.lower().replace('_', ' ')} of step {self.step}"


class UnexpectedFrame(MalformedMessage):
    """The error for a well-formed but unexpected frame, which means that the two ends do different things."""

    def __init__(self, got: Key, expected: Sequence[Key], peer: int) -> None:
        wanted = " or ".join(str(key) for key in list(expected)[:3]) or "nothing"
        super().__init__(f"it sent {got}, but {wanted} was expected")
        self.got = got
        self.expected = tuple(expected)
        self.peer = peer


# Yields the buffers that are to be filled next; ends when the frame is complete.
Fill = Generator[Sequence[memoryview]]


def bytes_of(tensor: Tensor) -> memoryview:
    """Return a byte view of a contiguous CPU tensor's memory. Writing to the view changes the tensor."""
    if tensor.numel() == 0:
        return memoryview(b"")
    if tensor.dtype in (torch.float32, torch.uint8) and not tensor.requires_grad and tensor.is_contiguous():
        return tensor.numpy().data.cast("B")  # as in every round
    flat = tensor if tensor.ndim == 1 and not tensor.requires_grad else tensor.detach().reshape(-1)
    return memoryview(flat.view(torch.uint8).numpy())


def is_silent(error: OSError | EOFError) -> bool:
    """Return whether a link failed because neither the peer nor its kernel responded, rather than being closed."""
    return isinstance(error, OSError) and error.errno in SILENT


def unreachable(sock: socket.socket) -> str:
    """Check the TCP statistics of a socket that cannot send, to tell an unreachable host from a slow reader.

    Return the evidence as text if the peer's operating system has stopped answering, and otherwise "".
    """
    if sock.family not in (socket.AF_INET, socket.AF_INET6):
        return ""
    info = _TCP_INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    retransmits = info[2]
    probes = info[3]
    unacknowledged = info[12]
    silent_ms = info[20]
    slack_s = slack_of(sock)
    if unacknowledged and retransmits and silent_ms >= SILENCE_MS + 1000 * slack_s:
        return f"no acknowledgement for {silent_ms} ms"
    return f"{probes} probes unanswered" if probes >= PROBES + slack_s / KEEPALIVE_S else ""


def is_quiet(sock: socket.socket) -> bool:
    """Return whether the socket has received neither data nor a TCP acknowledgement for SILENCE_MS milliseconds.

    A reachable host would have answered the keepalive probes, which are sent every second. A distant host gets more
    time. Returns False for a socket that another thread has closed.
    """
    if sock.family not in (socket.AF_INET, socket.AF_INET6):
        return False
    try:
        info = _TCP_INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    except OSError:
        return False
    retransmits, probes, backoff = info[2:5]
    if backoff and not retransmits and not probes:
        return False  # the peer reads nothing, so our kernel probes less and less often; the last probe was answered
    data_ms = int(info[19])
    acknowledgement_ms = int(info[20])
    return min(data_ms, acknowledgement_ms) >= SILENCE_MS + 1000 * slack_of(sock)


class Sender:
    """The outgoing end of a link."""

    def __init__(self, peer: int, sock: socket.socket, flags: int = 0) -> None:
        """Wrap the outgoing socket to `peer`. `flags` are set in every frame's header."""
        self.peer = peer
        self.sock = sock
        self.blocked = False  # the last pump ended because the kernel's buffer was full
        self.sent = 0  # bytes, including those that were offered
        self._flags = flags
        self._queue: deque[memoryview] = deque()

    @property
    def pending(self) -> bool:
        return bool(self._queue)

    def drop(self) -> None:
        """Release the memory of the queued frames after the link has been closed."""
        self._queue.clear()

    def put(self, header: Header, buffers: Sequence[memoryview]) -> None:
        self._queue.append(memoryview(header.pack(self._flags)))
        self.add(buffers)

    def offer(self, header: Header, buffers: int, offer: bytes) -> None:
        """Queue a message whose payload the peer will read directly from this process's memory.

        `offer` encodes where the payload's buffers are, and `buffers` is their number.
        """
        self._queue.append(memoryview(replace(header, behind=buffers).pack(self._flags | OFFER) + offer))
        self.sent += header.length

    def add(self, buffers: Sequence[memoryview]) -> None:
        """Append more payload to the most recently queued frame."""
        self._queue.extend(filter(len, buffers))

    def pump(self) -> None:
        """Send queued data until the socket is full or BYTES_PER_TURN is reached. Raises OSError for a broken link."""
        queue = self._queue
        budget = BYTES_PER_TURN
        self.blocked = False
        while queue and budget > 0:
            views = [*islice(queue, VIEWS_PER_CALL)]
            try:
                done = self.sock.sendmsg(views, (), socket.MSG_NOSIGNAL)
            except BlockingIOError:
                self.blocked = True
                return
            self.sent += done
            budget -= done
            _advance(queue, done)


class Receiver:
    """The incoming end of a link."""

    def __init__(self, peer: int, sock: socket.socket, neighbour: Neighbour | None = None) -> None:
        self.peer = peer
        self.sock = sock
        self.neighbour = neighbour
        self.is_neighbour = False  # the peer has reported that it can read this process's memory
        self.blocked = False  # the last pump ended because no data was available
        self.last_received_at = time.monotonic()
        self.early: Key | None = None  # the next frame if it is not expected yet; its payload stays unread
        self.set_aside: dict[Key, tuple[Header, bytearray]] = {}  # early frames that were read to get past them
        self._expected: dict[Key, Callable[[Header], Fill]] = {}
        self._head = bytearray(_HEADER.size)
        self._queue: deque[memoryview] = deque()  # the buffers being filled
        self._fill: Fill | None = None
        self._offer: bytearray | None = None

    @property
    def pending(self) -> bool:
        """Whether this member is waiting for a message on this link, or is in the middle of reading one.

        The socket is read only while this is true. Data that arrives at other times may belong to the next exchange,
        which a faster peer has already begun.
        """
        return bool(self._expected) or self._fill is not None

    @property
    def expected(self) -> tuple[Key, ...]:
        return tuple(self._expected)

    def drop(self) -> None:
        """Forget the messages that were expected on this link and free their memory, after the link is closed."""
        self._expected = {}
        self.set_aside = {}
        self._fill = None

    def expect(self, key: Key, fill: Callable[[Header], Fill]) -> None:
        self._expected[key] = fill
        if key == self.early or key in self.set_aside:
            self.blocked = False

    @property
    def is_overtaken(self) -> bool:
        """Whether the peer has skipped a message that this member is waiting for.

        This is true if a message has arrived for a later collective operation on the same gradient bucket.
        """
        early = self.early
        return early is not None and any(
            key.bucket == early.bucket and key.round < early.round for key in self.expected
        )

    def read_early_frame(self) -> None:
        """Read a message that is not expected yet into a temporary buffer, so that the messages behind it can be read.

        This prevents a deadlock. Two links could each be blocked by an early message, which becomes expected only after
        a message further back on the other link has been read.
        """

        def fill(header: Header) -> Fill:
            payload = bytearray(header.length)
            yield [memoryview(payload)]
            self.set_aside[header.key] = header, payload

        assert self.early is not None
        self.expect(self.early, fill)

    def pump(self) -> None:
        """Read the available data of expected frames, until BYTES_PER_TURN is reached.

        Raises OSError or EOFError for a broken link, MalformedMessage for an invalid frame.
        """
        budget = BYTES_PER_TURN
        self.blocked = False
        if self.early is not None:
            self._begin()
        while self.pending and budget > 0:
            if self.set_aside and self._deliver_set_aside():
                continue
            if self.early is not None:
                self.blocked = True
                return
            if not self._queue:
                self._queue.append(memoryview(self._head))
            views = [*islice(self._queue, VIEWS_PER_CALL)]
            try:
                done = self.sock.recvmsg_into(views)[0]
            except BlockingIOError:
                self.blocked = True
                return
            if done == 0:
                raise EOFError("the peer closed the link")
            self.last_received_at = time.monotonic()
            budget -= done
            _advance(self._queue, done)
            if not self._queue:
                budget -= self._filled()

    def _deliver_set_aside(self) -> bool:
        """Deliver a buffered frame that arrived early and is now expected. Return False if there is none."""
        key = next((key for key in self.set_aside if key in self._expected), None)
        if key is None:
            return False
        header, payload = self.set_aside.pop(key)
        rest = memoryview(payload)
        for buffers in self._expected.pop(key)(header):
            for buffer in filter(len, buffers):
                buffer[:] = rest[: len(buffer)]
                rest = rest[len(buffer) :]
        return True

    def _filled(self) -> int:
        """Move on to the next part of the incoming message, now that the current receive buffers are full.

        A payload from the same host may be copied directly from the peer's memory. Return the number of bytes copied in
        that way, or 0 if there were none.
        """
        if self._fill is None:
            self._begin()
        elif self._offer is not None:
            return self._fetch(self._fill, self._offer)
        else:
            self._queue_next_buffers()
        return 0

    def _fetch(self, fill: Fill, offer: bytearray) -> int:
        if self.neighbour is None:
            raise MalformedMessage("it offers memory that cannot be read from here")
        size = self.neighbour.take(offer, next(fill))
        self._offer = None
        self._queue_next_buffers()
        return size

    def _begin(self) -> None:
        """Start receiving the frame whose header has been read, or record it as early if it is not expected yet."""
        header = Header.unpack(self._head)
        self.is_neighbour = self.is_neighbour or bool(header.flags & CAN_READ)
        start = self._expected.pop(header.key, None)
        self.early = header.key if start is None else None
        if start is not None:
            self._fill = start(header)
            if header.flags & OFFER:
                self._offer = bytearray(size_of_offer(header.behind))
                self._queue.append(memoryview(self._offer))
            else:
                self._queue_next_buffers()

    def _queue_next_buffers(self) -> None:
        assert self._fill is not None
        while not self._queue:
            wanted = next(self._fill, None)
            if wanted is None:
                self._fill = None
                return
            self._queue.extend(filter(len, wanted))


def _advance(queue: deque[memoryview], count: int) -> None:
    """Remove `count` bytes from the front of a queue of buffers."""
    while count:
        first = queue[0]
        if count < len(first):
            queue[0] = first[count:]
            return
        count -= len(first)
        queue.popleft()
