"""The nemesis: injects the faults that the swarm has chosen into a simulated job, until faults stop."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from tests.simulator.coordinator import Coordinator
from tests.simulator.worker import Worker
from tests.simulator.world import Process, World

if TYPE_CHECKING:
    from tests.simulator.simulation import Simulation

NOT_TIMED = ("kill at points", "late reaping", "slow network", "slow user code", "run.stop")


class Nemesis:
    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.world: World = simulation.world
        self.swarm = simulation.swarm
        self.kills_left = self.swarm.kills
        self._over = False

    def start(self) -> None:
        if "slow network" in self.swarm.faults:
            self.world.slow_share = 0.03
        if self.swarm.points:
            self.world.watchers.append(self._at_point)
        for fault, rate in self.swarm.faults.items():
            if fault not in NOT_TIMED:
                self._schedule(fault, rate)
        self.world.at(self.swarm.until_s, None, self.stop)

    def stop(self) -> None:
        """Everything heals. From now on the job must come to its end."""
        self._over = True
        self.world.say("faults stop")
        self.world.slow_share = 0.0
        self.world.heal()
        self.swarm.slow_user = 0.0
        for worker in self.simulation.living():
            worker.busy = False
            worker.thaw()
        for agent in self.simulation.agents:
            agent.thaw()
        for coordinator in list(self.simulation.register.coordinators):
            self.simulation.register.rejoin(coordinator)
            coordinator.thaw()
            if not coordinator.alive:
                self.simulation.register.restart(coordinator)
        self.simulation.register.fault(0.1)
        if "lose the log" in self.swarm.faults:
            self.world.after(5.0, self._know_the_dead)

    def _schedule(self, fault: str, rate: float) -> None:
        delay = self.world.rng.expovariate(rate)
        if self.world.now + delay < self.swarm.until_s:
            self.world.after(delay, self._strike, fault, rate)

    def _strike(self, fault: str, rate: float) -> None:
        if self._over:
            return
        getattr(self, "_" + fault.replace(" ", "_"))()
        self._schedule(fault, rate)

    def _at_point(self, process: Process, name: str) -> None:
        probability = self.swarm.points.get(name)
        if probability is None or self._over or self.kills_left <= 0 or not self.world.chance(probability):
            return
        self.kills_left -= 1
        self.world.say(f"killed at {name!r}: {process.name}")
        if isinstance(process, Worker):
            self._kill_any_process(process)
        elif isinstance(process, Coordinator):
            self.kill_coordinator(process)

    def _kill_any_process(self, worker: Worker) -> None:
        if self.swarm.processes > 1 and (rank := self.world.rng.randrange(self.swarm.processes)):
            worker.local_ranks.kill(rank)
        else:
            self.simulation.kill(worker)

    # one method per kind of fault

    def _kill(self) -> None:
        living = self.simulation.living()
        if living and self.kills_left > 0:
            self.kills_left -= 1
            self._kill_any_process(self.world.rng.choice(living))

    def _kill_machine(self) -> None:
        if (living := self.simulation.living()) and self.kills_left > 0:
            self.kills_left -= 1
            machine = self.swarm.machine_of(self.world.rng.choice(living).place)
            for worker in living:
                if self.swarm.machine_of(worker.place) == machine:
                    self.simulation.kill(worker)

    def _kill_all(self) -> None:
        if self.world.chance(0.3):
            for worker in self.simulation.living():
                if self.world.chance(0.8):
                    self.simulation.kill(worker)

    def _power_cut(self) -> None:
        self.simulation.power_cut()

    def _freeze(self) -> None:
        self._freeze_one(busy=False, duration=self.world.rng.choice((0.05, 0.7, 3.0, 6.0)))

    def _busy(self) -> None:
        """A C call holds the GIL: no thread runs, and the agent sees a running process."""
        self._freeze_one(busy=True, duration=self.world.rng.choice((0.3, 2.5, 5.0)))

    def _freeze_one(self, *, busy: bool, duration: float) -> None:
        living = [w for w in self.simulation.living() if not w.frozen]
        if not living:
            return
        worker = self.world.rng.choice(living)
        self.hold_up(worker, busy=busy)
        self.world.after(duration, self.thaw, worker)

    def hold_up(self, worker: Worker, *, busy: bool = False) -> None:
        """SIGSTOP, or a C call that does not end."""
        self.world.say(f"{worker.name} is {'busy' if busy else 'stopped'}")
        worker.busy = busy
        worker.freeze()
        self.simulation.blame(worker.host)

    def thaw(self, worker: Worker) -> None:
        self.simulation.blame(worker.host)
        worker.thaw()

    def _cut(self) -> None:
        a, b = self._two_places()
        self._block(((a, b), (b, a)), self.world.rng.choice((0.3, 2.5, 5.0)))

    def _cut_one_way(self) -> None:
        self._block((self._two_places(),), self.world.rng.choice((0.3, 2.5, 5.0)))

    def _cut_machine(self) -> None:
        """The workers of one machine reach each other and the leader, but no other worker."""
        if living := self.simulation.living():
            machine = self.swarm.machine_of(self.world.rng.choice(living).place)
            inside = [w.host for w in living if self.swarm.machine_of(w.place) == machine]
            ways = [(a, w.host) for a in inside for w in living if w.host not in inside]
            self._block([*ways, *((b, a) for a, b in ways)], self.world.rng.choice((0.3, 2.5, 5.0)))

    def _cut_from_leader(self) -> None:
        a = self.world.rng.choice(self.simulation.hosts)
        ways = [(a, c.name) for c in self.simulation.register.coordinators]
        if self.world.chance(0.5):
            ways += [(c, a) for a, c in ways]
        self._block(ways, self.world.rng.choice((0.3, 2.5, 4.5)))

    def _two_places(self) -> tuple[str, str]:
        hosts = [h for h in self.simulation.hosts if h.startswith(("w", "s"))]
        if len(hosts) < 2:
            return hosts[0], self.simulation.agents[0].host
        a, b = self.world.rng.sample(hosts, 2)
        return a, b

    def _block(self, ways: Collection[tuple[str, str]], duration: float) -> None:
        self.cut(*ways)
        self.world.after(duration, self.mend, *ways)

    def cut(self, *ways: tuple[str, str]) -> None:
        """Packets from the one host to the other are dropped."""
        self.world.say(f"cut: {ways}")
        for source, target in ways:
            self.world.block(source, target)
            self.simulation.blame(source, target)

    def mend(self, *ways: tuple[str, str]) -> None:
        self.world.say(f"mended: {ways}")
        for source, target in ways:
            self.simulation.blame(source, target)
            self.world.unblock(source, target)

    def _reset(self) -> None:
        whole = [c for c in self.world.connections if not c.broken and c.ends[0].alive and c.ends[1].alive]
        if whole:
            connection = self.world.rng.choice(whole)
            self.world.say(f"reset: {connection.ends[0].name} to {connection.ends[1].name} {connection.label}")
            connection.reset()

    def _flap(self) -> None:
        """A pair of hosts whose links break again and again."""
        a, b = self._two_places()
        for i in range(6):
            self.world.after(i * 0.25, lambda: None if self._over else self.world.reset(a, b))

    @property
    def _leader(self) -> Coordinator | None:
        leader = self.simulation.register.leader
        return leader if leader is not None and leader.alive else None

    def _kill_leader(self) -> None:
        if (leader := self._leader) is not None:
            self.kill_coordinator(leader)

    def kill_coordinator(self, coordinator: Coordinator) -> None:
        self.world.say(f"killed: {coordinator.name}")
        coordinator.end()
        self.simulation.register.fault(0.02 + 0.2 * self.world.rng.random())
        self.world.after(0.2 + self.world.rng.random(), self.simulation.register.restart, coordinator)

    def _lose_the_log(self) -> None:
        """Of the only coordinator, with the process. What only workers know may die with them: then people have to
        start the job again."""
        register = self.simulation.register
        known = [agent.cluster_state for agent in self.simulation.agents if agent.cluster_state is not None]
        has_ended = register.cluster_state is not None and register.cluster_state.finished is not None
        if not any(cluster_state.finished if has_ended else cluster_state.view for cluster_state in known):
            return
        for coordinator in register.coordinators:
            if coordinator.alive:
                self.kill_coordinator(coordinator)
        register.forget()

    def _know_the_dead(self) -> None:
        """An operator declares those dead for which the coordinator waits."""
        cluster_state = self.simulation.register.cluster_state
        if cluster_state is not None and cluster_state.forgotten is not None and cluster_state.view is not None:
            for worker in cluster_state.view.workers:
                if not self.simulation.workers[worker].alive and worker not in cluster_state.dead:
                    self.order("evict", worker=worker)
        self.world.after(5.0, self._know_the_dead)

    def _freeze_leader(self) -> None:
        if (leader := self._leader) is not None and not leader.frozen:
            leader.freeze()
            duration = self.world.rng.choice((0.2, 1.0, 3.0))
            self.world.say(f"{leader.name} is stopped for {duration} s")
            self.simulation.register.fault(0.3 + 0.5 * self.world.rng.random())
            self.world.after(duration, leader.thaw)

    def _isolate_leader(self) -> None:
        register = self.simulation.register
        if (leader := self._leader) is not None:
            register.isolate(leader)
            self.world.say(f"{leader.name} is isolated")
            register.fault(0.3 + 0.5 * self.world.rng.random())
            self.world.after(self.world.between(0.3, 3.0), register.rejoin, leader)

    def _freeze_agent(self) -> None:
        agents = self.simulation.agents
        agent = agents[0] if len(agents) == 1 else self.world.rng.choice(agents)
        agent.freeze()
        self.simulation.blame(*self.simulation.hosts)
        self.world.after(self.world.rng.choice((0.5, 3.0)), agent.thaw)

    def _drain(self) -> None:
        living = self.simulation.living()
        if len(living) > 1 and self.world.chance(0.3):
            self.sigterm(self.world.rng.choice(living))

    def _end_all(self) -> None:
        """SIGTERM to all workers or hosts, and perhaps to the coordinators; SIGKILL follows after the job's grace."""
        if self.swarm.agents and self.world.chance(0.5):
            self.end_hosts()
        else:
            for worker in self.simulation.living():
                self.sigterm(worker)
                self.world.after(self.simulation.spec.grace_s, self.simulation.kill, worker)
        if self.world.chance(0.5):
            for coordinator in list(self.simulation.register.coordinators):
                self.kill_coordinator(coordinator)

    def end_hosts(self) -> None:
        """SIGTERM to all agents of several, and SIGKILL to all of their workers after the job's grace. Then they are
        back."""
        for agent in self.simulation.agents:
            if not agent.closing.is_asked:
                self.world.after(self.simulation.spec.grace_s, agent.come_back, agent.reporter.offer)
                agent.sigterm()

    def sigterm(self, worker: Worker) -> None:
        self.world.say(f"SIGTERM to {worker.name}")
        worker.later(0.0, worker.sigterm)

    def _scale(self) -> None:
        self.order("scale", workers=str(self.world.rng.randint(1, self.swarm.max_workers)))

    def _orch_drain(self) -> None:
        living = self.simulation.living()
        if living:
            replaced = self.world.rng.choice(("yes", "no"))
            self.order("drain", worker=self.world.rng.choice(living).id, replace=replaced)

    def order(self, name: str, **args: str) -> None:
        """A person's command to the leader."""
        if (leader := self._leader) is not None and leader.leads:
            leader.command(name, **args)

    def _orch_stop(self) -> None:
        if self.world.chance(0.3):
            self.simulation.agents[0].stop = "stopped"
            self.world.say("orch stop")
