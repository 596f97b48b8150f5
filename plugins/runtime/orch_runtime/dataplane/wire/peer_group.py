"""The TCP links of one view, and the poll loop that sends and receives messages (*frames*) on them.

::

    group = PeerGroup(me, {peer_index: Link(sender=socket, receiver=socket), ...}, tree, dial)   # owns the sockets
    group.send(peer, header, buffers); group.expect(peer, key, fill); group.run()   # used by the gradient reducer
    blobs = group.exchange_blobs(Kind.RESULTS, step, {peer: Blob(header, tensors)}, [peer, ...])  # used by the worker
    group.abort()      # from any thread: run() raises ViewBroken now or at its next call
    group.close()      # from the script thread, when it is done: closes the file descriptors; idempotent

A link consists of two connections, one for each direction. A :class:`PeerGroup` identifies members by their index in
the view, and knows nothing of handshakes, worker ids or protocol rules. It is unusable after it has raised any
exception.

The members form a spanning tree. At first, each has links only to its neighbours in that tree. Other links are
connected on first use (see :mod:`.link_ends`). Exchanges among all members are in :mod:`.tree_exchange`.

A broken link raises :class:`LinkLost`, a subclass of ViewBroken that names the peer. ViewBroken itself is raised after
:meth:`PeerGroup.abort`. An invalid message raises MalformedMessage, and an unexpected one raises UnexpectedFrame.
"""

import json
import math
import select
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from torch import Tensor

from orch_core.contracts.errors import MalformedMessage, ViewBroken
from orch_runtime.dataplane.tensors.buffer_pool import empty, empty_once
from orch_runtime.dataplane.tensors.dtypes import DTYPES, name_of
from orch_runtime.dataplane.wire.callback_queue import CallbackQueue
from orch_runtime.dataplane.wire.link_ends import Link, LinkEnds
from orch_runtime.dataplane.wire.spin_wait import Spinning, has_cores_for
from orch_runtime.dataplane.wire.tcp_framing import (
    Fill,
    Header,
    Key,
    Kind,
    Receiver,
    Sender,
    UnexpectedFrame,
    bytes_of,
    is_quiet,
    is_silent,
    unreachable,
)
from orch_runtime.local.peer_memory import MOST_PIECES, Seal
from orch_runtime.protocol.sharding.member_tree import MemberTree, member_tree

JSON_LIMIT = 64 * 1024 * 1024  # bytes of a blob's header
LOOK_AFTER_MS = 500  # after this long without progress, ask the kernel whether the peers are reachable
WAIT_NS = 100_000  # shorter waits are not recorded
WAITS_LIMIT = 64  # recorded waits that were not taken yet
OFFERED = (
    Kind.PARTIALS,
    Kind.SUM,
    Kind.UPDATE,
    Kind.GATHERED,
)  # kinds that a peer may read from this process's memory: unchanged until the step's barrier
_SENT = attrgetter("sent")
OFFERED_FROM = 256 * 1024  # bytes; a smaller payload is cheaper to send than to describe and fetch
BLOB_LIMIT = 1 << 40  # bytes of a blob's tensors, where the caller sets no lower limit

type End = Sender | Receiver | CallbackQueue


class LinkLost(ViewBroken):
    """The error for a lost link to the member with index `peer`. `silent` means that the peer stopped responding."""

    def __init__(self, peer: int, why: str, *, silent: bool) -> None:
        super().__init__(f"the link to member {peer} is lost: {why}")
        self.peer = peer
        self.silent = silent


@dataclass(frozen=True, slots=True)
class Blob:
    """A message of any size, consisting of a JSON value and tensors. The tensors arrive on the CPU."""

    header: Any
    tensors: Sequence[Tensor] = ()

    @classmethod
    def joined(cls, blobs: Sequence[Blob]) -> Blob:
        """Combine several blobs into one, which :meth:`split` takes apart again."""
        headers = [[blob.header, len(blob.tensors)] for blob in blobs]
        return cls(headers, [tensor for blob in blobs for tensor in blob.tensors])

    def split(self) -> list[Blob]:
        """Return the blobs that :meth:`joined` combined into this one."""
        tensors = iter(self.tensors)
        return [Blob(header, [next(tensors) for _ in range(count)]) for header, count in self.header]


class PeerGroup:
    """The links to the other members of a view, with the I/O loop that drives them.

    `tree` is a spanning tree of the members, and `links` must have a link to each of this member's neighbours in it.
    When another link is needed, `dial(peer)` is called. It must start a connection that is later added to :attr:`ends`.
    If `tree` is None, all members are taken to be on one host, and `links` must have a link to each.

    The loop busy-waits briefly if all members are on this host and there are enough cores for them. Pass
    ``may_spin=False`` to prevent that.
    """

    def __init__(
        self,
        me: int,
        links: Mapping[int, Link],
        tree: MemberTree | None = None,
        dial: Callable[[int], None] | None = None,
        *,
        may_spin: bool = True,
    ) -> None:
        self.me = me
        self.tree = tree or member_tree((tuple(range(len(links) + 1)),))
        self.peers = tuple(peer for peer in range(len(self.tree.parents)) if peer != me)
        self.ends = LinkEnds(links, dial)
        self.until_barrier: list[object] = []  # keeps alive what peers may read until the next barrier has completed
        self._seal = Seal()
        self.aborted = False
        self._callbacks: CallbackQueue | None = None
        self._at_abort: list[Callable[[], None]] = []
        self._waits: list[tuple[int, int]] = []
        is_local = all(link.neighbour for link in links.values())
        self._spinning = Spinning() if may_spin and is_local and has_cores_for(self.members) else None

    @property
    def members(self) -> int:
        return len(self.peers) + 1

    @property
    def callbacks(self) -> CallbackQueue:
        """The queue through which other threads run callbacks in the network I/O loop.

        The queue is created on first access. That first access must not happen while :meth:`run` is running.
        """
        if self._callbacks is None:
            self._callbacks = CallbackQueue()
            self.at_abort(self._callbacks.ring)
        return self._callbacks

    def at_abort(self, act: Callable[[], None]) -> None:
        """Register the callback `act`, which is called when :meth:`abort` shuts down the view's links.

        The callback may run in any thread, and may run more than once.
        """
        self._at_abort.append(act)
        if self.aborted:
            act()

    @property
    def last_received_at(self) -> dict[int, float]:
        """The time.monotonic() at which data last arrived from each connected peer.

        If nothing has arrived yet, it is the time at which the link was created.
        """
        return {peer: receiver.last_received_at for peer, receiver in self.ends.receivers.copy().items()}

    @property
    def bytes_sent(self) -> int:
        return sum(map(_SENT, self.ends.senders.values()))

    def take_waits(self) -> list[tuple[int, int]]:
        """Return the periods since the last call during which this member was idle, waiting for other members.

        Each period is a pair (start, end) of time.perf_counter_ns() values.
        """
        waits, self._waits = self._waits, []
        return waits

    def send(self, peer: int, header: Header, buffers: Sequence[memoryview] = ()) -> None:
        """Queue a message for `peer`, with the contents of `buffers` as its payload.

        The buffers must not change until :meth:`run` has returned. For the message kinds listed in `OFFERED`, a peer on
        the same host may read the buffers directly from this process's memory, even later. Keep such buffers unchanged
        until the members have exchanged their end-of-step reports, or this object is closed.
        """
        if header.length >= OFFERED_FROM and header.kind in OFFERED and self.ends.is_read_by(peer):
            filled = [buffer for buffer in buffers if len(buffer)]
            offer = self._seal.offer(filled) if len(filled) < MOST_PIECES else None
            if offer is not None:
                self.ends.sender(peer).offer(header, len(filled), offer)
                return
        self.ends.sender(peer).put(header, buffers)

    def expect(self, peer: int, key: Key, fill: Callable[[Header], Fill]) -> None:
        """Tell the I/O loop to receive the message from `peer` whose header matches `key`.

        The generator function `fill` is called with the header when it arrives, and yields the buffers that receive the
        payload. It may also queue outgoing messages.
        """
        self.ends.receiver(peer).expect(key, fill)

    def run(
        self,
        sent: Callable[[], None] | None = None,
        go_on: Callable[[], None] = lambda: None,
        to_come: Callable[[Key], bool] = lambda key: False,
        is_enough: Callable[[], bool] = lambda: False,
    ) -> None:
        """Perform network I/O until every queued message is sent and every expected message is received.

        Args:
            sent: A callback that runs once, after all queued messages are sent and before anything more is read.
            go_on: A callback that runs in each iteration of the I/O loop. It may queue or expect more messages.
            to_come: A function that is asked whether an unexpected message has merely arrived early. If it returns
                True, the message is kept for later. Otherwise this method raises UnexpectedFrame.
            is_enough: A function that returns True to stop early. The next call handles the remaining messages.
        """
        ready: Collection[End] = self._pending()
        self._check()
        while True:
            for end in ready:
                if sent is not None and not any(sender.pending for sender in self.ends.senders.values()):
                    sent()
                    sent = None
                self._pump(end)
            go_on()
            pending = self._pending()
            if not pending or is_enough():
                break
            ready = [end for end in pending if not end.blocked] or self._unblock(pending, to_come)
            self._check()
        if sent is not None and not pending:
            sent()

    def exchange_blobs(
        self,
        kind: Kind,
        step: int,
        sends: Mapping[int, Blob],
        receives: Collection[int],
        *,
        limit: int = BLOB_LIMIT,
    ) -> dict[int, Blob]:
        """Send and receive messages that consist of JSON and tensors. Return the received messages by peer.

        `sends` maps each peer to the message for it. At the same time, one message is received from each peer in
        `receives`. Raises MalformedMessage if a received message has more than `limit` bytes of tensors.
        """
        received: dict[int, Blob] = {}
        for peer in receives:
            self.expect(peer, Key(kind, step), lambda header, peer=peer: _fill_blob(header, limit, received, peer))  # type: ignore[misc]
        packed: dict[int, tuple[bytes, list[memoryview]]] = {}
        for peer, blob in sends.items():
            text, views = packed.get(id(blob)) or packed.setdefault(id(blob), pack_blob(blob))
            self.send(peer, Header(kind, step, length=len(text)), [memoryview(text), *views])
        self.run()
        return received

    def quiet(self) -> frozenset[int]:
        """Return the peers whose hosts have stopped responding. Call this before :meth:`close`."""
        return frozenset(end.peer for end in self.ends.all if is_quiet(end.sock))

    def abort(self) -> None:
        """Shut down all links, which ends the view on this member and on its peers.

        Any thread may call this. It is idempotent and does not block.
        """
        self.aborted = True
        self._seal.break_()
        for act in self._at_abort:
            act()
        self.ends.shut_down()

    def close(self) -> None:
        """Abort the group and close its file descriptors. Call only from the thread that calls :meth:`run`."""
        self.abort()
        self.ends.close()
        self._at_abort = []
        self.until_barrier = []
        if self._callbacks is not None:
            self._callbacks.drop()

    def _pending(self) -> list[End]:
        pending: list[End] = [end for end in self.ends.all if end.pending]
        if self._callbacks is not None and self._callbacks.pending:
            pending.append(self._callbacks)
        return pending

    def _check(self) -> None:
        if self.aborted:
            raise ViewBroken("the group of this view is closed")

    def _pump(self, end: End) -> None:
        if isinstance(end, CallbackQueue):
            end.pump()
            return
        if end in self.ends.unconnected:
            self.ends.connect()
        if end in self.ends.unconnected:
            end.blocked = True
            return
        try:
            end.pump()
        except (OSError, EOFError) as error:
            self._check()
            raise LinkLost(end.peer, str(error), silent=is_silent(error)) from error
        except MalformedMessage as error:
            raise MalformedMessage(f"member {end.peer}: {error}") from error

    def _unblock(self, blocked: list[End], to_come: Callable[[Key], bool]) -> list[End]:
        """Wait until some of the senders, receivers or callback queues in `blocked` can continue, and return those.

        A faster peer may send a message before this member expects it. Normally that message is read into a temporary
        buffer. While callbacks from other threads are pending, it stays in the socket instead: a callback may supply
        its final buffer, which saves a copy.

        `to_come(key)` says whether such an early message will be expected later. If not, UnexpectedFrame is raised.
        """
        ahead = [end for end in blocked if isinstance(end, Receiver) and (end.early is not None or end.set_aside)]
        for end in ahead:
            for key in (*end.set_aside, end.early):
                if key is not None and (not to_come(key) or (key == end.early and end.is_overtaken)):
                    self._check()
                    raise UnexpectedFrame(key, end.expected, end.peer)
        stopped = [end for end in ahead if end.early is not None]
        if not stopped:
            return self._wait(blocked)
        if self._callbacks in blocked:
            return self._wait([end for end in blocked if end not in stopped])
        for end in stopped:
            end.read_early_frame()
        return [*stopped]

    def _wait(self, blocked: Sequence[End]) -> list[End]:
        self._check()  # pumping the callback queue may have consumed the wake-up of an abort
        poll = select.poll()
        by_fd = {end.sock.fileno(): end for end in blocked}
        for fd, end in by_fd.items():  # unconnected ends share a descriptor, and pumping one of them connects all
            writes = isinstance(end, Sender) and end not in self.ends.unconnected
            poll.register(fd, select.POLLOUT if writes else select.POLLIN)
        began = time.perf_counter_ns()
        spinning = (
            self._spinning if self._callbacks is None or not self._callbacks.pending else None
        )  # do not spin while another thread computes
        ready = () if spinning is None else spinning.until(lambda: poll.poll(0))
        while not (ready := ready or poll.poll(LOOK_AFTER_MS)):
            for end in blocked:
                if isinstance(end, CallbackQueue):
                    end.check()
                elif isinstance(end, Sender) and (why := unreachable(end.sock)):
                    raise LinkLost(end.peer, why, silent=True)
        ended = time.perf_counter_ns()
        if ended - began >= WAIT_NS and len(self._waits) < WAITS_LIMIT:
            self._waits.append((began, ended))
        return [by_fd[fd] for fd, _ in ready]


def pack_blob(blob: Blob) -> tuple[bytes, list[memoryview]]:
    """Return a blob's JSON and its tensors' bytes. Raises MalformedMessage if the JSON is too long."""
    tensors = [tensor.detach().contiguous().cpu() for tensor in blob.tensors]
    specs = [(name_of(tensor.dtype), list(tensor.shape)) for tensor in tensors]
    text = json.dumps({"header": blob.header, "tensors": specs}, separators=(",", ":"), sort_keys=True).encode()
    if len(text) > JSON_LIMIT:
        raise MalformedMessage(f"a header of {len(text)} bytes is larger than {JSON_LIMIT}")
    return text, [bytes_of(tensor) for tensor in tensors]


def header_buffer(header: Header) -> bytearray:
    """Return a buffer for the JSON or other short data of a frame. Raises MalformedMessage if those are too long."""
    if header.length > JSON_LIMIT:
        raise MalformedMessage(f"{header.key} has a header of {header.length} bytes, more than {JSON_LIMIT}")
    return bytearray(header.length)


def _fill_blob(header: Header, limit: int, received: dict[int, Blob], peer: int) -> Fill:
    text = header_buffer(header)
    yield [memoryview(text)]
    value, tensors = read_specs(text, limit, str(header.key), seldom=header.kind is Kind.STATE)
    yield [bytes_of(tensor) for tensor in tensors]
    received[peer] = Blob(value, tensors)


def read_specs(text: bytes | bytearray, limit: int, what: str, *, seldom: bool) -> tuple[Any, list[Tensor]]:
    """Parse the JSON that precedes a message's tensors. Return its "header" value and empty tensors to receive into.

    The tensors normally come from a memory pool. Set `seldom` for a rare message, whose memory should not stay in the
    pool. Raises MalformedMessage if the JSON is invalid or declares more than `limit` bytes.
    """
    try:
        raw = json.loads(text)
        specs = [(DTYPES[name], [int(size) for size in shape]) for name, shape in raw["tensors"]]
        value = raw["header"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise MalformedMessage(f"{what} has a header that cannot be read: {error!r}") from error
    for _, shape in specs:
        if shape and min(shape) < 0:
            raise MalformedMessage(f"{what} declares a tensor of shape {shape}")
    size = sum([math.prod(shape) * dtype.itemsize for dtype, shape in specs])
    if size > limit:
        raise MalformedMessage(f"{what} declares {size} bytes of tensors, more than {limit}")
    make = empty_once if seldom else empty
    return value, [make(shape, dtype) for dtype, shape in specs]
