"""Faults whose incidents in the job's history are compared with what has really happened."""

from functools import partial

from orch_runtime.history.incident import Kind
from tests.simulator.checks import hold
from tests.simulator.play import Action, Play, scenario
from tests.simulator.simulation import Simulation

_hosts = partial(scenario, workers=3, shards=3, agents=dict.fromkeys("abcd", 1), steps=25, pass_s=0.3)

Facts = tuple[Kind, str, list[str], list[str]]  # an incident's kind, cause, workers and hosts


class _Faults:
    """The faults of a scenario. In the end the history must have one incident for each, and no other."""

    def __init__(self, play: Play) -> None:
        self._play = play
        self._expected: list[tuple[Facts, int]] = []
        play.simulation.expect = self._compare

    def at(self, step: int, *actions: Action, reported: tuple[Kind, str, str], peer: str = "") -> None:
        """Inject a fault at a step. `reported` has its kind, its cause and the worker that it costs."""
        kind, cause, worker = reported

        def note() -> None:
            hosts = sorted(_host_of(self._play, one) for one in (worker, peer) if one)
            self._expected.append(((kind, cause, [worker], hosts), step))

        self._play.when(self._play.applies(worker, step - 1), note, *actions, self._play.reached)

    def _compare(self, simulation: Simulation) -> None:
        incidents = simulation.history.incidents()
        found = [(one.kind, one.cause, one.workers, sorted(one.hosts)) for one in incidents]
        hold(found == [facts for facts, _ in self._expected], f"the history has {found}, not {self._expected}")
        for one, (_, step) in zip(incidents, self._expected, strict=True):
            hold(one.step is not None and abs(one.step - step) <= 1, f"{one.kind} was at step {step}, not {one.step}")
            hold(bool(one.replacements) != bool(one.awaited), f"{one.kind} is open until its worker is replaced: {one}")


def _host_of(play: Play, worker: str) -> str:
    return play.worker(worker).host.partition("@")[2]


def _power_off(play: Play, worker: str) -> Action:
    """Return an action that ends a worker and its agent, without a packet that would tell anybody."""

    def act() -> None:
        simulation = play.simulation
        agent = next(one for one in simulation.agents if one.name == _host_of(play, worker))
        for other in (*simulation.hosts, *(one.host for one in simulation.register.coordinators)):
            play.cut(agent.host, other)()
            play.cut(play.worker(worker).host, other)()
        agent.end()
        play.kill(worker)()

    return act


def _kill_leader(play: Play) -> Action:
    def act() -> None:
        assert play.simulation.register.leader is not None
        play.nemesis.kill_coordinator(play.simulation.register.leader)

    return act


def _cut(play: Play, one: str, other: str) -> Action:
    return lambda: play.cut(play.worker(one).host, play.worker(other).host)()


@_hosts(steps=15)
def a_kill_is_one_incident(play: Play) -> None:
    _Faults(play).at(5, play.kill("w1.1"), reported=(Kind.WORKER_LOST, "SIGKILL", "w1.1"))


@_hosts()
def a_lost_host_is_one_incident(play: Play) -> None:
    _Faults(play).at(5, _power_off(play, "w1.1"), reported=(Kind.HOST_LOST, "silence", "w1.1"))


@_hosts()
def a_host_that_is_lost_with_the_leader_is_one_incident(play: Play) -> None:
    _Faults(play).at(5, _power_off(play, "w1.1"), _kill_leader(play), reported=(Kind.HOST_LOST, "silence", "w1.1"))


@_hosts()
def a_cut_between_two_workers_is_one_incident(play: Play) -> None:
    heal = play.later(6.0, play.simulation.world.heal)
    _Faults(play).at(5, _cut(play, "w1.1", "w2.1"), heal, reported=(Kind.PARTITION, "unreachable", "w2.1"), peer="w1.1")


@_hosts()
def a_frozen_worker_is_one_incident(play: Play) -> None:
    _Faults(play).at(5, play.stop("w1.1"), reported=(Kind.WORKER_LOST, "frozen", "w1.1"))


@_hosts(steps=30)
def a_later_fault_of_its_survivor_is_no_part_of_a_partition(play: Play) -> None:
    faults = _Faults(play)
    faults.at(5, _cut(play, "w1.1", "w2.1"), reported=(Kind.PARTITION, "unreachable", "w2.1"), peer="w1.1")
    heal = play.later(4.0, play.simulation.world.heal)
    faults.at(20, play.stop("w1.1"), heal, reported=(Kind.WORKER_LOST, "frozen", "w1.1"))


@_hosts(workers=1, shards=1, steps=15)
def an_election_does_not_bring_a_dead_member_back(play: Play) -> None:
    """The only worker stays a member when its host is lost, until a person declares it dead to the next leader."""
    then = play.later(4.0, _kill_leader(play)), play.later(14.0, play.order("evict", worker="w0.1"))
    _Faults(play).at(5, _power_off(play, "w0.1"), *then, reported=(Kind.HOST_LOST, "silence", "w0.1"))
    play.when(
        lambda: any(event.cause == "returned" for event in play.cluster_state.events),
        lambda: hold(False, "a dead worker or its host is reported to be back"),
    )


@_hosts(coordinators=1, steps=80)
def the_pause_of_a_leader_that_nobody_can_replace_is_one_incident(play: Play) -> None:
    play.when(play.applies("w0.1", 5), play.freeze_leader, play.later(8.0, play.thaw_leader), play.reached)
    play.expect(
        "the history has the leader's pause, and blames no host for it",
        lambda: [(one.kind, one.cause) for one in play.simulation.history.incidents()] == [(Kind.NO_LEADER, "paused")],
    )
