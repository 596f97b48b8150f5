"""Stops that end the script within its loop, and deaths of the main worker in code that only it runs."""

from functools import partial

from orch_core.contracts.cluster_state import MainDuties
from orch_core.contracts.code_update import UpdateStage
from orch_core.contracts.job import JobStatus
from orch_runtime.protocol.leader.missed_work import REPEATS, REPEATS_WORK, YOUNG_S
from orch_runtime.protocol.worker.leaderless import GIVE_UP_S
from tests.simulator.play import Action, Condition, Play, scenario
from tests.simulator.updates import GOOD, request
from tests.simulator.worker import Worker
from tests.simulator.world import Process

_job = partial(scenario, duties=MainDuties.TRAINING, coordinators=1, workers=2, steps=12, follow=True)
_logs = partial(_job, main_code_every=4)
_logs_and_saves = partial(_logs, save_every_s=0.2, write_s=0.01)


def _kill_in_main_code(play: Play, step: int, *, times: int = 1) -> None:
    """Kill the first `times` main workers that reach their code after `step` steps."""
    killed: list[Process] = []

    def watch(process: Process, point: str) -> None:
        if point == "main code" and play.applied(process.name) + 1 == step and len(killed) < times:
            killed.append(process)
            play.kill(process.name)()

    play.simulation.world.watchers.append(watch)


def _at_report(play: Play, *actions: Action) -> None:
    """Act when the second main worker has found that code was skipped, before the leader knows that."""
    play.at_point("w0.2", "missed work", lambda: True, *actions, play.reached)


def _ends_as(play: Play, status: JobStatus) -> Condition:
    return lambda: play.cluster_state.status is status


def _repeats_once(play: Play, *, from_checkpoint: bool) -> None:
    def is_so() -> bool:
        rollbacks = [(one.reason, bool(one.checkpoint)) for one in play.cluster_state.rollbacks]
        # If no other member has completed the step, the next main worker runs it again, and nothing is missed.
        expected = [(REPEATS_WORK, from_checkpoint)] if "reached" in play.simulation.milestones else []
        return rollbacks == expected and _ends_as(play, JobStatus.FINISHED)()

    play.expect("the job goes back once, and finishes", is_so)


def _fails_after_training(play: Play, why: str) -> None:
    def is_so() -> bool:
        failure, finished = play.cluster_state.failure, play.cluster_state.finished
        is_trained = finished is not None and finished.steps == play.simulation.swarm.steps
        return is_trained and failure is not None and why in failure.message

    play.simulation.may_fail = True
    play.expect(f"the job completes its training, and then fails because {why}", is_so)


def _completed(play: Play) -> list[Worker]:
    return [worker for worker in play.simulation.workers.values() if worker.script.is_complete]


# stops


@_job(workers=3, evaluate_every=1)
def a_stop_that_one_member_hears_ends_all_scripts(play: Play) -> None:
    def cut() -> None:
        play.cut("w1", play.leader.host)()

    def mend() -> None:
        play.mend("w1", play.leader.host)()

    def has_ended_unaware() -> bool:
        steps = play.worker("w1.1").script.steps
        return bool(steps.loop.end_reason) and not steps.requests.stop

    play.when(play.applies("w0.1", 3), cut, play.order("stop"))
    play.when(lambda: play.living("w1.1") and has_ended_unaware(), mend, play.reached)
    play.expect("no script runs its end", lambda: _ends_as(play, JobStatus.STOPPED)() and not _completed(play))


@_job(workers=3)
def a_member_dies_in_the_barrier_that_ends_the_scripts(play: Play) -> None:
    play.when(play.applies("w0.1", 3), play.order("stop"))
    play.at_point(
        "w0.1",
        "barrier part sent",
        lambda: play.worker("w0.1").script.steps.requests.stop,
        play.kill("w0.1"),
        play.reached,
    )
    play.expect("no script runs its end", lambda: _ends_as(play, JobStatus.STOPPED)() and not _completed(play))


@_job(stop_at=4, stop_slot="w1", pass_s=0.2)
def one_script_stops_itself_in_the_step_of_a_stop(play: Play) -> None:
    play.when(play.applies("w0.1", 3), play.later(0.05, play.order("stop"), play.reached))
    play.expect("both scripts run their ends", lambda: len(_completed(play)) == 2)


@_job()
def a_stop_with_finish_runs_the_end_after_a_leader_change(play: Play) -> None:
    play.when(play.applies("w0.1", 3), play.order("stop", finish="yes"))
    play.when(lambda: play.cluster_state.runs_end, play.lose_leader(0.3), play.reached)
    play.expect("both scripts run their ends", lambda: len(_completed(play)) == 2)


@_job()
def the_main_worker_dies_in_the_end_that_a_stop_has_asked_for(play: Play) -> None:
    play.simulation.may_fail = True
    play.when(play.applies("w0.1", 3), play.order("stop", finish="yes"))
    play.at_point("w0.1", "rest", lambda: True, play.kill("w0.1"), play.reached)


@_job(workers=1)
def the_only_worker_dies_in_the_end_that_a_stop_has_asked_for(play: Play) -> None:
    play.simulation.may_fail = True
    play.when(play.applies("w0.1", 3), play.order("stop", finish="yes"))
    play.at_point("w0.1", "rest", lambda: True, play.kill("w0.1"), play.reached)


# code that the main worker has missed


@_logs_and_saves()
def missed_work_is_repeated_from_a_checkpoint(play: Play) -> None:
    _kill_in_main_code(play, 8)
    _at_report(play)
    _repeats_once(play, from_checkpoint=True)


@_logs()
def missed_work_is_repeated_from_the_first_step(play: Play) -> None:
    _kill_in_main_code(play, 8)
    _at_report(play)
    _repeats_once(play, from_checkpoint=False)


@_logs(save_every_s=60.0)
def work_is_missed_after_the_last_step(play: Play) -> None:
    """The only checkpoint is the final one, which follows the code."""
    _kill_in_main_code(play, 12)
    _at_report(play)
    _repeats_once(play, from_checkpoint=False)


@_logs_and_saves()
def the_leader_changes_when_missed_work_is_reported(play: Play) -> None:
    _kill_in_main_code(play, 8)
    _at_report(play, play.later(0.01 * play.simulation.world.rng.random(), play.lose_leader(0.3)))
    _repeats_once(play, from_checkpoint=True)


@_logs_and_saves()
def the_successor_dies_when_it_reports_missed_work(play: Play) -> None:
    _kill_in_main_code(play, 8)
    play.at_point("w0.2", "missed work", lambda: True, play.reached, play.kill("w0.2"))
    _repeats_once(play, from_checkpoint=True)


@_logs_and_saves()
def the_job_is_stopped_before_missed_work_is_answered(play: Play) -> None:
    _stop_before_the_answer(play)

    def is_left_to_a_resume() -> bool:
        is_recorded = play.simulation.duty_checks.files.reached < 8
        return _ends_as(play, JobStatus.STOPPED)() and is_recorded and not _completed(play)

    play.expect("the job stops, and a resumed job can see what is missing", is_left_to_a_resume)


@_logs_and_saves()
def the_job_is_stopped_with_finish_before_missed_work_is_answered(play: Play) -> None:
    play.simulation.may_fail = True
    _stop_before_the_answer(play, finish="yes")


def _stop_before_the_answer(play: Play, **args: str) -> None:
    """The leader commits the stop while the new main worker's report is on its way."""

    def delay_report() -> None:
        worker = play.worker("w0.2")
        assert worker.uplink is not None
        worker.uplink.hold_up(worker, 0.3)

    _kill_in_main_code(play, 8)
    _at_report(play, delay_report, play.order("stop", **args))


@_logs()
def an_old_job_without_checkpoints_cannot_repeat_missed_work(play: Play) -> None:
    def grow_old() -> None:
        play.worker("w1.1").first_step_at = -YOUNG_S

    play.when(play.applies("w1.1", 1), grow_old)
    _kill_in_main_code(play, 8)
    _at_report(play)
    _fails_after_training(play, "there is no checkpoint from before it")


@_logs()
def the_main_code_ends_every_main_worker(play: Play) -> None:
    _kill_in_main_code(play, 8, times=1000)
    _at_report(play)
    _fails_after_training(play, f"{REPEATS} repetitions have not helped")


@_logs(save_every_s=60.0, write_s=0.01, steps=10, main_code_every=8)
def the_main_code_ends_every_main_worker_of_a_job_with_checkpoints(play: Play) -> None:
    """Each rollback requests a checkpoint, so each repetition begins a little later than the one before."""
    _kill_in_main_code(play, 8, times=1000)
    play.simulation.may_fail = True
    _at_report(play)
    play.expect(f"the job goes back at most {REPEATS} times", lambda: play.cluster_state.generation <= REPEATS)


@_logs(save_every_s=60.0, write_s=0.01, main_code_every=1)
def work_is_missed_while_an_update_waits_for_its_checkpoint(play: Play) -> None:
    def is_updated() -> bool:
        update = play.cluster_state.update
        return update is not None and update.stage is UpdateStage.DONE

    play.when(play.applies("w0.1", 3), play.order("update", **request(GOOD)))
    _kill_in_main_code(play, 5)
    _at_report(play)
    play.expect("the update is done", is_updated)


@_logs(until_s=3 * GIVE_UP_S, save_every_s=60.0)
def the_leader_is_lost_for_good_when_missed_work_is_reported(play: Play) -> None:
    """No answer can come. The other member waits in a step, so its own limit begins when the main worker gives up."""
    _kill_in_main_code(play, 8)
    _at_report(play, play.lose_leader_for_good)
    play.expect("the job fails", lambda: all(one.outcome is JobStatus.FAILED for one in play.simulation.agents))
