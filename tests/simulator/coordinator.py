"""Coordinators over a register that has the guarantees of consensus: one writer per term, commits by a majority.

The register is abstract (Raft has a simulation of its own). A commit takes a while. If a leader dies, freezes or is cut
off while a commit is under way, the commit may or may not have happened. A stalled leader still believes that it leads.
The leader drives the real `LeaderState`, as `coordinator/leader_loop.py` does.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import Term, WorkerId
from orch_runtime.messages.status import WorkerStatus
from orch_runtime.protocol.leader import next_cluster_state
from orch_runtime.protocol.leader.leader_state import LeaderState
from orch_runtime.protocol.leader.log_recovery import knows, mark
from orch_runtime.protocol.leader.rollback import roll_back
from orch_runtime.rpc.leader_stream import SILENCE_S as LEADER_SILENCE_S
from tests.simulator.world import Connection, Process

if TYPE_CHECKING:
    from tests.simulator.simulation import Simulation

CHECK_QUORUM_S = 0.6
PROGRESS_S = 0.4
ROUTINE_DELAY_S = 0.0  # until the rules see a routine status; in a real job it is anything up to 0.3 s


class Register:
    """The replicated document."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.world = simulation.world
        self.cluster_state: ClusterState | None = None
        self.term = 0
        self.leader: Coordinator | None = None
        self.coordinators: list[Coordinator] = []
        self._uncertain: ClusterState | None = None  # proposed, and perhaps committed
        self._electing = False
        self.led_at: float | None = None  # when a leader was last at work

    def start(self, count: int, first: int = 0) -> None:
        self.coordinators = [Coordinator(self, f"c{i}") for i in range(first, first + count)]
        self._elect_after(0.01)

    def healthy(self) -> list[Coordinator]:
        return [c for c in self.coordinators if c.alive and not c.frozen and not c.isolated]

    @property
    def quorum(self) -> bool:
        return len(self.healthy()) > len(self.coordinators) // 2

    def fault(self, delay: float) -> None:
        """Something happened to a coordinator: the others will look for a leader."""
        self._elect_after(delay)

    def propose(self, leader: Coordinator, term: int, cluster_state: ClusterState) -> None:
        if term == self.term:
            self._uncertain = cluster_state
        self.world.after(
            self.simulation.swarm.commit_s * (0.5 + self.world.rng.random()), self._resolve, leader, term, 0.0
        )

    def isolate(self, leader: Coordinator) -> None:
        """CheckQuorum: a leader that hears no majority steps down."""
        leader.isolated = True
        leader.later(CHECK_QUORUM_S, leader.check_quorum, leader.term)

    def rejoin(self, coordinator: Coordinator) -> None:
        """Its links to the others are back, and it hears of newer terms."""
        coordinator.isolated = False
        if coordinator.term and coordinator.term != self.term:
            coordinator.later(0.03, coordinator.lose, coordinator.term)

    def forget(self) -> None:
        """The only coordinator has died, and its log is gone."""
        self.cluster_state, self._uncertain, self.term, self.leader = None, None, 0, None

    def restart(self, dead: Coordinator) -> None:
        if dead in self.coordinators:  # else it is back already
            self.coordinators[self.coordinators.index(dead)] = Coordinator(self, dead.name)
            self.fault(0.05)

    def _resolve(self, leader: Coordinator, term: int, waited: float) -> None:
        if term != self.term:
            leader.later(0.0, leader.lose, term)
            return
        cluster_state = self._uncertain
        if cluster_state is None:
            return
        if leader.alive and (leader.isolated or not self.quorum) and waited < CHECK_QUORUM_S:
            self.world.after(0.05, self._resolve, leader, term, waited + 0.05)
        elif leader.isolated or not self.quorum:
            leader.later(0.0, leader.lose, term)
        elif leader.alive or self.world.chance(0.5):
            self._uncertain = None
            self._write(cluster_state)
            leader.later(0.0, leader.committed, term, cluster_state)

    def _write(self, cluster_state: ClusterState) -> None:
        self.simulation.checks.committed(self.cluster_state, cluster_state)
        self.simulation.history.committed(self.cluster_state, cluster_state)
        self.cluster_state = cluster_state

    def _elect_after(self, delay: float) -> None:
        if not self._electing:
            self._electing = True
            self.world.after(delay, self._elect)

    def _elect(self) -> None:
        self._electing = False
        if self.leader is not None and self.leader in self.healthy() and self.leader.term == self.term and self.quorum:
            return
        if not self.quorum:
            self._elect_after(0.1)
            return
        if self._uncertain is not None:
            if self.world.chance(0.5):
                self._write(self._uncertain)
            self._uncertain = None
        self.term += 1
        for other in self.coordinators:
            if other.term and not other.isolated:
                other.later(0.03, other.lose, other.term)  # it hears of the new term, after its thaw if it is frozen
        self.leader = self.world.rng.choice(self.healthy())
        self.leader.later(self.world.latency(), self.leader.lead, self.term, self.cluster_state)


class Coordinator(Process):
    def __init__(self, register: Register, name: str) -> None:
        super().__init__(register.world, name, name)
        self.register = register
        self.simulation = register.simulation
        self.isolated = False  # from the other coordinators
        self.term = 0
        self.clients: dict[str, Connection] = {}
        self._begin()

    @property
    def cluster_state(self) -> ClusterState | None:
        return self._leader_state.cluster_state

    @property
    def leads(self) -> bool:
        return self.cluster_state is not None

    @property
    def _is_alone(self) -> bool:
        return self.simulation.swarm.coordinators == 1

    def heard(self, worker: WorkerId) -> WorkerStatus | None:
        """Its newest status, as far as this leader knows."""
        return self._leader_state.observed.status(worker)

    # leadership

    def lead(self, term: int, known: ClusterState | None) -> None:
        self.world.say(f"{self.name} leads in term {term}")
        self._begin()
        self.term = term
        wall = self.world.now
        cluster_state = next_cluster_state.initial_cluster_state(self.simulation.spec, wall) if known is None else known
        name = self._name() if self._is_alone else ""
        led_at = None if self._is_alone else self.register.led_at
        self._commit(next_cluster_state.took_over(cluster_state, Term(term), wall, name, led_at))

    def lose(self, term: int) -> None:
        if term != self.term or not term:
            return
        self.world.say(f"{self.name} has lost term {term}")
        self.term = 0
        self._begin()
        for connection in list(self.clients.values()):
            connection.close(self)
        self.clients.clear()
        self.register.fault(0.15)

    def freeze(self) -> None:
        super().freeze()
        for connection in list(self.clients.values()):
            self.world.after(LEADER_SILENCE_S * self.world.between(0.67, 1.0), self._unheard, connection)

    def _unheard(self, connection: Connection) -> None:
        """A leader sends something every 500 ms; a client that hears nothing looks for another one."""
        if self.frozen:
            connection.reset()

    def check_quorum(self, term: int) -> None:
        if self.isolated or not self.register.quorum:
            self.lose(term)

    def committed(self, term: int, cluster_state: ClusterState) -> None:
        if term != self.term:
            return
        self.point("end-committed" if _ends(self.cluster_state, cluster_state) else "committed")
        self._in_flight = False
        self._leader_state.committed(cluster_state)
        for connection in list(self.clients.values()):
            connection.send(self, cluster_state)
        self._hinted = True
        self._look_after(0.0)

    # clients

    def receive(self, connection: Connection, payload: Any) -> None:
        if not self.leads:
            connection.close(self)
            return
        assert self.cluster_state is not None
        name = connection.peer_of(self).name
        if name not in self.clients:
            self.clients[name] = connection
            connection.send(self, self.cluster_state)
        if isinstance(payload, ClusterState):
            self._leader_state.remind(name, payload)
        else:
            self._leader_state.post(payload)
            if ROUTINE_DELAY_S and not self._leader_state.is_news(payload):
                self._look_after(0.0)
                self.later(ROUTINE_DELAY_S, self._hint)
                return
        self._hint()

    def command(self, name: str, **args: str) -> None:
        """A person's command. An invalid one is refused."""
        self.world.say(f"orch {name} {args}")
        self._commands.append((name, args))
        self._hint()

    def lost(self, connection: Connection) -> None:
        name = connection.peer_of(self).name
        if self.clients.get(name) is connection:
            del self.clients[name]

    # the loop, as in coordinator/leader_loop.py

    def _begin(self) -> None:
        """Forget what was heard: it belongs to one term as a leader."""
        self._leader_state = LeaderState(lambda: self.world.now, next_cluster_state.decide, alone=self._is_alone)
        self._commands: list[tuple[str, dict[str, str]]] = []
        self._in_flight = self._hinted = False
        self._timer, self._sampled_at = 0, 0.0

    def _hint(self) -> None:
        """Something has arrived."""
        if not self._hinted:
            self._hinted = True
            self._look_after(0.0002)

    def _look_after(self, delay: float) -> None:
        self._timer += 1
        self.later(delay, self._look, self._timer)

    def _look(self, timer: int) -> None:
        if timer != self._timer or self._in_flight or not self.leads:
            return
        self._leader_state.process_statuses()
        hinted, self._hinted = self._hinted or self._leader_state.is_due, False
        cluster_state = self._leader_state.recall(self.world.now, self._name())
        if cluster_state is None and hinted and not self._leader_state.listens():
            ordered, leader, wall = self._obey(), self._leader_state, self.world.now
            cluster_state = leader.decide(wall) if ordered is None else leader.recorded(ordered, wall)
        if cluster_state is None:
            self._sample_progress()
            self._look_after(self._leader_state.wait_s)
        else:
            self._commit(cluster_state)

    def _sample_progress(self) -> None:
        leader, wall = self._leader_state, self.world.now
        assert leader.cluster_state is not None
        self.register.led_at = wall
        if wall - self._sampled_at >= PROGRESS_S:
            self._sampled_at = wall
            leader.timed(
                next_cluster_state.progress(leader.cluster_state, leader.observed, leader.now), self.name, wall
            )

    def _obey(self) -> ClusterState | None:
        """The document with the next command that changes it."""
        assert self.cluster_state is not None
        while self._commands:
            if self._commands[0][0] == "roll back":  # as a rule of the leader would
                state, checkpoint = self.cluster_state, self._commands.pop(0)[1]["checkpoint"]
                if state.is_ending:
                    continue
                state = roll_back(state, checkpoint, "a scenario rolls back", self.world.now)
                return replace(state, revision=state.revision + 1)
            try:
                cluster_state = next_cluster_state.command(self.cluster_state, *self._commands.pop(0), self.world.now)
            except ConfigurationError as error:
                self.world.say(f"refused: {error}")
                continue
            if cluster_state.revision != self.cluster_state.revision:
                return cluster_state
        return None

    def _name(self) -> str:
        """Of a log that begins."""
        return f"{self.name} at {self.world.now}"

    def _commit(self, cluster_state: ClusterState) -> None:
        self.point("before-end-commit" if _ends(self.cluster_state, cluster_state) else "before-commit")
        self._in_flight = True
        self.register.propose(self, self.term, cluster_state)


class Client(Process):
    """What workers and agents have in common: a stream to the leader. They dial again and again, and send the whole
    status on each new connection."""

    def __init__(self, simulation: Simulation, name: str, host: str) -> None:
        super().__init__(simulation.world, name, host)
        self.simulation = simulation
        self.cluster_state: ClusterState | None = None
        self.uplink: Connection | None = None
        self._dialling = False

    def report(self) -> None:
        """Send the whole status."""
        raise NotImplementedError

    def tell(self, payload: Any) -> None:
        if self.uplink is not None:
            self.uplink.send(self, payload)

    def lost(self, connection: Connection) -> None:
        if connection is self.uplink:
            self.uplink = None
            self.find_leader(0.02)

    def find_leader(self, delay: float = 0.0) -> None:
        if not self._dialling:
            self._dialling = True
            self.later(delay + self.world.latency(), self._dial_leader)

    def _dial_leader(self) -> None:
        self._dialling = False
        registers = [register for register in self.simulation.registers if self._reaches(register)]
        register = self.world.rng.choice(registers) if len(registers) > 1 else next(iter(registers), None)
        leaders = [c for c in register.coordinators if c.alive and c.leads and not c.frozen] if register else []
        leader = max(leaders, key=lambda c: c.term, default=None)
        if leader is not None and len(leaders) > 1 and self.world.chance(0.2):
            leader = self.world.rng.choice(leaders)
        self.uplink = self.world.connect(self, leader, "control") if leader is not None else None
        if self.uplink is None:
            self.find_leader(0.1)
        else:
            self.report()

    def _reaches(self, register: Register) -> bool:
        """Of several that hold documents of one job."""
        if len(self.simulation.registers) == 1:
            return True
        return any(c.alive and (self.host, c.host) not in self.world.blocked for c in register.coordinators)

    def takes(self, cluster_state: ClusterState) -> bool:
        """Whether this one from the leader is new. A leader that does not know the present one is sent that."""
        if self.cluster_state is not None:
            if not knows(mark(cluster_state), mark(self.cluster_state)):
                self.tell(self.cluster_state)
                return False
            if mark(cluster_state) == mark(self.cluster_state):
                return False
        self.cluster_state = cluster_state
        return True


def _ends(before: ClusterState | None, after: ClusterState) -> bool:
    return after.finished is not None and (before is None or before.finished is None)
