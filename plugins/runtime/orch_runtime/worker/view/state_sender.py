"""A member's side of catching up: it sends the training state and every later step's results to joiners.

The rules are in :mod:`orch_runtime.protocol.worker.catch_up`. Each joiner has its own sending thread. The script's
thread copies the state once, and then queues each step's results, which need no copy because they never change. So a
joiner costs this member host memory for one copy of the state and for the unsent results. The other members do nothing.

Tensors that the joiner already has are not sent (:mod:`orch_runtime.worker.state.state_difference`). The sending thread
finds them by their SHA-256 hashes, so the script never waits for hashing. Hashing a large model's frozen weights can
take as long as many steps. It is therefore done first, before results start to queue up. The script's thread then
leaves the joiner's existing frozen weights out of its copy.

If workers have several processes, each process sends its part of the state to the matching process of the joiner. All
parts must come from the same step. So sending begins only when every process has hashed its frozen weights and has
allocated the memory for its copy.
"""

import json
import logging
import select
import socket
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from orch_core import failpoints
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import Step, WorkerId
from orch_runtime.dataplane.step.step_results import Results
from orch_runtime.dataplane.tensors.buffer_pool import empty_once, laid_out, room_for
from orch_runtime.dataplane.tensors.intra_op_threads import compute_serially
from orch_runtime.dataplane.wire.peer_group import JSON_LIMIT, LOOK_AFTER_MS, Blob, pack_blob
from orch_runtime.dataplane.wire.tcp_framing import Header, Kind, Sender, unreachable
from orch_runtime.local import local_ranks
from orch_runtime.local.priority import reset_priority
from orch_runtime.local.resource_limits import spare_bytes
from orch_runtime.protocol.worker.catch_up import Attempt, Backlog, Drops, Item, Need, need
from orch_runtime.worker.state.snapshot import Snapshot
from orch_runtime.worker.state.state_difference import FrozenWeights, OutgoingState, Question
from orch_runtime.worker.view.greetings import LENGTH, SAMPLES

AT_ONCE = 4 << 20  # up to this state size the script's thread allocates the buffer itself, in under 1 ms

logger = logging.getLogger(__name__)


class StateSender:
    """The part of a member that sends its training state and each step's results to joiners.

    It implements :class:`orch_runtime.worker.state.snapshot.Sink`.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._feeds: dict[WorkerId, _Feed] = {}
        self._drops = Drops()
        self._ranks = local_ranks.current()
        self.in_use = False  # with several processes: whether rank 0 had a joiner when it gave out the newest task

    # ---------------------------------------------------------------- the control thread

    def accept(self, joiner: WorkerId, sock: socket.socket, had: Step | None, attempt: int = 0) -> None:
        """Start serving a joiner that has received everything up to step `had`. Takes ownership of the socket."""
        with self._lock:
            before = self._feeds.get(joiner)
            feed = self._feeds[joiner] = _Feed(joiner, sock, had, attempt)
            self._dismiss_if_outpaced(feed)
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
        """Whether the current step's results must be kept for a joiner.

        If the worker's first process keeps them, all its processes do. When a new view starts, the first process tells
        the other members which results are available, and it speaks for the whole worker.
        """
        if self._ranks.size == 1:
            return bool(self._living())
        return self.in_use or any(feed.has_begun for feed in self._living())

    def begin(self, step: Step, snapshot: Callable[[], Snapshot] | None, results: Results | None) -> None:
        """Start sending to the joiners that are waiting to catch up, at the beginning of `step`.

        A joiner without a training state gets the one that `snapshot()` returns. A joiner that lacks only the previous
        step gets that step's `results`.
        """
        waiting = [feed for feed in self._living() if feed.waits]
        for feed in waiting:
            feed.close_if_abandoned()  # sending may never begin, so no failed send would reveal that the joiner left
        if not (self.in_use if self._ranks.size > 1 else waiting):
            return
        self._share_drops(waiting)
        snapshot = cache(snapshot) if snapshot else None  # the check and the copy must use the same snapshot
        ready = self._on_all_ranks([feed for feed in waiting if feed.prepare(snapshot)])
        if ready:  # confirming reads all frozen weights, so it is not repeated while another rank prepares
            for feed in self._on_all_ranks([feed for feed in ready if feed.prepare(snapshot, confirms=True)]):
                feed.begin(step, snapshot, results)

    def _share_drops(self, waiting: list[_Feed]) -> None:
        attempts = self._ranks.combined("counting drops", self._drops.attempts, lambda sets: set.union(*sets))
        with self._lock:
            self._drops.attempts = attempts
            for feed in waiting:
                self._dismiss_if_outpaced(feed)

    def _dismiss_if_outpaced(self, feed: _Feed) -> None:
        if self._drops.outpaced(feed.joiner_id):
            feed.dismiss()

    def _on_all_ranks(self, feeds: list[_Feed]) -> list[_Feed]:
        attempts = {feed.attempt for feed in feeds}
        common = self._ranks.combined("serving joiners", attempts, lambda sets: set.intersection(*sets))
        return [feed for feed in feeds if feed.attempt in common]

    def push(self, results: Results) -> None:
        """Queue an applied step's results for every joiner, and drop joiners that are too far behind.

        The results must be in host memory.
        """
        feeds = self._living()
        item = _item(results) if feeds else None
        for feed in feeds:
            if item is not None and not feed.push(item):
                with self._lock:
                    self._drops.attempts.add(feed.attempt)
                feed.close()  # after the drop is counted, because the joiner reconnects at once

    def joined(self, members: Collection[WorkerId]) -> None:
        """Reset the count of failed attempts to catch up for each worker in `members`, because it has now joined.

        An attempt counts as failed if the joiner was disconnected for being too slow.
        """
        with self._lock:
            self._drops.forget(members)

    def _living(self) -> list[_Feed]:
        if not self._feeds:
            return []
        with self._lock:
            for joiner in [joiner for joiner, feed in self._feeds.items() if feed.closed]:
                del self._feeds[joiner]
            return list(self._feeds.values())


class _Feed:
    """The connection and the sending thread for one joiner."""

    def __init__(self, joiner: WorkerId, sock: socket.socket, had: Step | None, attempt: int) -> None:
        self.joiner_id = joiner
        self.attempt: Attempt = joiner, attempt
        self.closed = self._is_dismissed = False
        self._sender = Sender(0, sock)
        self._changed = threading.Condition()
        self._backlog = Backlog(spare_bytes, had)
        self._frozen: FrozenWeights | None = None
        self._room: Tensor | None = None  # the buffer for a copy of the state
        self._task: Callable[[], None] | None = None  # what the sending thread has to do before anything is queued
        threading.Thread(target=self._run, name=f"orch-feeds-{joiner}", daemon=True).start()

    @property
    def waits(self) -> bool:
        """Whether the joiner is waiting for this member to start sending it the training state or step results.

        Sending can start only at the beginning of a step.
        """
        return self._backlog.waits and not self._is_dismissed and self._task is None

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

    def dismiss(self) -> None:
        """Notify the joiner that it is too slow to catch up, and send it nothing else."""
        if self.waits and self._frozen is None:  # the joiner expects that message only as the first one
            self._is_dismissed = True
            self._request(self._send_outpaced)

    def prepare(self, snapshot: Callable[[], Snapshot] | None, *, confirms: bool = False) -> bool:
        """Return whether sending to the joiner can begin in this step, and start any preparation that is missing.

        The sending thread prepares by finding the frozen weights that the joiner already has, and by allocating a
        buffer. If `confirms` is true, this method also checks that those weights have not changed since. Such a call
        must precede :meth:`begin` in the same step.
        """
        if self.closed or not self.waits:
            return False
        if self._backlog.had is not None:
            return True
        if snapshot is None:
            return False
        packed = snapshot().pack()
        if self._frozen is None:
            self._frozen = FrozenWeights(packed)
            if self._frozen.question.samples:
                sizes = [room_for([tensor]) for tensor in packed.tensors]
                self._request(partial(self._compare, self._frozen, sizes))
                return False
        if confirms:
            self._frozen.confirm(packed)
        return self._has_room(room_for([*self._frozen.others(packed).values()]))

    def begin(self, step: Step, snapshot: Callable[[], Snapshot] | None, results: Results | None) -> None:
        """Queue the state or results that the joiner needs to catch up from `step`.

        The connection is closed if this member cannot supply what the joiner lacks.
        """
        first: Item | None = None
        match need(self._backlog.had, step, kept=results is not None):
            case Need.STATE:
                assert snapshot is not None
                first = self._copy(snapshot().pack(), step)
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

    def _copy(self, packed: Blob, step: Step) -> Item:
        """Copy the tensors of the training state `packed` into the send buffer, and return the item to queue.

        Frozen weights that the joiner already has are left out.
        """
        buffer, self._room = self._room, None
        assert buffer is not None
        assert self._frozen is not None
        began = time.perf_counter()
        tensors = self._frozen.others(packed)
        places = laid_out([*tensors.values()], buffer)
        size = room_for([*tensors.values()])
        copies = {index: place.copy_(tensors[index]) for index, place in zip(tensors, places, strict=True)}
        took = 1000 * (time.perf_counter() - began)
        logger.info("event=captured follower=%s step=%d bytes=%d ms=%.1f", self.joiner_id, step, size, took)
        return Item(step, (packed.header, copies, self._frozen.equal), size, is_state=True)

    def _request(self, task: Callable[[], None]) -> None:
        with self._changed:
            self._task = task
            self._changed.notify()

    def _has_room(self, size: int) -> bool:
        """Return whether a buffer of `size` bytes is ready for the copy of the training state that a joiner will get.

        A small buffer is allocated at once. For a large one, return False and let the background thread allocate it and
        touch its pages. Copying into untouched pages takes about ten times as long, which would delay the script.
        """
        if self._room is None or len(self._room) < size:
            if size > AT_ONCE:
                self._request(partial(self._make_room, size))
                return False
            self._room = empty_once(size, torch.uint8)
        return True

    def push(self, item: Item) -> bool:
        """Queue `item` for sending. Return False if the joiner is too slow and must be dropped."""
        with self._changed:
            keeps_up = self.closed or self._backlog.add(item)
            self._changed.notify()
        if not keeps_up:
            logger.warning("event=follower-too-slow follower=%s behind=%d", self.joiner_id, len(self._backlog))
        return keeps_up

    def close(self) -> None:
        """Shut the connection down; the sending thread closes the socket.

        Idempotent, and safe to call from any thread.
        """
        with self._changed:
            self.closed = True
            with suppress(OSError):  # gone already
                self._sender.sock.shutdown(socket.SHUT_RDWR)
            self._changed.notify()

    # ---------------------------------------------------------------- the thread

    def _run(self) -> None:
        reset_priority()
        compute_serially()
        try:
            while (item := self._next()) is not None:
                self._send(item)
                del item  # a copy of the state must not stay until the next step ends
        except (OSError, EOFError, MalformedMessage) as error:
            logger.info("event=feed-ended follower=%s why=%r", self.joiner_id, str(error))
        finally:
            self.close()
            self._sender.sock.close()

    def _next(self) -> Item | None:
        """Wait for the next state or results to send to the joiner. Return None once the connection is closed.

        Meanwhile, run any requested preparation, such as allocating a buffer.
        """
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self.closed or self._task or len(self._backlog))
                if self.closed:
                    return None
                if (item := self._backlog.take()) is not None:
                    return item
            assert self._task is not None
            self._task()  # slow, so without the lock
            self._task = None

    def _send_outpaced(self) -> None:
        self._sender.put(Header(Kind.OUTPACED, 0), [])
        self._pump()
        self._receive(1)  # ends the feed when the joiner hangs up

    def _compare(self, frozen: FrozenWeights, sizes: list[int]) -> None:
        """Ask the joiner which frozen weights it already has, and allocate a buffer for sending the other tensors.

        `sizes` has the size in bytes of every tensor of the training state.
        """
        self._ask(frozen.question)
        frozen.hash()
        frozen.compare(self._answer())
        self._make_room(sum(size for index, size in enumerate(sizes) if index not in frozen.equal))

    def _make_room(self, size: int) -> None:
        self._room = None
        self._room = empty_once(size, torch.uint8).zero_()

    def _send(self, item: Item) -> None:
        kind = Kind.FOLLOWED_STATE if item.is_state else Kind.FOLLOWED_RESULTS
        text, views = pack_blob(self._lacking(OutgoingState(*item.payload)) if item.is_state else item.payload)
        half = len(views) // 2
        self._sender.put(
            Header(kind, item.step, length=len(text), behind=len(self._backlog)), [memoryview(text), *views[:half]]
        )
        if item.is_state:
            self._pump(is_item=True)
            failpoints.reach("state-half-sent", item.step)
        self._sender.add(views[half:])
        self._pump(is_item=True)
        with self._changed:
            self._backlog.delivered()
        if item.is_state:
            logger.info("event=state-sent follower=%s step=%d bytes=%d", self.joiner_id, item.step, self._sender.sent)

    def _lacking(self, state: OutgoingState) -> Blob:
        """Ask the joiner which tensors of a state it has, and return the state without those."""
        if not state.question.samples:
            return state.lacking([])
        self._ask(state.question)
        return state.lacking(self._answer())

    def _ask(self, question: Question) -> None:
        text, _ = pack_blob(Blob(question))
        self._sender.put(Header(SAMPLES, 0, length=len(text)), [memoryview(text)])
        self._pump()

    def _answer(self) -> Any:
        (length,) = LENGTH.unpack(self._receive(LENGTH.size))
        if length > JSON_LIMIT:
            raise MalformedMessage(f"a joiner's answer of {length} bytes is larger than {JSON_LIMIT}")
        try:
            return json.loads(self._receive(length))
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

    def _pump(self, *, is_item: bool = False) -> None:
        while self._sender.pending:
            before = self._sender.sent
            self._sender.pump()
            if is_item:
                with self._changed:
                    self._backlog.sent(self._sender.sent - before)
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
