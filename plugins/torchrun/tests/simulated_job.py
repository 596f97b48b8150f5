"""A job of `orch torchrun` without processes: the real leader's rules, and agents that behave like `LocalRanks`."""

import random
from dataclasses import dataclass, field, replace
from itertools import count

from orch_core.contracts.cluster_state import Failure
from orch_core.contracts.ids import AgentId, JobName
from orch_core.contracts.job import ClusterSpec, JobSpec
from orch_runtime.messages.status import AgentStatus, Offer
from orch_runtime.protocol.leader.event_recorder import EventRecorder
from orch_runtime.protocol.leader.failure_detector import Observed, hear
from orch_runtime.protocol.leader.next_cluster_state import initial_cluster_state
from orch_torchrun.leader import commands, generations
from orch_torchrun.reports import Exit, HostReport, RankReport, SaveReport, SaveVote, StartEvidence
from orch_torchrun.restart_args import Found, Match
from orch_torchrun.settings import MODE, Settings
from orch_torchrun.state import state_of

TICK_S, GIVE_UP_S = 0.25, 60.0
BAD = ("ValueError: bad", 'File "train.py", line 7, in main')
RESUME = ("--resume",)
CLOSED = "RuntimeError: [gloo/transport/tcp/pair.cc:553] Connection closed by peer"


@dataclass
class Agent:
    name: str
    boot: str
    store_port: int
    node_rank: int | None = None
    is_up: bool = True
    is_cut_off: bool = False
    refuses: bool = False  # while it is not up: its kernel is, and refuses probes
    is_paused: bool = False  # only the agent: its ranks train, and its store answers
    is_leaving: bool = False
    raises: tuple[str, str] | None = None  # the error and traceback of its first rank, before each first step
    is_unkillable: bool = False
    asked_at: float = 0.0
    failure: Failure | None = None
    health: str = ""
    seen: int = 0
    is_asked: bool = False
    ranks: dict[int, RankReport] = field(default_factory=dict)
    evidence: StartEvidence | None = None
    saves: SaveReport = field(default_factory=SaveReport)
    vote: SaveVote = SaveVote.TRAIN
    request: int = 0
    matches: tuple[Match, ...] = ()  # for `Settings.restart_args`
    saves_until: float | None = None

    @property
    def living(self):
        return [rank for rank, report in self.ranks.items() if report.exit is None] if self.is_up else []


class Job:
    """A script that makes one step per tick, saves every `every` steps, and exits with code 0 on SIGTERM."""

    def __init__(self, settings, *, seed=0, steps=40, every=10, lag=0.0):
        self.random, self.steps, self.every, self.lag = random.Random(seed), steps, every, lag
        self.settings, self.now, self._numbers = settings, 0.0, count(1)
        workers = settings.max_hosts * settings.processes
        spec = JobSpec(
            JobName("j"), workers=workers, mode=MODE, mode_settings=settings.encode(), cluster=ClusterSpec("")
        )
        self.cluster = initial_cluster_state(spec, 0.0)
        self.agents, self.heard, self.leading_since = {}, {}, 0.0
        self.recorder = EventRecorder(self.cluster)
        self.generations, self.step_of = {}, {}  # by number
        self.saved, self.computed, self.completed = 0, 0, set()
        self.is_evaluating = False  # the script is healthy, but makes no steps
        self.notices = 0.5  # the chance in each tick that a rank's collective fails without its peer; NCCL's never does
        self.bad_rank = None  # raises before each first step, on any host
        self.sizes, self.save_error = (), ""  # with `Settings.autosave`
        self.save_s, self.saves_result = 0.0, True  # False: the script exits in the middle of its training

    @property
    def generation(self):
        return state_of(self.cluster).generation

    @property
    def hosts(self):
        return [member.name for member in self.generation.members]

    def texts(self, kind):
        return [event.text for event in self.cluster.events if event.kind == kind]

    def add(self, name, node_rank=None):
        self.agents[name] = Agent(name, f"boot{next(self._numbers)}", next(self._numbers), node_rank)

    def events(self, kind):
        return [event for event in self.cluster.events if event.kind == kind]

    def wait(self, seconds):
        for _ in range(round(seconds / TICK_S)):
            self.tick()

    def command(self, name, **args):
        self.cluster = commands.command(self.cluster, name, args, self.now)

    def elect(self):
        self.heard, self.leading_since = {}, self.now
        self.recorder = EventRecorder(self.cluster)

    def exit(self, rank, code, error="", traceback=""):
        agent = next(one for one in self.agents.values() if rank in one.living and one.seen == self.generation.number)
        self._exit(agent, rank, code, error, traceback)

    def run(self, until, ticks=2000):
        for _ in range(ticks):
            if until():
                return
            self.tick()
        raise AssertionError(f"it never came about: {[event.text for event in self.cluster.events[-8:]]}")

    def run_to(self, step):
        self.run(
            lambda: self.generation and not self.generation.ending and self.step_of.get(self.generation.number) == step
        )

    def tick(self):
        self.now += TICK_S
        for generation in self.generations.values():
            self._train(generation)
        for agent in [one for one in self.agents.values() if one.is_up and not one.is_paused]:
            if not agent.is_cut_off and self.random.random() >= self.lag:
                self._follow(agent)
            self._end(agent)
            if not agent.is_cut_off and self.random.random() >= self.lag:
                self._report(agent)
        observed = Observed({}, self.heard, self.leading_since)
        for _ in range(10):
            new = generations.decide(self.cluster, observed, self.now, self.now).cluster_state or self.cluster
            if (new := self.recorder.record(self.cluster, new, observed, self.now, self.now)) is self.cluster:
                return
            self.cluster = new
            self._check()
        raise AssertionError("the leader does not come to rest")

    def _running(self, generation):
        agents = [self.agents[member.name] for member in generation.members]
        mine = [one for one, member in zip(agents, generation.members, strict=True) if one.boot == member.boot]
        return [(one, rank) for one in mine if one.seen == generation.number for rank in one.living]

    def _can_train(self, generation):
        """Return whether no member has lost a process, or has decided not to start its processes."""
        for member in generation.members:
            agent = self.agents[member.name]
            is_whole = agent.seen == generation.number and len(agent.living) == member.processes
            if not (agent.is_up and agent.boot == member.boot and (is_whole or agent.seen < generation.number)):
                return False
        return True

    def _train(self, generation):
        running, number = self._running(generation), generation.number
        if self.step_of.get(number) == self.steps:
            if self.settings.autosave and self.saves_result:
                self._save_result(running)
            for agent, rank in running:
                if not agent.is_asked and self.random.random() >= self.lag:
                    self.completed.add((number, rank))
                    self._exit(agent, rank, 0)
        elif len(running) == generation.size and (broken := self._broken(running)):
            self._exit(*broken, 1, *(broken[0].raises or BAD))
        elif len(running) == generation.size and not self.is_evaluating:
            first = self.step_of.setdefault(number, self.saved)
            if first == self.steps or (self.settings.autosave and self._vote(running, first)):
                return
            self.step_of[number], self.computed = first + 1, self.computed + 1
            self.saved = first + 1 if self.every and (first + 1) % self.every == 0 else self.saved
            for agent, rank in running:
                old = agent.ranks[rank]
                agent.evidence = agent.evidence or StartEvidence(first, () if first else ((1, 0),))
                began = old.first_step_at or self.now
                agent.ranks[rank] = replace(old, steps=old.steps + 1, first_step_at=began, last_step_at=self.now)
        elif not self._can_train(generation):
            for agent, rank in running:
                if self.random.random() < self.notices and not agent.is_unkillable:  # or it waits in its collective
                    self._exit(agent, rank, 1, CLOSED)

    def _vote(self, running, step):
        """Save if an agent has asked for it, and return whether the ranks are parked."""
        agents, steps = [agent for agent, _ in running], running[0][0].ranks[running[0][1]].steps
        old, vote, request = agents[0].saves, max(one.vote for one in agents), max(one.request for one in agents)
        new = replace(old, can_save=True, can_resume=True, first_step=step - steps, sizes=self.sizes)
        if self.sizes and len(running) not in self.sizes:
            new = replace(old, sizes=self.sizes, is_parked=True)
        elif (vote or request > old.request) and not old.is_parked:
            parks = vote is SaveVote.LEAVE or (vote is SaveVote.RESIZE and not self.save_error)
            new = replace(new, attempts=old.attempts + 1, request=request, error=self.save_error, is_parked=parks)
            if not self.save_error:
                new, self.saved = replace(new, steps=steps, name=f"1.1-step-{step}-1", took_s=self.save_s), step
        for agent in agents:
            agent.saves = replace(new, serial=old.serial + (new != old))
        return new.is_parked

    def _save_result(self, running):
        for agent, rank in running:
            if (old := agent.saves).can_save:
                result = {"unsaved_result": self.save_error} if self.save_error else {"steps": agent.ranks[rank].steps}
                new = replace(old, can_save=False, attempts=old.attempts + 1, error=self.save_error, **result)
                agent.saves = replace(new, serial=old.serial + 1)

    def _ask(self, agent, *, is_planned):
        """End an agent's ranks, after their save if one can follow."""
        has_failed = any(one.exit and one.exit.code for one in agent.ranks.values())
        if is_planned and agent.saves.can_save and not (agent.saves.is_parked or has_failed):
            agent.vote, agent.saves_until = SaveVote.LEAVE, agent.saves_until or self.now + self.cluster.job.grace_s
            agent.is_asked |= self.now >= agent.saves_until
        else:
            agent.is_asked = True

    def _broken(self, running):
        return next(((agent, rank) for agent, rank in running if agent.raises or rank == self.bad_rank), None)

    def _exit(self, agent, rank, code, error="", traceback=""):
        skew = self.random.uniform(-5, 5)
        agent.ranks[rank] = replace(
            agent.ranks[rank], exit=Exit(code, self.now + skew, agent.is_asked, error, traceback)
        )

    def _follow(self, agent):
        generation = self.generation
        if generation is None:
            return
        if generation.number > agent.seen and not agent.living:
            member = next((one for one in generation.members if (one.name, one.boot) == (agent.name, agent.boot)), None)
            if member == generation.members[0] or generation.number > agent.seen + 1:
                agent.store_port = next(self._numbers)
            agent.seen, agent.is_asked, agent.ranks, agent.evidence = generation.number, False, {}, None
            agent.saves, agent.vote, agent.saves_until = SaveReport(), SaveVote.TRAIN, None
            if member and not (generation.ending or agent.is_leaving or self.cluster.is_ending):
                agent.ranks = {rank: RankReport(rank, 1, self.now) for rank in member.ranks}
        cluster, ending = self.cluster, generation.ending
        agent.request = cluster.save if cluster.save > max(cluster.saved, cluster.unsaved) else 0
        if agent.saves_until is None:
            agent.vote = SaveVote.RESIZE if generation.awaits_resize else SaveVote.TRAIN
        agent.is_asked |= generation.number > agent.seen or generation.is_over
        if ending or cluster.is_ending:
            self._ask(agent, is_planned=ending is None or ending.allows_save)

    def _end(self, agent):
        if agent.is_leaving:
            self._ask(agent, is_planned=True)
        agent.asked_at = agent.asked_at if agent.is_asked else self.now
        for rank in agent.living if agent.is_asked else ():
            if agent.is_unkillable and self.now - agent.asked_at >= GIVE_UP_S:
                self._exit(agent, rank, -9)
                agent.ranks[rank] = replace(agent.ranks[rank], is_unkillable=True)
            elif not agent.is_unkillable and self.random.random() >= self.lag:
                self._exit(agent, rank, 0)

    def _report(self, agent):
        ranks = [
            replace(one, stalled_s=one.stalled_s or self.now - (one.last_step_at or one.started_at))
            for one in agent.ranks.values()
        ]
        silent = [self.agents[name] for name in self.generation.silent] if self.generation else []
        reached = [one for one in silent if not one.is_cut_off]
        search = state_of(self.cluster).search
        report = HostReport(
            *(agent.boot, agent.name, self.settings.processes, agent.node_rank, True, agent.store_port, agent.seen),
            *(bool(agent.living), tuple(ranks), agent.evidence),
            saves=agent.saves,
            found=Found(search, agent.matches) if search and search.agent == agent.name else None,
            answering=tuple(one.name for one in reached if one.is_up),
            refusing=tuple(one.name for one in reached if not one.is_up and one.refuses),
        )
        name, offer = AgentId(agent.name), Offer(self.settings.processes)
        status = AgentStatus(name, next(self._numbers), name, offer=offer, leaving=agent.is_leaving)
        status = replace(status, failure=agent.failure, health=agent.health)
        self.heard[name] = hear(self.heard.get(name), replace(status, mode_report=report.encode()), self.now)

    def _check(self):
        new = self.generation
        if new is not None and new.number not in self.generations:
            assert not any(map(self._can_train, self.generations.values())), "two generations can train at once"
            assert new.store_port not in [old.store_port for old in self.generations.values()], "a store is used twice"
            assert self.settings.min_hosts <= len(new.members) <= self.cluster.wanted // self.settings.processes
            assert [rank for member in new.members for rank in member.ranks] == list(range(new.size))
            if self.generations and all(one.node_rank is None for one in self.agents.values()):
                before = [member.name for member in self.generations[new.number - 1].members]
                stayed = [name for name in before if name in self.hosts]
                assert self.hosts[: len(stayed)] == stayed, "hosts have changed their order"
            self.generations[new.number] = new
        if self.cluster.status == "finished":
            assert all((new.number, rank) in self.completed for rank in range(new.size)), "it has not completed"


def started(hosts="ab", *, low=None, high=None, processes=2, steps=40, every=10, seed=0, lag=0.0, **settings):
    """Return a job whose first generation has begun on the named hosts. By default, its script resumes with a flag."""
    settings.setdefault("restart_args", () if "autosave" in settings else RESUME)
    high = high or len(hosts)
    job = Job(Settings(processes, low or high, high, **settings), seed=seed, steps=steps, every=every, lag=lag)
    for name in hosts:
        job.add(name)
    job.run(lambda: job.generation)
    return job
