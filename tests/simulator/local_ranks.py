"""The processes of a worker besides local rank 0: their own links, their parts of the data, and their deaths.

They run the tasks of rank 0's script, so only their exchanges are simulated: when rank 0 begins one, each of them does
the same with the same rank of the other workers, at its own pace. Catching up outside a view is not simulated by rank.
"""

from __future__ import annotations

from collections.abc import Collection, Generator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from orch_core.contracts.ids import Step, ViewNumber, WorkerId
from orch_runtime.protocol.worker import member_events as machine
from orch_runtime.protocol.worker.link_deadlines import ON_DEMAND_DEADLINE_S
from tests.simulator.world import Connection, Violation

if TYPE_CHECKING:
    from tests.simulator.script import Group
    from tests.simulator.worker import Worker

REDIAL_S = 0.1


class RankLink(NamedTuple):
    """The label of a connection between the local ranks `rank` of two workers."""

    view: ViewNumber
    rank: int
    sender: WorkerId
    receiver: WorkerId


@dataclass(slots=True, eq=False)
class Exchange:
    """One rank's part in an exchange, which is complete when it has sent everything and `missing` is empty."""

    group: Group
    frame: tuple[str, Step]
    unsent: set[WorkerId]
    missing: set[WorkerId]


@dataclass(slots=True)
class Rank:
    number: int
    alive: bool = True
    exchange: Exchange | None = None
    has: set[tuple[str, Step]] = field(default_factory=set)  # the exchanges that it has completed in any view


class LocalRanks:
    def __init__(self, worker: Worker) -> None:
        self.worker, self.world = worker, worker.world
        self.ranks = [Rank(number) for number in range(1, worker.simulation.swarm.processes)]
        self._links: dict[RankLink, Connection] = {}  # in both directions
        self._dropped_below = ViewNumber(0)

    # the script's thread

    def begin(self, group: Group, kind: str, step: Step, to: Collection[int], sources: Collection[int]) -> None:
        """Let every rank send a frame to the members `to`, and receive one from each of `sources`."""
        workers = group.plan.view.workers
        for rank in self.ranks:
            rank.exchange = Exchange(group, (kind, step), {workers[m] for m in to}, {workers[m] for m in sources})
            for member in to:
                due = self.world.now + ON_DEMAND_DEADLINE_S
                self.worker.later(self.worker.core_s(), self._send, rank, rank.exchange, workers[member], due)
            self.worker.later(self.worker.core_s(), self._read, rank)

    def agree(self) -> Generator[None, None, bool]:
        """Wait until every rank has completed its exchange. Return False if the view ends first."""
        while waiting := [rank.exchange for rank in self.ranks if rank.exchange is not None]:
            if waiting[0].group.closed:
                return False
            yield None
        return True

    def check_all_have(self, kind: str, step: Step) -> None:
        if lacking := [rank.number for rank in self.ranks if (kind, step) not in rank.has]:
            raise Violation(f"{self.worker.name} goes on, although local ranks {lacking} lack the {kind} of {step}")

    # the control threads

    def drop(self, below: ViewNumber) -> None:
        self._dropped_below = max(self._dropped_below, below)
        for label in [label for label in self._links if label.view < below]:
            self._links.pop(label).close(self.worker)

    def receive(self, connection: Connection, payload: Any) -> None:
        label, rank = connection.label, self.ranks[connection.label.rank - 1]
        if label.view < self._dropped_below or not rank.alive:
            connection.close(self.worker)
            return
        self._links[label] = connection
        connection.frames.append(payload)
        self._read(rank)

    def lost(self, connection: Connection) -> None:
        """Report a broken link. If its view is not open yet, the rank finds that out when it uses the link."""
        label = connection.label
        peer = label.receiver if label.sender == self.worker.id else label.sender
        if label.view >= self._dropped_below and self.ranks[label.rank - 1].alive:
            self.worker.hop(self._report, label.view, peer, self.worker.host in connection.silent_at)

    def _report(self, view: ViewNumber, peer: WorkerId, silent: bool) -> None:
        if (group := self.worker.group) is not None and group.plan.view.number == view:
            self.worker.feed(machine.LinkBroken(view, peer, silent))
        elif view >= max(self._dropped_below, self.worker.member.saw):
            self.worker.later(REDIAL_S, self._report, view, peer, silent)

    def kill(self, number: int) -> None:
        """End one process. The others run on until the agent has noticed, which may take as long as several steps."""
        self.world.say(f"killed: local rank {number} of {self.worker.name}")
        self.ranks[number - 1].alive = False
        for label in [label for label in self._links if label.rank == number]:
            self._links.pop(label).close(self.worker)
        self.worker.simulation.blame(self.worker.host)
        self.world.after(self.world.rng.choice((0.001, 0.02, 0.5)), self.worker.simulation.kill, self.worker)

    # one rank's exchange

    def _send(self, rank: Rank, exchange: Exchange, peer: WorkerId, due: float) -> None:
        if not rank.alive or exchange.group.closed:
            return
        worker, view = self.worker, exchange.group.plan.view.number
        label, other = RankLink(view, rank.number, worker.id, peer), worker.simulation.workers[peer]
        if label not in self._links:
            listens = other.local_ranks.ranks[rank.number - 1].alive
            if not listens or (connection := self.world.connect(worker, other, label)) is None:
                if self.world.now < due:
                    worker.later(REDIAL_S, self._send, rank, exchange, peer, due)
                else:
                    self._report(view, peer, True)
                return
            self._links[label] = connection
        self._links[label].send(worker, exchange.frame)
        exchange.unsent.discard(peer)
        worker.point("local rank sent")
        self._read(rank)

    def _read(self, rank: Rank) -> None:
        if (exchange := rank.exchange) is None or not rank.alive or exchange.group.closed:
            return
        view = exchange.group.plan.view.number
        for peer in sorted(exchange.missing):
            link = self._links.get(RankLink(view, rank.number, peer, self.worker.id))
            if link is not None and exchange.frame in link.frames:
                link.frames.remove(exchange.frame)
                exchange.missing.remove(peer)
        if not exchange.unsent and not exchange.missing:
            rank.has.add(exchange.frame)
            self.worker.point("local rank complete")
            if rank.alive:
                rank.exchange = None
                self.worker.wake()
