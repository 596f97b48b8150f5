"""Views with a member tree: relays that die or are slow, links that are missing, and joiners in the second wave.

Unless a scenario says otherwise, w0 and w4 are the roots, w1 and w2 hang below w0, w3 below w2, and w5 and w6 below w4.
"""

from functools import partial

from orch_core.contracts.cluster_state import Cause
from orch_core.contracts.ids import SlotId
from tests.simulator.play import LONG_S, Play, scenario

tree_scenario = partial(scenario, workers=7, shards=7, radix=2, steps=6, small_model=True, stateful=False)


@tree_scenario()
def a_root_dies_with_its_branch_a_step_behind(play: Play) -> None:
    """The other root has all parts and applies the step. The members that lack its result relay it to each other."""
    play.at_point("w0.1", "barrier part sent", play.applies("w0.1", 1), play.kill("w0.1"))
    play.when(play.planned(lambda plan: not {*plan.behind}.isdisjoint(plan.informers)), play.reached)
    play.loses_nothing()


@tree_scenario(slow={SlotId("w6"): 10.0}, evaluate_every=1)
def a_branch_waits_for_a_slow_member_of_another(play: Play) -> None:
    """An evaluation has no round before its barrier, so only the barrier holds the members together."""
    play.when(play.applies("w3.1", 3), play.reached)


@tree_scenario()
def a_missing_link_deep_in_the_tree_costs_one_member(play: Play) -> None:
    """Every member lacks hellos, but only the two ends of the link know why."""
    play.when(play.applies("w0.1", 1), play.reset("w0", "w2"), play.cut("w0", "w2"), play.reached)
    stay = {f"w{number}.1" for number in (0, 1, 3, 4, 5, 6)}
    play.expect("only the junior end is evicted", lambda: stay <= {*play.view()})


@tree_scenario(machines=(0, 1, 1, 1, 1, 1, 1))
def the_smaller_side_of_a_cut_between_hosts_goes(play: Play) -> None:
    """Only one link of the tree crosses the cut, and its junior end is on the larger side. Witnesses show that."""
    _cut_off(play, [0], [1, 2, 3, 4, 5, 6])


@tree_scenario(workers=12, machines=(0, 0, 0, 0, 1, 1, 1, 1, 2, 2, 2, 2), radix=4)
def a_host_that_reaches_only_the_leader_goes_in_one_view(play: Play) -> None:
    """Only the host's first member has links to other hosts, but its other members are cut off just as well."""
    _cut_off(play, [4, 5, 6, 7], [0, 1, 2, 3, 8, 9, 10, 11])


@tree_scenario(workers=11, machines=tuple(range(11)), radix=4)
def a_cut_between_racks_removes_one_side_only(play: Play) -> None:
    """Each side has members with many broken links, and members with few."""
    _cut_off(play, [*range(1, 11, 2)], [*range(0, 11, 2)])


@tree_scenario(machines=(0, 0, 0, 0, 1, 1, 1), coordinators=1, pass_s=0.3)
def a_silent_host_goes_in_one_view(play: Play) -> None:
    """Its members have sent their last statuses at different times."""
    play.when(play.applies("w0.1", 1), *(play.stop(f"w{number}.1") for number in (4, 5, 6)))
    play.when(lambda: play.had_view(Cause.SILENCE) > 0, play.reached)
    play.expect("one view removes them all", lambda: play.had_view(Cause.SILENCE) == 1)


def _cut_off(play: Play, lost: list[int], others: list[int]) -> None:
    play.when(play.applies("w0.1", 1), *(play.cut(f"w{one}", f"w{other}") for one in lost for other in others))
    play.when(lambda: play.had_view(Cause.UNREACHABLE) > 0, play.reached, play.later(3.0, play.simulation.world.heal))

    def only_they_went() -> bool:
        return play.had_view(Cause.UNREACHABLE) == 1 and all(
            play.worker(f"w{other}.1").exit_code == 0 for other in others
        )

    play.expect("one view removes the smaller side, and nobody else", only_they_went)


@tree_scenario()
def a_slow_relay_delays_a_view_and_is_not_evicted(play: Play) -> None:
    """Its kernel accepts the neighbours' links, but it dials none and relays nothing for five seconds."""
    play.when(play.applies("w0.1", 1), play.busy("w2.1"), play.reset("w4", "w5"), play.later(5.0, play.thaw("w2.1")))
    play.when(lambda: play.had_view(Cause.BROKEN) > 0, play.reached)
    play.expect("nobody is evicted", lambda: not play.had_view(Cause.UNREACHABLE, Cause.SILENCE))


@tree_scenario(small_model=False)
def a_link_on_demand_cannot_be_dialled(play: Play) -> None:
    """The view opens, because the two members are no neighbours. One of them goes when a round needs their link."""
    play.after(0.0, play.cut("w1", "w5"))
    play.when(lambda: play.had_view(Cause.UNREACHABLE) > 0, play.reached)
    play.expect("it ends while the cut lasts", lambda: play.simulation.world.now < LONG_S / 2)


@tree_scenario(follow=True, steps=40, machines=(0, 0, 0, 0, 1, 1, 1), start_up_s=0.05, coordinators=1, commit_s=0.3)
def a_joiner_relays_for_another(play: Play) -> None:
    """A host's workers come back together, so the first wave must pass one joiner to reach the next."""
    play.when(play.applies("w0.1", 1), *(play.kill(f"w{number}.1") for number in (4, 5, 6)))
    play.when(play.planned(lambda plan: plan.view.joined > 1), play.reached)
    play.expect("all joiners had caught up", lambda: not play.without_state())
