"""The `make_cluster` fixture: a few Raft nodes whose messages, disk writes and clocks the test controls."""

from collections.abc import Callable

import pytest

from orch_consensus_raft.events import Effect, Event, PeerConnected, PeerReset, Persist, Persisted, Received, Send, Tick
from orch_consensus_raft.messages import DiskId, Message, PersistentState
from orch_consensus_raft.node import Node, Role
from orch_core.contracts.ids import CoordinatorId
from simulation import Disk, History

Envelope = tuple[CoordinatorId, CoordinatorId, Message]


class ManualCluster:
    """A cluster that a test drives step by step.

    Disk writes complete at once or never, and messages wait in `wire` until :meth:`deliver` is called.
    """

    def __init__(self, count: int, make: Callable[..., Node] = Node, *, bootstrapped: bool = True) -> None:
        """Create `count` nodes, which already share a configuration if `bootstrapped` is true."""
        self.ids = self.founders = tuple(CoordinatorId(f"c{number}") for number in range(count))
        self.make, self.now, self.disks_respond = make, 100.0, True
        self.disks = {me: Disk() if bootstrapped else Disk(DiskId(f"{me}'s first")) for me in self.ids}
        self._all_disks = {me: [disk] for me, disk in self.disks.items()}
        self.history = History(self._all_disks)
        self.nodes: dict[CoordinatorId, Node] = {}
        self.wire: list[Envelope] = []
        self.outputs: list[tuple[CoordinatorId, Effect]] = []
        for me in self.ids:
            self.restart(me)

    def __getitem__(self, number: int) -> Node:
        return self.nodes[self.ids[number]]

    def restart(self, me: CoordinatorId, saved: PersistentState | None = None) -> Node:
        saved = saved or self.disks[me].read()
        joins = me not in self.founders
        peers = (me,) if joins else self.founders
        self.nodes[me] = self.make(me, peers, saved, self.now, random=lambda: 0.99, joins=joins)
        self.wire = [letter for letter in self.wire if letter[0] != me]
        return self.nodes[me]

    def join(self) -> Node:
        """Start a replica with the next id and an empty disk, which waits to be added."""
        me = CoordinatorId(f"c{len(self.ids)}")
        self.ids += (me,)
        self.disks[me] = Disk(DiskId(f"{me}'s first"))
        self._all_disks[me] = [self.disks[me]]
        return self.restart(me)

    def wipe(self, number: int) -> Node:
        """End a replica, empty its folder, and start it again."""
        me = self.ids[number]
        self.disks[me] = Disk(DiskId(f"{me}'s next"))
        self._all_disks[me].append(self.disks[me])
        for other in set(range(len(self.ids))) - {number}:
            self.feed(other, PeerReset(me))
        return self.restart(me)

    def connect(self, *among: int) -> None:
        """Connect the given replicas to each other, and deliver their messages for a while."""
        for number in among:
            for other in set(among) - {number}:
                self.feed(number, PeerConnected(self.ids[other]))
        for _ in range(8):
            self.deliver(*among)
            for number in among:
                self.wait(number, 0.05)
        self.deliver(*among)

    def feed(self, number: int, event: Event) -> tuple[Effect, ...]:
        """Pass `event` to a node, and carry out and return its effects."""
        node = self[number]
        led = node.role is Role.LEADER
        effects = node.handle(event, self.now)
        if node.role is Role.LEADER and not led:
            self.history.check_leader(node)
        for effect in effects:
            match effect:
                case Send():
                    self.wire.append((node.id, effect.peer, effect.message))
                case Persist() if self.disks_respond:
                    self.history.record(node, effect)
                    self.disks[node.id].write(effect)
                    self.wire += [(node.id, send.peer, send.message) for send in effect.then]
                    self.feed(number, Persisted(effect.sequence))
                case Persist():
                    pass
                case _:
                    self.outputs.append((node.id, effect))
                    if hasattr(effect, "snapshot"):
                        self.history.apply(node, effect.snapshot)
        return effects

    def tick(self, number: int) -> None:
        self.feed(number, Tick())

    def wait(self, number: int, seconds: float) -> None:
        for _ in range(round(seconds / 0.05)):
            self.now += 0.05
            self.tick(number)

    def deliver(self, *between: int, only: type | tuple[type, ...] = object) -> None:
        """Deliver all messages of type `only` among the given replicas (default: all), and drop the rest."""
        among = {self.ids[number] for number in between or range(len(self.ids))}
        while self.wire:
            sender, receiver, message = self.wire.pop(0)
            if {sender, receiver} <= among and isinstance(message, only):
                self.feed(self.ids.index(receiver), Received(sender, message, self.disks[sender].name))

    def elect(self, number: int, *voters: int, only: type | tuple[type, ...] = object) -> None:
        """Let the leases of `voters` expire, make replica `number` campaign, and deliver the resulting messages."""
        for voter in voters:
            self.wait(voter, 0.35)
        self.wire.clear()
        while not self.wire:
            self.wait(number, 0.05)
        self.deliver(number, *voters, only=only)


@pytest.fixture
def make_cluster() -> type[ManualCluster]:
    return ManualCluster
