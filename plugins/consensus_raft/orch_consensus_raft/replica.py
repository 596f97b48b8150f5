"""The asyncio driver of the Raft state machine, which connects it to the network, the disk and a timer.

A single task, the owner, runs the state machine (the node), and every input becomes an event in a bounded inbox. The
owner takes all queued events, passes them to the node and carries out the effects. A separate thread then persists the
whole batch with one write and one sync, while the next batch accumulates. That thread costs about 70 us per commit (a
median of 0.30 instead of 0.22 ms for 30 KB). It keeps heartbeats flowing during a sync, which can take seconds while a
checkpoint is written to the same disk.

A failed write stops the replica: it steps down, reports the error and answers no more messages. It never acknowledged
anything that it had not made durable.
"""

import asyncio
import logging
import random
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import assert_never

from orch_consensus_raft.events import (
    Accept,
    AddLearner,
    Apply,
    Drop,
    Event,
    Lead,
    PeerConnected,
    PeerReset,
    Persist,
    Persisted,
    Postpone,
    Promote,
    Proposal,
    Refuse,
    Remove,
    Replace,
    Request,
    Resign,
    Send,
    StepDown,
    Tick,
    Transfer,
)
from orch_consensus_raft.messages import Configuration, PersistentState
from orch_consensus_raft.node import Node, Role
from orch_consensus_raft.transport import Transport
from orch_consensus_raft.wal import LogInUse, WriteAheadLog
from orch_core.contracts.address import split
from orch_core.contracts.consensus import (
    Committed,
    Consensus,
    ConsensusStatus,
    Leadership,
    ReplicaMembership,
    ReplicaSpec,
)
from orch_core.contracts.errors import ConfigurationError, LeadershipLost, OrchError
from orch_core.contracts.ids import CoordinatorId, Term
from orch_core.failpoints import reach

INBOX_SIZE = 256  # events; producers wait when the inbox is full
UNRESPONSIVE_S = 1.0  # a peer that has not answered for this long is reported in the status
DOCUMENT_LIMIT = 16 * 1024 * 1024  # bytes
LOCK_TIMEOUT_S = 5.0  # how long a restarted replica waits for its predecessor to unlock the log
LOCK_RETRY_S = 0.02

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Request:
    """A write, membership change or leadership transfer that is queued for the Raft node.

    The future `committed` becomes true when the request succeeds. It becomes false if the request had to wait for an
    earlier membership change and must now be submitted again.
    """

    event: Request
    committed: asyncio.Future[bool]


@dataclass(frozen=True, slots=True)
class _Waiter:
    """A request to the leader that is waiting until the log is committed up to `answer.index`."""

    answer: Accept | Postpone
    committed: asyncio.Future[bool]
    since: float


class _Notifier:
    """A reusable asyncio event: each call of `notify_all` wakes the tasks that are waiting at that moment."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify_all(self) -> None:
        previous, self._event = self._event, asyncio.Event()
        previous.set()

    async def wait(self) -> None:
        await self._event.wait()


class RaftLeadership(Leadership):
    """One term of leadership of a Raft replica, as returned by :meth:`RaftReplica.lead`."""

    def __init__(self, replica: RaftReplica, term: Term, document: bytes | None) -> None:
        self.term = term
        self.document = document
        self._replica = replica
        self._commit_lock = asyncio.Lock()
        self._over = asyncio.Event()
        self._reason = ""

    @property
    def is_over(self) -> bool:
        return self._over.is_set()

    async def commit(self, document: bytes) -> None:
        if len(document) > DOCUMENT_LIMIT:
            raise ConfigurationError(f"a document of {len(document)} bytes is larger than {DOCUMENT_LIMIT}")
        async with self._commit_lock:
            if self.is_over:
                raise LeadershipLost(f"term {self.term} is over: {self._reason}")
            await self._replica.submit(Proposal(self.term, bytes(document)))

    async def replace(self, replica: CoordinatorId) -> None:
        await self._replica.submit(Replace(self.term, replica))

    async def lost(self) -> None:
        await self._over.wait()

    async def resign(self) -> None:
        await self._replica.resign(self.term)

    def end(self, reason: str) -> None:
        self._reason = self._reason or reason
        self._over.set()


class RaftReplica(Consensus, ReplicaMembership):
    """The Raft replica in one coordinator, which runs the Raft state machine with a real network, disk and timer."""

    encrypts = True

    def __init__(self, spec: ReplicaSpec) -> None:
        if spec.id not in spec.peers:
            raise ConfigurationError(f"replica {spec.id} is not among the replicas {', '.join(spec.peers)}")
        if spec.joins and len(spec.peers) > 1:
            raise ConfigurationError(f"replica {spec.id} joins a running group, so it must be its own only peer")
        if spec.options:
            raise ConfigurationError(f"raft has no option {', '.join(spec.options)}")
        self._spec = spec
        self._wal = WriteAheadLog(spec.folder, spec.id)
        self._inbox: asyncio.Queue[Event | _Request] = asyncio.Queue(INBOX_SIZE)
        self._transport = Transport(spec, self._inbox.put, self._peer_connected, self._peer_reset)
        # Connection events in the order of their arrival, at most two per peer.
        self._link_events: dict[PeerConnected | PeerReset, None] = {}
        self._state_changed = _Notifier()
        self._disk: ThreadPoolExecutor | None = None
        self._node: Node | None = None
        self._owner: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._unsaved: list[Persist] = []
        self._writing: asyncio.Future[None] | None = None
        self._saves = self._sends = 0  # counters that select where a test injects a failure
        self._batch_in_flight: tuple[Persist, ...] = ()
        self._waiting: list[_Waiter] = []
        self._configuration: Configuration | None = None  # the last configuration that was passed to the transport
        self._dropped: dict[CoordinatorId, str] = {}  # the last reason that was logged for each sender
        self._newest: Committed | None = None
        self._leadership: RaftLeadership | None = None
        self._last_commit_s: float | None = None
        self._failure: OrchError | None = None
        self._closed = False

    # ---- the contract ------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._disk = ThreadPoolExecutor(max_workers=1, thread_name_prefix=f"raft-disk-{self._spec.id}")
        try:
            saved = await self._open_log()
            spec = self._spec
            self._node = Node(spec.id, spec.peers, saved, loop.time(), random=random.random, joins=spec.joins)
            self._newest = self._node.log.base.document
            await self._transport.start(saved.disk)
        except BaseException:
            await self.close()
            raise
        self._owner = asyncio.create_task(self._run_owner(self._node), name=f"raft {self._spec.id}")

    async def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._owner is not None:
            self._owner.cancel()
            await asyncio.gather(self._owner, return_exceptions=True)
        if self._writing is not None:
            await asyncio.gather(self._writing, return_exceptions=True)
        self._fail_waiters("the replica is closed")
        await self._transport.close()
        if self._disk is not None:
            self._disk.shutdown(wait=True)
            self._disk = None
        self._wal.close()

    async def lead(self) -> Leadership:
        while True:
            self._check_alive()
            if self._leadership is not None and not self._leadership.is_over:
                return self._leadership
            await self._state_changed.wait()

    async def watch(self) -> AsyncIterator[Committed]:
        seen = 0
        while not self._closed:
            newest = self._newest
            if newest is not None and newest.index > seen:
                seen = newest.index
                yield newest
                continue
            if self._failure is not None:
                raise self._failure
            await self._state_changed.wait()

    def status(self) -> ConsensusStatus:
        node = self._node
        if node is None or self._closed or self._failure is not None:
            term, index = (node.term, node.log.base.index) if node is not None else (Term(0), 0)
            return ConsensusStatus(self._spec.id, "follower", term, None, quorum=False, commit_index=index)
        return ConsensusStatus(
            id=self._spec.id,
            role=_role(node),
            term=node.term,
            leader=node.leader,
            quorum=node.has_quorum(asyncio.get_running_loop().time()),
            commit_index=node.log.base.index,
            last_commit_s=self._last_commit_s,
            unheard=node.unresponsive_peers(UNRESPONSIVE_S),
            refused=node.refused,
            missing=node.missing,
            voters=tuple(sorted(node.configuration.voters)),
            learners=tuple(sorted(node.configuration.learners)),
        )

    async def add_learner(self, replica: CoordinatorId, address: str) -> None:
        split(address)  # raises ConfigurationError for a malformed address
        await self.submit(AddLearner(self._leader_term(), replica, address, self._spec.peers))

    async def promote(self, replica: CoordinatorId) -> None:
        await self.submit(Promote(self._leader_term(), replica))

    async def remove(self, replica: CoordinatorId) -> None:
        await self.submit(Remove(self._leader_term(), replica))

    async def transfer(self, replica: CoordinatorId) -> None:
        await self.submit(Transfer(self._leader_term(), replica))

    def _leader_term(self) -> Term:
        if self._leadership is None:
            raise LeadershipLost(f"replica {self._spec.id} is not the leader")
        return self._leadership.term

    # ---- for RaftLeadership and for tests ----------------------------------------------------------------------------

    async def submit(self, event: Request) -> None:
        """Submit a write or membership change and wait for its commit, or wait until a leadership transfer has begun.

        Raises LeadershipLost if it was not committed or the outcome is unknown, and ConfigurationError if the leader
        rejects a change. If an error such as a failed disk write has stopped the replica, that error is raised.
        """
        while True:
            self._check_alive()
            request = _Request(event, asyncio.get_running_loop().create_future())
            await self._inbox.put(request)
            if self._closed or self._failure is not None:
                self._fail_waiters("the replica ended")
            if await request.committed:
                return

    async def resign(self, term: Term) -> None:
        await self._inbox.put(Resign(term))

    def abort(self) -> None:
        """Stop like a killed process, by breaking all connections without notice. Call `close` afterwards."""
        self._transport.abort()
        if self._owner is not None:
            self._owner.cancel()

    # ---- callbacks of the transport and the timer --------------------------------------------------------------------

    def _peer_connected(self, peer: CoordinatorId, round_trip_s: float) -> None:
        self._queue_link_event(PeerConnected(peer, round_trip_s))

    def _peer_reset(self, peer: CoordinatorId) -> None:
        self._queue_link_event(PeerReset(peer))

    def _queue_link_event(self, link_event: PeerConnected | PeerReset) -> None:
        self._link_events.pop(link_event, None)
        self._link_events[link_event] = None
        self._wake_owner()

    def _wake_owner(self) -> None:
        """Wake the task that runs the Raft node, by putting a `Tick` event into its queue.

        If the queue is full, no event is added, because the queued events already wake the task.
        """
        if not self._inbox.full():
            self._inbox.put_nowait(Tick())

    # ---- the owner task, which runs the node -------------------------------------------------------------------------

    async def _run_owner(self, node: Node) -> None:
        """Pass events to the Raft node until the replica fails or this task is cancelled."""
        try:
            self._process_batch(node, Tick())
            while self._failure is None:
                self._process_batch(node, await self._inbox.get())
        except OSError as error:
            self._fail(
                ConfigurationError(
                    f"replica {self._spec.id} cannot write its log {self._wal.path}: {error.strerror or error};"
                    " make room or mend the disk, then start it again"
                )
            )
        except Exception as error:  # top of the task: nothing else would report the error
            logger.exception("the replica broke replica=%s", self._spec.id)
            self._fail(OrchError(f"replica {self._spec.id} stopped: {error!r}; see its log"))

    def _process_batch(self, node: Node, event: Event | _Request) -> None:
        """Handle `event` and all other pending events, start the next disk write, and reset the timer."""
        self._handle(node, event)
        for _ in range(self._inbox.qsize()):
            self._handle(node, self._inbox.get_nowait())
        links, self._link_events = self._link_events, {}
        for link_event in links:
            self._handle(node, link_event)
        self._finish_write(node)
        self._start_write(node)
        self._follow_configuration(node)
        self._reset_timer(node)

    def _handle(self, node: Node, event: Event | _Request) -> None:
        """Pass one event to the node, and carry out its effects."""
        request = event if isinstance(event, _Request) else None
        now = asyncio.get_running_loop().time()
        for effect in node.handle(event.event if isinstance(event, _Request) else event, now):
            match effect:
                case Send():
                    self._send(effect)
                case Persist():
                    self._unsaved.append(effect)
                case Apply():
                    self._apply(effect)
                case Lead():
                    self._lead(effect)
                case StepDown():
                    logger.warning(
                        "leadership lost replica=%s term=%d reason=%s", self._spec.id, effect.term, effect.reason
                    )
                    self._end_leadership(effect.reason)
                case Accept() | Postpone():
                    assert request is not None, "only what was asked for is accepted"
                    if effect.index > node.log.base.index:
                        self._waiting.append(_Waiter(effect, request.committed, asyncio.get_running_loop().time()))
                    elif not request.committed.done():
                        request.committed.set_result(True)
                case Refuse():
                    assert request is not None, "only what was asked for is refused"
                    if not request.committed.done():
                        kind = ConfigurationError if effect.is_leader else LeadershipLost
                        request.committed.set_exception(kind(effect.reason))
                case Drop():
                    self._drop(effect)
                case _:
                    assert_never(effect)

    def _send(self, effect: Send) -> None:
        self._sends += 1
        reach("send", self._sends)
        self._transport.send(effect.peer, effect.message)

    def _apply(self, effect: Apply) -> None:
        self._newest = effect.snapshot.document
        for waiter in [waiter for waiter in self._waiting if waiter.answer.index <= effect.snapshot.index]:
            self._waiting.remove(waiter)
            if accepted := isinstance(waiter.answer, Accept):
                self._last_commit_s = asyncio.get_running_loop().time() - waiter.since
            if not waiter.committed.done():
                waiter.committed.set_result(accepted)
        self._state_changed.notify_all()

    def _lead(self, effect: Lead) -> None:
        logger.info("leading replica=%s term=%d", self._spec.id, effect.term)
        document = effect.document.document if effect.document is not None else None
        self._leadership = RaftLeadership(self, effect.term, document)
        self._state_changed.notify_all()

    def _end_leadership(self, reason: str) -> None:
        for committed in (waiter.committed for waiter in self._waiting):
            if not committed.done():
                committed.set_exception(LeadershipLost(f"nobody can know yet whether this is committed: {reason}"))
        self._waiting.clear()
        if self._leadership is not None:
            self._leadership.end(reason)
            self._leadership = None
        self._state_changed.notify_all()

    def _drop(self, effect: Drop) -> None:
        if self._dropped.get(effect.sender) != effect.reason:
            logger.warning("message dropped replica=%s peer=%s reason=%s", self._spec.id, effect.sender, effect.reason)
        self._dropped[effect.sender] = effect.reason

    def _follow_configuration(self, node: Node) -> None:
        """Update the network connections to match the Raft group's list of members, if that list has changed."""
        if (configuration := node.configuration) != self._configuration:
            self._configuration = configuration
            voters = ",".join(sorted(configuration.voters))
            learners = ",".join(sorted(configuration.learners))
            logger.info("configuration replica=%s voters=%s learners=%s", self._spec.id, voters, learners)
            self._transport.set_members(node.peers, configuration.addresses)

    def _reset_timer(self, node: Node) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(node.deadline, self._wake_owner)

    # ---- the disk ----------------------------------------------------------------------------------------------------

    async def _open_log(self) -> PersistentState:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LOCK_TIMEOUT_S
        while True:
            try:
                return await loop.run_in_executor(self._disk, self._wal.open)
            except LogInUse:
                if loop.time() >= deadline:
                    raise
            await asyncio.sleep(LOCK_RETRY_S)

    def _start_write(self, node: Node) -> None:
        """Start writing the queued state changes to disk, unless a write is in progress."""
        while self._unsaved and self._writing is None:
            self._batch_in_flight = tuple(self._unsaved)
            self._unsaved = []
            writes = [persist for persist in self._batch_in_flight if persist.writes]
            if writes:
                loop = asyncio.get_running_loop()
                self._writing = loop.run_in_executor(self._disk, self._save, writes, node.persistent_state())
                self._writing.add_done_callback(lambda _: self._wake_owner())
            else:
                self._finish_write(node)

    def _save(self, writes: list[Persist], state: PersistentState) -> None:
        self._saves += 1
        reach("persist", self._saves)
        self._wal.write(writes, state)
        reach("persisted", self._saves)

    def _finish_write(self, node: Node) -> None:
        """If the current disk write is done, send the messages that were held back for it and notify the Raft node.

        Raises OSError if the write failed.
        """
        if self._writing is not None:
            if not self._writing.done():
                return
            self._writing.result()
            self._writing = None
        batch, self._batch_in_flight = self._batch_in_flight, ()
        for persist in batch:
            for send in persist.then:
                self._send(send)
        if batch:
            self._handle(node, Persisted(batch[-1].sequence))

    # ---- shutdown and failure ----------------------------------------------------------------------------------------

    def _check_alive(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._closed:
            raise LeadershipLost("the replica is closed")

    def _fail(self, error: OrchError) -> None:
        logger.error("replica failed replica=%s error=%s", self._spec.id, error)
        self._failure = error
        self._fail_waiters(str(error))
        self._transport.abort()

    def _fail_waiters(self, reason: str) -> None:
        """Fail all pending requests with LeadershipLost, and end the leadership."""
        while not self._inbox.empty():
            if isinstance(request := self._inbox.get_nowait(), _Request) and not request.committed.done():
                request.committed.set_exception(LeadershipLost(reason))
        self._end_leadership(reason)


def _role(node: Node) -> str:
    """Return the node's role as `ConsensusStatus.role` names it."""
    if node.is_removed:
        return "removed"
    if node.id in node.configuration.learners:
        return "learner"
    if node.is_joining:
        return "refused" if node.id in node.refused else "joining"
    return "candidate" if node.role is Role.PRECANDIDATE else node.role.value
