"""Distant hosts, and hosts behind firewalls."""

from copy import replace
from functools import partial

from orch_core.contracts.cursor import Resharding
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import Shard, Step
from tests.simulator.bits import Snapshot
from tests.simulator.play import Condition, Play, scenario
from tests.simulator.saves import Store

_on_three_machines = partial(scenario, workers=3, machines=(0, 1, 2), steps=200, pass_s=0.05, follow=True)


def _is_told(play: Play, worker: str) -> Condition:
    return lambda: any((one.kind, one.worker) == (EventKind.BLOCKED, worker) for one in play.cluster_state.events)


@scenario(workers=3, steps=60, pass_s=0.05, round_trip_s=0.25)
def a_new_leader_waits_for_distant_members(play: Play) -> None:
    """A member takes as long to report to the next leader as a redirect and a few lost packets do, and stays."""
    play.when(play.applies("w0.1", 5), play.stop("w2.1"), play.lose_leader(0.1))
    play.when(play.applies("w0.1", 5), play.later(4.5, play.thaw("w2.1"), play.reached))
    play.expect("nobody is removed", lambda: len(play.checks.views) == 1)


@_on_three_machines(start_up_s=0.0)
def the_first_view_leaves_out_a_host_behind_a_firewall(play: Play) -> None:
    """The first slot's host accepts no connections. Its worker is told, and joins when the firewall is opened."""
    closed = play.simulation.world.firewalled
    closed.add("w0")
    play.when(lambda: play.applies("w1.1", 20)() and _is_told(play, "w0.1")(), closed.clear, play.reached)
    play.expect("a view without it, and one with it", lambda: len(play.checks.views) == 2 and "w0.1" in play.view())


@_on_three_machines()
def a_replacement_behind_a_firewall_is_not_admitted(play: Play) -> None:
    """It reaches the members and catches up with them, but they cannot connect to it."""
    closed = play.simulation.world.firewalled
    play.when(play.applies("w0.1", 5), lambda: closed.add("w2"), play.kill("w2.1"))
    play.when(_is_told(play, "w2.2"), play.later(3.0, closed.clear, play.reached))
    play.expect("it joins once", lambda: len(play.checks.views) == 3 and "w2.2" in play.view())


@scenario(workers=6, machines=(0, 1, 2, 3, 4, 5), steps=30, stores=6, save_every_s=60.0, start_up_s=0.0)
def the_only_host_with_the_checkpoint_is_behind_a_firewall(play: Play) -> None:
    """Two hosts have not probed it, and share its first view. They must leave that view, although they are more."""
    simulation, shards = play.simulation, play.simulation.swarm.shards
    state = Snapshot(
        simulation.bits.undisturbed(10), None, "", Resharding(0, shards), stateful=True, losses=frozenset()
    )
    simulation.spec = replace(simulation.spec, resume=("0010-1",))
    simulation.stores[6] = Store({"0010-1": (Step(10), state, tuple(Shard(shard) for shard in range(shards)))})
    closed = simulation.world.firewalled
    closed.add("w5")
    play.when(play.planned(lambda plan: plan.view.number > 1 and plan.step == Step(10)), closed.clear, play.reached)
    play.expect("the job goes on from its checkpoint", lambda: not play.planned(lambda plan: plan.step < Step(10))())


@_on_three_machines(start_up_s=0.0)
def a_host_that_reaches_only_the_leader_does_not_displace_the_others(play: Play) -> None:
    """Everybody can connect to it, and it is the first in the order."""
    mute = play.simulation.world.mute
    mute.add("w0")
    play.when(play.applies("w1.1", 20), mute.clear, play.reached)
    play.expect("the others begin together", lambda: len(play.checks.views) == 2 and "w0.1" in play.view())
