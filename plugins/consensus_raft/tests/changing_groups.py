"""A Raft simulation in which an operator keeps changing the group's membership.

The operator adds, promotes and removes replicas and transfers the leadership at random, without regard for what is
sensible: it also asks a leader that has just been elected, or whose last change is not committed. Removed replicas keep
running and restart from their disks. Hosts vanish for good without a reset. The network is cut, like a process crashes,
**at effect boundaries**, above all where a configuration is written or sent. A message arrives only if its sender has a
way to know the receiver's address.

In the final, fault-free phase, a leader is required if every configuration that may still take effect has a running
majority. That leader must then keep its term, whatever the removed replicas do.

``python plugins/consensus_raft/tests/changing_groups.py --seeds 10000`` runs many and prints what happened in them.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, replace

from orch_consensus_raft.events import AddLearner, Effect, Persist, Promote, Remove, Request, Send, Transfer
from orch_consensus_raft.messages import Append, Message
from orch_consensus_raft.node import Node, Role
from orch_core.contracts.ids import CoordinatorId
from simulation import Faults, InvariantBroken, Process, RaftCluster, main

MEMBERS_LIMIT = 6
REMOVED_LIMIT = 3  # removed replicas that keep running; the hosts of earlier ones vanish


@dataclass(frozen=True, slots=True)
class Churn:
    """The frequency of membership changes, and of the faults that are timed to hit them. Rates are per second."""

    changes: float = 10.0
    eager: float = 0.0  # probability of a request right after an election, and right after another request
    voters: int = 3  # the size around which the group moves
    splits: float = 0.0  # probability of a cut, at an effect that carries a configuration
    crashes: float = 0.0  # probability of a crash at an effect that carries a configuration
    vanishes: float = 0.0

    @classmethod
    def drawn(cls, draw: random.Random) -> Churn:
        return cls(
            changes=draw.choice((10.0, 30.0, 60.0)),
            eager=draw.choice((0.0, 0.3, 0.7)),
            voters=draw.choice((1, 2, 3, 3, 4, 5)),
            splits=draw.choice((0.0, 0.01, 0.05)),
            crashes=draw.choice((0.0, 0.01, 0.05)),
            vanishes=draw.choice((0.0, 0.5, 2.0)),
        )


#: Short-lived leaders of an even number of voters, each of which begins a change at once and is then cut off.
RIVAL_CHANGES = Faults(resets=10.0, cut_s=0.7, proposals=2.0), Churn(changes=3.0, eager=0.9, splits=0.3)


class ChangingCluster(RaftCluster):
    """A simulated group that starts with `replicas` members, and then adds and removes members."""

    def __init__(self, seed: int, replicas: int, faults: Faults, churn: Churn, make: Callable[..., Node]) -> None:
        self.churn: Churn | None = churn
        self.vanished: set[CoordinatorId] = set()
        self.checked_liveness = False  # whether the fault-free phase required a leader
        super().__init__(seed, replicas, faults, make)

    def run(self) -> None:
        assert self.churn is not None
        self._repeat(self.churn.changes, self._operate_on_leaders)
        if self.churn.vanishes:
            self._repeat(self.churn.vanishes, self._vanish_random_host)
        super().run()

    def stop_faults(self) -> None:
        self.churn = None
        super().stop_faults()

    def check_agreement(self) -> None:
        if not self._can_recover():
            return
        self.checked_liveness = True
        before = self._leaderships()
        super().check_agreement()
        self.advance(1.0)
        if self._leaderships() != before:
            raise InvariantBroken(f"{before} was deposed in a calm network")

    def tally(self) -> Counter[str]:
        tally = super().tally()
        founders_left = self.history.configuration.members.intersection(self.founders)
        tally.update({"changes": self.history.changes, "runs that had to recover": int(self.checked_liveness)})
        tally.update({"runs that outlived their founders": int(self.history.changes > 0 and not founders_left)})
        return tally

    @property
    def expected(self) -> Sequence[CoordinatorId]:
        return sorted(self.history.configuration.members - self.vanished) or self.founders

    def start(self, me: CoordinatorId) -> None:
        if me not in self.vanished:
            super().start(me)

    def transmit(self, sender: CoordinatorId, receiver: CoordinatorId, message: Message) -> None:
        if self._dials(sender, receiver) or self._dials(receiver, sender):
            super().transmit(sender, receiver, message)

    def _dials(self, me: CoordinatorId, peer: CoordinatorId) -> bool:
        node = self.processes[me].node
        if node is None or peer not in node.peers:
            return False
        if peer not in node.configuration.addresses and (self._joins(me) or peer not in self.founders):
            raise InvariantBroken(f"{me} has no address for its peer {peer}")
        return True

    def _can_recover(self, without: Set[CoordinatorId] = frozenset()) -> bool:
        """Return whether a majority of each configuration that may still take effect has its disk and its host."""
        gone = self.vanished | without
        disks = {me: process.disk.name for me, process in self.processes.items() if me not in gone}
        nodes = [process.node for process in self.processes.values() if process.node is not None]
        possible = [
            self.history.configuration,
            *(node.configuration for node in nodes if self._holds_the_commits(node)),
        ]
        if not self.history.newest:
            return all(disk.name == disks.get(me) for me in self.founders for disk in self.disks[me])
        return all(2 * len(disks.items() & one.voters.items()) > len(one.voters) for one in possible)

    def _holds_the_commits(self, node: Node) -> bool:
        newest = self.history.newest
        return node.log.term_at(newest) == self.history.committed[newest]

    def _leaderships(self) -> dict[CoordinatorId, int]:
        return {me: process.leads for me, process in self.processes.items() if process.leads is not None}

    # ---- the operator ------------------------------------------------------------------------------------------------

    def _operate_on_leaders(self) -> None:
        for me in self.ids:
            self._operate(me)

    def _operate(self, me: CoordinatorId) -> None:
        """Send a random request to `me` if it is a leader, even one that has not committed anything yet."""
        process = self.processes[me]
        if self.churn is None or process.node is None or process.node.role is not Role.LEADER:
            return
        self._dispatch(me, process.incarnation, self._draw_request(process.node, self.churn))
        self._maybe_operate_soon(me)

    def _maybe_operate_soon(self, me: CoordinatorId) -> None:
        if self.churn is not None and self.draw.random() < self.churn.eager:
            self.at(self.draw.choice((0.0, self._delay())), lambda: self._operate(me))

    def _elected(self, node: Node) -> None:
        super()._elected(node)
        self._maybe_operate_soon(node.id)

    def _draw_request(self, leader: Node, churn: Churn) -> Request:
        configuration, term, roll = leader.log.configuration, leader.term, self.draw.random()
        members, learners = sorted(configuration.members), sorted(configuration.learners)
        grows = len(configuration.voters) < churn.voters + self.draw.randint(0, 1)
        if roll < 0.1:
            return Transfer(term, self.draw.choice(members))
        if roll < 0.15:
            return Remove(term, self.draw.choice(members))
        if len(members) < MEMBERS_LIMIT and (roll < 0.25 or (grows and not learners)):
            new = self._spare()
            return AddLearner(term, new, f"{new}:1", {me: f"{me}:1" for me in self._peers_of(leader.id)})
        if grows and learners:
            return Promote(term, self.draw.choice(learners))
        return Remove(term, self.draw.choice(sorted(configuration.voters)))

    def _spare(self) -> CoordinatorId:
        """Return a replica that has never been in a log, and start one if there is none."""
        used = self.history.ever_members | self.vanished | set(self.founders)
        if self.ids[-1] in used:
            self.add_process()
            removed = [me for me in self.ids if me in self.history.removed and me not in self.vanished]
            for me in removed[:-REMOVED_LIMIT]:
                self._vanish(me)
        return self.ids[-1]

    # ---- fault injection ---------------------------------------------------------------------------------------------

    def _crashes(self, process: Process, effect: Effect) -> bool:
        if self.churn is not None and _carries_configuration(effect):
            if self.draw.random() < self.churn.splits:
                self.cut_off({process.id, *self.draw.sample(self.expected, self.draw.randint(0, 1))})
            if self.draw.random() < self.churn.crashes:
                self.crash_and_restart(process.id)
                return True
        return super()._crashes(process, effect)

    def _vanish_random_host(self) -> None:
        """Let a member's host vanish, unless that would make it impossible to elect a leader."""
        me = self.draw.choice(self.expected)
        if self.churn is not None and self._can_recover(without={me}):
            self._vanish(me)

    def _vanish(self, me: CoordinatorId) -> None:
        self.vanished.add(me)
        self.crash(me, resets=0.0)


def _carries_configuration(effect: Effect) -> bool:
    match effect:
        case Persist(entries=entries) | Send(message=Append(entries=entries)):
            return any(entry.configuration is not None for entry in entries)
        case _:
            return False


def run_seed(seed: int, make: Callable[..., Node] = Node, faults: Faults | None = None) -> ChangingCluster:
    """Run one simulation that is determined by `seed`. Raises InvariantBroken with the seed in its message."""
    draw = random.Random(seed)
    if faults is None and draw.random() < 0.15:
        cluster = ChangingCluster(seed, 4, *RIVAL_CHANGES, make)
    else:
        faults = faults or Faults.drawn(draw)
        faults = replace(faults, proposals=min(faults.proposals, 10.0))  # changes are entries, too
        cluster = ChangingCluster(seed, draw.choice((1, 1, 1, 2, 3, 3)), faults, Churn.drawn(draw), make)
    try:
        cluster.run()
    except InvariantBroken as broken:
        raise InvariantBroken(f"seed {seed}, at {cluster.now:.3f} s: {broken}") from broken
    return cluster


if __name__ == "__main__":
    main(run_seed)
