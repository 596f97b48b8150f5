"""Checkpoints while members die and views change, and what is read when nobody is left."""

from copy import replace
from functools import partial

from orch_core.contracts.cursor import Resharding
from orch_core.contracts.ids import Shard, Step
from orch_runtime.messages.status import Phase
from tests.simulator.bits import Snapshot
from tests.simulator.play import Action, Condition, Play, scenario
from tests.simulator.saves import Store

_saves_often = partial(scenario, workers=2, steps=60, pass_s=0.01, outer_s=0.01, save_every_s=0.2, write_s=0.01)
_saves_at_the_end = partial(
    scenario, workers=2, steps=60, pass_s=0.01, outer_s=0.01, start_up_s=0.3, save_every_s=60.0, write_s=0.1
)


@scenario(workers=2, steps=60, pass_s=0.005, outer_s=0.01, save_every_s=0.3, write_s=0.02)
def a_part_is_written_in_a_later_view(play: Play) -> None:
    """A begins the batch with which a checkpoint is due, and copies its part. B still waits for a core when a link
    breaks, and begins that batch in the next view: it writes its part of the same checkpoint."""
    copied: list[str] = []

    def a_has_copied() -> bool:
        return play.is_at("w0.1", "checkpoint copied") and ("w1.1", "checkpoint copied") not in play.passed

    def note() -> None:
        copied.append(f"{play.worker('w0.1').script.steps.loop.next_step:04d}-1")

    play.when(lambda: not copied and _are_about_to_agree(play), play.stall("w1.1"))
    play.when(a_has_copied, note, play.reset("w0", "w1"))
    play.when(lambda: bool(copied) and ("w1.1", "part written") in play.passed, play.reached)
    play.expect("its checkpoint is whole", lambda: not copied or copied[0] in play.saved)


def _are_about_to_agree(play: Play) -> bool:
    """Both have heard of the first checkpoint, and come to the barrier that says with which batch it is due."""
    if not play.living("w0.1") or not play.living("w1.1"):
        return False
    workers = play.worker("w0.1"), play.worker("w1.1")
    heard = all(worker.script.steps.requests.save == 1 and worker.saves.saver.followed == 0 for worker in workers)
    return heard and all(play.is_at(worker.name, "contributed", "pass") for worker in workers)


@scenario(workers=2, steps=15, pass_s=0.005, outer_s=2.0, save_every_s=0.3, write_s=0.02)
def many_views_break_before_a_member_learns_that_a_checkpoint_is_due(play: Play) -> None:
    """B applies the step after which a checkpoint is due, and A, which writes the manifest, does not: their link has
    broken. B's outer body takes long, so five more views break before it can tell A what the barrier has decided."""

    def has_taken(view: int) -> Condition:
        def check() -> bool:
            if not play.living("w0.1") or not play.living("w1.1"):
                return False
            a, b = play.worker("w0.1"), play.worker("w1.1")
            is_due, plan = a.saves.saver.followed < b.saves.saver.followed == 1, a.script.steps.plan
            return is_due and a.group is not None and plan is a.group.plan and plan.view.number == view

        return check

    play.when(lambda: _are_about_to_agree(play), play.stall("w0.1"))
    for view in range(1, 7):
        play.when(has_taken(view), play.reset("w0", "w1"))
    play.when(has_taken(7), play.reached)
    play.expect("there are checkpoints", play.has_saved(more_than=3))


def _dies_at_the_end(play: Play, name: str, point: str) -> None:
    is_in_the_last_step = play.applies(name, play.simulation.swarm.steps - 1)
    play.at_point(name, point, is_in_the_last_step, play.kill(name), play.reached)


@_saves_at_the_end(workers=3, steps=6)
def who_dies_in_the_last_step_takes_no_part_of_its_state_along(play: Play) -> None:
    """B has taken part in the barrier that ends training, so a part of the last checkpoint is its own. No other one
    follows, in which somebody else could write that."""
    _dies_at_the_end(play, "w1.1", "outer body")


@_saves_at_the_end(workers=3, steps=6)
def who_should_complete_the_last_checkpoint_dies(play: Play) -> None:
    """All others have written their parts by then."""
    _dies_at_the_end(play, "w0.1", "part written")


@_saves_at_the_end(steps=6, start_up_s=0.2, write_s=1.0)
def who_joins_after_the_last_step_is_the_only_one_left(play: Play) -> None:
    """A dies, and B makes the last step alone. The next life of A gets the last state, and B dies before it has written
    that."""
    play.when(play.applies("w0.1", 3), play.kill("w0.1"))
    play.at_point("w0.2", "done", play.are_in_view("w1.1", "w0.2"), play.kill("w1.1"), play.reached)


@_saves_at_the_end(steps=40, start_up_s=0.1, write_s=1.0, follow=True, coordinators=1)
def a_joiner_finishes_before_its_first_view_and_is_the_only_one_left(play: Play) -> None:
    """The leader is away while the next life of A catches up to the end. B dies before it has written that state,
    and so does its next life."""

    def has_no_view() -> bool:
        return play.worker("w0.2").member.view is None

    play.when(play.applies("w0.1", 3), play.kill("w0.1"))
    play.at_point("w0.2", "applied beside", has_no_view, play.lose_leader(1.5))
    play.at_point("w0.2", "done", has_no_view, play.kill("w1.1"), play.reached)
    play.at_point("w1.2", "done", lambda: True, play.later(0.1, play.kill("w1.2")))


@scenario(workers=3, steps=150, pass_s=0.005, outer_s=0.01, save_every_s=1.5, write_s=0.2)
def after_a_death_the_next_checkpoint_follows_at_once(play: Play) -> None:
    """B dies before its part is durable. A must not wait for it, nor for the next interval."""
    times: list[float] = []

    def note() -> None:
        times.append(play.simulation.world.now)

    play.when(play.passes("checkpoint copied", "w1.1"), play.kill("w1.1"), note)
    play.when(play.has_saved(more_than=0), note, play.reached)
    play.expect("the next one is whole before it would have been ordered", lambda: times[1] - times[0] < 1.2)


@_saves_often(stores=2)
def the_state_is_on_one_host_only(play: Play) -> None:
    """All workers die, and the disk of one host is lost. Its worker is ready long before the other host is back, and
    must not begin anew."""
    play.when(play.has_saved(more_than=1), lambda: play.simulation.stores[2].whole.clear(), play.power_cut)
    play.when(play.lives("w0.2"), play.stop("w0.2"), play.later(15.0, play.thaw("w0.2")))
    play.when(play.planned(lambda plan: plan.step > 0 and "w1.2" in plan.without_state), play.reached)
    play.never_begins_anew()


@_saves_often()
def after_a_power_cut_the_store_does_not_answer(play: Play) -> None:
    """No answer does not mean that there are no checkpoints. The job must not begin anew, and delete them."""
    store = play.simulation.stores.setdefault(1, Store())
    play.when(play.has_saved(more_than=1), lambda: setattr(store, "answers", False), play.power_cut)
    play.when(lambda: play.cluster_state.failure is not None, play.reached)
    play.never_begins_anew()


@_saves_often(save_every_s=0.3, stores=2)
def the_host_with_the_newest_checkpoint_is_back_last(play: Play) -> None:
    """B has been away for a while when all workers die, and is back long before A. It has a checkpoint, but A's is
    newer."""
    play.when(play.has_saved(more_than=1), play.kill("w1.1"))
    play.when(play.lives("w1.2"), play.stop("w1.2"))
    play.when(play.has_saved(more_than=4), play.power_cut)
    play.when(play.lives("w0.2"), play.stop("w0.2"), play.later(20.0, play.thaw("w0.2")))
    play.when(play.planned(lambda plan: "w0.2" in plan.view.workers), play.reached)
    play.expect("it goes on from A's", lambda: play.cluster_state.lost_steps < 15)


@_saves_often(workers=3, steps=150, pass_s=0.005, start_up_s=0.1, follow=True, save_every_s=0.05, write_s=0.03)
def who_joins_has_no_part_in_what_was_ordered_before(play: Play) -> None:
    """A worker follows and joins while one checkpoint after the other is written. None waits for a part of the newcomer
    that never comes."""
    saved: list[int] = []
    play.when(play.applies("w0.1", 5), play.kill("w2.1"))
    play.when(play.joins("w2.2"), lambda: saved.append(len(play.saved)), play.reached)
    play.expect("checkpoints go on", lambda: not saved or len(play.saved) > saved[0] + 3)


@_saves_often(save_every_s=0.3)
def a_link_breaks_before_the_next_lives_have_begun(play: Play) -> None:
    """All workers die, and the next ones read a checkpoint that is some steps old. Their first view breaks before it is
    formed. The steps between are lost all the same, and the job says so."""

    def leader_knows_of_more() -> bool:
        newest = max((int(name.split("-")[0]) for name in play.saved), default=None)
        heard = play.heard("w0.1")
        return newest is not None and heard is not None and (heard.applied or 0) >= newest + 3

    def has_greeted() -> bool:
        return any(worker in ("w0.2", "w1.2") for _, worker in play.checks.hellos)

    play.when(leader_knows_of_more, play.power_cut)
    play.when(has_greeted, *[play.later(ms / 1000, play.reset("w0", "w1")) for ms in range(4)])
    play.when(play.planned(lambda plan: plan.view.number > 2 and not plan.view.fresh), play.reached)
    play.expect("what is computed again is counted", lambda: play.cluster_state.lost_steps >= 3)


@_saves_often(steps=80)
def the_last_member_dies_before_the_next_one_has_its_state(play: Play) -> None:
    """A trains alone, and B is admitted without a state. A dies before it has sent its own. B must not begin anew,
    because there are checkpoints."""
    play.when(play.has_saved(more_than=1), play.kill("w1.1"))
    play.when(play.are_in_view("w0.1", "w1.2"), play.kill("w0.1"))
    play.when(play.planned(lambda plan: plan.view.number > 3 and plan.step > 0), play.reached)
    play.never_begins_anew()


@_saves_often(steps=30, stores=2)
def the_only_one_that_has_read_the_checkpoint_dies(play: Play) -> None:
    """A job is resumed on two hosts, of which one has a checkpoint. Its worker dies before it has given the state to
    the other one, which must not begin anew."""
    simulation, shards = play.simulation, play.simulation.swarm.shards
    state = Snapshot(
        simulation.bits.undisturbed(10), None, "", Resharding(0, shards), stateful=True, losses=frozenset()
    )
    simulation.spec = replace(simulation.spec, resume=("0010-1",))
    simulation.stores[1] = Store({"0010-1": (Step(10), state, tuple(Shard(shard) for shard in range(shards)))})
    play.when(play.are_in_view("w0.1", "w1.1"), play.kill("w0.1"))
    play.when(play.planned(lambda plan: plan.view.number > 1 and plan.step == Step(10)), play.reached)
    play.expect("the job goes on from its checkpoint", lambda: not play.planned(lambda plan: plan.step < Step(10))())


@_saves_often(save_every_s=60.0)
def who_has_found_no_checkpoint_does_not_look_again(play: Play) -> None:
    """A power cut takes all workers before any save, and A and B cannot reach each other afterwards. One of them begins
    anew. It must not give way to a life that looks for a checkpoint once more, which would go on as long as the cut."""
    play.when(play.applies("w0.1", 4), play.power_cut, play.cut("w0", "w1"))
    play.when(play.planned(lambda plan: plan.view.number > 3 and plan.step == Step(0)), play.reached)
    play.when(lambda: play.living("w0.4") and play.living("w1.4"), play.met("in vain"))
    play.expect("nobody looks for ever", lambda: "in vain" not in play.simulation.milestones)


def _disks_take(play: Play, write_s: float) -> Action:
    return lambda: setattr(play.simulation.swarm, "write_s", write_s)


@_saves_often(steps=300, pass_s=0.05, save_every_s=0.5)
def who_still_reads_a_checkpoint_is_admitted(play: Play) -> None:
    """All workers die, and the next life of B reads a checkpoint from a disk so slow that A begins alone, and B is
    admitted without a state. It gets one from A, whatever it has read by then."""
    play.when(play.has_saved(more_than=1), play.power_cut)
    play.when(play.lives("w1.2"), play.stop("w1.2"))
    play.when(lambda: play.applied("w0.2") > 0, _disks_take(play, 25.0), play.thaw("w1.2"))
    play.when(play.planned(lambda plan: "w1.2" in plan.without_state), play.reached)


@_saves_often(steps=500, pass_s=0.02, save_every_s=0.5, follow=True)
def who_has_read_a_checkpoint_is_cut_off_while_others_train(play: Play) -> None:
    """All workers die. B is so slow to read a checkpoint that A begins alone, and then B cannot reach A. Much later A
    dies, too. The job must go on from A's newest checkpoint, not from what B has read."""
    play.when(play.has_saved(more_than=1), play.power_cut)
    play.when(play.lives("w1.2"), play.stop("w1.2"))
    play.when(lambda: play.applied("w0.2") > 0, _disks_take(play, 15.0), play.thaw("w1.2"), play.cut("w0", "w1"))
    play.when(lambda: play.applied("w0.2") > 0, play.later(1.0, _disks_take(play, 0.01)))
    play.when(lambda: play.phase("w1.2") is Phase.READY and play.view() == ("w0.2",), play.reached)
    play.when(lambda: play.applied("w0.2") > 250, play.kill("w0.2"))


@_saves_at_the_end(workers=3, start_up_s=3.0, save_every_s=20.0, grace_s=2.0)
def all_workers_are_told_to_end(play: Play) -> None:
    """SIGTERM to all, and SIGKILL soon after, before anybody else is there: the last one saves the state."""
    play.when(play.applies("w0.1", 10), play.end_all)
    play.when(play.passes("saved alone", "w0.1", "w1.1", "w2.1"), play.reached)
    play.loses_nothing()
    play.expect("no view reports deaths", lambda: all("died" not in v.reason for v in play.cluster_state.history))


@_saves_at_the_end(workers=3, coordinators=1, start_up_s=3.0, save_every_s=20.0, grace_s=6.0)
def all_workers_and_the_coordinator_are_told_to_end(play: Play) -> None:
    """Without a leader nobody can leave one after the other, and nobody hears of the checkpoint in time."""
    play.when(play.applies("w0.1", 10), play.end_all, play.lose_leader(back_s=10.0))
    play.when(play.passes("saved alone", "w0.1", "w1.1", "w2.1"), play.reached)
    play.loses_nothing()


@_saves_at_the_end(steps=300, follow=True)
def a_successor_takes_the_state_over_in_time(play: Play) -> None:
    """SIGTERM to both workers one after the other, as a drained node pool gets it: the next lives are soon there, and
    training does not stop for a checkpoint."""
    play.when(play.applies("w0.1", 10), play.end_all)
    play.when(play.planned(lambda plan: not any(w.endswith(".1") for w in plan.view.workers)), play.reached)
    play.expect("nobody had to save it", lambda: not play.passes("saved alone", "w0.1", "w1.1")())


@_saves_at_the_end(outer_s=0.05, start_up_s=0.2, follow=True, grace_s=3.0, feed_s=0.3, results_bytes=1)
def a_follower_is_behind_the_state_that_was_saved(play: Play) -> None:
    """A is told to end, and B follows it too slowly: A saves the state and goes. The next view has B with its old state
    and A's next life, which has read the newer one. That one must not have to go."""
    play.when(play.applies("w1.1", 5), play.kill("w1.1"))
    play.when(lambda: play.applied("w1.2") >= 5, play.sigterm("w0.1"))
    play.when(lambda: {"w0.2", "w1.2"} <= {*play.view()}, play.reached)
    play.loses_nothing()


@_saves_at_the_end(steps=200, pass_s=0.02, grace_s=4.0)
def the_last_one_in_the_view_does_not_answer(play: Play) -> None:
    """SIGTERM to A and B while a C call of B's holds the interpreter. A may leave, because B has the state, and waits
    until B says so. After half of its time it saves the state itself."""
    play.when(play.applies("w0.1", 10), play.busy("w1.1"), play.end_all)
    play.when(play.passes("saved alone", "w0.1"), play.reached)
    play.loses_nothing()


@_saves_at_the_end(workers=6, coordinators=1, grace_s=4.0)
def those_who_would_save_first_are_dead(play: Play) -> None:
    """A host dies with the coordinator and most workers, and the only other one is told to end. Its worker must not
    wait for its turn until it is killed."""
    deaths = [play.kill(f"w{place}.1") for place in range(5)]
    play.when(play.applies("w5.1", 10), *deaths, play.end_all, play.lose_leader(back_s=5.0))
    play.when(play.passes("saved alone", "w5.1"), play.reached)
    play.expect("its state is not lost", lambda: play.checks.lost_steps <= 1)


@_saves_at_the_end(min_workers=2, agents={"a": 1, "b": 1}, write_s=3.0, grace_s=9.0)
def hosts_of_a_job_that_has_too_few_workers_are_told_to_end(play: Play) -> None:
    """A worker leaves, and the job pauses, because it wants two. The one that is left has the state, and needs much of
    its time to save it."""
    play.when(play.applies("w0.1", 10), play.nemesis.end_hosts)
    play.when(play.passes("saved alone", "w0.1", "w1.1"), play.reached)
    play.loses_nothing()


def _goes_on_unheard(play: Play, *leaving: str) -> None:
    """Others are told to end, and w1.1 goes on alone, but the coordinator cannot hear it. That dies, and w1.1 is told
    to end, too. The next leader hears everybody."""

    def is_ahead() -> bool:
        plan = play.worker("w1.1").script.steps.plan if play.applied("w1.1") > 20 else None
        return plan is not None and plan.view.workers == ("w1.1",)

    play.when(play.applies("w0.1", 5), *map(play.sigterm, leaving))
    play.when(play.are_in_view("w1.1"), play.cut_ways(("w1", "c0")))
    mended = play.later(1.5, play.mend("w1", "c0"))
    play.when(is_ahead, play.sigterm("w1.1"), mended, play.lose_leader(back_s=1.5))
    play.counts_no_lost_step()


@_saves_at_the_end(coordinators=1, steps=200, pass_s=0.02, start_up_s=0.2, write_s=0.05, grace_s=9.0, stateful=False)
def who_comes_back_finds_a_newer_state_saved(play: Play) -> None:
    """A is told to end, and waits, because nobody hears B, which has its state. B saves that, and goes. The next leader
    takes A back, whose state is old by now."""
    _goes_on_unheard(play, "w0.1")
    play.when(lambda: play.living("w0.1") and play.worker("w0.1").member.returns, play.reached)


@_saves_at_the_end(workers=3, coordinators=1, steps=100, pass_s=0.02, start_up_s=0.2, write_s=0.05, grace_s=12.0)
def one_of_two_that_come_back_dies_before_it_has_looked(play: Play) -> None:
    """The same with C, which is told to end like A, comes back with it and dies at once. So A begins in a view that
    follows the fresh one, and has to look at the store there, too."""
    _goes_on_unheard(play, "w0.1", "w2.1")
    play.when(play.are_in_view("w0.1", "w2.1"), play.kill("w2.1"), play.reached)


@_saves_at_the_end(
    steps=150, outer_s=0.02, start_up_s=0.1, write_s=0.05, follow=True, grace_s=2.0, feed_s=0.1, results_bytes=1
)
def the_only_follower_is_behind_the_last_checkpoint(play: Play) -> None:
    """A job is scaled to one worker, which still follows, some steps behind. The only member is told to end, saves
    its state and goes. Training must go on from there, and not from what the follower has."""
    play.when(play.applies("w0.1", 5), play.kill("w0.1"), play.scale(1))
    play.when(lambda: play.applied("w0.2") >= 5, play.sigterm("w1.1"))
    play.when(lambda: ("w1.1", "saved alone") in play.passed and play.living("w0.2"), play.reached)
    play.counts_no_lost_step()


@_saves_at_the_end(workers=3, coordinators=1, pass_s=0.02, evaluate_every=3, grace_s=4.0)
def those_that_are_told_to_end_lack_one_for_an_evaluation(play: Play) -> None:
    """C dies in an evaluation, and all others are told to end just then, the coordinators too. So A and B get no other
    view, and their state can only be saved after the evaluation: each finishes it alone."""
    _all_end_in_an_evaluation(play, back_s=5.0)


@scenario(workers=3, coordinators=1, steps=20, pass_s=0.02, outer_s=0.01, start_up_s=0.2, evaluate_every=3, grace_s=9.0)
def those_that_are_told_to_end_in_an_evaluation_can_save_nothing(play: Play) -> None:
    """The same in a job without checkpoints. So A and B wait for the next leader, because only new workers can take
    their state over."""
    _all_end_in_an_evaluation(play, back_s=2.5)


def _all_end_in_an_evaluation(play: Play, *, back_s: float) -> None:
    evaluates = play.evaluates("w2.1", after=8)
    strike = play.kill("w2.1"), play.lose_leader(back_s), play.end_all, play.reached
    play.at_point("w2.1", "contributed", evaluates, *strike)
    play.loses_nothing()


@_saves_at_the_end(coordinators=1, steps=20, pass_s=0.05, evaluate_every=3, grace_s=6.0, stateful=False)
def who_is_left_out_in_an_evaluation_saves_the_state_after_it(play: Play) -> None:
    """A is told to end in an evaluation, and the view without it has B only, which hangs and dies later."""
    both_die = play.later(6.0, lambda: play.living("w0.1") and play.kill("w0.1")(), play.kill("w1.1"))
    strike = play.sigterm("w0.1"), play.busy("w1.1"), both_die, play.reached
    play.at_point("w0.1", "contributed", play.evaluates("w0.1", after=8), *strike)
    play.loses_nothing()


@_saves_at_the_end(coordinators=1, steps=300, start_up_s=0.2, commit_s=0.1, write_s=0.05, follow=True, grace_s=3.0)
def a_follower_that_gives_way_is_told_to_end(play: Play) -> None:
    """B has followed A, and is admitted when the results of some steps have not arrived. The coordinator dies, and both
    are told to end. B gives way, and no leader has ever heard that it was about to leave. The job must not fail."""
    play.when(play.applies("w1.1", 5), play.kill("w1.1"))
    play.when(lambda: play.waits("w1.2"), lambda: play.worker("w0.1").feeds.hold())

    def is_admitted() -> bool:
        return play.living("w1.2") and play.worker("w1.2").member.view is not None

    play.when(is_admitted, play.lose_leader(back_s=4.0), play.end_all)
    play.when(lambda: play.living("w1.2") and play.worker("w1.2").member.leaving, play.reached)


@_saves_at_the_end(workers=3, owners=1, steps=300, pass_s=0.02, outer_s=0.02, grace_s=3.0)
def all_owners_are_told_to_end(play: Play) -> None:
    """Each of them has optimizer state that the others lack, so none can leave, and none can save all of the state."""
    play.when(play.applies("w0.1", 30), play.end_all)
    play.when(play.lives("w0.2"), play.reached)
    play.expect("little is lost", lambda: play.checks.lost_steps < 15)


@_saves_at_the_end(workers=3, grace_s=9.0)
def the_only_agent_is_told_to_end(play: Play) -> None:
    """SIGTERM to `orch run`: the job ends after its step, and has saved the state."""
    play.when(play.applies("w0.1", 10), play.simulation.agents[0].sigterm)
    play.when(lambda: play.cluster_state.stop == "interrupted", play.reached)


@_saves_at_the_end(shards=32, pass_s=0.5, save_every_s=600.0, grace_s=6.0)
def the_only_agent_is_told_to_end_in_a_long_step(play: Play) -> None:
    """The same in a step that takes longer than there is time: a worker saves the state from before it."""
    play.when(play.applies("w0.1", 2), play.simulation.agents[0].sigterm)
    play.when(play.passes("saved alone", "w0.1", "w1.1"), play.reached)
