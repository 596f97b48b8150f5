"""The gRPC stream to the current leader, which is a worker's or agent's only connection to the coordinators.

The client sends its complete status in each message, and receives cluster states and training progress. Each direction
buffers only the newest value, so neither a slow leader nor a slow reader makes memory grow. If no coordinator is
reachable, the stream keeps reconnecting without raising an error.

To find the leader, the stream asks the coordinators in turn. A follower answers with the leader's address. If a
connection is reset, the other coordinators are asked at once. If a coordinator does not answer, for example because it
is suspended, the next one is asked in parallel after a short delay.

A leader answers late when a thousand clients call it at once, and repeated calls would add to its load. So the stream
keeps waiting as long as the connection is alive, and asks the other coordinators at growing intervals. It also extends
its timeout if this process has had no CPU time to read the leader's messages.

Before it calls another host, the stream measures the round trip. A distant leader gets more time, and learns the round
trip from each status.

Coordinators may move to other hosts, so the leader sends their addresses with each cluster state. If the stream finds
no leader at the addresses that it knows, it gets new ones from a file or callback that its creator has provided.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Self

import grpc
import grpc.aio
from tenacity import AsyncRetrying, retry_if_exception_type, wait_exponential, wait_random

from orch_core.contracts.errors import ConfigurationError, MalformedMessage, OrchError
from orch_core.network import links, round_trips
from orch_core.network.calls import aio_channel, is_wrong_token_error
from orch_core.network.hosts import read_addresses
from orch_core.timeouts import slack_s
from orch_runtime.messages.status import Status
from orch_runtime.protocol.leader.failure_detector import LARGE_JOB_SILENCE_S
from orch_runtime.protocol.leader.log_recovery import Mark, knows, mark
from orch_runtime.rpc import wire
from orch_runtime.rpc.v1 import control_pb2_grpc
from orch_runtime.rpc.wire import Redirect, Update

FIRST_WAIT_S = 0.02
LONGEST_WAIT_S = 0.5
STAGGER_S = 0.1  # after this long without an answer, the next replica is asked in parallel
ANSWER_S = 3.0  # after this long without an answer, the addresses are looked up again
AGAIN_S = 0.25  # while one replica does not answer, those that have answered are asked again this often at first
SILENCE_S = 1.5  # a leader sends a message at least every 500 ms
# a replica that has not answered by then is given up; gRPC notices much sooner if it is stopped or unreachable
BUSY_S = 30.0
LATE_S = 0.05  # a timer that is later than this shows that this process lacks CPU time
LATE_LIMIT_S = 10.0  # the most by which a lack of CPU time can extend the silence timeout
STEADY_S = 0.1  # a stream that ends earlier than this counts as a failed attempt

type Whereabouts = str | Callable[[], Sequence[str]]

logger = logging.getLogger(__name__)


class NoLeader(OrchError):
    """An internal signal that there is no leader or that no coordinator can be reached. It never leaves this module."""


def redial() -> AsyncRetrying:
    """Return a policy that retries on NoLeader forever, with exponential back-off capped at about LONGEST_WAIT_S."""
    return AsyncRetrying(
        retry=retry_if_exception_type(NoLeader),
        wait=wait_exponential(multiplier=FIRST_WAIT_S, max=LONGEST_WAIT_S) + wait_random(0, FIRST_WAIT_S),
    )


@dataclass(frozen=True, slots=True)
class _Connection:
    """An open stream to the leader."""

    address: str
    call: Any  # grpc.aio.StreamStreamCall of untyped stubs
    first: Update
    close: AsyncExitStack


class _Silence:
    """A watchdog that triggers the asyncio `timeout` when the leader has sent nothing for too long.

    It waits longer if this process is short of CPU time, because a message may then have arrived without being read.
    """

    def __init__(self, timeout: asyncio.Timeout, first: Update, round_trip_s: float) -> None:
        self._timeout = timeout
        self._slack_s = slack_s(round_trip_s)
        self._loop = asyncio.get_running_loop()
        self.on_update(first)
        self._timer = self._loop.call_at(self._due_at, self._check)

    def on_update(self, update: Update) -> None:
        self._due_at = self._loop.time() + (LARGE_JOB_SILENCE_S if update.large else SILENCE_S) + self._slack_s

    def close(self) -> None:
        self._timer.cancel()

    def _check(self) -> None:
        now = self._loop.time()
        if now < self._due_at:
            self._timer = self._loop.call_at(self._due_at, self._check)
        elif now - self._timer.when() > LATE_S and now < self._due_at + LATE_LIMIT_S:
            self._timer = self._loop.call_later(AGAIN_S, self._check)
        else:
            self._timeout.reschedule(now)


class LeaderStream:
    """A connection to the current leader that finds the leader and reconnects by itself.

    ``async with LeaderStream(addresses, token, who) as stream:`` starts one background task, and leaving the block ends
    it. All methods must be called on the event loop that entered the block.

    Args:
        addresses: The coordinators' addresses, as ``host:port``.
        token: The job's token.
        who: This process's id, for the leader's log. If it is a worker's id, the leader sends a shortened
            cluster state.
        tls_token: The token, or "" with `--insecure`. Coordinators refuse a client whose `--insecure` setting differs
            from theirs. This stream itself is encrypted in both cases.
        whereabouts: Where to look up the coordinators' addresses after they have moved. This is either the path of a
            file or a function, which may block. Pass "" to disable the lookup.
    """

    def __init__(
        self, addresses: Sequence[str], token: str, who: str, tls_token: str = "", whereabouts: Whereabouts = ""
    ) -> None:
        self.leader: str | None = None  # address of the connected leader
        self.has_forgotten = False  # the leader lacks a cluster state that this stream received earlier
        self._order = deque(addresses)  # the order in which the coordinators are asked
        self._token = token
        self._tls_token = tls_token
        self._look = (
            whereabouts if callable(whereabouts) else partial(read_addresses, whereabouts) if whereabouts else None
        )
        self._reading: asyncio.Future[Sequence[str]] | None = None  # a pending call of `_look`, in a thread
        self._looked_up = {*addresses}  # its last result, which may be older than what the leader has sent since
        self._who = who
        self._has_met_other_job = False
        self._is_large = False  # according to the last update
        self._status: Status | None = None
        self._status_changed = asyncio.Event()
        self._pending_update: Update | None = None
        self._update_arrived = asyncio.Event()
        self._newest: bytes | None = None  # the newest cluster state received
        self._mark: Mark = (("", -1),)  # the lineage and revision of `_newest`
        self._must_return_state = False  # `_newest` must be sent back to the leader
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._run(), name="leader-stream")
        self._task.add_done_callback(lambda _: self._update_arrived.set())
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        task = self._task
        if task is None:
            return
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled() and (failure := task.exception()) is not None and error is None:
            raise failure

    def send(self, status: Status) -> None:
        """Queue this worker's or agent's `status` for sending to the leader, without blocking.

        It replaces any older status that has not been sent yet. If the leader changes, the latest status is sent again.
        """
        self._status = status
        self._status_changed.set()

    async def updates(self) -> AsyncIterator[Update]:
        """Yield the newest cluster state and progress as they arrive, until the stream ends.

        Only one reader is supported. No cluster state is yielded twice, and a slow reader skips intermediate ones.
        """
        while True:
            await self._update_arrived.wait()
            self._update_arrived.clear()
            if (update := self._pending_update) is not None:
                self._pending_update = None
                yield update
            elif self._task is None or self._task.done():
                return

    # ------------------------------------------------------------------------------------------------ the task

    async def _run(self) -> None:
        while True:  # each iteration finds a leader and reads from it until it is lost
            async for attempt in redial():
                with attempt:
                    connection = await self._search()
                    try:
                        successor = await self._follow(connection)
                    finally:
                        self.leader = None
                        await connection.close.aclose()
                        _move(self._order, connection.address, to_front=False)  # the others first
                    _move(self._order, successor, to_front=True)

    async def _look_up(self) -> None:
        """Refresh the coordinators' addresses from the callback `_look`, if there is one.

        The callback may read from a file system that hangs. So it runs in a thread, and is awaited for at most
        `ANSWER_S` seconds. No second thread is started while the first is still blocked.
        """
        if self._look is None:
            return
        reading = self._reading or asyncio.ensure_future(asyncio.to_thread(self._look))
        done, _ = await asyncio.wait([reading], timeout=ANSWER_S)
        self._reading = None if done else reading
        if not done:
            return
        try:
            addresses = reading.result()
        except ConfigurationError as error:  # the file is being written
            logger.debug("event=whereabouts-unreadable who=%s why=%r", self._who, str(error))
            return
        if {*addresses} != self._looked_up:
            self._looked_up = {*addresses}
            self._adopt(addresses)

    def _adopt(self, addresses: Sequence[str]) -> None:
        if addresses and {*addresses} != {*self._order}:
            logger.info("event=coordinators-moved who=%s to=%s", self._who, ",".join(addresses))
            self._order.clear()
            self._order.extend(addresses)

    async def _search(self) -> _Connection:
        """Find the leader by asking the coordinators in turn, and return a stream to it. Raises NoLeader.

        If a coordinator is slow to answer, the next one is asked in parallel.
        """
        todo = deque(self._order)
        asked = set[str]()
        tasks: dict[asyncio.Task[_Connection | Redirect], str] = {}
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            while todo or tasks:
                if todo:
                    address = todo.popleft()
                    if address in asked:
                        continue
                    asked.add(address)
                    tasks[asyncio.create_task(self._ask(address), name=f"ask {address}")] = address
                retry_s = min(max(AGAIN_S, (loop.time() - began) / 2), ANSWER_S if self._is_large else LONGEST_WAIT_S)
                done, _ = await asyncio.wait(
                    tasks, timeout=STAGGER_S if todo else retry_s, return_when=asyncio.FIRST_COMPLETED
                )
                tasks = {task: address for task, address in tasks.items() if task not in done}
                answers = [task.result() for task in done]
                connections = [result for result in answers if isinstance(result, _Connection)]
                for spare in connections[1:]:
                    await spare.close.aclose()
                if connections:
                    return connections[0]
                todo.extendleft(answer.leader for answer in answers if isinstance(answer, Redirect) and answer.leader)
                if not (done or todo):  # an election may be over by now
                    if loop.time() > began + ANSWER_S:
                        await self._look_up()
                    asked = {*tasks.values()}
                    todo.extend(self._order)
        finally:
            await _cancel({*tasks})
        await self._look_up()  # for the next attempt, because the coordinators may have moved
        raise NoLeader("no coordinator leads")

    async def _ask(self, address: str) -> _Connection | Redirect:
        if not await links.measure(address):
            return Redirect("")
        async with AsyncExitStack() as stack:
            metadata = wire.metadata(self._token, self._who, wire.link_mode(address, self._tls_token))
            channel = aio_channel(address, self._token)
            stack.push_async_callback(channel.close, None)
            stub = control_pb2_grpc.CoordinatorStub(channel)
            try:
                async with asyncio.timeout(BUSY_S):
                    call = stub.Report(metadata=metadata)
                    answer = await _read(call)
            except (grpc.RpcError, MalformedMessage, TimeoutError) as error:
                logger.debug("event=coordinator-failed who=%s address=%s error=%r", self._who, address, _cause(error))
                if isinstance(error, grpc.RpcError) and is_wrong_token_error(error) and not self._has_met_other_job:
                    self._has_met_other_job = True
                    logger.warning("event=token-refused who=%s address=%s", self._who, address)
                return Redirect("")
            if isinstance(answer, Redirect):
                return answer
            return _Connection(address, call, answer, stack.pop_all())

    async def _follow(self, line: _Connection) -> str:
        """Exchange messages with the leader until the stream ends. Return the next leader's address, or "" if unknown.

        Raises NoLeader if the stream ended within `STEADY_S` seconds. That makes the caller pause before it reconnects,
        instead of retrying in a tight loop.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        successor = ""
        self.leader = line.address
        logger.info("event=leader-found who=%s leader=%s term=%d", self._who, line.address, line.first.term)
        if self._status is not None:
            self._status_changed.set()
        round_trip_s = round_trips.known_s(line.address)
        writer = asyncio.create_task(self._write(line.call, round_trip_s), name="leader-stream-writer")
        try:
            self._take(line.first)
            async with asyncio.timeout(None) as timeout:
                with closing(_Silence(timeout, line.first, round_trip_s)) as silence:
                    while isinstance(answer := await _read(line.call), Update):
                        self._take(answer)
                        silence.on_update(answer)
            successor = answer.leader
            cause = f"it leads no more; its successor: {successor or 'unknown'}"
        except (grpc.RpcError, MalformedMessage, TimeoutError) as error:
            cause = _cause(error)
        finally:
            await _cancel({writer})
        logger.info("event=leader-lost who=%s leader=%s cause=%r", self._who, line.address, cause)
        if loop.time() - began < STEADY_S:
            raise NoLeader(cause)
        return successor

    async def _write(self, call: Any, round_trip_s: float) -> None:
        try:
            while True:
                await self._status_changed.wait()
                self._status_changed.clear()
                if self._must_return_state and self._newest is not None:
                    self._must_return_state = False
                    await call.write(wire.pack_cluster_state(self._newest))
                if self._status is not None:
                    status = replace(self._status, round_trip_s=round_trip_s) if round_trip_s else self._status
                    await call.write(wire.pack_status(status))
        except (grpc.RpcError, asyncio.InvalidStateError) as error:
            # the reader gets the error, too
            logger.debug("event=status-unsent who=%s cause=%r", self._who, _cause(error))

    def _take(self, update: Update) -> None:
        """Buffer a message from the leader for :meth:`updates`, merging it with any unread one.

        A cluster state that is outdated or was already received is dropped.
        """
        self._is_large = update.large
        if update.cluster_state is not None:
            new = mark(update)
            self.has_forgotten = self._must_return_state = not knows(new, self._mark)
            if self.has_forgotten:
                newest = self._mark[-1][1]
                logger.info("event=stale-document who=%s revision=%d newest=%d", self._who, update.revision, newest)
                self._status_changed.set()
            if self.has_forgotten or new == self._mark:
                update = replace(update, cluster_state=None)
            else:
                self._newest = update.cluster_state
                self._mark = new
                self._adopt(update.coordinators)
        waiting = self._pending_update
        if waiting is not None:
            update = Update(
                update.cluster_state or waiting.cluster_state,
                update.progress or waiting.progress,
                update.term,
                update.revision if update.cluster_state else waiting.revision,
                update.lineage if update.cluster_state else waiting.lineage,
            )
        if update.cluster_state or update.progress:
            self._pending_update = update
            self._update_arrived.set()


async def _read(call: Any) -> Update | Redirect:
    """Read and decode a coordinator's next message from the gRPC stream `call`.

    If the stream has ended, return a `Redirect` without an address, so that the caller searches for the leader again.
    """
    message = await call.read()
    if message is grpc.aio.EOF:  # type: ignore[attr-defined]
        return Redirect("")
    return wire.unpack_update(message)


def _move(order: deque[str], address: str, *, to_front: bool) -> None:
    if address in order:
        order.remove(address)
        order.insert(0 if to_front else len(order), address)


async def _cancel(tasks: set[asyncio.Task[Any]]) -> None:
    """Cancel `tasks`, wait for them, and close any stream that one of them has already opened."""
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled() and task.exception() is None and isinstance(connection := task.result(), _Connection):
            await connection.close.aclose()


def _cause(error: BaseException) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name}: {error.details()}"
    return str(error) or type(error).__name__
