"""A seeded simulation of where the coordinators and the fleet manager of an `orch run --on` job run.

The real `ConsensusMembership`, `CoordinatorPlacement`, `fleet_placement.choose`, `quorum_recovery` and revival rule
drive small models of a consensus backend, of agents and of their folders. There are no workers. The backend commits
atomically, because Raft has a simulator of its own, but a leader can be deposed immediately before or after each of its
writes. Broken promises raise `Violation`.
"""

import random
from dataclasses import dataclass, field, replace

from orch_core.contracts.cluster_state import ClusterState, Replica
from orch_core.contracts.consensus import ConsensusStatus, ReplicaMembership
from orch_core.contracts.errors import ConfigurationError, LeadershipLost
from orch_core.contracts.ids import SUBMITTER
from orch_core.contracts.job import ClusterSpec, JobSpec
from orch_runtime.coordinator.consensus_membership import ConsensusMembership
from orch_runtime.messages.status import AgentStatus
from orch_runtime.protocol.agent import coordinator_restarts, quorum_recovery
from orch_runtime.protocol.leader import fleet_placement
from orch_runtime.protocol.leader.failure_detector import HEARTBEAT_S, Observed, hear
from tests.simulator.world import Violation

TICK_S = HEARTBEAT_S
WAKEUPS = 5  # of the leader loop in one tick, at most
UNHEARD_S, HANDOVER_S, GRACE_S = 1.0, 3.0, 30.0
HEAL_S = 15.0  # after the loss of a host, the group has its size again within this time
SETTLE_S = 600.0  # after any faults; hosts on which coordinators have failed are avoided for minutes


def require(holds, promise):
    if not holds:
        raise Violation(promise)


@dataclass(eq=False)
class Host:
    """An agent with its folder, which a restarted agent keeps with its id."""

    name: str
    machine: str
    firewalled: bool = False  # it reports to the leader, but nobody can connect to its coordinator
    cannot_launch: str = ""
    alive: bool = False
    is_cut_off: bool = False  # hosts that are cut off still reach each other and the shared folder
    has_power: bool = True
    is_frozen: bool = False
    disk_is_full: bool = False  # its agent cannot start or save anything, and its coordinator cannot serve
    is_behind: bool = False  # it could not save its state
    logs: set[str] = field(default_factory=set)  # the coordinators that have a folder here
    schedule: quorum_recovery.RestartSchedule | None = None  # of the present outage
    ports: tuple[str, str] | None = None
    leaves_at: float | None = None  # the end of its grace period
    state: ClusterState | None = None
    saved: ClusterState | None = None
    coordinator: Replica | None = None
    serves_at: float = 0.0  # when its coordinator has started
    has_log: bool = True
    led_at: float = 0.0
    starts: int = 0
    watched: tuple[object, float] = (None, 0.0)  # what it has seen while all hosts were dead, and since when


@dataclass(eq=False)
class Group(ReplicaMembership):
    """A consensus group, as its current leader sees it."""

    world: World
    state: ClusterState
    voters: set[str]
    learners: set[str] = field(default_factory=set)
    leader: str | None = None
    successor: str | None = None

    def host(self, member):
        """Return the host on which a member is serving, or None."""
        replica = self.world.replicas[member]
        host = self.world.hosts[replica.agent]
        serves = self.world.now >= host.serves_at and not host.is_frozen and not host.disk_is_full
        return host if host.coordinator == replica and serves else None

    def answers(self, member, asker):
        host, origin = self.host(member), self.host(asker)
        if host is None or origin is None:
            return False
        return host is origin or (host.is_cut_off == origin.is_cut_off and not host.firewalled)

    def can_lead(self, member, voters=None):
        voters = self.voters if voters is None else voters
        votes = [one for one in voters if self.answers(one, member) and self.host(one).has_log]
        return member in votes and len(votes) > len(voters) // 2

    def elect(self):
        candidates = [one for one in sorted(self.voters) if self.can_lead(one)]
        if candidates:
            self.leader = self.successor if self.successor in candidates else self.world.random.choice(candidates)
            self.successor, self.since, self.agents, self.heard = None, self.world.now, {}, {}
            self.membership = ConsensusMembership(self, self.state.job.cluster.coordinators)

    def lead(self):
        """Run the leader loop for one tick."""
        now = self.world.now - self.since
        for _ in range(WAKEUPS):
            before = self.world.writes
            observed = Observed(agents=self.agents)
            if (chosen := fleet_placement.choose(self.state, observed, now, now)) is not self.state:
                self.commit(replace(chosen, revision=self.state.revision + 1))
            try:
                self.membership.step(self.state, observed, now, now).send(None)
            except StopIteration as done:
                if done.value is not None:
                    self.commit(done.value)
            if self.world.writes == before:
                return

    def commit(self, state):
        self.world.may_depose()
        for replica in state.coordinators:
            if replica not in self.state.coordinators:
                self.world.register(replica, state)
        self.state = state
        self.world.may_depose()

    def status(self):
        members, now = sorted(self.voters | self.learners), self.world.now
        answering = [one for one in members if self.answers(one, self.leader)]
        self.heard = {one: now if one in answering else self.heard.get(one, now) for one in members}
        return ConsensusStatus(
            self.leader,
            "leader",
            1,
            self.leader,
            quorum=True,
            unheard=tuple(one for one in members if now - self.heard[one] > UNHEARD_S),
            refused=tuple(one for one in answering if one in self.voters and not self.host(one).has_log),
            voters=tuple(sorted(self.voters)),
            learners=tuple(sorted(self.learners)),
        )

    async def add_learner(self, replica, address):
        self._configure(self.voters, self.learners | {replica})

    async def promote(self, replica):
        if replica not in self.learners or not self.answers(replica, self.leader):
            raise ConfigurationError("it has not caught up")
        self.host(replica).has_log = True
        self._configure(self.voters | {replica}, self.learners - {replica})

    async def remove(self, replica):
        self._configure(self.voters - {replica}, self.learners - {replica})

    async def transfer(self, replica):
        if self.can_lead(replica):
            self.successor = replica
            raise LeadershipLost("transferred")

    def _configure(self, voters, learners):
        if not self.can_lead(self.leader, voters):
            raise ConfigurationError("that would leave no majority")
        self.world.may_depose()
        self.voters, self.learners = voters, learners
        self.world.may_depose()


class World:
    """A job that has just been submitted, with the faults that a test can cause and the promises that it can check."""

    def __init__(self, seed=0, *, hosts=3, wanted=3, keeps_hosts=False, is_shared=True):
        """With `keeps_hosts` the backend is like ssh, and otherwise like Slurm. `is_shared` is about the folders."""
        self.random, self.now, self.wanted = random.Random(seed), 0.0, wanted
        self.keeps_hosts, self.is_shared = keeps_hosts, is_shared
        self._stranded = None, 0.0  # the revision that the submitting host has found stranded, and since when
        self.admits_logins, self.logins = True, 0  # of the other hosts to the submitting one
        self.has_output = True  # whether the backend can fetch the agents' output
        self.hosts, self.replicas, self.claims, self.groups = {}, {}, {}, []
        self.writes = 0  # counts the points before and after the leaders' writes
        self.deposes = lambda: False  # whether the leader is deposed at this point
        self._ports, self._taken = 0, set()
        submitter = self.add(name=SUBMITTER)
        spec = JobSpec("job", cluster=ClusterSpec("model", coordinators=wanted, keeps_hosts=keeps_hosts))
        first = Replica("c0", SUBMITTER, SUBMITTER, *submitter.ports)
        self._found(submitter, ClusterState(spec, 0.0, coordinators=(first,), coordinators_total=1))
        for _ in range(hosts):
            self.add()

    @property
    def group(self):
        return self.groups[-1]

    @property
    def submitter(self):
        return self.hosts[SUBMITTER]

    @property
    def living(self):
        return [host for host in self.hosts.values() if host.alive]

    @property
    def leading(self):
        """The leader's host, or None."""
        return None if self.group.leader is None else self.group.host(self.group.leader)

    @property
    def voting(self):
        """The hosts of the voters, whether they run or not."""
        return [self.hosts[self.replicas[one].agent] for one in sorted(self.group.voters)]

    # ---------------------------------------------------------------- faults

    def add(self, machine=None, name=None, **traits):
        name = name or f"n{len(self.hosts):02}"
        self.hosts[name] = host = Host(name, machine or name, **traits)
        self.start(host)
        return host

    def start(self, host):
        self.kill(host)
        host.starts += 1
        if host.disk_is_full:
            return
        host.alive, host.has_power, host.led_at, host.watched = True, True, self.now, (None, 0.0)
        if host.ports is not None and host.name == SUBMITTER:
            self._adopt(host, self._newest())
        elif host.saved and (own := quorum_recovery.own_coordinator(self._known(host), host.name, is_launched=True)):
            host.ports = own.address, own.peer_address
            self._run_coordinator(host, own)
        else:
            self._ports += 2
            host.ports = f"{host.machine}:{self._ports}", f"{host.machine}:{self._ports + 1}"

    def kill(self, host):
        if self.groups and host is self.leading:
            self.group.leader = None
        host.alive, host.state, host.coordinator, host.leaves_at = False, None, None, None
        host.is_frozen, host.schedule = False, None

    def power_off(self, host):
        self.kill(host)
        host.has_power = False

    def boot(self, host):
        host.has_power = True

    def terminate(self, host):
        host.leaves_at = host.leaves_at or self.now + GRACE_S

    def cut_off(self, host):
        host.is_cut_off = True

    def crash_coordinator(self, host, *, loses_log=False):
        host.serves_at, host.has_log = self.now + 1.0, host.has_log and not loses_log

    def may_depose(self):
        self.writes += 1
        if self.deposes():
            raise LeadershipLost("deposed")

    # ---------------------------------------------------------------- time

    def run(self, seconds, until=lambda: False):
        """Advance by `seconds`, or until the condition holds, and return whether it does."""
        for _ in range(round(seconds / TICK_S)):
            if until():
                return True
            self.now += TICK_S
            for group in self.groups:
                self._tick_group(group)
            for host in self.living:
                if not host.is_frozen:
                    self._tick_host(host)
        return until()

    def _tick_group(self, group):
        if group.leader is None:
            group.elect()
        elif not group.can_lead(group.leader):
            group.leader = None
        else:
            try:
                group.lead()
            except LeadershipLost:
                group.leader = None
        require(group is self.group or group.leader is None, "a group leads although the job was revived")

    def _tick_host(self, host):
        group, leading = self.group, self.leading
        if leading is not None and leading.is_cut_off == host.is_cut_off:
            host.led_at, host.schedule, leaving = self.now, None, host.leaves_at is not None
            status = AgentStatus(
                host.name, self.now, host.name, ports=host.ports, leaving=leaving, cannot_launch=host.cannot_launch
            )
            group.agents[host.name] = hear(group.agents.get(host.name), status, self.now - group.since)
            if host.state is not group.state or host.is_behind:
                self._adopt(host, group.state)
        else:
            self._recover(host)
        self._delete_logs(host)
        if host.leaves_at is not None:
            has_duty = host.coordinator is not None or (host.state is not None and host.state.manager == host.name)
            if not has_duty or self.now - host.led_at >= HANDOVER_S or self.now >= host.leaves_at:
                self.kill(host)

    def _adopt(self, host, state):
        own = next((one for one in state.coordinators if (one.address, one.peer_address) == host.ports), None)
        host.state, host.is_behind = state, host.disk_is_full
        if host.disk_is_full:
            own = own if own == host.coordinator else None
        elif own or host is self.submitter or host.saved is None or host.saved.coordinators != state.coordinators:
            host.saved = state
        if own != host.coordinator:
            ends_voter = host.coordinator is not None and host.coordinator.id in self.group.voters
            require(not ends_voter, "an agent ends a voter")
            self._run_coordinator(host, own)

    def _run_coordinator(self, host, replica):
        host.coordinator, host.serves_at = replica, self.now + self.random.choice((0.5, 1.0, 2.0))
        host.logs |= set() if replica is None else {replica.id}

    def _delete_logs(self, host):
        if host.saved is None:
            return
        for other in self.hosts.values() if self.is_shared and host.coordinator else (host,):
            removed = {one for one in other.logs if quorum_recovery.is_removed(host.saved, one)}
            require(removed.isdisjoint(self.group.voters | self.group.learners), "the log of a member is deleted")
            other.logs -= removed

    # ---------------------------------------------------------------- without a leader

    def _known(self, host):
        """Return the newest state that a host has heard or can read. The submitting one reads the agents' output."""
        saved = self._newest() if self.is_shared or (host is self.submitter and self.has_output) else host.saved
        return max(filter(None, (host.state, saved)), key=lambda state: state.revision, default=None)

    def _recover(self, host):
        if (host.state or host.saved) and host.leaves_at is None:
            self._restart_agents(host, self._known(host))
        if host is self.submitter:
            self._end_if_stranded(self._known(host))
        if len(self.living) == 1 if host is self.submitter else host.state is None and self.is_shared:
            self._try_revival(host)

    def _restart_agents(self, host, state):
        host.schedule = host.schedule or quorum_recovery.RestartSchedule(host.name, self.random.random())
        leaderless_s = self.now - host.led_at
        if not host.schedule.is_due(state, leaderless_s):
            return

        def lacks_agent(other):
            return other.has_power and other.is_cut_off == host.is_cut_off and not other.alive

        if host.schedule.submitter(state, leaderless_s) and lacks_agent(self.submitter):
            host.schedule.started([SUBMITTER], leaderless_s)
            self.logins += 1
            if self.admits_logins and not host.cannot_launch:
                self.start(self.submitter)
        for name in host.schedule.names(state, leaderless_s):
            if lacks_agent(self.hosts[name]) and not host.cannot_launch:
                self.start(self.hosts[name])
                host.schedule.started([name], leaderless_s)

    def _end_if_stranded(self, state):
        if not quorum_recovery.is_stranded(state, self.is_dead) or self._stranded[0] != state.revision:
            self._stranded = state.revision, self.now
        elif self.now - max(self._stranded[1], self.submitter.led_at) >= quorum_recovery.STRANDED_S:
            running = [host.name for host in self.living if host is not self.submitter]
            heard = [host for host in self.living if self.has_output and not host.is_frozen]
            leaderless = {host.name for host in heard if self.now - host.led_at >= quorum_recovery.CONFIRM_S}
            for name in running if quorum_recovery.is_confirmed(running, leaderless) else ():
                self.terminate(self.hosts[name])

    def _newest(self):
        states = [*self.claims.values(), *(host.saved for host in self.hosts.values() if host.saved)]
        return max(states, key=lambda state: state.revision)

    def is_dead(self, name):
        host = self.hosts[name]
        return not host.alive and (host.has_power or not self.keeps_hosts)  # ssh must log in to know

    def waited_s(self, host, saved):
        """Return the `leaderless_s` of the revival rule."""
        seen = saved.revision, self.submitter.starts
        if host.watched[0] != seen or not all(map(self.is_dead, saved.hosts_in_use)):
            host.watched = seen, self.now
        return self.now - max(host.watched[1], host.led_at)

    def _try_revival(self, host):
        saved = self._newest()
        if coordinator_restarts.is_abandoned(
            saved, self.is_dead, self.waited_s(host, saved), submitter_runs=self.submitter.alive
        ):
            state = coordinator_restarts.revived(saved, host.name, host.name, host.ports, self.now)
            if self.claims.setdefault(state.revision, state) is state:
                self._found(host, state)

    def _found(self, host, state):
        (founder,) = state.coordinators
        self._taken = {one.id for host in self.hosts.values() if host.saved for one in host.saved.coordinators}
        self.register(founder, state)  # ids that no folder names may be used again, because nothing runs under them
        self.groups.append(Group(self, state, {founder.id}))
        host.has_log = True
        self._adopt(host, state)

    # ---------------------------------------------------------------- promises

    def register(self, new, state):
        """Check a coordinator that `state` lists for the first time."""
        require(new.id not in self._taken, "an id is reused")
        self._taken.add(new.id)
        self.replicas[new.id] = new
        machine = self.hosts[new.agent].machine
        for other in state.coordinators:
            host = self.hosts[other.agent]
            stays = host.alive and host.leaves_at is None and host.ports[0] == other.address
            require(other == new or host.machine != machine or not stays, "two coordinators share a machine")

    def is_settled(self):
        """Return whether the largest odd number of machines vote, and one suitable agent manages the fleet."""
        group, living = self.group, self.living
        if self.leading is None or any(host.leaves_at is not None or host.state is not group.state for host in living):
            return False
        usable = {host.machine for host in living if not host.firewalled or host is self.leading}
        size = min(self.wanted, (len(usable) - 1) | 1)
        serving = [host for host in map(group.host, group.voters) if host is not None and host.has_log]
        able = [host.name for host in living if not host.cannot_launch]
        managers = [SUBMITTER] if SUBMITTER in able else able or [SUBMITTER if self.submitter.alive else None]
        keeps_trying = any(host.firewalled for host in living)
        return (
            len(group.voters) == len({host.machine for host in serving}) == size
            and (keeps_trying or len(group.state.coordinators) == size)
            and group.state.manager in managers
        )

    def settle(self, within_s=HEAL_S):
        require(self.run(within_s, self.is_settled), f"the job has not settled within {within_s} s")
        return self


def single_losses(seed):
    """Lose, reclaim, restart or cut off one machine at a time. The first group has to survive all of that."""
    chance = random.Random(seed)
    world = World(seed, hosts=chance.randint(2, 6), wanted=chance.choice((3, 3, 5)))
    world.add(chance.choice(world.living).machine)
    for _ in range(8):
        world.settle()
        machine = chance.choice([world.leading, chance.choice(world.living)]).machine
        victims = [host for host in world.living if host.machine == machine]
        fault = chance.choice((world.kill, world.terminate, world.start, world.cut_off))
        depose_at = world.writes + chance.randint(1, 16)
        world.deposes = lambda at=depose_at: world.writes == at
        for host in victims:
            fault(host)
        world.run(chance.choice((0.5, 2.0, 4.0, 4.5, 8.0, 20.0)))
        world.run(GRACE_S, lambda: all(host.leaves_at is None for host in world.living))
        for host in victims:
            host.is_cut_off = False
            if not host.alive and (host is world.submitter or chance.random() < 0.5):
                world.start(host)
            elif not host.alive:
                world.add()
        world.run(5.0)
    world.settle()
    require(len(world.groups) == 1, "the loss of one machine has cost the quorum")


def anything(seed):
    """Cause overlapping faults. Afterwards the job settles, if necessary by a revival once all hosts have ended."""
    chance = random.Random(seed)
    world = World(seed, hosts=chance.randint(0, 5), wanted=chance.choice((3, 3, 5)))
    rate = chance.choice((0.0, 0.03, 0.15))
    world.deposes = lambda: chance.random() < rate
    faults = (
        world.kill,
        world.terminate,
        world.terminate,
        world.start,
        lambda host: world.crash_coordinator(host, loses_log=host is not world.submitter and chance.random() < 0.3),
        lambda host: setattr(host, "is_cut_off", not host.is_cut_off),
        lambda host: setattr(host, "cannot_launch", "" if host.cannot_launch else "no key"),
        lambda host: world.add(host.machine, firewalled=host.firewalled),
        lambda _: world.add(),
        lambda _: world.add(firewalled=True),
        lambda _: world.start(world.submitter),
        lambda _: [world.terminate(host) for host in world.living if host is not world.submitter],
    )
    for _ in range(25):
        world.run(chance.choice((0.0, 0.5, 1.0, 2.0, 4.0, 12.0)))
        chance.choice(faults)(chance.choice(world.living or [world.submitter]))
    world.deposes = lambda: False
    for host in world.hosts.values():
        host.is_cut_off = False
    world.run(GRACE_S + HEAL_S)
    if world.leading is None or world.leading.firewalled:
        for host in world.living:
            world.kill(host)
        for _ in range(chance.randint(1, 4)):
            world.add()
    world.settle(SETTLE_S)


def reboots(seed):
    """Cause overlapping faults on hosts that keep their disks. Once they are over, the job settles by itself."""
    chance = random.Random(seed)
    wanted, is_shared = chance.choice((3, 3, 5)), chance.random() < 0.5
    world = World(seed, hosts=chance.randint(2, 6), wanted=wanted, keeps_hosts=True, is_shared=is_shared).settle()
    rate, hosts = chance.choice((0.0, 0.03, 0.15)), [*world.hosts.values()]
    world.deposes = lambda: chance.random() < rate

    def toggle(trait):
        return lambda host: setattr(host, trait, not getattr(host, trait))

    faults = (
        world.power_off,
        lambda _: [world.power_off(host) for host in chance.sample(world.voting, min(2, len(world.voting)))],
        lambda _: [world.boot(host) for host in hosts],
        lambda host: host.alive or world.start(host),  # as the fleet or `orch attach` does
        lambda host: host.alive and world.terminate(host),
        lambda host: host.alive and toggle("is_frozen")(host),
        toggle("is_cut_off"),
        toggle("disk_is_full"),
    )
    for _ in range(25):
        world.run(chance.choice((0.0, 0.5, 1.0, 2.0, 4.0, 12.0)))
        chance.choice(faults)(chance.choice(hosts))
    world.deposes = lambda: False
    for host in hosts:
        host.has_power, host.is_frozen, host.is_cut_off, host.disk_is_full = True, False, False, False
    world.run(GRACE_S)
    if not world.living:
        world.start(world.submitter)  # `orch attach`
    world.run(TICK_S)
    world.settle(SETTLE_S)
    listed = {one.id for one in world.group.state.coordinators}
    require(all(host.logs <= listed for host in world.living), "the log of a removed coordinator stays")
