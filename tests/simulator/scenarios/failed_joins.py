"""Replacements that reach their training loop, but cannot train together with the other workers."""

from collections.abc import Container
from functools import partial

from orch_core.contracts.cluster_state import MainDuties
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.job import JobStatus
from orch_runtime.protocol.leader import replacement_limit
from orch_runtime.protocol.worker.member import EVICTED
from tests.simulator.play import Play, scenario
from tests.simulator.world import Violation

_job = partial(scenario, duties=MainDuties.TRAINING, workers=2, coordinators=1, steps=80, pass_s=0.1, save_every_s=60.0)
MISFITS = "misfits after the backward pass"
ALL = range(2, 1000)


def _replacements(play: Play, slot: str, failing: Container[int] = ALL) -> None:
    """Kill the slot's first worker, and make its replacements with these numbers exit in their first step."""

    def fault_of(worker: str, host: str) -> str:
        name, _, number = worker.partition(".")
        return MISFITS if name == slot and int(number) in failing else ""

    play.simulation.fault_of = fault_of
    play.when(play.applies(f"{slot}.1", 5), play.kill(f"{slot}.1"))


def _is_exhausted(play: Play) -> bool:
    return bool(replacement_limit.exhausted(play.cluster_state))


def _finishes(play: Play) -> bool:
    return play.cluster_state.status is JobStatus.FINISHED


@_job()
def no_successor_of_the_main_worker_can_train(play: Play) -> None:
    def has_promised_to_continue() -> bool:
        return any(event.kind == EventKind.SLOT_EMPTY for event in play.cluster_state.events)

    def complain() -> None:
        raise Violation("the job has said that it continues without its main worker")

    _replacements(play, "w0")
    play.when(has_promised_to_continue, complain)
    play.gives_up("it reads other data")


@_job(agents={"a": 1, "b": 1}, coordinators=3)
def the_leader_changes_while_successors_of_the_main_worker_cannot_train(play: Play) -> None:
    _replacements(play, "w0")
    play.when(play.lives("w0.3"), play.lose_leader(2.0))
    play.gives_up("it reads other data")


@_job(workers=3, min_workers=3)
def too_few_workers_can_train(play: Play) -> None:
    _replacements(play, "w1")
    play.gives_up("it reads other data")


@_job(steps=200)
def the_job_continues_without_a_slot_whose_workers_cannot_train(play: Play) -> None:
    def has_said_why() -> bool:
        events = [event for event in play.cluster_state.events if event.kind == EventKind.SLOT_EMPTY]
        return len(events) == 1 and "it reads other data" in play.cluster_state.warnings[0]

    _replacements(play, "w1")
    play.when(lambda: _is_exhausted(play), play.reached)
    play.expect(
        "the job says why, stops trying, and finishes",
        lambda: has_said_why() and "w1.6" not in play.simulation.workers and _finishes(play),
    )


@_job(duties=MainDuties.END, steps=150)
def a_main_worker_that_cannot_train_runs_the_end_of_the_script(play: Play) -> None:
    _replacements(play, "w0")
    play.when(lambda: _is_exhausted(play), play.reached)
    play.expect("the job finishes", lambda: _finishes(play))


@_job(steps=100)
def a_slot_gets_new_attempts_once_its_worker_has_trained(play: Play) -> None:
    """The fourth worker trains for a while, and then has to be replaced too."""
    _replacements(play, "w0", {2, 3, 5})
    play.when(
        lambda: play.living("w0.4") and play.applied("w0.4") > 40,
        lambda: setattr(play.worker("w0.4").code, "digest", MISFITS),
    )
    play.when(play.joins("w0.6"), play.reached)
    play.expect("the job finishes", lambda: _finishes(play))


@_job(workers=6, steps=40)
def each_successor_of_the_main_worker_exits_after_another_workers_death(play: Play) -> None:
    _replacements(play, "w0", range(2, 6))
    for number in range(1, 5):
        play.when(play.joins(f"w0.{number + 1}"), play.kill(f"w{number}.1"))
    play.when(play.joins("w0.6"), play.reached)
    play.expect("the job finishes", lambda: _finishes(play))


@_job(main_timeout_s=20.0, start_up_s=1.0, max_restarts=1000)
def each_new_main_worker_is_lost_before_its_first_step(play: Play) -> None:
    """The restart limit does not end such a job if its workers start slowly, because that limit forgets old crashes."""
    _replacements(play, "w0", ())
    for number in range(2, 100):
        play.when(play.joins(f"w0.{number}"), play.kill(f"w0.{number}"))
    play.gives_up("--main-timeout")


@_job(min_workers=2, duties=MainDuties.NONE, agents={"a": 1, "b": 1})
def the_leader_removes_each_failed_join_before_its_exit_is_reported(play: Play) -> None:
    def hold_agent(name: str) -> None:
        agent = next(agent for agent in play.simulation.agents if name in agent.processes)
        agent.freeze()
        play.after(4.0, agent.thaw)

    _replacements(play, "w1")
    for number in range(2, 30):
        play.when(play.joins(f"w1.{number}"), partial(hold_agent, f"w1.{number}"))
    play.gives_up("it reads other data")


@_job(duties=MainDuties.END, steps=30)
def the_third_main_worker_exits_as_a_member_after_the_last_step(play: Play) -> None:
    def give_way() -> None:
        worker = play.worker("w0.4")
        worker.join_problem = "it has taken another path"
        worker.exit_code = EVICTED
        play.simulation.exited(worker)

    play.simulation.fault_of = lambda worker, host: MISFITS if worker in ("w0.2", "w0.3") else ""
    play.when(play.applies("w0.1", 22), play.kill("w0.1"))
    play.when(lambda: play.joins("w0.4")() and play.applied("w0.4") == 29, give_way, play.reached)
    play.expect("the job finishes", lambda: _finishes(play))
