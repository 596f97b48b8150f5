"""Workers that hold the last state: it is sent to joining workers, and they are neither lost nor sent away."""

from functools import partial

from orch_core.contracts.ids import SlotId, Step
from orch_runtime.messages.status import Phase
from tests.simulator.play import Play, scenario


@scenario(shards=3, steps=8, pass_s=0.01, outer_s=0.03)
def a_joiner_feeds_the_step_before_its_state(play: Play) -> None:
    """A has applied a step that B has not. B is cut off before it is fed. J gets the state, and A stops: J must feed
    B."""
    joined = "w2.2"

    def b_waits_for_a() -> bool:
        if not play.living(joined) or not play.living("w1.1"):
            return False
        a, b = play.worker("w0.1").script.steps, play.worker("w1.1").script.steps
        near = play.is_at("w1.1", "barrier part sent") and play.is_at("w0.1", "contributed", "pass")
        return near and a.loop.next_step == b.loop.next_step

    play.when(play.applies("w0.1", 0), play.kill("w2.1"))
    play.when(b_waits_for_a, play.cut("w0", "w1"), play.met("cut"))
    play.when(
        lambda: joined in play.view() and "cut" in play.simulation.milestones,
        play.reset("w0", "w1"),
        play.mend("w0", "w1"),
    )
    play.when(lambda: joined in play.view() and play.is_at("w0.1", "opened"), play.cut("w0", "w1"))
    play.when(play.passes("installed", joined), play.stop("w0.1"))
    play.when(play.planned(lambda plan: plan.donor == joined and "w1.1" in plan.behind), play.reached)


@scenario(stop_at=Step(2), stop_slot=SlotId("w0"), steps=9)
def a_joiner_learns_of_the_stop(play: Play) -> None:
    """The step is applied with a stop flag, and J joins after that: the flag is sent with the state."""
    play.when(play.applies("w0.1", 1), play.kill("w2.1"))
    play.when(play.applies("w1.1", 2), play.stop("w1.1"))
    play.when(play.joins("w2.2"), play.thaw("w1.1"))
    play.when(play.planned(lambda plan: plan.step == 3 and "w2.2" in plan.without_state), play.reached)


@scenario(workers=2, coordinators=1)
def who_never_heard_of_view_one_holds_state_zero(play: Play) -> None:
    """View 1 is formed at its commit, but B is cut off from the leader and A dies: view 2 begins at State(0)."""
    play.when(lambda: bool(play.view()), play.kill("w0.1"), play.cut_ways(("c0", "w1")))
    play.when(play.are_in_view("w1.1"), play.mend_ways(("c0", "w1")), play.reached)
    play.never_restarts()


def _joined_by_two(play: Play) -> None:
    """Only w0.1 is left, and the next lives of the two others join in one view."""

    def know_each_other() -> bool:
        documents = [play.worker(name).cluster_state if play.living(name) else None for name in ("w1.2", "w2.2")]
        return all(d is not None and {"w1.2", "w2.2"} <= {p.worker for p in d.places} for d in documents)

    def are_ready() -> bool:
        return play.phase("w1.2") is play.phase("w2.2") is Phase.READY

    play.when(play.applies("w0.1", 2), play.kill("w1.1"), play.kill("w2.1"))
    play.when(know_each_other, play.freeze_leader)
    play.when(are_ready, play.later(0.2, play.thaw_leader))


_one_leader = partial(scenario, steps=9, start_up_s=0.1, coordinators=1)


@_one_leader()
def a_restart_keeps_a_silent_holder(play: Play) -> None:
    """All formed members die before J could report that it holds the state. J is frozen; K lives and has no state.
    J must not be evicted for its silence."""
    _left_to_two_joiners(play, thawed_s=1.5)  # before K has accused J, J is silent


@_one_leader()
def a_restart_parts_nobody_unheard(play: Play) -> None:
    """The same, but K reports J as unreachable before J counts as silent: a member that was not heard in the view
    stays."""
    _left_to_two_joiners(play, thawed_s=0.3)
    play.when(play.passes("installed", "w1.2"), play.cut("w1", "w2"), play.later(6.0, play.mend("w1", "w2")))


def _left_to_two_joiners(play: Play, *, thawed_s: float) -> None:
    _joined_by_two(play)
    j, k = "w1.2", "w2.2"
    play.when(lambda: {j, k} <= set(play.view()) and (k, "opened") in play.passed, play.stop(k))
    play.when(
        play.passes("installed", j),
        play.stop(j),
        play.kill("w0.1"),
        play.later(thawed_s, play.thaw(k)),
        play.later(6.0, play.thaw(j), play.reached),
    )
    play.loses_nothing()


@_one_leader()
def the_only_holder_stays_although_nobody_reaches_it(play: Play) -> None:
    """Two joining workers reach each other, but not it: it is in most of the broken pairs, and must stay."""
    _joined_by_two(play)
    play.when(
        lambda: play.has_members(3)() and "w1.2" in play.view() and play.cluster_state.formed_members == ("w0.1",),
        *(play.cut("w0", "w1"), play.cut("w0", "w2")),
    )

    def accused() -> bool:
        return all(play.living(w) and "w0.1" in play.worker(w).member.unreachable for w in ("w1.2", "w2.2"))

    play.when(accused, play.reached, play.later(3.0, play.mend("w0", "w1"), play.mend("w0", "w2")))
    play.expect("it is never sent away", lambda: play.worker("w0.1").exit_code == 0)


@_one_leader()
def a_restart_view_begins_where_a_living_member_stands(play: Play) -> None:
    """The formed members die. A joining worker has reported that it holds the state, in a view that was never
    formed."""
    _joined_by_two(play)
    j, k = "w1.2", "w2.2"
    play.when(lambda: {j, k} <= set(play.view()) and (k, "opened") in play.passed, play.stop(k))
    play.when(play.passes("installed", j), play.later(0.7, play.kill("w0.1")))
    play.when(
        lambda: (j, "installed") in play.passed and not play.living("w0.1"), play.later(0.5, play.thaw(k), play.reached)
    )
    play.never_restarts()


@scenario(workers=2, steps=4, start_up_s=0.6, rest_s=0.5)
def nobody_is_admitted_after_the_end(play: Play) -> None:
    """All have exited 0; a late worker finds every formed member dead, and must not train from step 0."""
    play.when(play.applies("w0.1", 2), play.kill("w1.1"))
    unheard = play.cut_ways(("c0", "w1"), ("c1", "w1"), ("c2", "w1"))  # it is heard, but does not hear of the end
    play.when(lambda: play.living("w1.2") and play.worker("w1.2").cluster_state is not None, unheard)
    play.when(lambda: play.phase("w1.2") is Phase.READY and not play.living("w0.1"), play.reached)
    play.expect("no view after the end", lambda: len(play.checks.views) == 2)


@scenario(workers=1, max_workers=2, steps=8)
def the_only_holder_is_away_while_one_joins(play: Play) -> None:
    """It is silent when the joining worker reports it as unreachable. When it is back, that report is out of date."""
    play.when(play.applies("w0.1", 2), play.scale(2))
    play.when(
        lambda: play.waits("w1.1"),
        play.stop("w0.1"),
        play.cut("w0", "w1"),
        play.later(3.2, play.thaw("w0.1")),
        play.later(3.5, play.mend("w0", "w1")),  # the leader hears of it before the joiner does
    )
    _joined_in_its_absence(play)


@scenario(workers=1, max_workers=2, steps=8)
def the_only_holder_is_stale_when_accused(play: Play) -> None:
    """It must stay, and evicting the joining worker would not help: the one that could go on then does not answer."""
    play.when(play.applies("w0.1", 2), play.scale(2))
    play.when(play.has_members(2), play.stop("w0.1"), play.later(1.5, play.thaw("w0.1")))
    play.when(play.has_members(2), play.cut("w0", "w1"), play.later(1.5, play.mend("w0", "w1")))
    _joined_in_its_absence(play)


def _joined_in_its_absence(play: Play) -> None:
    def accused() -> bool:
        return play.living("w1.1") and "w0.1" in play.worker("w1.1").member.unreachable

    play.when(accused, play.reached)
    play.expect("nobody is sent away", lambda: play.worker("w1.1").exit_code == 0)


@scenario(workers=2, steps=5, pass_s=0.8)
def lost_steps_are_said_once(play: Play) -> None:
    """All holders die, twice: training starts again, and the document counts the steps that each time has cost."""
    play.when(play.applies("w0.1", 2), play.later(0.6, play.kill("w0.1"), play.kill("w1.1")))
    play.when(play.applies("w0.2", 1), play.later(0.6, play.kill("w0.2"), play.kill("w1.2"), play.reached))
    play.expect("as many are lost as are said", lambda: play.cluster_state.lost_steps == play.checks.lost_steps == 5)


@scenario(workers=2, steps=9, stop_at=Step(3), stop_slot=SlotId("w0"), rest_s=1.0)
def the_end_is_taken_back_if_all_its_holders_die(play: Play) -> None:
    """The end is committed, and all die before the first exit 0: the job trains again, up to exactly the same step."""
    play.when(play.has_ended, play.later(0.1, play.kill("w0.1"), play.kill("w1.1"), play.reached))
    play.expect("it ends at the same step", lambda: play.simulation.outcome().steps == 4)


@scenario(workers=2, steps=9, coordinators=1, stop_at=Step(3), stop_slot=SlotId("w0"), stop_outside=True)
def who_has_not_heard_where_training_ends_ends_there_too(play: Play) -> None:
    """A calls run.stop() after a step, B is in the next one, and only A hears that training ends with that."""
    mended = play.later(0.3, play.mend_ways(("c0", "w1")))
    play.when(play.applies("w1.1", 3), play.cut_ways(("c0", "w1")))
    play.when(lambda: play.cluster_state.end_at is not None and play.applied("w1.1") == 4, play.reached, mended)
    play.expect("both end with the step after the stop", lambda: play.simulation.outcome().steps == 5)


@scenario(slow={SlotId("w1"): 10.0}, workers=2, steps=24, shards=5, pass_s=0.1, outer_s=0.02, start_up_s=0.05)
def strategy_state_arrives_too_late_for_a_hello(play: Play) -> None:
    """B is slow, and gives A the state of some shards. It dies just then, and A's hello does not say yet that they are
    here. So they count as lost, and stay lost when the next life of B joins in the same step."""
    play.at_point("w0.1", "shards received", lambda: True, play.stall("w0.1"), play.kill("w1.1"))

    def joins_in_that_step() -> bool:
        plan = play.worker("w0.1").script.steps.plan
        return plan is not None and "w1.2" in plan.without_state and any(plan.lost for plan in play.plans())

    play.when(lambda: ("w0.1", "shards received") in play.passed and joins_in_that_step(), play.reached)


@scenario(workers=3, steps=20, shards=6, pass_s=0.02, outer_s=0.05, evaluate_every=1)
def strategy_state_is_lost_in_an_evaluation(play: Play) -> None:
    """C dies before an evaluation. That makes no strategy state, so C's shards have none after it either. A has applied
    it and B has not when their link breaks: B must not say that it will have the state of what it has evaluated."""

    def has_lost_some() -> bool:
        plan = play.worker("w1.1").script.steps.plan
        return plan is not None and bool(plan.lost) and play.evaluates("w1.1")()

    def a_is_through() -> bool:
        return has_lost_some() and not play.evaluates("w0.1")()

    play.at_point("w2.1", "applied", play.evaluates("w2.1", after=3), play.kill("w2.1"))
    play.at_point("w1.1", "barrier part sent", has_lost_some, play.stall("w1.1"))
    play.at_point("w0.1", "applied", a_is_through, play.reset("w0", "w1"))
    play.when(play.planned(lambda plan: "w1.1" in plan.behind and len(plan.lost) > 1), play.reached)


@scenario(workers=1, steps=20, step_timeout_s=1.0)
def the_last_holder_may_take_its_time(play: Play) -> None:
    """Nobody waits for a single member, however long its pass takes: it holds the state, and is not killed."""
    play.when(play.applies("w0.1", 4), play.busy("w0.1"), play.reached, play.later(8.0, play.thaw("w0.1")))
    play.expect("it is not killed", lambda: play.worker("w0.1").exit_code == 0)


@scenario(shards=3, steps=4, pass_s=0.5, stateful=False)
def a_member_dies_while_the_others_compute(play: Play) -> None:
    """The passes that are under way stay with their workers, although they have not ended when the next view begins."""
    play.when(play.applies("w0.1", 1), play.later(0.1, play.kill("w0.1"), play.reached))


@scenario(workers=2, steps=6, stateful=False)
def a_view_ends_between_a_barrier_and_its_step(play: Play) -> None:
    """A member has all parts, and gets a core again only after its hello has said that it has not applied the step."""
    ends = play.later(0.1, play.reset("w0", "w1"), play.reached)
    play.at_point("w1.1", "barrier part sent", play.applies("w1.1", 1), play.stall("w1.1"), ends)


@scenario(workers=2, shards=12, steps=10, pass_s=0.002, stateful=False)
def changing_speeds_do_not_make_the_assignment_flap(play: Play) -> None:
    """One member is slow, then the other, and then the first one again."""
    slow = play.simulation.swarm.slow
    for step, place in ((1, "w0"), (3, "w1"), (5, "w0")):
        play.when(play.applies("w0.1", step), slow.clear, partial(slow.update, {SlotId(place): 8.0}), play.reached)
