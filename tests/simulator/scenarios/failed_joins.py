"""Replacements that reach their training loop, but cannot train together with the other workers."""

from collections.abc import Container
from functools import partial

from orch_core.contracts.cluster_state import MainDuties
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.job import JobStatus
from orch_runtime.protocol.leader import replacement_limit
from tests.simulator.play import Play, scenario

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
    _replacements(play, "w0")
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
