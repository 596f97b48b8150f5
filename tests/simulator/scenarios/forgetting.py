"""A job's only coordinator loses its log while the workers train."""

from functools import partial

from orch_runtime.messages.status import Phase
from tests.simulator.play import Action, Play, Way, scenario
from tests.simulator.world import Process


def _forget(play: Play, back_s: float = 0.5) -> None:
    """It dies, and comes back without its folder."""
    register = play.simulation.register
    leader = play.leader
    play.simulation.world.say("the coordinator dies with its log")
    leader.end()
    register.forget()
    play.after(back_s, lambda: register.restart(leader))


@scenario(coordinators=1, steps=60)
def the_only_coordinator_forgets_everything(play: Play) -> None:
    """All workers train on, and are known again when it is back: the next one that dies is replaced."""
    play.when(play.applies("w0.1", 5), lambda: _forget(play))
    play.when(lambda: bool(play.view()) and play.applied("w0.1") > 8, play.kill("w1.1"))
    play.when(play.joins("w1.2"), play.reached)


@scenario(coordinators=1, steps=200)
def a_new_worker_knows_only_a_log_that_is_lost_too(play: Play) -> None:
    """It has heard only the coordinator's second start, and is stopped while the third one recovers the job."""

    def has_heard() -> bool:
        return play.living("w1.2") and play.worker("w1.2").cluster_state is not None

    def forget_again() -> None:
        if play.cluster_state.view is None:
            play.reached()
        _forget(play)

    play.when(play.applies("w0.1", 5), lambda: _forget(play), play.kill("w1.1"))
    play.when(has_heard, play.stop("w1.2"), forget_again, play.later(4.0, play.thaw("w1.2")))
    play.expect("it joins", lambda: "w1.2" in play.view())


@scenario(coordinators=1, steps=7)
def all_are_done_while_nobody_leads(play: Play) -> None:
    """They report to the next coordinator before they hear what it lacks. It takes none of them for a new worker that
    waits for the first view."""

    def forget() -> None:
        for client in ("w0", "w1", "w2", "agent"):
            _delay_answers(play, client)
        _forget(play, 1.5)

    play.when(play.applies("w0.1", 5), forget)
    play.when(lambda: all(play.phase(name) is Phase.DONE for name in ("w0.1", "w1.1", "w2.1")), play.reached)


def _delay_answers(play: Play, host: str) -> None:
    """What the next coordinator says comes late to this client, which has connected to it."""
    first = play.leader

    def is_connected() -> bool:
        connections = play.simulation.world.connections
        return any({end.host for end in c.ends} == {"c0", host} and first not in c.ends for c in connections)

    play.when(is_connected, play.cut_ways(("c0", host)), play.later(1.0, play.mend_ways(("c0", host))))


@scenario(coordinators=1, steps=60)
def an_old_log_is_put_back(play: Play) -> None:
    """From a backup that was made while the same coordinator ran: it lacks a view that the workers are in."""
    register = play.simulation.register

    def back_up() -> None:
        backup, leader = register.cluster_state, play.leader

        def put_back() -> None:
            _forget(play)
            register.cluster_state = backup

        play.when(lambda: "w1.2" in play.view() and play.leader is leader, put_back)

    play.when(play.applies("w0.1", 5), back_up, play.kill("w1.1"))
    play.when(lambda: play.cluster_state.forgotten is not None, play.reached)


@scenario(coordinators=1, steps=60)
def a_worker_dies_while_nobody_leads(play: Play) -> None:
    """Its agent knows that it had not gone over to another view, so the others go on without it."""
    play.when(play.applies("w0.1", 5), lambda: _forget(play), play.kill("w1.1"))
    play.when(play.joins("w1.2"), play.reached)
    play.never_restarts()


@scenario(coordinators=1, workers=2, steps=40)
def the_only_holder_dies_while_nobody_leads(play: Play) -> None:
    """The other member of its view has just joined, and has no state yet: training begins anew."""
    play.when(play.applies("w0.1", 5), play.kill("w1.1"))
    play.when(
        lambda: play.living("w1.2") and play.worker("w1.2").member.saw > 0,
        *(lambda: _forget(play), play.kill("w0.1"), play.reached),
    )


@scenario(coordinators=1, steps=40)
def a_stopped_worker_is_waited_for(play: Play) -> None:
    """It is silent for longer than a leader's patience. It may as well train elsewhere, so it is not put out."""
    play.when(
        play.applies("w0.1", 5),
        lambda: _forget(play),
        play.stop("w1.1"),
        play.later(12.0, _is_waiting(play, "w1.1"), play.thaw("w1.1")),
    )
    play.expect("w1.1 has stayed", play.joins("w1.1"))


def _is_waiting(play: Play, worker: str) -> Action:
    """The milestone, if the document says so."""

    def look() -> None:
        if any(event.kind == "waiting" and worker in event.text for event in play.cluster_state.events):
            play.reached()

    return look


@scenario(coordinators=1, steps=40)
def a_view_that_nobody_had_seen(play: Play) -> None:
    """A view without the dead worker is committed, and its log is lost before anybody hears of it."""

    def watch(process: Process, point: str) -> None:
        if process is play.leader and point == "committed" and len(play.view()) == 2:
            play.simulation.world.watchers.remove(watch)
            play.reached()
            _forget(play)

    play.simulation.world.watchers.append(watch)
    play.when(play.applies("w0.1", 5), play.kill("w1.1"))


@scenario(coordinators=1, steps=40)
def a_view_that_only_the_dead_had_seen(play: Play) -> None:
    """w0.1 hears of the next view, goes over to it and dies; the others have not heard of it, and the log is lost. As
    far as anybody knows somebody may train there: only an operator's word helps."""
    ways = [(source, other) for source in ("c0", "w0") for other in ("w1", "w2", "agent")]

    def has_gone_over() -> bool:
        return play.living("w0.1") and play.worker("w0.1").member.saw == 2 and play.worker("w1.1").member.saw == 1

    play.when(play.applies("w0.1", 5), play.cut_ways(*ways), play.kill("w2.1"))
    play.when(
        has_gone_over,
        play.kill("w0.1"),
        lambda: play.leader.end(),
        play.simulation.start_another,
        play.later(12.0, _is_waiting(play, "w0.1"), play.order("evict", worker="w0.1")),
    )


#: a has two workers, b one; c0 is near b.
_two_hosts = partial(scenario, coordinators=1, steps=60, agents={"a": 2, "b": 1}, stateful=False)


def _ways(some: list[str], others: list[str]) -> list[Way]:
    """Between these hosts, in both directions."""
    ways = [(x, y) for x in some for y in others]
    return ways + [(y, x) for x, y in ways]


def _part(play: Play, near_b: str, near_a: str) -> Action:
    """Cut the two hosts off from each other, each with a coordinator of its own. What mends it is returned."""
    sides: tuple[list[str], list[str]] = (["a", near_a], ["b", near_b])
    for name in play.view():
        host = play.worker(name).host
        sides[host.endswith("@b")].append(host)
    ways = _ways(*sides)
    play.nemesis.cut(*ways)
    return play.mend_ways(*ways)


@_two_hosts()
def the_old_coordinator_lives_elsewhere(play: Play) -> None:
    """The network is cut. The old coordinator goes on with one worker, and a new one is started where the others are:
    they wait for that one. When the network heals, they go on from where it is."""

    def part() -> None:
        mend = _part(play, near_b="c0", near_a="c1")
        old = play.leader
        lonely = next(name for name in play.view() if play.worker(name).host.endswith("@b"))
        play.after(0.5, play.simulation.start_another)
        play.after(10.0, _is_waiting(play, lonely), old.end, mend)

    play.when(lambda: len(play.view()) == 3 and play.applied("w0.1") == 5, part)


@scenario(coordinators=1, steps=400, workers=2, agents={"a": 1, "b": 1, "c": 1}, stateful=False)
def others_train_where_only_the_dead_had_gone(play: Play) -> None:
    """w1.1 is cut off, and so are the agents. w0.1 goes on without it, hands the state over to a new worker on a third
    host, and dies. All that a new coordinator hears of is w1.1 and that death: nobody goes on until it hears of the
    others."""

    def part() -> None:
        near = {play.worker(name).host[-1] for name in play.view()}
        far = ({"a", "b", "c"} - near).pop()
        lost = [*near, play.worker("w1.1").host]
        play.nemesis.cut(*_ways(lost, ["c0"]))
        peers = _ways([play.worker("w1.1").host], [play.worker("w0.1").host])  # otherwise it would train on unheard
        play.nemesis.cut(*peers)
        play.when(lambda: "w1.1" not in play.view(), play.mend_ways(*peers))
        play.when(lambda: has_moved(far), lambda: start_another([*lost, play.worker("w0.1").host], far))

    def has_moved(far: str) -> bool:
        newest = play.view()[-1] if play.view() else ""
        return newest not in ("", "w0.1", "w1.1") and play.applied(newest) > 10

    def start_another(lost: list[str], far: str) -> None:
        play.kill("w0.1")()
        old, reached = play.leader, play.applied("w1.1")
        ways = _ways([*lost, "c1"], [far, f"w1@{far}", "c0"])
        play.nemesis.cut(*ways)
        play.simulation.start_another()

        def look() -> None:
            play.simulation.milestones.add("reached" if play.applied("w1.1") <= reached + 1 else "alone")

        play.after(10.0, look, old.end, play.mend_ways(*ways))

    play.when(lambda: len(play.view()) == 2 and play.applied("w0.1") == 5, part)
    play.expect("w1.1 does not train alone", lambda: "alone" not in play.simulation.milestones)


@_two_hosts()
def two_coordinators_are_started(play: Play) -> None:
    """The old one is gone with its log, the network is cut, and each side gets a new one: neither side goes on without
    the other."""

    def part() -> None:
        members = play.view()
        mend = _part(play, near_b="c1", near_a="c2")
        play.leader.end()
        first = play.simulation.start_another().coordinators[0]
        play.simulation.start_another()
        reached = max(map(play.applied, members))

        def look() -> None:
            if max(map(play.applied, members)) <= reached + 1:
                play.reached()

        play.after(10.0, look, first.end, mend)

    play.when(lambda: len(play.view()) == 3 and play.applied("w0.1") == 5, part)
