"""The agent's line to the leader: the newest document and progress come down, its status goes up."""

import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import Protocol

from orch_core.agent.report.status import Reporter
from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import GlobalStep, Term
from orch_core.contracts.status import AgentStatus, Progress
from orch_core.protocol.agent.children import Process
from orch_core.protocol.leader.failure_detector import HEARTBEAT_S
from orch_core.rpc import absence
from orch_core.rpc.absence import Absence, Back, Missed
from orch_core.rpc.wire import Update

logger = logging.getLogger(__name__)


class Line(Protocol):
    """See :class:`orch_core.rpc.stream.LeaderStream`."""

    leader: str | None
    has_forgotten: bool

    def send(self, status: AgentStatus) -> None: ...

    def updates(self) -> AsyncIterator[Update]: ...


Connect = Callable[[Sequence[str], str, str, str, str], AbstractAsyncContextManager[Line]]
News = Callable[[ClusterState | None, Progress | None], None]  # what has just come
Tell = Callable[[str, str, float | None], None]  # an event's kind, its text, and how long it took


class Uplink:
    """`leaders`: the coordinators' ids by their addresses. `cluster_state`: what is known before a leader is heard."""

    def __init__(self, reporter: Reporter, leaders: Mapping[str, str], cluster_state: ClusterState | None) -> None:
        self.line: Line | None = None  # as soon as there is one, statuses are sent
        self.cluster_state = cluster_state
        self.progress: Progress | None = None
        self.term = Term(0)
        self.heard_at: float | None = None  # when a leader was last heard
        self._reporter, self._leaders = reporter, leaders
        self._absence = Absence()  # of a leader
        self._forgotten_at: float | None = None  # the first of the looks in a row at which the leader knew too little
        self._sent: AgentStatus | None = None
        self._sent_at = float("-inf")

    @property
    def leader(self) -> str | None:
        """The id of the coordinator that leads, if it can be reached."""
        address = self.line.leader if self.line is not None else None
        return None if address is None else self._leaders.get(address, f"at {address}")  # it may have moved

    @property
    def is_led(self) -> bool:
        return self.line is not None and self.line.leader is not None

    @property
    def step(self) -> GlobalStep | None:
        """How far the job is, as far as this agent knows."""
        return None if self.progress is None else self.progress.step

    async def listen(self, news: News) -> None:
        assert self.line is not None
        async for update in self.line.updates():
            cluster_state = progress = None
            try:
                if update.cluster_state is not None:
                    cluster_state = self.cluster_state = codec.decode(ClusterState, update.cluster_state)
                if update.progress is not None:
                    progress = self.progress = _remembering(self.progress, codec.decode(Progress, update.progress))
            except MalformedMessage as error:
                logger.warning("event=leader-unreadable why=%r", str(error))
                continue
            self.term, self.heard_at = update.term, time.monotonic()
            news(cluster_state, progress)

    def look(self, now: float, tell: Tell) -> None:
        """Without a quorum no coordinator can commit an event about a partition, so the agent reports it."""
        if self.line is None:
            return
        match self._absence.look(self.line.leader is not None, now):
            case Missed():
                tell("partition", absence.WITHOUT, None)
            case Back(took_s):
                tell("healed", f"{absence.AGAIN} after {took_s:.1f} s", took_s)
        if not self.line.has_forgotten:
            self._forgotten_at = None
        elif self._forgotten_at is None:
            self._forgotten_at = now
        elif now - self._forgotten_at >= absence.FORGOTTEN_S:
            self._forgotten_at = math.inf  # it is said once
            tell("refused", absence.FORGOTTEN, None)

    def report(self, processes: Iterable[Process], failure: Failure | None, stop: str, now: float) -> None:
        """Send the status, if it has changed or a heartbeat is due."""
        if self.line is None:
            return
        status = self._reporter.status(processes, self.cluster_state, failure, stop)
        if self._sent is None or now - self._sent_at >= HEARTBEAT_S or not _same(status, self._sent):
            self.line.send(status)
            self._sent, self._sent_at = status, now


def _remembering(old: Progress | None, new: Progress) -> Progress:
    """Keep what only living workers report: it is still true when the last of them has gone."""
    if old is None:
        return new
    last = old if new.cursor is None and not new.step else new  # nobody who holds a state has been heard
    return replace(
        new,
        step=last.step,
        epoch=last.epoch,
        means=new.means or old.means,
        training=new.training or old.training,
        cursor=new.cursor or old.cursor,
        evaluated=new.evaluated or old.evaluated,
        evaluated_at=old.evaluated_at if new.evaluated_at is None else new.evaluated_at,
        first_step_at=old.first_step_at if new.first_step_at is None else new.first_step_at,
    )


def _same(one: AgentStatus, other: AgentStatus) -> bool:
    return replace(one, sequence=0) == replace(other, sequence=0)
