"""A member's side of catching up: it sends the training state and every later step's results to joiners.

The rules are in :mod:`orch_runtime.protocol.worker.catch_up`. The script's thread copies the state once, and then
passes on references to results, which never change. Each joiner has its own sending thread. So a joiner costs the
sending member one copy of the state, plus memory for the results that are not sent yet, all on the host. The other
members do nothing. The sending thread leaves out what the joiner has
(:mod:`orch_runtime.worker.state.state_difference`), so the script never waits for SHA-256.

The frozen parameters of a large model are not copied, but only for a slot's first attempt to join. If the member's or
the joiner's script changes one of them too early, that attempt fails, and the next one has copies.

If workers have several processes, each local rank serves the same rank of the joiner. All must send parts of one state,
so they begin in the same step: the first in which every rank has its connection and the memory for its copy.
"""

import json
import logging
import select
import socket
import threading
import time
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from orch_core import failpoints
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import Step, WorkerId, worker_order
from orch_runtime.dataplane.step.step_results import Results
from orch_runtime.dataplane.tensors.buffer_pool import empty_once, laid_out, room_for
from orch_runtime.dataplane.wire.peer_group import JSON_LIMIT, LOOK_AFTER_MS, Blob, pack_blob
from orch_runtime.dataplane.wire.tcp_framing import Header, Kind, Sender, unreachable
from orch_runtime.local import local_ranks
from orch_runtime.local.priority import carry_data
from orch_runtime.protocol.worker.catch_up import Backlog, Drops, Item, Need, need
from orch_runtime.worker.state.live_tensors import NONE, LiveTensors
from orch_runtime.worker.state.state_difference import COMPARED_FROM, OutgoingState
from orch_runtime.worker.view.greetings import LENGTH, SAMPLES

if TYPE_CHECKING:
    from orch_runtime.worker.state.snapshot import Snapshot

AT_ONCE = 4 << 20  # up to this state size the script's thread allocates the buffer itself, in under 1 ms
LIVE_FROM = 64 << 20  # bytes of frozen parameters; fewer are copied like the rest

logger = logging.getLogger(__name__)


class StateSender:
    """The connections to the joiners that this member serves; a :class:`orch_runtime.worker.state.snapshot.Sink`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._feeds: dict[WorkerId, _Feed] = {}
        self._drops = Drops()
        self._served: set[int] = set()  # the slots that have connected since they were last in a view
        self._ranks = local_ranks.current()
        self.in_use = False  # with several processes: whether rank 0 had a joiner when it gave out the newest task

    # ---------------------------------------------------------------- the control thread

    def accept(self, joiner: WorkerId, sock: socket.socket, had: Step | None, attempt: int = 0) -> None:
        """Start serving a joiner that has received everything up to step `had`. Takes ownership of the socket."""
        with self._lock:
            before = self._feeds.get(joiner)
            slot, outpaced = worker_order(joiner)[0], self._drops.outpaced(joiner)
            is_first = attempt <= 1 and slot not in self._served
            self._feeds[joiner] = _Feed(joiner, sock, had, attempt, outpaced=outpaced, is_first=is_first)
            self._served.add(slot)
        if before is not None:
            before.close()

    def close(self) -> None:
        with self._lock:
            feeds, self._feeds = self._feeds, {}
        for feed in feeds.values():
            feed.close()

    # ---------------------------------------------------------------- the script's thread

    @property
    def has_joiners(self) -> bool:
        return bool(self._living())

    @property
    def wants_results(self) -> bool:
        """Whether the open step's results must be kept. If that is so on rank 0, whose hello says so, it is on all."""
        if self._ranks.size == 1:
            return bool(self._living())
        return self.in_use or any(feed.has_begun for feed in self._living())

    def begin(self, step: Step, snapshot: "Callable[[], Snapshot] | None", results: Results | None) -> None:
        """Give each waiting joiner the snapshot or the results that it needs to catch up from `step`."""
        waiting = [feed for feed in self._living() if feed.waits]
        for feed in waiting if self._ranks.size == 1 else self._ready_on_all_ranks(waiting, snapshot):
            feed.begin(step, snapshot, results)

    def _ready_on_all_ranks(self, waiting: "list[_Feed]", snapshot: "Callable[[], Snapshot] | None") -> "list[_Feed]":
        for feed in waiting:
            feed.close_if_abandoned()  # it may never begin, so no failed send would show that
        if not self.in_use:
            return []
        ready = {(feed.joiner_id, feed.attempt): feed for feed in waiting if feed.prepare(snapshot)}
        common = self._ranks.combined("serving joiners", {*ready}, lambda sets: set.intersection(*sets))
        return [ready[key] for key in common]

    def push(self, results: Results) -> None:
        """Queue an applied step's results for every joiner, and drop joiners that are too far behind.

        The results must be in host memory.
        """
        feeds = self._living()
        item = _item(results) if feeds else None
        for feed in feeds:
            if item is not None and not feed.push(item):
                with self._lock:
                    self._drops.add(feed.joiner_id)

    def joined(self, members: Collection[WorkerId]) -> None:
        """Reset the count of dropped connections for the workers that have become `members`."""
        with self._lock:
            self._drops.forget(members)
            self._served -= {worker_order(member)[0] for member in members}

    def _living(self) -> "list[_Feed]":
        if not self._feeds:
            return []
        with self._lock:
            for joiner in [joiner for joiner, feed in self._feeds.items() if feed.closed]:
                del self._feeds[joiner]
            return list(self._feeds.values())


class _Feed:
    """The connection and the sending thread for one joiner.

    If `outpaced` is set, the joiner only gets the message that it cannot keep up. `is_first` means that no earlier
    attempt of its slot is known to have failed.
    """

    def __init__(
        self, joiner: WorkerId, sock: socket.socket, had: Step | None, attempt: int, *, outpaced: bool, is_first: bool
    ) -> None:
        self.joiner_id, self.attempt = joiner, attempt
        self.closed = False
        self._outpaced, self._is_first = outpaced, is_first
        self._live = NONE  # of the queued state
        self._sender = Sender(0, sock)
        self._changed = threading.Condition()
        self._backlog = Backlog(had)
        self._room: Tensor | None = None  # for a copy of the state
        self._wanted = 0  # the buffer size that the sending thread is asked to prepare
        threading.Thread(target=self._run, name=f"orch-feeds-{joiner}", daemon=True).start()

    @property
    def waits(self) -> bool:
        """Whether the joiner needs its first item when the next batch begins."""
        return self._backlog.waits and not self._outpaced and not self._wanted

    @property
    def has_begun(self) -> bool:
        return not self._backlog.waits

    def close_if_abandoned(self) -> None:
        """Close the connection if the joiner has closed its end."""
        poll = select.poll()
        with self._changed:  # the sending thread closes the socket only after `closed` is set
            if not self.closed:
                poll.register(self._sender.sock.fileno(), select.POLLRDHUP)
            if poll.poll(0):
                self.close()

    def prepare(self, snapshot: "Callable[[], Snapshot] | None") -> bool:
        """Return whether :meth:`begin` would not have to wait for a later step. If it lacks memory, request that."""
        if self.closed or self._backlog.had is not None:
            return not self.closed
        return snapshot is not None and self._has_room(room_for([*self._to_copy(snapshot().pack()).values()]))

    def begin(self, step: Step, snapshot: "Callable[[], Snapshot] | None", results: Results | None) -> None:
        """Queue the state or results that the joiner needs to catch up from `step`, or keep waiting for a later step.

        The connection is closed if this member cannot supply what the joiner lacks.
        """
        first: Item | None = None
        match need(self._backlog.had, step, kept=results is not None):
            case Need.STATE:
                if snapshot is None:
                    return
                first = self._copy(snapshot().pack(), step)
                if first is None:
                    return
            case Need.RESULTS:
                assert results is not None
                first = _item(results)
            case Need.TOO_MUCH:
                logger.info(
                    "event=follower-refused follower=%s had=%s step=%d", self.joiner_id, self._backlog.had, step
                )
                self.close()
                return
        with self._changed:
            self._backlog.begin(first)
            self._changed.notify()

    def _copy(self, packed: Blob, step: Step) -> Item | None:
        """Copy a packed state for sending, or return None if the buffer for it is not ready yet."""
        began, copied = time.perf_counter(), self._to_copy(packed)
        if not self._has_room(size := room_for([*copied.values()])):
            return None
        room, self._room = self._room, None
        assert room is not None
        tensors = {index: tensor.detach() for index, tensor in enumerate(packed.tensors)}
        self._live = LiveTensors({index: tensor for index, tensor in tensors.items() if index not in copied})
        for index, copy in zip(copied, laid_out([*copied.values()], room), strict=True):
            tensors[index] = copy.copy_(tensors[index])
        blob = Blob(packed.header, [*tensors.values()])
        took = 1000 * (time.perf_counter() - began)
        logger.info("event=captured follower=%s step=%d bytes=%d ms=%.1f", self.joiner_id, step, size, took)
        return Item(step, blob, size, is_state=True)

    def _to_copy(self, packed: Blob) -> dict[int, Tensor]:
        """Return the tensors of a packed state that are copied, by index. Parameters are a state's first tensors."""
        tensors, requires_grad = dict(enumerate(packed.tensors)), packed.header["state"].get("requires_grad", ())
        frozen = {
            at for at, requires in enumerate(requires_grad) if not requires and tensors[at].nbytes >= COMPARED_FROM
        }
        if not self._is_first or sum(tensors[index].nbytes for index in frozen) < LIVE_FROM:
            return tensors
        return {index: tensor for index, tensor in tensors.items() if index not in frozen}

    def _has_room(self, size: int) -> bool:
        """Return whether there is a buffer of `size` bytes, and otherwise have the sending thread prepare one.

        Copying into untouched pages takes about ten times as long and would delay the script, so the sending thread
        touches them first.
        """
        if self._room is None or len(self._room) < size:
            if size > AT_ONCE:
                with self._changed:
                    self._wanted = size
                    self._changed.notify()
                return False
            self._room = empty_once(size, torch.uint8)
        return True

    def push(self, item: Item) -> bool:
        """Queue `item` for sending. Return False if the joiner is too slow and was dropped."""
        with self._changed:
            keeps_up = self.closed or self._backlog.add(item)
            self._changed.notify()
        if not keeps_up:
            logger.warning("event=follower-too-slow follower=%s behind=%d", self.joiner_id, len(self._backlog))
            self.close()
        return keeps_up

    def close(self) -> None:
        """Shut the connection down; the sending thread closes the socket.

        Idempotent, and safe to call from any thread.
        """
        with self._changed:
            self.closed = True
            try:
                self._sender.sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass  # gone already
            self._changed.notify()

    # ---------------------------------------------------------------- the thread

    def _run(self) -> None:
        carry_data()
        try:
            if self._outpaced:
                self._sender.put(Header(Kind.OUTPACED, 0), [])
                self._pump()
            while (item := self._next()) is not None:
                self._send(item)
                del item  # a copy of the state must not stay until the next step ends
        except (OSError, EOFError, MalformedMessage) as error:
            logger.info("event=feed-ended follower=%s why=%r", self.joiner_id, str(error))
        finally:
            self.close()
            self._sender.sock.close()

    def _next(self) -> Item | None:
        """Wait for the next item to send, preparing the state buffer on request.

        Return None once the feed is closed.
        """
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self.closed or self._wanted or len(self._backlog))
                if self.closed:
                    return None
                if (item := self._backlog.take()) is not None:
                    return item
                wanted = self._wanted
            self._room = empty_once(wanted, torch.uint8).zero_()  # slow, so without the lock
            self._wanted = 0

    def _send(self, item: Item) -> None:
        kind = Kind.FOLLOWED_STATE if item.is_state else Kind.FOLLOWED_RESULTS
        text, views = pack_blob(self._lacking(item.payload, item.step) if item.is_state else item.payload)
        half = len(views) // 2
        self._sender.put(
            Header(kind, item.step, length=len(text), behind=len(self._backlog)), [memoryview(text), *views[:half]]
        )
        if item.is_state:
            self._pump()
            failpoints.reach("state-half-sent", item.step)
        self._sender.add(views[half:])
        self._pump()
        if item.is_state:
            logger.info("event=state-sent follower=%s step=%d bytes=%d", self.joiner_id, item.step, self._sender.sent)

    def _lacking(self, packed: Blob, step: Step) -> Blob:
        """Ask the joiner which tensors of a state it has, and return the state without those."""
        state, self._live = OutgoingState(packed, self._live), NONE
        if not state.samples:
            return packed
        text, _ = pack_blob(Blob([state.samples, [*state.live.tensors]]))
        self._sender.put(Header(SAMPLES, step, length=len(text)), [memoryview(text)])
        self._pump()
        (length,) = LENGTH.unpack(self._receive(LENGTH.size))
        if length > JSON_LIMIT:
            raise MalformedMessage(f"a joiner's answer of {length} bytes is larger than {JSON_LIMIT}")
        try:
            return state.lacking(json.loads(self._receive(length)))
        except ValueError as error:
            raise MalformedMessage(f"a joiner's answer cannot be read: {error}") from error

    def _receive(self, size: int) -> bytearray:
        data = bytearray(size)
        rest = memoryview(data)
        while rest:
            try:
                count = self._sender.sock.recv_into(rest)
            except BlockingIOError:
                self._wait_for(select.POLLIN)
                continue
            if count == 0:
                raise EOFError("the joiner has gone")
            rest = rest[count:]
        return data

    def _pump(self) -> None:
        while self._sender.pending:
            self._sender.pump()
            if self._sender.blocked:
                self._wait_for(select.POLLOUT)

    def _wait_for(self, event: int) -> None:
        poll = select.poll()
        poll.register(self._sender.sock.fileno(), event)
        while not poll.poll(LOOK_AFTER_MS):
            if why := unreachable(self._sender.sock):
                raise OSError(why)


def _item(results: Results) -> Item:
    blob = results.encode()
    return Item(results.step, blob, sum(tensor.nbytes for tensor in blob.tensors))
