"""Which workers count as dead, silent, stuck or unreachable, and which do not."""

from functools import partial

from orch_core.contracts.cluster_state import Cause
from orch_core.contracts.ids import SlotId
from tests.simulator.play import LONG_S, Play, scenario


@scenario(workers=2, steps=8)
def of_two_members_the_stopped_one_goes(play: Play) -> None:
    """The pair cannot reach each other; the tie must not go against the healthy one, which alone can go on."""
    play.when(play.applies("w0.1", 2), play.stop("w0.1"), play.reset("w0", "w1"), play.reached)
    play.expect("the healthy one is never evicted", lambda: play.worker("w1.1").exit_code == 0)


@scenario(workers=2, coordinators=1, steps=8)
def of_two_members_one_dies_unnoticed_under_a_stalled_leader(play: Play) -> None:
    """The leader reads the accuser's newest status first, and by its own slow clock the dead one was heard just now."""
    play.simulation.reap_late_s = 4.0
    play.when(
        play.applies("w0.1", 2),
        play.reset("w0", "w1"),
        play.later(0.08, play.kill("w0.1")),
        play.later(0.75, play.freeze_leader),
        play.later(1.6, play.thaw_leader, play.reached),
    )
    play.expect("the healthy one is never evicted", lambda: play.worker("w1.1").exit_code == 0)


@scenario(workers=3, coordinators=1, start_up_s=0.05, steps=8)
def two_lives_of_a_place_are_never_in_one_view(play: Play) -> None:
    """The agent cannot report a death to the leader, but the next life of the place proves it."""

    def proven() -> bool:
        without = next(v for v in play.checks.views.values() if v.number > 1 and "w1.1" not in v.workers)
        return without.cause is Cause.DEATH

    play.when(play.applies("w0.1", 0), play.ask_to_leave("w2.1"))  # so that a slot is free
    play.when(
        lambda: len(play.view()) == play.cluster_state.formed == 2, play.cut_ways(("agent", "c0")), play.kill("w1.1")
    )
    play.when(play.lives("w2.2"), play.stop("w2.2"))  # ... and stays free
    play.after(3.0, play.thaw("w2.2"))
    play.when(play.joins("w1.2"), play.reached)
    play.after(3.0, play.mend_ways(("agent", "c0")))
    play.expect("a later life proves a death", proven)


@scenario(steps=6)
def a_bare_reset_ends_nothing(play: Play) -> None:
    """A view that broke with nobody to blame is followed by one with the same members."""
    play.when(play.applies("w0.1", 2), play.reset("w0", "w1"), play.reached)

    def same_members() -> bool:
        views = play.checks.views
        return len(views) == 2 and views[max(views)].cause is Cause.BROKEN and len(play.view()) == 3

    play.expect("the same members go on", same_members)


@scenario(coordinators=1, steps=12)
def what_vanishes_in_one_direction_costs_one_view(play: Play) -> None:
    """One end of the link notices silence, the other one only a reset. Which report comes first is chance."""
    becomes_slow = partial(setattr, play.simulation.world, "slow_share", 0.5)
    play.when(play.applies("w0.1", 2), play.cut_ways(("w0", "w1")), play.later(1.95, becomes_slow), play.reached)
    play.when(play.applies("w0.1", 2), play.later(2.4, partial(setattr, play.simulation.world, "slow_share", 0.0)))
    play.expect("the first view after the cut lacks one of the two", lambda: not play.had_view(Cause.BROKEN))


@scenario(coordinators=1, steps=8)
def a_late_hello_withdraws_the_complaint(play: Play) -> None:
    """Two members cannot exchange hellos for a while, and there is no leader for as long. Then all is well: nobody is
    evicted."""
    play.when(play.applies("w0.1", 1), play.reset("w0", "w1"))
    play.when(
        lambda: len(play.checks.views) == 2,
        play.cut("w0", "w1"),
        play.later(0.05, play.freeze_leader),
        play.later(1.5, play.mend("w0", "w1")),
        play.later(1.9, play.thaw_leader, play.reached),
    )
    play.expect("nobody is sent away", lambda: len(play.checks.views) == 2)


@scenario(steps=5)
def a_pair_that_is_cut_for_good_is_parted(play: Play) -> None:
    """A member that cannot be reached is reported, and the others finish without one of the pair."""
    play.when(
        play.applies("w0.1", 1),
        play.reset("w0", "w1"),  # so no link shows the silence: only missing hellos do
        play.cut("w0", "w1"),
        play.reached,
    )
    play.expect("it ends while the cut lasts", lambda: play.simulation.world.now < LONG_S / 2)


@scenario(steps=5)
def a_busy_worker_is_not_silent(play: Play) -> None:
    """A C call holds the GIL for five seconds, and its agent sees it running: all members wait."""
    play.when(play.applies("w1.1", 1), play.busy("w1.1"), play.later(5.0, play.thaw("w1.1")), play.reached)
    play.expect("nobody is evicted", lambda: len(play.checks.views) == 1)


@scenario(coordinators=1, pass_s=0.5)
def a_stalled_leader_accuses_nobody(play: Play) -> None:
    """The leader was stopped for five seconds, and all statuses wait in its sockets."""
    play.when(play.applies("w0.1", 1), play.freeze_leader, play.later(5.0, play.thaw_leader, play.reached))
    play.expect("nobody is evicted", lambda: len(play.checks.views) == 1)


@scenario(pass_s=0.5)
def a_new_leader_hears_everybody_first(play: Play) -> None:
    """The leader dies; the next one has heard nobody yet."""

    def strike() -> None:
        leader = play.simulation.register.leader
        assert leader is not None
        play.nemesis.kill_coordinator(leader)

    play.when(play.applies("w0.1", 1), strike)
    play.when(lambda: play.simulation.register.term == 2, play.reached)
    play.expect("nobody is evicted", lambda: len(play.checks.views) == 1)


@scenario(workers=2, steps=8, freeze_s=0.2, coordinators=1)
def a_link_breaks_while_the_group_is_closed(play: Play) -> None:
    """A hello has come early, its link breaks, and only then is the position known."""

    def early(name: str, other: str) -> bool:
        worker = play.worker(name) if play.living(name) else None
        is_closing = worker is not None and worker.member.saw == 2 and (2, name) not in play.checks.hellos
        return is_closing and (2, other) in play.worker(name).links.incoming

    strike = play.reset("w0", "w1"), play.freeze_leader, play.later(0.3, play.thaw_leader), play.reached
    play.when(play.applies("w0.1", 1), play.reset("w0", "w1"))
    play.when(lambda: early("w0.1", "w1.1") or early("w1.1", "w0.1"), play.later(0.005, *strike))


@scenario(workers=3, steps=20, follow=True, step_timeout_s=3.0)
def who_hangs_is_replaced(play: Play) -> None:
    """In a call that holds the GIL: its last status says that it waits for others, and no more come."""
    play.when(lambda: play.applied("w1.1") == 4 and play.is_at("w1.1", "contributed"), play.busy("w1.1"))
    play.when(lambda: not play.living("w1.1") and "w1.2" in play.view(), play.reached)
    play.when(play.applies("w1.1", 4), play.later(10.0, play.met("late")))

    def is_replaced_soon() -> bool:
        survivors = play.worker("w0.1").exit_code == play.worker("w2.1").exit_code == 0
        return survivors and "late" not in play.simulation.milestones

    play.expect("it is replaced soon, and nobody else is touched", is_replaced_soon)


@scenario(workers=2, shards=6, steps=40, slow={SlotId("w1"): 8.0})
def a_slow_worker_carries_less(play: Play) -> None:
    """All members compute the same deals, from the costs that they have sent each other."""

    def carries_one() -> bool:
        return ((0, 1, 2, 3, 4), (5,)) in play.checks.deals.values()

    play.when(carries_one, play.reached)
    play.expect("the slow one carries one shard in the end", carries_one)


@scenario(workers=2, shards=2, steps=8)
def a_worker_that_is_slow_in_several_steps_is_reported_once(play: Play) -> None:
    play.when(play.applies("w0.1", 2), lambda: play.simulation.swarm.slow.update({SlotId("w0"): 500.0}))
    play.when(play.applies("w0.1", 5), play.simulation.swarm.slow.clear, play.reached)

    def reports() -> list[str]:
        return [event.kind for event in play.cluster_state.events if event.kind in ("slow", "stuck")]

    play.expect("it is called slow once, and never hung", lambda: reports() == ["slow"])
