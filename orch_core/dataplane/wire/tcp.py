"""Frames on simplex TCP links, without copies and without blocking.

A frame is a header of fixed size and bytes, or an *offer*: where the bytes are in the sender's memory, for a peer on
the same host that can read them there. A :class:`Sender` owns the queue of one outgoing socket, a
:class:`Receiver` what is expected on one incoming socket; both only move bytes when they are pumped, and never wait.
The group waits for them, and decides what a broken link means.
"""

import enum
import errno
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from itertools import islice
from typing import NamedTuple

import torch
from torch import Tensor

from orch_core.contracts.errors import MalformedMessage
from orch_core.local.peer_memory import Neighbour, size_of_offer

VERSION = 4
MAGIC = 0x6F44
SILENT = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)
SILENCE_MS = 2_000  # data in flight and no acknowledgement for this long: the peer's host cannot be reached
PROBES = 4  # of a closed window, unanswered
VIEWS_PER_CALL = 64  # buffers passed to the kernel at once
BYTES_PER_TURN = 4 * 1024 * 1024  # of one link, before the others get their turn

_HEADER = struct.Struct("<HBBIqIIIIIQ")
HEADER_BYTES = _HEADER.size
_TCP_INFO = struct.Struct("=8B13I")  # the head of the kernel's struct tcp_info, up to tcpi_last_ack_recv


class Kind(enum.IntEnum):
    """What a frame contains."""

    PARTIALS = 1  # slices of a member's partials, to the member that adds them up
    SUM = 2  # a piece of a round's result, from the member that added it up
    BARRIER = 3
    RESULTS = 4
    STATE = 5
    SHARD_STATE = 6
    FOLLOWED_STATE = 7  # to a follower
    FOLLOWED_RESULTS = 8
    OUTPACED = 9  # to a follower: it cannot keep up, so it should join as it is
    EVALUATION = 10  # a barrier without any rounds before it
    UPDATE = 11  # new values of parameters, from one of their owners
    OWNED = 12  # optimizer state, to a new owner
    ROLL_CALL = 13  # the sender is about to call its collective


OFFER = 0x80  # in place of bytes: where they are
CAN_READ = 0x40  # the sender can read the receiver's memory
_FLAGS = OFFER | CAN_READ


class Header(NamedTuple):
    """`signature`: a checksum of the operation, by which both ends see whether they do the same one."""

    kind: Kind
    step: int
    bucket: int = 0
    round: int = 0
    part: int = 0
    signature: int = 0
    length: int = 0  # bytes; of a blob: of its JSON alone
    behind: int = 0  # of a follower's results: how many steps more wait behind these; of an offer: its buffers
    flags: int = 0
    mark: int = 0  # a checksum of where the sender's script is

    @property
    def key(self) -> "Key":
        return Key(self.kind, self.step, self.bucket, self.round, self.part)

    def pack(self, flags: int = 0) -> bytes:
        """`flags`: besides its own."""
        fields = (self.step, self.bucket, self.round, self.part, self.signature, self.mark, self.length)
        return _HEADER.pack(MAGIC, VERSION, self.kind | self.flags | flags, self.behind, *fields)

    @staticmethod
    def unpack(data: bytes | bytearray) -> "Header":
        magic, version, kind, behind, step, bucket, round_, part, signature, mark, length = _HEADER.unpack(data)
        if magic != MAGIC or version != VERSION:
            raise MalformedMessage(f"a data frame starts with {bytes(data[:4]).hex()}, which is not version {VERSION}")
        try:
            flags = kind & _FLAGS
            return Header(Kind(kind & ~_FLAGS), step, bucket, round_, part, signature, length, behind, flags, mark)
        except ValueError as error:
            raise MalformedMessage(f"a data frame is of unknown kind {kind}") from error


class Key(NamedTuple):
    """Identifies an expected frame."""

    kind: Kind
    step: int
    bucket: int = 0
    round: int = 0
    part: int = 0

    def __str__(self) -> str:
        match self.kind:
            case Kind.PARTIALS | Kind.SUM:
                return f"round {self.round} of bucket {self.bucket} in step {self.step}"
            case _:
                return f"the {self.kind.name.lower().replace('_', ' ')} of step {self.step}"


class UnexpectedFrame(MalformedMessage):
    """A well-formed frame that is not expected: the two ends do not do the same thing."""

    def __init__(self, got: Key, expected: Sequence[Key], peer: int) -> None:
        wanted = " or ".join(str(key) for key in list(expected)[:3]) or "nothing"
        super().__init__(f"it sent {got}, but {wanted} was expected")
        self.got = got
        self.expected = tuple(expected)
        self.peer = peer


# Yields the buffers that are to be filled next; ends when the frame is complete.
Fill = Generator[Sequence[memoryview], None, None]


def bytes_of(tensor: Tensor) -> memoryview:
    """A contiguous CPU tensor's own memory. Writing to it writes the tensor."""
    if tensor.numel() == 0:
        return memoryview(b"")
    if tensor.dtype is torch.float32 and not tensor.requires_grad and tensor.is_contiguous():  # as in every round
        return tensor.numpy().data.cast("B")
    flat = tensor.detach().reshape(-1)
    return memoryview(flat.view(torch.uint8).numpy())  # type: ignore[arg-type]  # numpy's stubs want Python 3.12


def is_silent(error: OSError | EOFError) -> bool:
    """Whether a link ended because nothing came back any more, neither from the peer nor from its kernel."""
    return isinstance(error, OSError) and error.errno in SILENT


def unreachable(sock: socket.socket) -> str:
    """Why the peer's *kernel* cannot be reached over a link that takes no more data; "" if it answers."""
    if sock.family not in (socket.AF_INET, socket.AF_INET6):
        return ""
    info = _TCP_INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    retransmits, probes, unacknowledged, silent_ms = info[2], info[3], info[12], info[20]
    if unacknowledged and retransmits and silent_ms >= SILENCE_MS:
        return f"no acknowledgement for {silent_ms} ms"
    return f"{probes} probes unanswered" if probes >= PROBES else ""


def is_quiet(sock: socket.socket) -> bool:
    """Nothing has come back for SILENCE_MS, although the kernel asks every second: no data, no acknowledgement.

    Of a socket that another thread has closed nothing is known.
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
    data_ms, acknowledgement_ms = int(info[19]), int(info[20])
    return min(data_ms, acknowledgement_ms) >= SILENCE_MS


class Sender:
    """The outgoing end of a link."""

    def __init__(self, peer: int, sock: socket.socket, flags: int = 0) -> None:
        """`flags`: of all frames."""
        self.peer = peer
        self.sock = sock
        self.blocked = False  # the last pump ended because the kernel's buffer was full
        self.sent = 0  # bytes, with those that were offered
        self._flags = flags
        self._queue: deque[memoryview] = deque()

    @property
    def pending(self) -> bool:
        return bool(self._queue)

    def drop(self) -> None:
        """The link is closed: let go of the memory of its frames."""
        self._queue.clear()

    def put(self, header: Header, buffers: Sequence[memoryview]) -> None:
        self._queue.append(memoryview(header.pack(self._flags)))
        self.add(buffers)

    def offer(self, header: Header, buffers: int, offer: bytes) -> None:
        """A frame whose bytes the peer fetches. `buffers`: how many the offer names."""
        self._queue.append(memoryview(header._replace(behind=buffers).pack(self._flags | OFFER) + offer))
        self.sent += header.length

    def add(self, buffers: Sequence[memoryview]) -> None:
        """Queue more bytes of the newest frame."""
        self._queue.extend(filter(len, buffers))

    def pump(self) -> None:
        """Pass as much as possible to the kernel. Raises OSError for a broken link."""
        queue, budget, self.blocked = self._queue, BYTES_PER_TURN, False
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
        self.is_neighbour = False  # the peer has said that it can read this process's memory
        self.blocked = False  # the last pump ended because nothing was there
        self.last_heard = time.monotonic()
        self.early: Key | None = None  # the next frame, if nobody expects it yet: its bytes stay in the kernel
        self._expected: dict[Key, Callable[[Header], Fill]] = {}
        self._head = bytearray(_HEADER.size)
        self._queue: deque[memoryview] = deque()  # what is being filled
        self._fill: Fill | None = None
        self._offer: bytearray | None = None

    @property
    def pending(self) -> bool:
        """While it is False the next bytes stay in the kernel: a peer may be one exchange ahead."""
        return bool(self._expected) or self._fill is not None

    @property
    def expected(self) -> tuple[Key, ...]:
        return tuple(self._expected)

    def drop(self) -> None:
        """The link is closed: let go of the rounds that wait for it, and of their memory."""
        self._expected, self._fill = {}, None

    def expect(self, key: Key, fill: Callable[[Header], Fill]) -> None:
        self._expected[key] = fill
        if key == self.early:
            self.blocked = False

    def pump(self) -> None:
        """Read what is there. Raises OSError or EOFError for a broken link, MalformedMessage for nonsense."""
        budget, self.blocked = BYTES_PER_TURN, False
        if self.early is not None:
            self._begin()
        while self.pending and budget > 0:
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
            self.last_heard = time.monotonic()
            budget -= done
            _advance(self._queue, done)
            if not self._queue:
                budget -= self._filled()

    def _filled(self) -> int:
        """Returns how many bytes were fetched."""
        if self._fill is None:
            self._begin()
        elif self._offer is not None:
            return self._fetch(self._fill, self._offer)
        else:
            self._go_on()
        return 0

    def _fetch(self, fill: Fill, offer: bytearray) -> int:
        if self.neighbour is None:
            raise MalformedMessage("it offers memory that cannot be read from here")
        size = self.neighbour.take(offer, next(fill))
        self._offer = None
        self._go_on()
        return size

    def _begin(self) -> None:
        """The frame whose header is here, unless it is early."""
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
                self._go_on()

    def _go_on(self) -> None:
        assert self._fill is not None
        while not self._queue:
            wanted = next(self._fill, None)
            if wanted is None:
                self._fill = None
                return
            self._queue.extend(filter(len, wanted))


def _advance(queue: deque[memoryview], count: int) -> None:
    """Take `count` bytes off the front."""
    while count:
        first = queue[0]
        if count < len(first):
            queue[0] = first[count:]
            return
        count -= len(first)
        queue.popleft()
