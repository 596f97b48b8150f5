"""A simulation of Raft replicas in virtual time, with disk and network faults that a seed determines.

A replica crashes **at effect boundaries**: before and after each Persist, and before and after each Send that follows
one. (Crashes at random times almost never hit the gap between a reply and the sync that it relies on.) The network
loses, delays, doubles and reorders, is cut in one or both directions, and resets connections; processes stall. Every
rate is drawn per seed and many are zero: runs in which everything fails at once find less than runs that have a theme.

Disks are lost, too. With `Faults.wipes`, one disk is lost at a time, and an operator replaces it. With `Faults.losses`,
all disks but one can be lost at any time, and only safety is checked.

After each event the invariants of `node` are checked against a history that no replica sees. A run ends with a
fault-free phase in which the replicas must agree on one leader and commit. `changing_groups` adds membership changes.

``python plugins/consensus_raft/tests/simulation.py --seeds 10000`` runs many and prints how fast.
"""

import argparse
import heapq
import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from orch_consensus_raft.events import (
    Accept,
    Apply,
    Drop,
    Effect,
    Event,
    Lead,
    PeerConnected,
    PeerReset,
    Persist,
    Persisted,
    Postpone,
    Proposal,
    Received,
    Refuse,
    Replace,
    Resign,
    Send,
    StepDown,
    Tick,
)
from orch_consensus_raft.messages import (
    EMPTY_SNAPSHOT,
    LEGACY_DISK,
    Configuration,
    DiskId,
    Entry,
    HardState,
    Message,
    PersistentState,
    Snapshot,
    decode,
    encode,
)
from orch_consensus_raft.node import Node, Role
from orch_core.contracts.consensus import Committed
from orch_core.contracts.ids import CoordinatorId, Term

FAULTY_S, FAULT_FREE_S = 5.0, 4.0
OPERATOR_RATE = 2.0  # checks per second
EVENTS_LIMIT = 400_000  # events per run; the busiest correct runs need a quarter of this limit


class InvariantBroken(AssertionError):
    """A violation of a Raft invariant."""


@dataclass(frozen=True, slots=True)
class Faults:
    """The faults of a simulation: probabilities per message or effect, rates per second, and durations in seconds."""

    loss: float = 0.0
    duplicate: float = 0.0
    delay_s: float = 0.002
    late: float = 0.0  # share of messages that are held back up to 0.5 s, and so overtaken
    crash: float = 0.0  # per effect boundary
    down_s: float = 0.3
    cuts: float = 0.0
    cut_s: float = 0.5
    resets: float = 0.0
    stalls: float = 0.0
    resigns: float = 0.0
    wipes: float = 0.0
    losses: float = 0.0
    disk_s: float = 0.001
    proposals: float = 20.0

    @classmethod
    def drawn(cls, draw: random.Random) -> Faults:
        """Draw a random fault mix in which each fault is absent half of the time. Some mixes focus on elections."""
        if draw.random() < 0.15:
            return ELECTIONS

        def maybe(*values: float) -> float:
            return draw.choice(values) if draw.random() < 0.5 else 0.0

        return cls(
            loss=maybe(0.01, 0.1, 0.3),
            duplicate=maybe(0.05, 0.3),
            delay_s=draw.choice((0.001, 0.01, 0.05)),
            late=maybe(0.02, 0.1),
            crash=maybe(0.001, 0.005, 0.02),
            down_s=draw.choice((0.02, 0.3, 1.0)),
            cuts=maybe(0.5, 2.0, 5.0),
            cut_s=draw.choice((0.1, 0.7, 1.5)),
            resets=maybe(1.0, 5.0),
            stalls=maybe(0.5, 3.0),
            disk_s=draw.choice((0.0002, 0.005, 0.05)),
            proposals=draw.choice((2.0, 20.0, 60.0)),
            resigns=maybe(0.5, 2.0),
            wipes=maybe(0.5, 2.0),
        )


ELECTIONS = Faults(crash=0.05, down_s=0.01, resets=20.0, delay_s=0.05)
LOSSES = Faults(crash=0.005, cuts=2.0, late=0.1, losses=2.0)


class Disk:
    """A simulated disk with the state that survives a replica's crash."""

    def __init__(self, name: DiskId = LEGACY_DISK) -> None:
        self.name = name
        self.state, self.snapshot, self.entries = HardState(), EMPTY_SNAPSHOT, list[Entry]()

    def write(self, persist: Persist) -> None:
        if not persist.writes:
            return
        self.state = persist.state
        if persist.snapshot is not None:
            self.snapshot, self.entries = persist.snapshot, []
        if persist.entries:
            self.entries[persist.first - self.snapshot.index - 1 :] = persist.entries

    def read(self) -> PersistentState:
        return PersistentState(self.state, self.snapshot, tuple(self.entries), self.name)

    def holds(self, index: int, term: Term) -> bool:
        at = index - self.snapshot.index - 1
        return at < 0 or (at < len(self.entries) and self.entries[at].term == term)


class Process:
    """A replica process that can crash.

    `incarnation` counts its crashes, so that events for an earlier process are ignored.
    """

    def __init__(self, me: CoordinatorId) -> None:
        self.id, self.disk = me, Disk(DiskId(f"{me} 0"))
        self.node: Node | None = None
        self.incarnation = self.timer = 0
        self.pending: list[Persist] = []
        self.stalled_until = 0.0
        self.leads: Term | None = None
        self.accepted: dict[int, bytes] = {}


class History:
    """A global record of all entries and commits, which raises InvariantBroken on a violation."""

    def __init__(self, disks: Mapping[CoordinatorId, Sequence[Disk]]) -> None:
        self._disks = disks  # by replica, including lost disks, whose acknowledgements were valid
        self._entries: dict[tuple[int, Term], tuple[Term, Entry]] = {}
        self._leaders: dict[Term, CoordinatorId] = {}
        self.committed: dict[int, Term] = {0: Term(0)}
        self._documents: dict[int, Committed | None] = {0: None}
        self._configurations = dict[int, Configuration | None]()
        self.configuration = Configuration()  # the newest that is committed
        self._commits: list[tuple[Term, int]] = []  # (term, index) of each commit
        self.changes = 0  # committed changes of the voters or learners
        self.ever_members: set[CoordinatorId] = set()  # in any entry, committed or not
        self.removed: dict[CoordinatorId, Term] = {}  # in which term the removal was committed

    @property
    def newest(self) -> int:
        return max(self.committed)

    def check_leader(self, node: Node) -> None:
        """Check Election Safety and Leader Completeness when `node` has just become leader."""
        other = self._leaders.setdefault(node.term, node.id)
        if other != node.id:
            raise InvariantBroken(f"Election Safety: {other} and {node.id} lead term {node.term}")
        if self.removed.get(node.id, node.term) < node.term:
            raise InvariantBroken(f"{node.id} leads term {node.term} after its removal")
        index = self._committed_before(node.term)
        if node.log.base.index < index and node.log.term_at(index) != self.committed[index]:
            raise InvariantBroken(f"Leader Completeness: {node.id} leads {node.term} without entry {index}")

    def check_lead(self, node: Node, document: Committed | None) -> None:
        """Check that a leader that may write has applied everything committed before its term."""
        index = self._committed_before(node.term)
        if node.log.base.index < index:
            raise InvariantBroken(f"{node.id} leads {node.term} and has not applied entry {index}")
        if document != self._documents[node.log.base.index]:
            raise InvariantBroken(f"{node.id} leads {node.term} with a document that is not the newest")

    def record(self, node: Node, persist: Persist) -> None:
        """Record new entries and check Log Matching: (index, term) determines an entry and its predecessor."""
        before = node.log.term_at(persist.first - 1)
        assert before is not None, "a Persist continues the log"
        for index, entry in enumerate(persist.entries, persist.first):
            known = self._entries.setdefault((index, entry.term), (before, entry))
            if known != (before, entry):
                raise InvariantBroken(f"Log Matching: {node.id} has another entry {index} of term {entry.term}")
            before = entry.term
            if entry.configuration is not None:
                self.ever_members |= entry.configuration.members

    def apply(self, node: Node, snapshot: Snapshot) -> None:
        """Record a commit, and check State Machine Safety and that the commit is durable on a majority.

        The first node to apply an entry must be the leader that committed it, whose voters are the ones that count.
        """
        new, index, term = [], snapshot.index, snapshot.term
        while index not in self.committed:
            new.append((index, term))
            index, term = index - 1, self._entries[(index, term)][0]
        if self.committed[index] != term:
            raise InvariantBroken(
                f"State Machine Safety: {node.id} applies term {term} at {index}, not {self.committed[index]}"
            )
        for at, written_in in reversed(new):
            entry = self._entries[(at, written_in)][1]
            document = None if entry.document is None else Committed(entry.document, written_in, at)
            self._documents[at] = document or self._documents[at - 1]
            before, after = self.configuration, entry.configuration or self.configuration
            self._configurations[at] = self.configuration = after
            self.changes += bool(before.voters) and (before.members, before.learners) != (after.members, after.learners)
            self.removed.update(dict.fromkeys(before.members - after.members, node.term))
            for me in after.members:  # a request that waited in a stalled leader may add a removed replica again
                self.removed.pop(me, None)
            self.committed[at] = written_in
        if new:
            self._commits.append((node.term, snapshot.index))
            voters = node.log.configuration.voters
            holders = sum(any(disk.holds(snapshot.index, snapshot.term) for disk in self._disks[me]) for me in voters)
            if holders * 2 <= len(voters):
                raise InvariantBroken(f"entry {snapshot.index} is committed and durable on {holders} replicas only")
        if snapshot.document != self._documents[snapshot.index]:
            raise InvariantBroken(f"State Machine Safety: {node.id} applies another document at {snapshot.index}")
        if snapshot.configuration != (self._configurations.get(snapshot.index) or snapshot.configuration):
            raise InvariantBroken(f"State Machine Safety: {node.id} has another configuration at {snapshot.index}")

    def check_accepted(self, index: int, document: bytes) -> None:
        kept = self._entries[(index, self.committed[index])][1].document
        if kept != document:
            raise InvariantBroken(f"a commit was confirmed at {index}, and something else stands there")

    def _committed_before(self, term: Term) -> int:
        return max((index for committed_in, index in self._commits if committed_in < term), default=0)


class RaftCluster:
    """A deterministic simulation of `replicas` Raft processes in virtual time."""

    def __init__(self, seed: int, replicas: int, faults: Faults, make: Callable[..., Node] = Node) -> None:
        self.draw, self.faults, self._make = random.Random(seed), faults, make
        self.now, self.events = 0.0, 0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = self._written = 0
        self.ids = self.founders = tuple(CoordinatorId(f"c{number}") for number in range(replicas))
        self.processes = {me: Process(me) for me in self.ids}
        self.disks = {me: [process.disk] for me, process in self.processes.items()}
        self.history = History(self.disks)
        self._blocked: dict[tuple[CoordinatorId, CoordinatorId], float] = {}  # when each blocked link heals
        for me in self.ids:
            self.start(me)

    # ---- driving -----------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run the phase with faults, and then the fault-free phase."""
        for rate, act in (
            (self.faults.proposals, self._propose_on_leaders),
            (self.faults.cuts, self._cut),
            (self.faults.resets, self._reset_random_link),
            (self.faults.stalls, self._stall),
            (self.faults.resigns, self._resign_leaders),
            (self.faults.wipes, self._wipe),
            (self.faults.losses, self._lose_a_disk),
            (OPERATOR_RATE, self._replace_lost),
        ):
            if rate:
                self._repeat(rate, act)
        self.advance(FAULTY_S)
        recovers = not self.faults.losses
        self.stop_faults()
        self.advance(FAULT_FREE_S)
        if recovers:
            self.check_agreement()

    def advance(self, duration_s: float) -> None:
        end = self.now + duration_s
        while self._queue and self._queue[0][0] <= end:
            self.now, _, act = heapq.heappop(self._queue)
            self.events += 1
            if self.events > EVENTS_LIMIT:
                raise InvariantBroken("replicas answer each other without end")
            act()
        self.now = end

    def at(self, delay_s: float, act: Callable[[], None]) -> None:
        self._at_time(self.now + delay_s, act)

    def _at_time(self, when: float, act: Callable[[], None]) -> None:
        self._order += 1
        heapq.heappush(self._queue, (when, self._order, act))

    def stop_faults(self) -> None:
        """Stop injecting faults, heal the network and restart all crashed replicas."""
        self.faults = Faults(proposals=0.0)
        self._blocked.clear()
        for check in range(round(FAULT_FREE_S * OPERATOR_RATE)):  # at random times, the operator might not check at all
            self.at(check / OPERATOR_RATE, self._replace_lost)
        for process in self.processes.values():
            if process.node is None:
                self.start(process.id)

    def check_agreement(self) -> None:
        """Check liveness: there is one leader, and its commits reach all replicas."""
        leaders = [process for process in self.processes.values() if process.leads is not None]
        if len(leaders) != 1:
            raise InvariantBroken(f"{len(leaders)} replicas lead after the network has healed")
        before = self.history.newest
        self.propose(leaders[0].id)
        self.advance(0.5)
        if not self.has_all_disks:
            raise InvariantBroken(f"a lost disk was not replaced: the replicas are {self.history.configuration}")
        behind = [me for me in self.expected if self.node(me).log.base.index <= before]
        if behind:
            raise InvariantBroken(f"a commit in a calm network did not reach {', '.join(behind)}")

    def tally(self) -> Counter[str]:
        """Return counts of what has happened in this run."""
        return Counter(events=self.events, commits=self.history.newest)

    @property
    def expected(self) -> Sequence[CoordinatorId]:
        """The replicas that must run and receive commits once the faults have ended."""
        return self.ids

    def node(self, me: CoordinatorId) -> Node:
        node = self.processes[me].node
        assert node is not None, f"{me} is down"
        return node

    # ---- processes ---------------------------------------------------------------------------------------------------

    def start(self, me: CoordinatorId) -> None:
        process = self.processes[me]
        if process.node is not None:
            return
        process.incarnation += 1
        peers, saved = self._peers_of(me), process.disk.read()
        process.node = self._make(me, peers, saved, self.now, random=self.draw.random, joins=self._joins(me))
        process.stalled_until = 0.0
        self._arm(process)
        for peer in self.ids:
            if peer != me and self.processes[peer].node is not None:
                self.post(peer, PeerConnected(me), self._delay())
                self.post(me, PeerConnected(peer), self._delay())

    def add_process(self) -> None:
        """Start a replica with a new id and an empty disk, which waits to be added."""
        process = Process(CoordinatorId(f"c{len(self.ids)}"))
        self.ids += (process.id,)
        self.processes[process.id], self.disks[process.id] = process, [process.disk]
        self.start(process.id)

    def _joins(self, me: CoordinatorId) -> bool:
        """Return whether replica `me` skips the bootstrap. A sole founder skips it after a commit or a lost disk."""
        has_founded = self.history.newest > 0 or len(self.disks[me]) > 1
        return me not in self.founders or (len(self.founders) == 1 and has_founded)

    def _peers_of(self, me: CoordinatorId) -> Sequence[CoordinatorId]:
        return (me,) if self._joins(me) else self.founders

    def crash_and_restart(self, me: CoordinatorId) -> None:
        self.crash(me)
        self.at(self.draw.uniform(0, 2 * self.faults.down_s), lambda: self.start(me))

    def crash(self, me: CoordinatorId, *, resets: float = 0.8) -> None:
        """Crash a replica. A random prefix of its pending writes becomes durable."""
        process = self.processes[me]
        if process.node is None:
            return
        for persist in process.pending[: self.draw.randint(0, len(process.pending))]:
            process.disk.write(persist)
        process.node, process.leads = None, None
        process.pending, process.accepted = [], {}
        process.incarnation += 1
        for peer in self.ids:
            if peer != me and self.draw.random() < resets:  # otherwise the peer notices only by a timeout
                self.post(peer, PeerReset(me), self._delay())

    def wipe(self, me: CoordinatorId) -> None:
        """Crash replica `me` and give it an empty disk."""
        self.crash(me)
        disks = self.disks[me]
        disks.append(Disk(DiskId(f"{me} {len(disks)}")))
        self.processes[me].disk = disks[-1]

    @property
    def has_all_disks(self) -> bool:
        """Whether the committed configuration lists the current disk of every voter that is expected to run."""
        return not self._lost()

    def _lost(self) -> list[CoordinatorId]:
        configuration = self.history.configuration
        voters = [me for me in self.expected if me not in configuration.learners]
        return [me for me in voters if configuration.voters.get(me) != self.processes[me].disk.name]

    def replace(self, me: CoordinatorId) -> None:
        """Ask every current leader to replace the disk of `me`, as an operator would."""
        for leader, process in self.processes.items():
            if process.leads is not None:
                self._dispatch(leader, process.incarnation, Replace(process.leads, me))

    def post(self, me: CoordinatorId, event: Event, delay_s: float) -> None:
        """Schedule `event` for the current process of replica `me`."""
        incarnation = self.processes[me].incarnation
        self.at(delay_s, lambda: self._dispatch(me, incarnation, event))

    def propose(self, me: CoordinatorId) -> None:
        process = self.processes[me]
        if process.leads is not None:
            self._written += 1
            self._dispatch(me, process.incarnation, Proposal(process.leads, f"document {self._written}".encode()))

    def _dispatch(self, me: CoordinatorId, incarnation: int, event: Event) -> None:
        process = self.processes[me]
        if process.node is None or process.incarnation != incarnation:
            return
        if process.stalled_until > self.now:
            self._at_time(process.stalled_until, lambda: self._dispatch(me, incarnation, event))
            return
        node = process.node
        led, term = node.role is Role.LEADER, node.term
        effects = node.handle(event, self.now)
        if node.role is Role.LEADER and not led:
            self._elected(node)
        for effect in effects if led and node.term == term else ():
            if isinstance(effect, Apply):  # now, because the leader may announce the commit and crash before it applies
                self.history.apply(node, effect.snapshot)
        self._perform(process, effects, event)
        self._arm(process)

    def _elected(self, node: Node) -> None:
        self.history.check_leader(node)

    def _arm(self, process: Process) -> None:
        if process.node is None:
            return
        process.timer += 1
        timer, incarnation = process.timer, process.incarnation

        def fire() -> None:
            if process.timer == timer:
                self._dispatch(process.id, incarnation, Tick())

        self.at(max(0.0, process.node.deadline - self.now), fire)

    # ---- effects -----------------------------------------------------------------------------------------------------

    def _perform(self, process: Process, effects: Iterable[Effect], event: Event | None = None) -> None:
        for effect in effects:
            if process.node is None or self._crashes(process, effect):
                return
            match effect:
                case Send():
                    self.transmit(process.id, effect.peer, effect.message)
                case Persist():
                    self.history.record(process.node, effect)
                    self._begin_persist(process, effect)
                case Apply():
                    self.history.apply(process.node, effect.snapshot)
                    for index in [index for index in process.accepted if index <= effect.snapshot.index]:
                        self.history.check_accepted(index, process.accepted.pop(index))
                case Lead():
                    self.history.check_lead(process.node, effect.document)
                    process.leads = effect.term
                case StepDown():
                    process.leads, process.accepted = None, {}
                case Accept():
                    if isinstance(event, Proposal):
                        process.accepted[effect.index] = event.document
                case Postpone() | Refuse():
                    pass
                case Drop():
                    raise InvariantBroken(f"{process.id} met a message that cannot be: {effect.reason}")
            if self._crashes(process, effect):
                return

    def _crashes(self, process: Process, effect: Effect) -> bool:
        if not isinstance(effect, Send | Persist) or self.draw.random() >= self.faults.crash:
            return False
        self.crash_and_restart(process.id)
        return True

    def _begin_persist(self, process: Process, persist: Persist) -> None:
        process.pending.append(persist)
        incarnation = process.incarnation
        self.at(self._disk_delay(), lambda: self._disk_done(process, incarnation))

    def _disk_done(self, process: Process, incarnation: int) -> None:
        """Complete the oldest pending Persist of a process."""
        if process.incarnation != incarnation or not process.pending:
            return
        if process.stalled_until > self.now:
            self._at_time(process.stalled_until, lambda: self._disk_done(process, incarnation))
            return
        persist = process.pending.pop(0)
        process.disk.write(persist)
        if self._crashes(process, persist):
            return
        self._perform(process, persist.then)
        self._dispatch(process.id, incarnation, Persisted(persist.sequence))

    # ---- network -----------------------------------------------------------------------------------------------------

    def transmit(self, sender: CoordinatorId, receiver: CoordinatorId, message: Message) -> None:
        if self._blocked.get((sender, receiver), 0.0) > self.now or self.draw.random() < self.faults.loss:
            return
        if self.draw.random() < 0.05 and decode(encode(message)) != message:
            raise InvariantBroken(f"{message} does not survive its encoding")
        copies = 2 if self.draw.random() < self.faults.duplicate else 1
        received = Received(sender, message, self.processes[sender].disk.name)
        for _ in range(copies):
            self.at(self._delay(), lambda: self._dispatch(receiver, self.processes[receiver].incarnation, received))

    def _delay(self) -> float:
        late = self.draw.uniform(0, 0.5) if self.draw.random() < self.faults.late else 0.0
        return late + self.draw.uniform(0.0001, self.faults.delay_s)

    def _disk_delay(self) -> float:
        return self.draw.uniform(0.0001, self.faults.disk_s)

    # ---- fault injection ---------------------------------------------------------------------------------------------

    def _repeat(self, rate: float, act: Callable[[], None]) -> None:
        def again() -> None:
            act()
            self.at(self.draw.expovariate(rate), again)

        self.at(self.draw.expovariate(rate), again)

    def _propose_on_leaders(self) -> None:
        for me in self.ids if self.faults.proposals else ():
            self.propose(me)

    def _cut(self) -> None:
        if self.faults.cuts:
            among = self.expected
            self.cut_off(set(self.draw.sample(among, self.draw.randint(1, max(1, len(among) // 2)))))

    def cut_off(self, inside: set[CoordinatorId]) -> None:
        """Block the messages from `inside` to all others for a while, and usually also those in the other direction."""
        both_ways, until = self.draw.random() < 0.7, self.now + self.draw.uniform(0, 2 * self.faults.cut_s)
        for a in inside:
            for b in set(self.ids) - inside:
                self._blocked[a, b] = until
                if both_ways:
                    self._blocked[b, a] = until

    def _reset_random_link(self) -> None:
        if self.faults.resets and len(self.expected) > 1:
            a, b = self.draw.sample(self.expected, 2)
            self.post(a, PeerReset(b), self._delay())
            self.post(b, PeerReset(a), self._delay())

    def _stall(self) -> None:
        if self.faults.stalls:
            self.processes[self.draw.choice(self.expected)].stalled_until = self.now + self.draw.uniform(0, 1.5)

    def _wipe(self) -> None:
        """Wipe a random disk, unless an earlier one is not replaced yet and a quorum could be lost."""
        if self.faults.wipes and len(self.history.configuration.voters) > 2 and self.has_all_disks:
            self._wipe_and_start(self.draw.choice(self.expected))

    def _lose_a_disk(self) -> None:
        """Wipe any disk except the first replica's, regardless of earlier losses."""
        if self.faults.losses and len(self.ids) > 1:
            self._wipe_and_start(self.draw.choice(self.ids[1:]))

    def _wipe_and_start(self, me: CoordinatorId) -> None:
        self.wipe(me)
        self.at(self.draw.uniform(0, 2 * self.faults.down_s), lambda: self.start(me))

    def _replace_lost(self) -> None:
        """Request the replacement of a lost disk or, in some fault mixes, mistakenly of a healthy one."""
        lost = self._lost()
        if lost or (self.faults.resigns and not self.faults.wipes):
            self.replace(self.draw.choice(lost or self.expected))

    def _resign_leaders(self) -> None:
        for me, process in self.processes.items() if self.faults.resigns else ():
            if process.leads is not None:
                self._dispatch(me, process.incarnation, Resign(process.leads))


def run_seed(
    seed: int,
    make: Callable[..., Node] = Node,
    replicas: Sequence[int] = (1, 3, 3, 4, 5),
    faults: Faults | None = None,
) -> RaftCluster:
    """Run one simulation that is determined by `seed`. Raises InvariantBroken with the seed in its message."""
    draw = random.Random(seed)
    cluster = RaftCluster(seed, draw.choice(replicas), faults or Faults.drawn(draw), make)
    try:
        cluster.run()
    except InvariantBroken as broken:
        raise InvariantBroken(f"seed {seed}, {len(cluster.ids)} replicas, at {cluster.now:.3f} s: {broken}") from broken
    return cluster


def main(run: Callable[[int], RaftCluster]) -> None:
    """Run the seeds that the command line names, and print totals and the speed."""
    parser = argparse.ArgumentParser(description="Simulate Raft replicas under seeded faults.")
    parser.add_argument("--seeds", type=int, default=1000)
    parser.add_argument("--first", type=int, default=0)
    arguments = parser.parse_args()
    began, totals = time.perf_counter(), Counter[str]()
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        totals.update(run(seed).tally())
    spent = time.perf_counter() - began
    counts = ", ".join(f"{count} {what}" for what, count in totals.items())
    print(f"raft: {arguments.seeds} seeds, {counts}, {spent:.1f} s, {arguments.seeds / spent:.0f} seeds/s")


if __name__ == "__main__":
    main(run_seed)
