"""Hosts on which workers keep failing, and scripts that only look like that."""

from functools import partial

from tests.simulator.play import Play, scenario

_spare = partial(scenario, workers=2, agents={"a": 1, "b": 1, "c": 1}, coordinators=1, steps=60, max_restarts=1)
CRASHES, RAISES = "crashes at start", "raises at start"


def _blamed(play: Play) -> list[str | None]:
    """The hosts that were ever set aside, in order."""
    return [event.host for event in play.cluster_state.events if event.kind == "host-set-aside"]


def _standings(play: Play) -> dict[str, str]:
    return {host.machine: host.standing for host in play.cluster_state.bad_hosts}


def _host_of(play: Play, slot: str) -> str:
    return next((str(a.agent) for a in play.cluster_state.assignments if a.place == slot), "")


def _break_first_host(play: Play, slot: str, how: str) -> list[str]:
    """Make every worker fail on the host that gets `slot` first. The list will hold that host."""
    bad: list[str] = []

    def fault(worker: str, host: str) -> str:
        if worker.startswith(f"{slot}.") and not bad:
            bad.append(host)
        return how if host in bad else ""

    play.simulation.fault_of = fault
    return bad


def _is_replaced(play: Play, slot: str, how: str) -> None:
    bad = _break_first_host(play, slot, how)
    play.when(lambda: bool(_blamed(play)) and len(play.view()) == 2, play.reached)
    play.expect("the bad host alone is set aside", lambda: _blamed(play) == bad and _host_of(play, slot) != bad[0])


@_spare()
def a_host_that_crashes_every_worker_is_set_aside(play: Play) -> None:
    """The second crash would use up the slot's restarts, so the agent has to wait for the leader's verdict."""
    _is_replaced(play, "w1", CRASHES)


@_spare(max_restarts=0)
def a_bad_host_needs_no_restart_of_the_budget(play: Play) -> None:
    _is_replaced(play, "w0", CRASHES)


@_spare(max_restarts=3, coordinators=3)
def an_exception_at_the_start_on_one_host_is_excused(play: Play) -> None:
    """A file is missing there. The job lasts for longer than an agent waits for a failure to be committed."""
    _is_replaced(play, "w1", RAISES)


@_spare(max_restarts=3)
def a_new_leader_knows_the_failures_of_a_host(play: Play) -> None:
    _is_replaced(play, "w1", RAISES)
    play.when(lambda: bool(play.cluster_state.host_failures), play.lose_leader(0.2))


@_spare(max_restarts=1000, agents=dict.fromkeys("abcd", 1))
def a_crash_that_follows_its_slot_blames_one_host_at_most(play: Play) -> None:
    """The script crashes in w1, wherever that runs, until its seventh incarnation."""
    play.simulation.fault_of = lambda worker, host: CRASHES if worker in [f"w1.{n}" for n in range(7)] else ""
    play.when(lambda: "cleared" in _standings(play).values(), play.reached)
    play.expect("one host was tried", lambda: len(_blamed(play)) == 1 and [*_standings(play).values()] == ["cleared"])


@_spare(max_restarts=3, agents=dict.fromkeys("abcd", 1))
def an_exception_of_the_main_worker_ends_the_job_on_its_second_host(play: Play) -> None:
    play.simulation.may_fail = True
    play.simulation.fault_of = lambda worker, host: RAISES if worker.startswith("w0.") else ""
    play.when(lambda: play.cluster_state.failure is not None, play.reached)
    play.expect("it fails in w0.3", lambda: getattr(play.cluster_state.failure, "worker", "") == "w0.3")


@_spare(max_restarts=3, agents=dict.fromkeys("abcd", 1))
def an_exception_on_every_host_ends_the_job(play: Play) -> None:
    play.simulation.may_fail = True
    play.simulation.fault_of = lambda worker, host: RAISES
    play.when(lambda: play.cluster_state.failure is not None, play.reached)
    play.expect("no spare host is tried", lambda: not any(agent.processes for agent in play.simulation.agents[2:]))


@_spare(max_restarts=1000, agents={"a": 1, "b": 1})
def a_host_that_nobody_can_replace_stays_in_service(play: Play) -> None:
    play.simulation.fault_of = lambda worker, host: CRASHES if worker in ("w1.1", "w1.2", "w1.3") else ""
    play.when(play.lives("w1.4"), play.reached)
    play.expect("no host is set aside", lambda: not _blamed(play))


@_spare(max_restarts=1000, steps=100)
def kills_from_outside_set_no_host_aside(play: Play) -> None:
    """One host is hit three times, and after a kill on the other host twice more."""
    victims = ["w1.1", "w1.2", "w1.3", "w0.1", "w1.4", "w1.5"]

    def next_kill() -> None:
        victim = victims.pop(0)
        play.when(play.lives(victim), play.later(0.5, play.kill(victim), next_kill if victims else play.reached))

    next_kill()
    play.expect("no host is set aside", lambda: not _blamed(play))


@_spare(max_restarts=3, workers=3, agents={"a": 2, "b": 1}, steps=100)
def the_other_workers_of_a_bad_host_move_without_loss(play: Play) -> None:
    """The host has two workers, and only new processes fail there."""
    play.simulation.fault_of = lambda worker, host: CRASHES if host == "a" and not worker.endswith(".1") else ""

    def slots() -> list[str]:
        return [str(one.place) for one in play.cluster_state.assignments if one.agent == "a"]

    play.when(play.applies("w0.1", 1), play.simulation.add_agent("c", 2))
    play.when(play.applies("w0.1", 9), lambda: play.kill(f"{slots()[-1]}.1")())
    play.when(lambda: bool(_blamed(play)) and not slots(), play.reached)
    play.expect("all have moved, and no step is lost", lambda: not slots() and not play.simulation.restarted)


@_spare(max_restarts=3, workers=1, agents={"a": 1, "b": 1}, save_every_s=0.2, write_s=0.01)
def the_host_with_the_only_checkpoint_stays_in_service(play: Play) -> None:
    """The only worker is killed, and its first two replacements crash. A spare could not read its folder."""
    play.simulation.fault_of = lambda worker, host: CRASHES if worker in ("w0.2", "w0.3") else ""
    hosts: list[str] = []

    def note_host() -> None:
        hosts.append(_host_of(play, "w0"))

    play.when(lambda: bool(play.cluster_state.named_checkpoints), note_host, play.kill("w0.1"))
    play.when(play.lives("w0.4"), note_host, play.reached)
    play.expect("the worker stays with its checkpoint", lambda: len({*hosts}) <= 1)
