"""The first messages on a new connection between two workers, before it carries any tensors."""

import asyncio
import socket
import struct
from dataclasses import dataclass
from typing import Literal

from orch_core.contracts import codec
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import Step, ViewNumber, WorkerId
from orch_runtime.dataplane.wire.tcp_framing import Kind
from orch_runtime.local.peer_memory import Window
from orch_runtime.protocol.worker.hello_exchange import Introduction
from orch_runtime.protocol.worker.leaderless import Vote

LENGTH = struct.Struct("<I")
PORT = struct.Struct("<H")
# the answers to a link that is dialled on demand
READS_MEMORY = b"\x01"
READS_SOCKET = b"\x00"
SAMPLES = Kind.STATE  # on a joiner's connection: a question that precedes a state, which one frame answers


@dataclass(frozen=True, slots=True)
class Greeting:
    """The first message on a connection between workers after authentication. It says what the connection is for.

    A greeting that names no purpose only tests whether the worker can be reached. It gets one byte as an answer.
    """

    introduction: Introduction | None = None  # a link between neighbours; waves of hellos follow
    follower: WorkerId | None = None  # the joiner that asks to catch up
    had: Step | None = None  # the last step that the joiner has received; None: it has no state yet
    memory: Window | None = None  # for members on the same host
    vote: Vote | None = None  # it is answered like a probe
    link: tuple[ViewNumber, WorkerId] | None = None  # the view and the sender of a link that is dialled on demand
    requests: bool = False  # requests follow: see `request_links`
    version: Literal[3] = 3
    attempt: int = 0  # equal for the connections that a joiner's local ranks make to one member at one time
    dial_back: tuple[str, ...] = ()  # a probe's own addresses, which the receiver must reach before it answers


def pack_ports(ports: tuple[int, ...]) -> bytes:
    """Encode the ports of a member's other processes, so that a joiner's processes can connect to them."""
    return b"".join(map(PORT.pack, ports))


def framed(body: bytes) -> bytes:
    """Prefix an encoded message with its 4-byte length."""
    return LENGTH.pack(len(body)) + body


async def read_frame[V](sock: socket.socket, kind: type[V]) -> V:
    """Read one length-prefixed message from `sock`, and decode it as an instance of the class `kind`.

    Raises OSError or EOFError if the connection fails, and MalformedMessage if the message is invalid.
    """
    (length,) = LENGTH.unpack(await exactly(sock, LENGTH.size))
    if length > codec.MESSAGE_LIMIT:
        raise MalformedMessage(f"a hello of {length} bytes is larger than {codec.MESSAGE_LIMIT}")
    return codec.decode(kind, await exactly(sock, length))


async def exactly(sock: socket.socket, size: int) -> bytes:
    """Read exactly `size` bytes, without buffering, because other code may read the tensors that follow them."""
    loop = asyncio.get_running_loop()
    data = bytearray()
    while len(data) < size:
        more = await loop.sock_recv(sock, size - len(data))
        if not more:
            raise EOFError("the peer has gone")
        data += more
    return bytes(data)
