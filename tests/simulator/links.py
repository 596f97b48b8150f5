"""A worker's links to the other members of its views: dialling, the frames that wait for that, and lost links."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from orch_core.contracts.ids import ViewNumber, WorkerId
from orch_runtime.protocol.worker import member_events as machine
from orch_runtime.protocol.worker.hello_exchange import Introduction, Wave
from tests.simulator.world import Connection

if TYPE_CHECKING:
    from tests.simulator.worker import Worker

Key = tuple[ViewNumber, WorkerId]


class OnDemand(NamedTuple):
    """The first frame of a link that the script has asked for."""


class Links:
    """The counterpart of `Peers`. A link's label is its view, the worker that has dialled and the one that answers."""

    def __init__(self, worker: Worker) -> None:
        self.worker, self.world = worker, worker.world
        self.outgoing: dict[Key, Connection] = {}
        self.incoming: dict[Key, Connection] = {}
        self._waiting: dict[Key, list[Any]] = {}  # for each link that was asked for: its frames until it exists
        self._dropped_below = ViewNumber(0)

    def greet(self, introduction: Introduction, peers: tuple[WorkerId, ...]) -> None:
        self.drop(introduction.view.number)
        for peer in peers:
            self._waiting[introduction.view.number, peer] = [introduction]
            self.dial(introduction.view.number, peer)

    def dial(self, view: ViewNumber, peer: WorkerId, delay: float = 0.0) -> None:
        self.worker.later(delay + self.world.latency(), self._connect, view, peer)

    def knock(self, view: ViewNumber, peer: WorkerId) -> None:
        worker, other = self.worker, self.worker.simulation.workers[peer]
        if other.alive and self.world.accepts(worker.host, other.host):
            worker.later(self.world.latency(), worker.feed, machine.LinkAccepted(view, peer))
        elif view >= self._dropped_below:
            worker.later(0.05 + 0.1 * self.world.rng.random(), self.knock, view, peer)

    def send(self, view: ViewNumber, peer: WorkerId, frame: Any) -> None:
        """Send a frame now, or when the link exists. A link that nobody has asked for is dialled on demand."""
        if (view, peer) not in self._waiting:
            self._waiting[view, peer] = [OnDemand()]
            self.worker.hop(self.worker.feed, machine.LinkWanted(view, peer))
        self._waiting[view, peer].append(frame)
        self._flush(view, peer)

    def frames_from(self, view: ViewNumber, peer: WorkerId) -> list[Any]:
        """Return the frames that have arrived for the script, which removes those that it reads."""
        return link.frames if (link := self.incoming.get((view, peer))) is not None else []

    def drop(self, below: ViewNumber) -> None:
        self._dropped_below = max(self._dropped_below, below)
        self._waiting = {key: frames for key, frames in self._waiting.items() if key[0] >= below}
        for table in (self.outgoing, self.incoming):
            for key in [key for key in table if key[0] < below]:
                table.pop(key).close(self.worker)

    def receive(self, connection: Connection, payload: Any) -> None:
        view, peer, _ = connection.label
        if isinstance(payload, Introduction | OnDemand):
            if view < self._dropped_below or (view, peer) in self.incoming:
                connection.close(self.worker)
                return
            self.incoming[view, peer] = connection
            if isinstance(payload, Introduction):
                self.worker.feed(machine.Introduced(payload))
        elif isinstance(payload, Wave):
            self.worker.feed(machine.HellosReceived(view, peer, payload))
        else:
            connection.frames.append(payload)
            self.worker.wake()

    def lost(self, connection: Connection) -> None:
        worker, (view, dialler, answerer) = self.worker, connection.label
        table, peer = (self.outgoing, answerer) if dialler == worker.id else (self.incoming, dialler)
        if table.get((view, peer)) is not connection:
            return
        del table[view, peer]
        links = (*self.outgoing.items(), *self.incoming.items())
        others = {w: link.peer_of(worker).host for (v, w), link in links if v == view and w != peer}
        for other in sorted(w for w, host in others.items() if self.world.is_quiet(worker.host, host)):
            worker.feed(machine.LinkBroken(view, other, True))
        worker.feed(machine.LinkBroken(view, peer, worker.host in connection.silent_at))

    def _connect(self, view: ViewNumber, peer: WorkerId) -> None:
        worker = self.worker
        if view < self._dropped_below:
            return
        connection = self.world.connect(worker, worker.simulation.workers[peer], (view, worker.id, peer))
        if connection is None:
            self.dial(view, peer, 0.05 + 0.1 * self.world.rng.random())
            return
        self.outgoing[view, peer] = connection
        worker.feed(machine.LinkAccepted(view, peer))
        worker.point("hello" if isinstance(self._waiting[view, peer][0], Introduction) else "dialled on demand")
        self._flush(view, peer)
        worker.feed(machine.LinkOpened(view, peer))

    def _flush(self, view: ViewNumber, peer: WorkerId) -> None:
        if (link := self.outgoing.get((view, peer))) is None:
            return
        frames, self._waiting[view, peer] = self._waiting[view, peer], []
        for frame in frames:
            link.send(self.worker, frame)
            if isinstance(frame, Wave):
                self.worker.point("hello sent")
                if frame.last:
                    self.worker.feed(machine.HellosDelivered(view, peer))
