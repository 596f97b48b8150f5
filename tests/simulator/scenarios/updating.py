"""Updates of the code, with versions that fail, and with deaths and partitions at every stage."""

from functools import partial

from orch_core.contracts.code_update import UpdateStage
from orch_runtime.protocol.worker.leaderless import OUTAGE_S
from tests.simulator.coordinator import Coordinator
from tests.simulator.play import Action, Condition, Play, scenario
from tests.simulator.updates import BROKEN, ENDS_IN_A_VIEW, GOOD, SLOW, SLOW_MAIN, request
from tests.simulator.worker import Worker
from tests.simulator.world import Process

_saves = partial(
    scenario,
    workers=2,
    steps=30,
    pass_s=0.01,
    outer_s=0.01,
    start_up_s=0.1,
    save_every_s=5.0,
    write_s=0.05,
    follow=True,
)


def _trains(play: Play) -> Condition:
    return lambda: play.cluster_state.first_step_at is not None


def _update(play: Play, digest: str = GOOD, timeout_s: float = 30.0) -> Action:
    return play.order("update", **request(digest, timeout_s))


def _is(play: Play, *stages: UpdateStage) -> Condition:
    return lambda: (update := play.cluster_state.update) is not None and update.stage in stages


def _ends(play: Play, stage: UpdateStage) -> None:
    play.when(_is(play, stage), play.reached)
    play.expect(
        f"the update is {stage}, and no restart is counted",
        lambda: _is(play, stage)() and not play.cluster_state.restarts,
    )


@_saves()
def an_update_loses_no_step(play: Play) -> None:
    play.when(_trains(play), _update(play))
    play.when(_is(play, UpdateStage.DONE), play.reached)
    play.expect("the update costs nothing", lambda: _is(play, UpdateStage.DONE)() and not play.checks.lost_steps)


@_saves(workers=3, owners=1, evaluate_every=2)
def a_job_with_owners_and_evaluations_is_updated(play: Play) -> None:
    play.when(_trains(play), _update(play))
    _ends(play, UpdateStage.DONE)


def _add_broken(digest: str) -> None:
    def story(play: Play) -> None:
        play.when(_trains(play), _update(play, digest, timeout_s=20.0 if digest in SLOW else 3.0))
        _ends(play, UpdateStage.FAILED)

    story.__name__ = f"the_old_code_continues_if_the_new_{digest.replace(' ', '_')}"
    _saves(max_restarts=0)(story)


for _digest in (*BROKEN, *SLOW):
    _add_broken(_digest)


@_saves(workers=3)
def a_process_dies_at_any_point_of_an_update(play: Play) -> None:
    """The victim is whichever worker or leader passes the n-th effect boundary after the command."""
    rng = play.simulation.world.rng
    kind, left = rng.choice(((Worker, [rng.randrange(150)]), (Coordinator, [rng.randrange(14)])))

    def count(process: Process, _: str) -> None:
        if isinstance(process, kind) and _is(play, UpdateStage.SAVING, UpdateStage.TRYING)():
            left[0] -= 1
            if left[0] == -1:
                play.reached()
                if isinstance(process, Worker):
                    play.simulation.kill(process)
                elif isinstance(process, Coordinator):
                    play.nemesis.kill_coordinator(process)

    play.simulation.world.watchers.append(count)
    play.when(_trains(play), _update(play))
    play.expect("the update has an outcome", _is(play, UpdateStage.DONE, UpdateStage.FAILED))


@_saves(workers=3, write_s=0.2, steps=60)
def a_held_member_dies_before_it_has_written_its_part(play: Play) -> None:
    play.when(_trains(play), _update(play))
    play.at_point("w1.1", "held", lambda: True, play.kill("w1.1"), play.reached)
    play.expect("the others write another checkpoint", _is(play, UpdateStage.DONE))


@_saves(workers=3, steps=80, write_s=0.5, start_up_s=0.2)
def an_update_begins_while_a_worker_catches_up(play: Play) -> None:
    play.when(_trains(play), play.kill("w2.1"))
    play.when(lambda: play.applied("w2.2") >= 0, _update(play))
    play.when(_is(play, UpdateStage.DONE), play.reached)


@_saves(coordinators=1, steps=200)
def the_leader_is_away_while_the_new_code_runs_its_first_step(play: Play) -> None:
    play.when(_trains(play), _update(play))
    play.at_point("w0.2", "pass", lambda: True, play.lose_leader(1.0))
    _ends(play, UpdateStage.DONE)


@_saves(coordinators=1)
def an_agent_misses_the_switch_and_starts_the_old_code(play: Play) -> None:
    play.when(_trains(play), _update(play))
    play.at_point(
        "w0.1", "held", lambda: True, lambda: play.cut("agent", play.leader.host)(),
        play.later(1.5, lambda: play.mend("agent", play.leader.host)()),
    )  # fmt: skip
    play.when(lambda: play.living("w0.2") and play.worker("w0.2").code.digest != GOOD, play.reached)
    play.expect("the update is done", _is(play, UpdateStage.DONE))


@_saves()
def the_job_is_stopped_during_an_update(play: Play) -> None:
    stage = play.simulation.world.rng.choice((UpdateStage.SAVING, UpdateStage.TRYING))
    play.when(_trains(play), _update(play))
    play.when(_is(play, stage), play.order("stop"))
    _ends(play, UpdateStage.FAILED)


@_saves(steps=60)
def an_update_is_cancelled_and_another_follows(play: Play) -> None:
    stage = play.simulation.world.rng.choice((UpdateStage.SAVING, UpdateStage.TRYING))
    has_recovered = lambda: _is(play, UpdateStage.FAILED)() and not play.cluster_state.is_rolling_back  # noqa: E731
    play.when(_trains(play), _update(play))
    play.when(_is(play, stage), play.order("update", id=GOOD, cancel="yes"))
    play.when(has_recovered, _update(play, f"{GOOD} again"))
    _ends(play, UpdateStage.DONE)


@_saves(coordinators=1)
def the_leader_is_away_while_the_new_code_ends_its_loops(play: Play) -> None:
    play.when(_trains(play), _update(play, ENDS_IN_A_VIEW))
    play.when(play.passes("done", "w0.2", "w1.2"), play.lose_leader(2 * OUTAGE_S))
    _ends(play, UpdateStage.FAILED)


@_saves(workers=3, write_s=0.2, steps=60)
def the_main_worker_dies_before_an_update_that_fails_only_there(play: Play) -> None:
    play.when(_trains(play), _update(play, SLOW_MAIN))
    play.at_point("w0.1", "held", lambda: True, play.kill("w0.1"), play.reached)
    play.expect("the update fails", _is(play, UpdateStage.FAILED))


@_saves(steps=60)
def an_update_times_out_if_no_member_reaches_its_checkpoint(play: Play) -> None:
    def hang() -> None:
        play.worker("w1.1").stalled_s = 10.0

    update = _update(play, timeout_s=3.0)
    play.when(_trains(play), hang)
    play.when(lambda: _trains(play)() and not play.worker("w1.1").stalled_s, play.later(1.0, update))
    _ends(play, UpdateStage.FAILED)
