"""Workers in a long call that holds the GIL: no thread runs, and their agents report them as busy."""

from functools import partial

from orch_runtime.protocol.leader.failure_detector import STALL_S
from tests.simulator.agent import Agent
from tests.simulator.checks import hold
from tests.simulator.play import Action, Play, scenario

CALL_S = STALL_S + 15.0
_on_hosts = partial(scenario, workers=2, agents={"a": 1, "b": 1, "c": 1}, coordinators=1, steps=8)


def _call(play: Play, *names: str) -> None:
    """Make the workers busy after their second step, for longer than any other member may be silent."""
    thaws = (play.later(CALL_S, play.thaw(name)) for name in names)
    play.when(play.applies(names[0], 1), *map(play.busy, names), *thaws, play.reached)


def _during_the_call(play: Play, name: str, after_s: float, *actions: Action) -> None:
    play.when(lambda: play.living(name) and play.worker(name).busy, play.later(after_s, *actions))


def _stays(play: Play, name: str) -> None:
    play.expect("it is in every view", lambda: all(name in view.workers for view in play.checks.views.values()))


def _goes_within(play: Play, name: str, seconds: float) -> None:
    def check() -> None:
        if name in play.view():
            play.met("late")()

    _during_the_call(play, name, seconds, check)
    play.expect("it is removed in time", lambda: name not in play.view() and "late" not in play.simulation.milestones)


@scenario(workers=2, steps=8)
def a_worker_stays_however_long_it_is_busy(play: Play) -> None:
    _call(play, "w1.1")
    _stays(play, "w1.1")


@_on_hosts()
def all_workers_are_busy_at_once(play: Play) -> None:
    """One returns first, and the other must not count as silent then."""
    _call(play, "w0.1", "w1.1")
    _during_the_call(play, "w0.1", CALL_S - 5, play.thaw("w0.1"))
    play.expect("nobody is evicted", lambda: len(play.checks.views) == 1)


@scenario(workers=3, steps=8)
def a_view_waits_for_a_busy_member(play: Play) -> None:
    """Another member dies, and the third waits for the busy one's hello until it reports it as late."""
    _call(play, "w1.1")
    _during_the_call(play, "w1.1", 1.0, play.kill("w2.1"))
    _stays(play, "w1.1")


@scenario(workers=3, steps=8, coordinators=1)
def a_new_leader_has_never_heard_a_busy_member(play: Play) -> None:
    """It hears that the member is late, perhaps before it hears that the member is busy."""
    _call(play, "w1.1")
    _during_the_call(play, "w1.1", 1.0, play.kill("w2.1"))
    _during_the_call(play, "w1.1", STALL_S + 5, play.lose_leader(0.5))
    _stays(play, "w1.1")


@scenario(workers=2, steps=8, coordinators=1, step_timeout_s=5.0)
def the_step_timeout_holds_for_a_busy_member_under_a_new_leader(play: Play) -> None:
    _call(play, "w1.1")
    _during_the_call(play, "w1.1", 1.0, play.lose_leader(0.5))
    _goes_within(play, "w1.1", 12.0)


@scenario(workers=2, steps=8)
def a_busy_worker_is_suspended(play: Play) -> None:
    _call(play, "w1.1")
    _during_the_call(play, "w1.1", 5.0, lambda: setattr(play.worker("w1.1"), "busy", False))
    _goes_within(play, "w1.1", 7.0)


@_on_hosts()
def a_busy_workers_agent_falls_silent(play: Play) -> None:
    """As if its host were frozen or cut off: the last report says that the worker is busy."""

    def freeze_agent() -> None:
        agent = next(one for one in play.simulation.agents if "w1.1" in one.processes)
        agent.freeze()
        play.after(10.0, agent.thaw)

    _call(play, "w1.1")
    _during_the_call(play, "w1.1", 5.0, freeze_agent)
    _goes_within(play, "w1.1", 8.5)


@scenario(workers=3, steps=8)
def a_busy_worker_is_cut_off_from_its_peers(play: Play) -> None:
    """The leader still hears its agent."""
    _call(play, "w1.1")
    _during_the_call(play, "w1.1", 5.0, play.cut("w0", "w1"), play.cut("w2", "w1"))
    _goes_within(play, "w1.1", 12.0)


@scenario(workers=2, steps=40)
def the_job_is_stopped_while_a_worker_is_busy(play: Play) -> None:
    _call(play, "w0.1")
    _during_the_call(play, "w0.1", 5.0, play.order("stop"))
    _stays(play, "w0.1")


@_on_hosts()
def the_members_learn_who_is_busy_after_training_until_its_host_freezes(play: Play) -> None:
    """No view removes it then, so those that wait for its script must know when to give up."""

    def agent() -> Agent:
        return next(one for one in play.simulation.agents if "w0.1" in one.processes)

    def is_withdrawn() -> None:
        hold(not play.cluster_state.busy, "a member on a frozen host is not announced as busy")
        play.reached()

    play.when(play.lives("w0.1"), lambda: setattr(play.worker("w0.1").script, "saves_s", 1.0))
    play.when(play.has_ended, play.busy("w0.1"), play.later(CALL_S, play.thaw("w0.1")))
    play.when(
        lambda: play.cluster_state.busy == ("w0.1",),
        lambda: agent().freeze(),
        play.later(5.0, is_withdrawn, lambda: agent().thaw()),
    )


@scenario(workers=2, shards=2, steps=3, pass_s=20.0, coordinators=1, step_timeout_s=5.0)
def the_step_timeout_spares_a_busy_member_for_which_nobody_waits(play: Play) -> None:
    """The other member's pass is still running when the call ends, and the new leader has only heard that one."""

    def computes() -> bool:
        return (status := play.heard("w1.1")) is not None and status.computing is not None

    def is_kept() -> None:
        if (other := play.heard("w0.1")) is not None and other.computing is not None and other.applied == -1:
            hold("w1.1" in play.view(), "a busy member stays while nobody waits for it")
            play.reached()

    play.when(computes, play.busy("w1.1"), play.lose_leader(0.5), play.later(9.0, is_kept, play.thaw("w1.1")))


@scenario(workers=3, steps=8, step_timeout_s=5.0)
def the_step_timeout_holds_for_a_busy_member_for_which_a_new_view_waits(play: Play) -> None:
    _call(play, "w1.1")
    _during_the_call(play, "w1.1", 0.0, play.kill("w2.1"))
    _goes_within(play, "w1.1", 8.0)
