"""Jobs that lose their coordinators: members end training by themselves where that is safe, and otherwise give up."""

from functools import partial

from orch_core.contracts.job import JobStatus
from orch_runtime.messages.status import Phase
from orch_runtime.protocol.worker.leaderless import GIVE_UP_S, OUTAGE_S
from tests.simulator.play import Action, Play, scenario

_job = partial(scenario, workers=2, coordinators=1, steps=6, until_s=2 * GIVE_UP_S)


def _lose_coordinator(play: Play) -> Action:
    def act() -> None:
        play.simulation.is_leaderless_for_good = True
        play.leader.end()

    return act


def _outcomes(play: Play) -> set[JobStatus | None]:
    return {agent.outcome for agent in play.simulation.agents if agent.processes}


def _has_saved_all(play: Play) -> bool:
    steps = [step for store in play.simulation.stores.values() for step, *_ in store.whole.values()]
    return max(steps, default=0) > play.checks.furthest


@_job(agents={"a": 1, "b": 1})
def members_finish_without_a_leader(play: Play) -> None:
    """The coordinator is lost for good during training. All members complete the script, and their agents exit."""
    play.when(play.applies("w0.1", 2), _lose_coordinator(play), play.reached)
    play.expect("the job finishes", lambda: _outcomes(play) == {JobStatus.FINISHED} and play.checks.rested == 2)


@_job(workers=7, radix=2)
def votes_are_relayed_without_a_leader(play: Play) -> None:
    """Most members are not neighbours, and still all learn that all have finished."""
    play.when(play.applies("w0.1", 2), _lose_coordinator(play), play.reached)
    play.expect("the job finishes", lambda: _outcomes(play) == {JobStatus.FINISHED} and play.checks.rested == 7)


@_job(stop_at=4, stop_outside=True)
def members_stop_early_without_a_leader(play: Play) -> None:
    """All members call run.stop() after the same step, and training ends with that step."""
    play.when(play.applies("w0.1", 2), _lose_coordinator(play), play.reached)
    play.expect("the job stops there", lambda: _outcomes(play) == {JobStatus.FINISHED} and play.checks.furthest == 4)


@_job()
def a_brief_outage_at_the_end_changes_nothing(play: Play) -> None:
    """The coordinator is back in time, and commits the end before any script continues."""
    play.when(play.applies("w0.1", 4), play.lose_leader(OUTAGE_S - 2), play.reached)
    workers = play.simulation.workers
    play.expect("the leader ends the job", lambda: not any(w.exit_report.result for w in workers.values()))


@_job(rest_s=20.0)
def a_leader_returns_while_the_rest_of_the_script_runs(play: Play) -> None:
    """The members have ended training by themselves. The leader then commits the same end."""
    play.when(play.applies("w0.1", 4), play.lose_leader(OUTAGE_S + 5))
    play.when(lambda: play.checks.rested == 2 and not play.has_ended(), play.reached)
    play.never_restarts()


@_job(agents={"a": 1, "b": 1, "c": 1})
def a_leader_returns_when_the_script_has_ended(play: Play) -> None:
    """The members have completed the script by themselves. The leader adopts that end, and starts no worker."""
    play.when(play.applies("w0.1", 4), play.lose_leader(OUTAGE_S + 8))
    play.when(lambda: play.checks.rested == 2 and not play.simulation.living() and not play.has_ended(), play.reached)
    play.expect("nothing runs twice", lambda: len(play.simulation.workers) == 2)


@_job(workers=3)
def a_member_is_behind_when_the_leader_is_gone(play: Play) -> None:
    """w1.1 stalls in the last step for longer than the outage limit. The others wait for it."""
    play.when(play.applies("w0.1", 2), _lose_coordinator(play))
    stall = play.stop("w1.1"), play.later(2 * OUTAGE_S, play.thaw("w1.1"))
    play.at_point("w1.1", "outer body", play.applies("w1.1", 5), *stall)
    play.when(lambda: play.phase("w0.1") is Phase.DONE and play.phase("w1.1") is not Phase.DONE, play.reached)
    play.expect("the job finishes", lambda: _outcomes(play) == {JobStatus.FINISHED} and play.checks.rested == 3)


@_job(agents={"a": 1, "b": 1, "c": 1}, rest_s=4 * OUTAGE_S)
def a_member_is_cut_off_when_it_has_finished(play: Play) -> None:
    """The job ends with a new main worker on the other side. The old one must not write its outputs, too."""

    def cut_off() -> None:
        here = (play.worker("w0.1").host, play.worker("w0.1").host.partition("@")[2])
        others = [host for host in (*play.simulation.hosts, "c0") if host not in here]
        play.nemesis.cut(*(way for host in here for other in others for way in ((host, other), (other, host))))

    play.at_point("w0.1", "done", lambda: True, cut_off, play.reached)
    play.expect("only the other side ends", lambda: play.worker("w0.1").alive and not play.worker("w0.1").member.rests)


@_job()
def members_have_drifted_when_the_leader_is_gone(play: Play) -> None:
    """The last outer body computes another state on w1.1. No member runs the rest of the script."""

    def drift() -> None:
        play.worker("w1.1").script.state += 1

    play.when(play.applies("w0.1", 2), _lose_coordinator(play))
    play.at_point("w1.1", "outer body", play.applies("w1.1", 5), drift, play.reached)
    play.expect("the job fails", lambda: _outcomes(play) == {JobStatus.FAILED} and not play.checks.rested)


@_job(steps=30, start_up_s=1.0)
def the_main_worker_is_missing_when_the_leader_is_gone(play: Play) -> None:
    """w0.2 cannot be admitted any more. A job without the main worker's outputs must not count as finished."""
    play.when(play.applies("w0.1", 2), play.kill("w0.1"))
    play.when(play.planned(lambda plan: plan.view.workers == ("w1.1",)), _lose_coordinator(play), play.reached)
    play.expect("the job fails", lambda: _outcomes(play) == {JobStatus.FAILED} and not play.checks.rested)


@_job(steps=30, save_every_s=60.0)
def a_member_dies_when_the_leader_is_gone(play: Play) -> None:
    """The survivor cannot train any more. It saves its state before it gives up."""
    play.when(play.applies("w0.1", 2), _lose_coordinator(play))
    play.when(play.applies("w0.1", 8), play.kill("w1.1"), play.reached)
    play.expect(
        "the job fails, with its state saved", lambda: _outcomes(play) == {JobStatus.FAILED} and _has_saved_all(play)
    )


@_job(agents={"a": 1, "b": 1}, save_every_s=60.0)
def a_member_dies_after_the_last_step_when_the_leader_is_gone(play: Play) -> None:
    """The final checkpoint lacks the part of w1.1, so w0.1 writes all of it before it gives up."""

    def forget_other_agent() -> None:
        play.simulation.agents[:] = [a for a in play.simulation.agents if "w0.1" in a.processes]

    play.when(play.applies("w0.1", 2), _lose_coordinator(play))
    play.when(
        lambda: play.phase("w0.1") is Phase.DONE and play.living("w1.1"),
        play.kill("w1.1"),
        forget_other_agent,
        play.reached,
    )
    play.expect(
        "the job fails, with its state saved", lambda: _outcomes(play) == {JobStatus.FAILED} and _has_saved_all(play)
    )
