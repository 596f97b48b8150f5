"""Several agents: places are assigned to them, and to other agents when a host is lost."""

from functools import partial

from orch_runtime.messages.status import Phase
from tests.simulator.play import Play, Way, scenario

_hosts = partial(scenario, workers=2, agents={"a": 1, "b": 1, "c": 1}, coordinators=1, steps=60)


def _filled_by(play: Play, place: str) -> str:
    return next((str(a.agent) for a in play.cluster_state.assignments if a.place == place), "")


def _lose(play: Play, place: str, back_s: float) -> str:
    """The agent with this place: its host is cut off from all others, and back after this time."""
    agent = _filled_by(play, place)
    here = (agent, f"{place}@{agent}")
    others = [host for host in (*play.simulation.hosts, "c0") if host not in here]
    links: list[Way] = [way for host in here for other in others for way in ((host, other), (other, host))]
    play.nemesis.cut(*links)
    play.after(back_s, play.mend_ways(*links))
    return agent


@_hosts()
def a_lost_hosts_place_goes_to_another(play: Play) -> None:
    """A host is cut off for good while it trains: its worker is evicted, and an agent that has room fills the place."""
    lost: list[str] = []

    play.when(play.applies("w1.1", 3), lambda: lost.append(_lose(play, "w1", 8.0)))
    play.when(play.has_members(1), play.reached)
    play.expect("the place is filled again", lambda: bool(lost) and _filled_by(play, "w1") != lost[0])


@_hosts()
def a_life_that_nobody_has_heard_of_is_not_started_again(play: Play) -> None:
    """An agent may start w1.2, and is lost before it can report that: the next agent starts w1.3. The network heals
    before w1.3 is heard, and w1.2 does not belong to the job."""
    lost: list[str] = []

    def life() -> int:
        return next((a.life for a in play.cluster_state.assignments if a.place == "w1"), 0)

    def strike() -> None:  # it hears of its assignment, but is not heard any more
        lost.append(_filled_by(play, "w1"))
        play.nemesis.cut((lost[0], "c0"), (f"w1@{lost[0]}", "c0"))

    def moved() -> None:
        agent = next(a for a in play.simulation.agents if a.name == _filled_by(play, "w1"))
        agent.freeze()
        play.nemesis.mend((lost[0], "c0"), (f"w1@{lost[0]}", "c0"))
        play.after(1.5, agent.thaw)

    play.when(play.applies("w1.1", 3), play.kill("w1.1"))
    play.when(lambda: life() == 2, strike)
    play.when(lambda: bool(lost) and _filled_by(play, "w1") != lost[0] and play.living("w1.2"), moved, play.reached)
    play.expect("it is in no view", lambda: not any("w1.2" in view.workers for view in play.checks.views.values()))


@_hosts(workers=1, agents={"a": 1, "b": 1})
def the_last_holders_place_stays_where_it_is(play: Play) -> None:
    """The only member is cut off with its agent. It may train on, so nobody else fills its place, and nothing is
    lost."""
    play.when(play.applies("w0.1", 3), lambda: _lose(play, "w0", 8.0), play.later(7.0, play.reached))
    play.expect("it has gone on", lambda: set(play.simulation.workers) == {"w0.1"})


@_hosts(workers=3, steps=160)
def nobody_starts_again_because_the_main_workers_host_is_replaced(play: Play) -> None:
    """It is back after some seconds. Until then its place is empty, although other hosts run workers."""
    play.when(play.applies("w0.1", 3), lambda: _lose(play, "w0", 12.0), play.later(11.0, play.met("away")))
    play.when(lambda: "away" in play.simulation.milestones and play.view() == ("w1.1", "w2.1"), play.reached)
    play.expect(
        "the others have stayed", lambda: {w for w in play.simulation.workers if w[1] != "0"} == {"w1.1", "w2.1"}
    )


@_hosts(workers=3)
def training_does_not_end_without_the_main_worker(play: Play) -> None:
    """Its host is lost for good, and no other one has room: when the others have left their loops, one makes room."""
    play.when(play.applies("w0.1", 3), lambda: _lose(play, "w0", 1000.0))
    play.when(lambda: play.phase("w1.1") is Phase.DONE and "w0.1" not in play.view(), play.reached)
    play.expect("it is a member at the end", lambda: any(worker.startswith("w0.") for worker in play.view()))


def _reach_unless_ended(play: Play) -> None:
    if not play.has_ended():
        play.reached()


def _undisturbed(play: Play) -> None:
    play.expect("no worker is removed or replaced", lambda: len(play.checks.views) == 1)


def _cut_from_leader(play: Play, place: str, back_s: float) -> None:
    """Cut the host with this place off from the coordinator only, and mend that after `back_s`."""
    agent = _filled_by(play, place)
    links: list[Way] = [way for host in (agent, f"{place}@{agent}") for way in ((host, "c0"), ("c0", host))]
    play.nemesis.cut(*links)
    play.after(back_s, play.mend_ways(*links))


@_hosts(steps=200)
def an_agent_is_stopped_while_its_worker_trains(play: Play) -> None:
    """Another agent has room for the worker, and gets nothing."""

    def pause() -> None:
        agent = next(a for a in play.simulation.agents if a.name == _filled_by(play, "w1"))
        agent.freeze()
        play.after(6.0, agent.thaw, partial(_reach_unless_ended, play))

    play.when(play.applies("w1.1", 3), pause)
    _undisturbed(play)


@_hosts(steps=200)
def a_host_trains_on_without_reaching_the_coordinators(play: Play) -> None:
    """Neither its agent nor its worker is heard, but the other member applies steps, which need that worker's part."""
    play.when(
        play.applies("w1.1", 3),
        lambda: _cut_from_leader(play, "w1", 6.0),
        play.later(6.0, partial(_reach_unless_ended, play)),
    )
    _undisturbed(play)


@_hosts(steps=200)
def a_host_that_trains_unheard_is_lost(play: Play) -> None:
    """The steps that had kept its worker in the view come to an end."""
    play.when(play.applies("w1.1", 3), lambda: _cut_from_leader(play, "w1", 50.0), play.later(4.0, play.stop("w1.1")))
    play.when(lambda: play.view() == ("w0.1",), play.reached)
    play.expect("it is removed", lambda: "w1.1" not in play.view())


@_hosts(steps=80, stateful=False)
def the_job_is_not_left_to_a_member_that_trains_unheard(play: Play) -> None:
    """The other member is asked to leave. The unheard one would never learn of a view without it."""
    play.when(
        play.applies("w1.1", 3),
        lambda: _cut_from_leader(play, "w1", 50.0),
        play.later(4.0, play.ask_to_leave("w0.1"), lambda: None if play.has_ended() else play.reached()),
    )
    play.expect("it is never the only member", lambda: all(v.workers != ("w1.1",) for v in play.checks.views.values()))
