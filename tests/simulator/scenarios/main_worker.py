"""Jobs that pause for a new main worker, or repeat the script's end for one."""

from functools import partial

from orch_core.contracts.cluster_state import MainDuties
from orch_core.contracts.code_update import UpdateStage
from orch_core.contracts.job import JobStatus
from orch_runtime.protocol.leader.main_worker import INCOMPLETE
from orch_runtime.protocol.worker.leaderless import GIVE_UP_S, OUTAGE_S
from tests.simulator.agent import Agent
from tests.simulator.play import Action, Play, scenario
from tests.simulator.updates import GOOD, request

_job = partial(
    scenario, duties=MainDuties.TRAINING, coordinators=1, steps=12, start_up_s=1.0, save_every_s=60.0, follow=True
)
_two_hosts = partial(_job, workers=2, agents={"a": 1, "b": 1})


def _is_paused(play: Play) -> bool:
    return bool(play.view()) and all(play.worker(one).script.paused for one in play.view())


def _in_the_pause(play: Play, *actions: Action) -> None:
    play.when(play.applies("w0.1", 6), play.kill("w0.1"))
    play.when(lambda: _is_paused(play), *actions, play.reached)
    play.loses_nothing()


def _agent_of(play: Play, worker: str) -> Agent:
    return next(agent for agent in play.simulation.agents if worker in agent.processes)


def _lose_main_host(play: Play) -> None:
    _agent_of(play, "w0.1").end()
    play.kill("w0.1")()


def _is_updated(play: Play) -> bool:
    return play.cluster_state.update is not None and play.cluster_state.update.stage is UpdateStage.DONE


# the pause


@_job(pass_s=0.2)
def the_main_worker_dies_within_a_step(play: Play) -> None:
    play.at_point("w0.1", "pass", play.applies("w0.1", 3), play.kill("w0.1"))
    play.when(lambda: _is_paused(play) and play.worker("w1.1").script.steps.loop.entered is not None, play.reached)


@_job()
def a_member_and_the_successor_die_in_the_pause(play: Play) -> None:
    _in_the_pause(play, play.kill("w1.1"), play.later(0.2, play.kill("w0.2")))


@_job()
def the_leader_changes_in_the_pause(play: Play) -> None:
    _in_the_pause(play, play.lose_leader(2.0))


@_job()
def the_log_is_lost_in_the_pause(play: Play) -> None:
    _in_the_pause(play, play.lose_log)


@_job(until_s=2 * GIVE_UP_S, workers=2)
def the_leader_is_lost_for_good_in_the_pause(play: Play) -> None:
    _in_the_pause(play, play.lose_leader_for_good)
    play.expect("it saves and fails", lambda: bool(play.saved) and _agent_of(play, "w1.1").outcome is JobStatus.FAILED)


@_job()
def the_successor_is_cut_off_in_the_pause(play: Play) -> None:
    _in_the_pause(play, play.cut("w0", "w1"), play.later(6.0, play.mend("w0", "w1")))


@_job()
def all_receive_sigterm_in_the_pause(play: Play) -> None:
    _in_the_pause(play, play.end_all)


@_job()
def the_job_is_scaled_to_the_main_worker_in_the_pause(play: Play) -> None:
    _in_the_pause(play, play.scale(1))


@_job(owners=2, servers=2)
def servers_wait_for_the_main_worker(play: Play) -> None:
    _in_the_pause(play)


@_job()
def the_job_is_stopped_in_the_pause(play: Play) -> None:
    _in_the_pause(play, play.order("stop"))
    play.expect("the stop needs no main worker", lambda: play.cluster_state.status is JobStatus.STOPPED)


@_job()
def an_update_begins_in_the_pause(play: Play) -> None:
    """Its checkpoint needs a step, and the step needs the main worker."""
    _in_the_pause(play, play.order("update", **request(GOOD)))
    play.expect("the update is done", lambda: _is_updated(play))


@_job()
def the_main_worker_dies_when_an_update_begins(play: Play) -> None:
    play.when(play.applies("w0.1", 6), play.order("update", **request(GOOD)))
    play.when(lambda: play.cluster_state.hold is not None, play.kill("w0.1"), play.reached)
    play.expect("the update is done", lambda: _is_updated(play))


@_job(recut_after_s=0.2, shards=3)
def a_pause_does_not_change_the_shards(play: Play) -> None:
    _in_the_pause(play)
    play.expect("no other shard count is requested", lambda: play.cluster_state.cut is None)


@_job(stop_at=6, stop_slot="w1", stop_outside=True, outer_s=0.5)
def one_member_stops_training_while_another_pauses(play: Play) -> None:
    """w1.1 waits to learn whether w2.1 enters the next step, before which that has paused."""
    play.when(play.applies("w0.1", 6), play.later(0.02, play.kill("w0.1")), play.reached)


@_job(step_timeout_s=2.0, outer_s=0.3, start_up_s=5.0)
def a_member_hangs_while_the_others_pause(play: Play) -> None:
    """The successor cannot join while a member seems to train. The pause is longer than the step timeout."""

    def hang() -> None:
        play.worker("w1.1").code.digest = "hangs after the backward pass"

    play.when(play.applies("w1.1", 6), hang, play.later(0.02, play.kill("w0.1")), play.reached)
    play.expect("only that member is replaced", lambda: "w2.1" in play.view() and "w1.1" not in play.view())


@_job(step_timeout_s=2.0, outer_s=0.3, start_up_s=8.0)
def a_long_pause_is_no_hang(play: Play) -> None:
    """One member has entered the step, and the other has not."""
    play.when(
        lambda: play.applied("w1.1") == 6 and play.worker("w1.1").script.steps.loop.entered == 7, play.kill("w0.1")
    )
    play.when(lambda: _is_paused(play), play.reached)
    play.expect("no member is replaced", lambda: {"w1.1", "w2.1"} <= {*play.view()})


@_job(steps=80, join_every=70, main_timeout_s=3.0)
def the_rest_of_an_irregular_epoch_is_no_wait(play: Play) -> None:
    """The successor can join only at the next epoch, which is further away than the time limit."""
    play.when(play.applies("w0.1", 3), play.kill("w0.1"))
    play.when(play.lives("w0.2"), play.stop("w0.2"))
    play.when(lambda: _is_paused(play), play.thaw("w0.2"), play.reached)


@_job(agents=dict.fromkeys("abc", 1))
def a_paused_member_makes_room_for_the_main_worker(play: Play) -> None:
    play.when(play.applies("w0.1", 6), lambda: _lose_main_host(play), play.reached)
    play.loses_nothing()


@_job(agents=dict.fromkeys("abc", 1), owners=2, main_timeout_s=20.0)
def a_paused_owner_cannot_make_room_for_the_main_worker(play: Play) -> None:
    """Each survivor has the only copy of some optimizer state, which moves only when a step begins."""
    play.when(play.applies("w0.1", 6), lambda: _lose_main_host(play))
    play.gives_up("--main-timeout")


@_two_hosts()
def the_last_member_waits_for_another_host(play: Play) -> None:
    add_host = play.later(20.0, play.simulation.add_agent("c", 1), play.reached)
    play.when(play.applies("w0.1", 6), lambda: _lose_main_host(play), add_host)
    play.loses_nothing()


@_two_hosts(main_timeout_s=10.0)
def no_host_comes_for_the_main_worker(play: Play) -> None:
    play.when(play.applies("w0.1", 6), lambda: _lose_main_host(play))
    play.gives_up("--main-timeout")


# the end


def _dies_after_training(play: Play, *actions: Action) -> None:
    play.at_point("w0.1", "rest", lambda: True, *actions, play.reached, play.kill("w0.1"))


def _saves_for(play: Play, seconds: float, *actions: Action) -> None:
    """Make the main worker outlast the others by this long, and then run `actions`."""

    def begin() -> None:
        play.worker("w0.1").script.saves_s = seconds + 1.0

    play.when(play.lives("w0.1"), begin)
    play.when(lambda: bool(play.cluster_state.ended), play.later(seconds, *actions, play.reached))


@_job(rest_s=1.0, evaluate_every=4)
def the_main_worker_dies_after_training(play: Play) -> None:
    _dies_after_training(play)
    incidents = play.simulation.history.incidents
    play.expect(
        "no step is lost, and the history shows the successor",
        lambda: not play.checks.lost_steps and "w0.2" in incidents()[0].replacements,
    )


@_job(rest_s=1.0, stop_at=5, stop_outside=True)
def the_main_worker_dies_after_an_early_stop(play: Play) -> None:
    _dies_after_training(play)
    play.expect("no further step is trained", lambda: play.checks.furthest == 5)


@_job(rest_s=1.0, stop_at=10, save_every_s=0.1, write_s=0.01)
def the_checkpoint_of_an_early_stop_is_damaged(play: Play) -> None:
    """The new workers read an older one, whose weights the script must not save as its result."""

    def damage() -> None:
        del play.simulation.stores[1].whole[play.cluster_state.rollbacks[-1].checkpoint]

    _dies_after_training(play)
    play.when(lambda: bool(play.cluster_state.rollbacks), damage)
    play.simulation.may_fail = True
    play.expect("the job fails", lambda: play.cluster_state.status is JobStatus.FAILED)


@_job(rest_s=1.0, max_restarts=2)
def every_main_worker_dies_after_training(play: Play) -> None:
    for name in ("w0.1", "w0.2", "w0.3"):
        play.at_point(name, "rest", lambda: True, play.kill(name))
    play.gives_up(INCOMPLETE)


@_two_hosts(min_workers=2)
def the_main_worker_dies_long_after_the_others_have_ended(play: Play) -> None:
    """The other host is needed again, and must not have reported success."""
    _saves_for(play, 15.0, play.kill("w0.1"))
    play.when(
        lambda: play.has_ended() and play.living("w0.1") and _agent_of(play, "w1.1").outcome is not None,
        play.met("left"),
    )
    play.expect("its agent stays", lambda: "left" not in play.simulation.milestones)


@_two_hosts()
def the_main_workers_host_is_lost_after_training(play: Play) -> None:
    """That worker may still be writing behind a partition, so no other one starts."""
    _saves_for(play, 1.0, lambda: _lose_main_host(play))
    play.gives_up(INCOMPLETE)


_end_only = partial(_two_hosts, duties=MainDuties.END, rest_s=1.0)


def _lose_main_host_in_training(play: Play) -> None:
    play.when(play.applies("w0.1", 6), lambda: _lose_main_host(play))


def _restarts_for_end(play: Play) -> bool:
    return bool(play.cluster_state.rollbacks)


@_end_only()
def the_last_member_trains_to_the_end_without_the_main_workers_host(play: Play) -> None:
    """The last member cannot make room while it holds the only state, so w0 takes its place after the final save."""
    _lose_main_host_in_training(play)
    play.when(lambda: _restarts_for_end(play), play.reached)
    play.loses_nothing()
    play.expect("the job finishes", lambda: play.cluster_state.status is JobStatus.FINISHED)


@_end_only(main_timeout_s=20.0)
def the_main_worker_in_the_last_members_place_finds_no_checkpoint(play: Play) -> None:
    """The job would otherwise wait for all workers, although one of them has no host."""
    _lose_main_host_in_training(play)
    play.when(lambda: _restarts_for_end(play), lambda: play.simulation.stores[1].whole.clear(), play.reached)
    play.simulation.may_fail = True
    play.expect("the job fails", lambda: play.cluster_state.status is JobStatus.FAILED)


@_end_only(main_timeout_s=20.0)
def the_last_host_is_lost_when_the_main_worker_moves_there(play: Play) -> None:
    _lose_main_host_in_training(play)
    play.when(lambda: _restarts_for_end(play), lambda: _agent_of(play, "w1.1").end())
    play.gives_up("--main-timeout")


@_end_only(max_restarts=1)
def a_new_leader_restarts_the_main_worker_on_its_lost_host(play: Play) -> None:
    """The new leader does not count w0's host as lost yet, so the other host's starting worker must make room."""
    _lose_main_host_in_training(play)
    play.when(play.has_ended, play.lose_leader(0.2), play.reached)
    play.expect("the job finishes", lambda: play.cluster_state.status is JobStatus.FINISHED)


@_two_hosts()
def a_new_leader_has_yet_to_hear_of_the_saving_main_worker(play: Play) -> None:
    def delay_agent() -> None:
        _agent_of(play, "w0.1").freeze()
        play.after(3.0, _agent_of(play, "w0.1").thaw)

    _saves_for(play, 6.0)
    play.when(lambda: bool(play.cluster_state.ended), play.lose_leader(0.2), delay_agent)
    play.expect("nothing runs twice", lambda: len(play.simulation.workers) == 2)


@_job(rest_s=3.0)
def the_leader_is_lost_after_the_main_workers_death_at_the_end(play: Play) -> None:
    play.when(
        play.has_ended, play.later(0.5, play.kill("w0.1")), play.later(1.0, play.lose_leader_for_good, play.reached)
    )


@_job(start_up_s=8.0)
def the_main_worker_dies_after_an_end_without_a_leader(play: Play) -> None:
    """The agent still reports the end on which the old workers have agreed."""
    play.when(play.applies("w0.1", 9), play.lose_leader(OUTAGE_S + 8))
    play.when(play.lives("w0.1"), lambda: setattr(play.worker("w0.1").script, "saves_s", 30.0))
    play.when(lambda: bool(play.cluster_state.ended), play.later(1.0, play.kill("w0.1"), play.reached))
    play.expect("the end is repeated once", lambda: play.cluster_state.generation == 1)
