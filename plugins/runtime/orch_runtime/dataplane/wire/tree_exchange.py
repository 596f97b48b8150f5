"""Exchanges among all members of a view, relayed along a spanning tree so that each member needs few links."""

import struct
from collections.abc import Callable, Iterable, Iterator
from copy import replace
from functools import partial

from orch_core.contracts.errors import MalformedMessage
from orch_runtime.dataplane.wire.peer_group import JSON_LIMIT, PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import Fill, Header, Kind
from orch_runtime.protocol.worker.tree_gather import TreeGather, above

CHECK_IN = 0xFFFF_FFFF  # the `part` of the frames of :func:`check_in`
_LENGTH = struct.Struct("<I")

Check = Callable[[int, Header], None]  # raises an error if a member's frame belongs to another operation


class AllGather:
    """An all-gather of one short message per member, which makes progress inside :meth:`PeerGroup.run`.

    `header` is the template for the headers of everything that is sent. At the end, `ended` is called with the messages
    of all members, in no particular order. Members relay bundles of messages without parsing them, so the individual
    messages are unpacked only once, at the end.

    This object owns the send buffers. Keep it alive for as long as peers may read them (see :meth:`PeerGroup.send`).
    """

    def __init__(
        self, group: PeerGroup, header: Header, ended: Callable[[list[bytearray]], None], check: Check | None = None
    ) -> None:
        self._group = group
        self._header = header
        self._ended = ended
        self._check = check
        self._gather: TreeGather[bytearray] = TreeGather(group.tree, group.me)

    @property
    def has_sent_up(self) -> bool:
        """Whether this member's own contribution to the all-gather has been queued for sending."""
        return self._gather.has_sent_up

    def start(self, message: bytes) -> None:
        key = self._header.key
        for neighbour in self._gather.neighbours:
            self._group.expect(neighbour, key, partial(self._fill, neighbour))
        self._gather.give(bytearray(_LENGTH.pack(len(message)) + message))
        self._relay()

    def _fill(self, neighbour: int, header: Header) -> Fill:
        if self._check is not None:
            self._check(neighbour, header)
        if header.length > JSON_LIMIT * self._group.members:
            raise MalformedMessage(f"{header.key} has {header.length} bytes, more than {JSON_LIMIT} for each member")
        frame = bytearray(header.length)
        yield [memoryview(frame)]
        self._gather.receive(neighbour, (frame,))
        self._relay()

    def _relay(self) -> None:
        for recipients, frames in self._gather.due():
            header = replace(self._header, length=sum(map(len, frames)))
            views = [memoryview(frame) for frame in frames]
            for recipient in recipients:
                self._group.send(recipient, header, views)
        if self._gather.is_complete:
            messages = [*_messages(self._gather.values)]
            if len(messages) != self._group.members:
                raise MalformedMessage(f"{self._header.key} has {len(messages)} parts, not {self._group.members}")
            self._ended(messages)


def all_gather_messages(
    group: PeerGroup, kind: Kind, step: int, message: bytes, sent: Callable[[], None] | None = None
) -> list[bytearray]:
    """Send a short message to every member, and return those of all members, including this one, in any order.

    `sent` is called once, when this member's message has been sent.
    """
    received: list[bytearray] = []
    gather = AllGather(group, Header(kind, step), received.extend)
    gather.start(message)
    if not gather.has_sent_up:
        group.run(is_enough=lambda: gather.has_sent_up)
    group.run(sent)
    group.until_barrier.clear()
    return received


def check_in(group: PeerGroup, header: Header, check: Check) -> None:
    """Verify that neighbouring members are starting the same exchange.

    The members form a spanning tree. Each sends `header` to its parent, which passes it to the callback `check`.

    Call this in any exchange in which a member might otherwise send nothing to its parent. Members whose scripts have
    diverged could then wait forever on different links. This check ensures that some pair of neighbours notices.

    If all members have links to each other, this does nothing. Their end-of-step reports go directly to every member,
    and reveal the divergence.
    """
    tree = group.tree
    me = group.me
    if len(tree.roots) == group.members:
        return

    def fill(member: int, theirs: Header) -> Fill:
        check(member, theirs)
        yield ()

    header = replace(header, part=CHECK_IN, length=0)
    for member in above(tree, me):
        group.send(member, header)
    for member in (*tree.children[me], *tree.other_roots(me)):
        group.expect(member, header.key, partial(fill, member))


def _messages(frames: Iterable[bytearray]) -> Iterator[bytearray]:
    for frame in frames:
        end = 0
        while (start := end + _LENGTH.size) <= len(frame):
            end = start + _LENGTH.unpack_from(frame, end)[0]
            yield frame[start:end]
        if end != len(frame):
            raise MalformedMessage("a relayed message is cut off")
