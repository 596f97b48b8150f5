"""Rollbacks, in which all workers restart from a checkpoint while the old ones may still be running."""

from functools import partial

from orch_core.contracts.ids import GlobalStep, WorkerId
from orch_core.contracts.rollback import Comparisons, StateDifference
from orch_runtime.protocol.checkpoint.names import step_and_view
from tests.simulator.play import Action, Condition, Play, scenario

_saves_often = partial(
    scenario, workers=2, steps=120, pass_s=0.01, outer_s=0.01, save_every_s=0.2, write_s=0.01, follow=True
)


def _has_listed(play: Play, count: int) -> Condition:
    return lambda: len(play.cluster_state.named_checkpoints) >= count


def _rolls_back(play: Play) -> Condition:
    return lambda: play.cluster_state.is_rolling_back


def _has_rolled_back(play: Play) -> Condition:
    return lambda: play.cluster_state.generation > 0 and not play.cluster_state.is_rolling_back


def _report_a_difference(play: Play) -> Action:
    """The members have last agreed just after the second newest checkpoint, to which the job must therefore return."""

    def act() -> None:
        good, members = play.cluster_state.named_checkpoints[-2], tuple(map(WorkerId, play.view()))
        step, agreed_at = GlobalStep(play.applied(members[0])), GlobalStep(step_and_view(good)[0] + 1)
        difference = StateDifference(step, "weight", (members[:1], members[1:]), "they differ")
        for worker in map(play.worker, members):
            worker.comparisons = Comparisons(agreed_at=agreed_at, difference=difference)
            worker.hop(worker.report)
        play.expect(
            "the job returns once, to the newest checkpoint on which the members have agreed",
            lambda: [rollback.checkpoint for rollback in play.cluster_state.rollbacks] == [good],
        )

    return act


@_saves_often(coordinators=1)
def the_leader_dies_while_the_members_report_a_difference(play: Play) -> None:
    """The next leader also hears of checkpoints that were completed after the difference."""
    soon = 0.01 * play.simulation.world.rng.random()
    play.when(_has_listed(play, 3), _report_a_difference(play), play.later(soon, play.lose_leader(0.3)))
    play.when(_has_rolled_back(play), play.reached)


@_saves_often(coordinators=1, agents={"a": 1, "b": 1}, steps=300)
def a_coordinator_without_its_log_hears_of_a_difference(play: Play) -> None:
    def forget() -> None:
        register, leader = play.simulation.register, play.leader
        leader.end()
        register.forget()
        play.after(0.1, lambda: register.restart(leader))

    play.when(_has_listed(play, 3), _report_a_difference(play), forget)
    play.when(_has_rolled_back(play), play.reached)


@_saves_often()
def all_workers_return_to_an_older_checkpoint(play: Play) -> None:
    play.when(_has_listed(play, 3), play.roll_back(by=2))
    play.when(_has_rolled_back(play), play.reached)
    play.expect("a rollback counts as no restart", lambda: play.cluster_state.restarts == 0)


@_saves_often(coordinators=1)
def the_leader_and_a_new_worker_die_during_a_rollback(play: Play) -> None:
    play.when(_has_listed(play, 3), play.roll_back(by=2))
    play.when(_rolls_back(play), play.later(0.1 * play.simulation.world.rng.random(), play.lose_leader(0.3)))
    play.when(play.joins("w1.2"), play.kill("w1.2"))
    play.when(_has_rolled_back(play), play.reached)


@_saves_often()
def a_second_rollback_comes_before_the_first_has_a_view(play: Play) -> None:
    play.when(_has_listed(play, 3), play.roll_back(by=1))
    play.when(lambda: play.applied("w0.2") >= 0, play.roll_back(by=1))
    play.when(lambda: play.cluster_state.generation == 2 and _has_rolled_back(play)(), play.reached)


@_saves_often(coordinators=1, agents={"a": 1, "b": 1}, steps=600, start_up_s=0.1)
def members_train_on_behind_a_partition_after_a_rollback(play: Play) -> None:
    """Both members and their agents lose the leader just before the rollback. Their slots move to a spare host, from
    which the old members can still be reached."""
    spare = play.simulation.add_agent("spare", 2)
    hosts = ("a", "b", *(f"w{slot}@{agent}" for slot in (0, 1) for agent in "ab"))

    def ways() -> list[tuple[str, str]]:
        return [way for host in hosts for way in ((host, play.leader.host), (play.leader.host, host))]

    def heal() -> None:
        play.nemesis.mend(*ways())

    play.when(_has_listed(play, 3), lambda: play.nemesis.cut(*ways()), play.roll_back(by=2), spare)
    play.when(_has_rolled_back(play), play.reached, play.later(0.5, heal))


@_saves_often(coordinators=1, start_up_s=0.1)
def an_agent_that_has_missed_a_rollback_starts_workers(play: Play) -> None:
    """The workers learn of the rollback and exit. Their agent replaces them from its old cluster state."""

    def cut() -> None:
        play.cut("agent", play.leader.host)()
        play.after(1.5, play.mend("agent", play.leader.host))

    play.when(_has_listed(play, 3), cut, play.roll_back(by=2))
    play.when(lambda: play.living("w0.2") and play.worker("w0.2").member.generation == 0, play.reached)


@_saves_often(coordinators=1)
def the_checkpoints_are_gone_at_a_rollback(play: Play) -> None:
    """The store answers, but is empty, like a folder whose disk is not mounted."""

    def empty_the_stores() -> None:
        for store in play.simulation.stores.values():
            store.whole.clear()

    play.simulation.may_fail = True
    play.when(_has_listed(play, 3), play.roll_back())
    play.when(lambda: play.living("w0.2") or play.living("w1.2"), empty_the_stores, play.reached)
    play.expect("the job fails instead of starting over", lambda: play.cluster_state.failure is not None)
