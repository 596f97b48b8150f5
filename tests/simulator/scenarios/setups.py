"""The scripts' set-ups: their decisions, and replacements that fail there while other workers train."""

from functools import partial

from orch_core.contracts.cluster_state import MainDuties
from orch_core.contracts.job import JobStatus
from orch_runtime.protocol.worker.main_readiness import main_prepares
from orch_runtime.protocol.worker.member import EVICTED
from tests.simulator.play import Play, scenario

_job = partial(
    scenario, duties=MainDuties.TRAINING, workers=2, coordinators=1, steps=50, save_every_s=60.0, max_restarts=2
)
RAISES, CRASHES, EXITS = "raises at start", "crashes at start", "exits at start"


def _replacements(play: Play, slot: str, how: str, times: int = 1000) -> None:
    """Kill the slot's first worker, and make so many of its replacements fail."""
    failing = {f"{slot}.{2 + index}" for index in range(times)}
    play.simulation.fault_of = lambda worker, host: how if worker in failing else ""
    play.when(play.applies(f"{slot}.1", 5), play.kill(f"{slot}.1"))


def _continues(play: Play) -> None:
    play.when(lambda: bool(play.cluster_state.setup_failures), play.reached)
    play.expect("a checkpoint precedes the last one", lambda: len(play.saved) > 1 and not play.simulation.restarted)


@_job(workers=4, steps=3, start_up_s=1.5, commit_s=0.4)
def all_workers_propose_a_folder_at_once(play: Play) -> None:
    play.when(lambda: sum(bool(one.setup.proposals) for one in play.simulation.living()) > 1, play.reached)


@_job(steps=10, rest_s=1.0, start_up_s=1.0, max_restarts=1)
def the_main_worker_retries_its_setup_after_a_rollback(play: Play) -> None:
    """The other workers' set-ups must keep waiting for what the main worker prepares."""

    def retry() -> None:
        play.worker("w0.2").exit_code = EVICTED
        play.simulation.exited(play.worker("w0.2"))

    def is_released() -> bool:
        state = play.cluster_state
        return state.is_rolling_back and not main_prepares(state) and "w0.3" not in play.simulation.workers

    play.at_point("w0.1", "rest", lambda: True, play.kill("w0.1"))
    play.when(play.lives("w0.2"), retry, play.reached)
    released: list[bool] = []
    play.when(is_released, lambda: released.append(True))
    play.expect("nobody stops waiting for the main worker", lambda: not released)


@_job()
def every_replacement_raises_in_its_setup(play: Play) -> None:
    _replacements(play, "w1", RAISES)
    _continues(play)


@_job(agents={"a": 1, "b": 1, "c": 1})
def replacements_raise_on_every_host(play: Play) -> None:
    _replacements(play, "w1", RAISES)
    play.when(lambda: bool(play.cluster_state.setup_failures), play.reached)
    play.never_restarts()


@_job()
def every_replacement_is_killed_in_its_setup(play: Play) -> None:
    _replacements(play, "w1", CRASHES)
    _continues(play)


@_job(agents={"a": 1, "b": 1})
def every_replacement_on_another_host_is_killed_in_its_setup(play: Play) -> None:
    _replacements(play, "w1", CRASHES)
    _continues(play)


@_job()
def a_replacement_exits_before_it_reports(play: Play) -> None:
    def exit_at_once() -> None:
        play.worker("w1.2").exit_code = 0
        play.simulation.exited(play.worker("w1.2"))

    _replacements(play, "w1", EXITS)
    play.when(play.lives("w1.2"), exit_at_once)
    _continues(play)


@_job(pass_s=2.0, steps=3)
def a_replacement_fails_during_the_first_step(play: Play) -> None:
    _replacements(play, "w1", RAISES, times=1)
    play.when(play.has_members(2), play.later(0.2, play.kill("w1.1")))
    _continues(play)


@_job(steps=100)
def the_log_is_lost_with_the_record_of_a_failed_setup(play: Play) -> None:
    """Only the worker has the newest cluster state, in its short form."""
    agent = play.simulation.agents[0]
    _replacements(play, "w1", RAISES, times=3)
    play.when(
        lambda: any(one.count == 3 for one in play.cluster_state.setup_failures),
        play.later(0.7, agent.freeze, play.lose_log),
        play.later(4.0, agent.thaw, play.reached),
    )
    play.expect("the slot is filled again", play.has_members(2))


@_job(steps=20, start_up_s=1.0)
def a_replacement_fails_when_the_leader_is_gone(play: Play) -> None:
    _replacements(play, "w1", RAISES)
    play.when(play.planned(lambda plan: plan.view.workers == ("w0.1",)), play.later(0.3, play.lose_leader_for_good))
    play.when(lambda: play.living("w1.2") and play.worker("w1.2").code.failure is not None, play.reached)
    play.expect("the job finishes", lambda: play.simulation.agents[0].outcome is JobStatus.FINISHED)


@_job(steps=12)
def the_third_successor_of_the_main_worker_starts(play: Play) -> None:
    _replacements(play, "w0", RAISES, times=2)
    play.when(play.joins("w0.4"), play.reached)


@_job()
def no_successor_of_the_main_worker_starts(play: Play) -> None:
    _replacements(play, "w0", RAISES)
    play.gives_up("raises")


@_job()
def every_successor_of_the_main_worker_is_killed_in_its_setup(play: Play) -> None:
    _replacements(play, "w0", CRASHES)
    play.gives_up("SIGSEGV")


@_job(duties=MainDuties.END, steps=12)
def no_main_worker_starts_for_the_end(play: Play) -> None:
    _replacements(play, "w0", RAISES)
    play.gives_up("raises")


@_job(workers=3, min_workers=3)
def too_few_workers_can_start(play: Play) -> None:
    _replacements(play, "w1", RAISES)
    play.gives_up("raises")
