"""The words in which directed scenarios are told: simulations in which something happens on purpose. And their list.

A scenario says when what is done, mostly in conditions and actions that this file has::

    @scenario(workers=2, steps=60)
    def who_dies_is_replaced(play: Play) -> None:
        play.when(play.applies("w0.1", 5), play.kill("w1.1"))
        play.when(play.joins("w1.2"), play.reached)
"""

import random
from collections.abc import Callable

from orch_core.contracts.cluster_state import Cause, ClusterState
from orch_core.contracts.cursor import ExchangeKind
from orch_core.contracts.ids import WorkerId
from orch_runtime.messages.status import Phase, WorkerStatus
from orch_runtime.protocol.worker.view_plan import Plan
from tests.simulator.coordinator import Coordinator
from tests.simulator.simulation import Simulation
from tests.simulator.swarm import Swarm
from tests.simulator.worker import Worker
from tests.simulator.world import Process, Violation

LONG_S = 60.0  # faults of a scenario end by themselves, or here

type Condition = Callable[[], bool]
type Action = Callable[[], object]
type Way = tuple[str, str]  # from one host to another


class Play:
    """A simulation without random faults."""

    def __init__(self, seed: int, trace: Callable[[str], None] | None = None, **settings: object) -> None:
        swarm = Swarm(random.Random(seed), until_s=LONG_S, follow=False)
        for name, value in settings.items():
            if name not in Swarm.__slots__:
                raise TypeError(f"a swarm has no {name}")
            setattr(swarm, name, value)
        self.simulation = Simulation(seed, swarm, trace)
        self.checks = self.simulation.checks
        self.nemesis = self.simulation.nemesis
        self.power_cut = self.simulation.power_cut
        self.at: dict[str, str] = {}  # each worker's newest effect boundary
        self.passed: set[tuple[str, str]] = set()
        self.simulation.world.watchers.append(self._watch)

    def _watch(self, process: Process, name: str) -> None:
        if isinstance(process, Worker) and name not in ("status", "status sent", "hello", "hello sent"):
            self.at[process.name] = name
            self.passed.add((process.name, name))

    # the story

    def when(self, condition: Condition, *actions: Action) -> None:
        """Do these once, right after the event that makes the condition true."""

        def act() -> None:
            for action in actions:
                action()

        self.simulation.when(condition, act)

    def at_point(self, name: str, point: str, condition: Condition, *actions: Action) -> None:
        """Do something once at this very effect boundary of a worker, before it goes on."""
        done: list[str] = []

        def watch(process: Process, reached: str) -> None:
            if (process.name, reached) == (name, point) and not done and condition():
                done.append(name)
                for action in actions:
                    action()

        self.simulation.world.watchers.append(watch)

    def after(self, delay: float, *actions: Action) -> None:
        for action in actions:
            self.simulation.world.after(delay, action)

    def expect(self, promise: str, truth: Condition) -> None:
        """At the end."""

        def check(simulation: Simulation) -> None:
            if not truth():
                raise Violation(promise)

        self.simulation.expect = check

    def gives_up(self, why: str) -> None:
        """Expect a failure whose message contains `why`, and a checkpoint that has all steps."""

        def is_so() -> bool:
            saved = [step for store in self.simulation.stores.values() for step, *_ in store.whole.values()]
            failure = self.cluster_state.failure
            return failure is not None and why in failure.message and max(saved, default=0) > self.checks.furthest

        self.simulation.may_fail = True
        self.when(lambda: self.cluster_state.failure is not None, self.reached)
        self.expect("the job saves its state and fails", is_so)

    def loses_nothing(self) -> None:
        self.expect("no step is lost", lambda: self.checks.lost_steps == 0)

    def counts_no_lost_step(self) -> None:
        """Where a worker may go on with an old state until it learns that a newer one is saved."""
        self.expect("no step is said to be lost", lambda: self.cluster_state.lost_steps == 0)

    def never_restarts(self) -> None:
        self.expect("no step is lost", lambda: not self.simulation.restarted)

    def never_begins_anew(self) -> None:
        later = self.planned(lambda plan: plan.view.number > 1 and plan.step == 0)
        self.expect("nobody begins anew while there may be a checkpoint", lambda: not later())

    # conditions

    def applies(self, name: str, step: int) -> Condition:
        """This is the last step that it has applied."""
        return lambda: self.applied(name) == step

    def lives(self, name: str) -> Condition:
        return lambda: self.living(name)

    def joins(self, name: str) -> Condition:
        """The newest view has it."""
        return lambda: name in self.view()

    def are_in_view(self, *names: str) -> Condition:
        """They are its only members."""
        return lambda: self.view() == names

    def has_members(self, count: int) -> Condition:
        return lambda: len(self.view()) == count

    def has_saved(self, *, more_than: int) -> Condition:
        return lambda: len(self.saved) > more_than

    def has_ended(self) -> bool:
        """That is committed."""
        return self.cluster_state.finished is not None

    def passes(self, point: str, *names: str) -> Condition:
        """One of these workers has been at this effect boundary."""
        return lambda: any((name, point) in self.passed for name in names)

    def evaluates(self, name: str, *, after: int = -1) -> Condition:
        """It is in an evaluation, and that is a later exchange than `after`."""

        def check() -> bool:
            step = self.worker(name).script.steps.loop.next_step if self.living(name) else -1
            return step > after and self.simulation.course.trip(step) == ExchangeKind.EVALUATION

        return check

    def planned(self, truth: Callable[[Plan], bool]) -> Condition:
        return lambda: any(truth(plan) for plan in self.checks.plans.values())

    # actions

    def reached(self) -> None:
        """The situation that the scenario is about has come about."""
        self.simulation.milestones.add("reached")

    def met(self, milestone: str) -> Action:
        return lambda: self.simulation.milestones.add(milestone)

    def later(self, delay: float, *actions: Action) -> Action:
        return lambda: self.after(delay, *actions)

    def kill(self, name: str) -> Action:
        return lambda: self.simulation.kill(self.worker(name))

    def sigterm(self, name: str) -> Action:
        return lambda: self.nemesis.sigterm(self.worker(name))

    def ask_to_leave(self, name: str) -> Action:
        return lambda: self.worker(name).later(0.0, self.worker(name).terminate)

    def end_all(self) -> None:
        """SIGTERM to all workers, and SIGKILL to those that are left after the job's grace."""
        for worker in self.simulation.living():
            self.nemesis.sigterm(worker)
            self.after(self.simulation.spec.grace_s, self.kill(worker.name))

    def stop(self, name: str) -> Action:
        return lambda: self.nemesis.hold_up(self.worker(name))

    def stall(self, name: str) -> Action:
        """Its script's thread gets no core for a while, but its keeper does."""
        return lambda: setattr(self.worker(name), "stalled_s", 0.2)

    def busy(self, name: str) -> Action:
        return lambda: self.nemesis.hold_up(self.worker(name), busy=True)

    def thaw(self, name: str) -> Action:
        return lambda: self.nemesis.thaw(self.worker(name))

    def order(self, name: str, **args: str) -> Action:
        """A person's command."""
        return lambda: self.nemesis.order(name, **args)

    def roll_back(self, by: int = 0) -> Action:
        """Restart all workers from the checkpoint that precedes the leader's newest one `by` places."""
        return lambda: self.nemesis.order("roll back", checkpoint=self.cluster_state.named_checkpoints[-1 - by])

    def scale(self, workers: int) -> Action:
        return self.order("scale", workers=str(workers))

    def cut_ways(self, *ways: Way) -> Action:
        return lambda: self.nemesis.cut(*ways)

    def mend_ways(self, *ways: Way) -> Action:
        return lambda: self.nemesis.mend(*ways)

    def cut(self, a: str, b: str) -> Action:
        return self.cut_ways((a, b), (b, a))

    def mend(self, a: str, b: str) -> Action:
        return self.mend_ways((a, b), (b, a))

    def reset(self, a: str, b: str) -> Action:
        return lambda: self.simulation.world.reset(a, b)

    def freeze_leader(self) -> None:
        self.leader.freeze()

    def thaw_leader(self) -> None:
        self.leader.thaw()

    def lose_leader(self, back_s: float) -> Action:
        """The only coordinator dies, and is back with its log after this time."""

        def act() -> None:
            self.leader.end()
            self.after(back_s, lambda: self.simulation.register.restart(self.leader))

        return act

    def lose_leader_for_good(self) -> None:
        self.simulation.is_leaderless_for_good = True
        self.leader.end()

    def lose_log(self) -> None:
        """Kill the only coordinator, and start it again without its folder."""
        self.lose_leader(0.5)()
        self.simulation.register.forget()

    # what there is

    def worker(self, name: str) -> Worker:
        return self.simulation.workers[WorkerId(name)]

    def living(self, name: str) -> bool:
        worker = self.simulation.workers.get(WorkerId(name))
        return worker is not None and worker.alive

    def applied(self, name: str) -> int:
        applied = self.worker(name).script.steps.loop.applied if self.living(name) else None
        return -2 if applied is None else applied

    def phase(self, name: str) -> Phase | None:
        return self.worker(name).script.phase if self.living(name) else None

    def heard(self, name: str) -> WorkerStatus | None:
        """The newest status that the leader has of it."""
        leader = self.simulation.register.leader
        return leader.heard(WorkerId(name)) if leader is not None else None

    def waits(self, name: str) -> bool:
        """The leader has heard that it is ready."""
        return (status := self.heard(name)) is not None and status.phase is Phase.READY

    def is_at(self, name: str, *points: str) -> bool:
        """Its newest effect boundary is one of these."""
        return self.at.get(name, "") in points

    @property
    def cluster_state(self) -> ClusterState:
        """The newest one, or one that says nothing yet."""
        return self.simulation.register.cluster_state or ClusterState(self.simulation.spec, started_at=0.0)

    @property
    def saved(self) -> set[str]:
        """All checkpoints that were ever whole."""
        return {name for store in self.simulation.stores.values() for name in store.whole}

    def view(self) -> tuple[str, ...]:
        view = self.cluster_state.view
        return () if view is None else view.workers

    @property
    def leader(self) -> Coordinator:
        """Of a job with one coordinator."""
        return self.simulation.register.coordinators[0]

    def had_view(self, *causes: Cause) -> int:
        """How many views there were for one of these reasons."""
        return sum(view.cause in causes for view in self.checks.views.values())

    def plans(self) -> list[Plan]:
        return list(self.checks.plans.values())

    def without_state(self) -> set[WorkerId]:
        """Workers that have ever been in a view without a state."""
        return {worker for plan in self.plans() for worker in plan.without_state}


type Story = Callable[[Play], None]
SCENARIOS: dict[str, Callable[..., Simulation]] = {}  # each takes a seed, and perhaps what prints a trace


def scenario(**settings: object) -> Callable[[Story], Story]:
    """`settings`: of the :class:`Swarm`."""

    def add(story: Story) -> Story:
        def build(seed: int, trace: Callable[[str], None] | None = None) -> Simulation:
            play = Play(seed, trace, **settings)
            story(play)
            return play.simulation

        SCENARIOS[story.__name__] = build
        return story

    return add
