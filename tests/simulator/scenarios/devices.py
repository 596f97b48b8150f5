"""Devices and collectives that hang. Simulated workers report no speed, so a device hangs after LIMIT_S."""

from orch_core.contracts.cluster_state import Cause
from orch_runtime.protocol.leader.device_hangs import FIRST_STEPS_FACTOR
from tests.simulator.play import Action, Play, scenario

PATIENCE_S = 2.0
LIMIT_S = FIRST_STEPS_FACTOR * PATIENCE_S


def set_device(play: Play, *names: str, **state: bool) -> Action:
    def act() -> None:
        for name in names:
            vars(play.worker(name).device).update(state)
            play.worker(name).wake()

    return act


def expect_killed(play: Play, *names: str) -> None:
    def is_so() -> bool:
        killed = {name for name, worker in play.simulation.workers.items() if worker.exit_code == -9}
        return killed == set(names) and play.checks.lost_steps == 0

    play.expect(f"only {names} are killed, and no step is lost", is_so)


@scenario(steps=20, follow=True, device_patience_s=PATIENCE_S)
def all_wait_in_a_collective_for_one_hung_device(play: Play) -> None:
    play.when(play.applies("w1.1", 2), set_device(play, "w1.1", hangs=True), play.reached)
    expect_killed(play, "w1.1")


@scenario(steps=8, coordinators=1, device_patience_s=PATIENCE_S)
def a_device_hangs_across_a_leader_change(play: Play) -> None:
    """The leader is lost at about the time of its verdict."""
    lost_after_s = LIMIT_S - 1 + 1.5 * play.simulation.world.rng.random()
    hang = set_device(play, "w0.1", hangs=True)
    play.when(play.applies("w0.1", 2), hang, play.later(lost_after_s, play.lose_leader(1.0), play.reached))
    expect_killed(play, "w0.1")


@scenario(steps=8, min_workers=3, device_patience_s=PATIENCE_S)
def a_device_hangs_in_a_job_that_pauses_without_it(play: Play) -> None:
    play.when(play.applies("w2.1", 2), set_device(play, "w2.1", hangs=True), play.reached)
    expect_killed(play, "w2.1")


@scenario(steps=8, device_patience_s=PATIENCE_S)
def a_device_hangs_inside_a_collective(play: Play) -> None:
    """All members report the same, until the collective is aborted."""
    play.when(play.applies("w1.1", 2), set_device(play, "w1.1", hangs=True, hides=True))
    play.when(lambda: play.had_view(Cause.BROKEN) > 0, play.reached)
    expect_killed(play, "w1.1")


@scenario(steps=8, device_patience_s=PATIENCE_S)
def a_collective_hangs_between_healthy_devices(play: Play) -> None:
    play.when(play.applies("w1.1", 2), set_device(play, "w1.1", collective_hangs=True), play.reached)
    expect_killed(play)


@scenario(steps=8, device_patience_s=PATIENCE_S)
def a_collective_waits_for_a_slow_script(play: Play) -> None:
    play.when(play.applies("w0.1", 2), lambda: play.simulation.swarm.slow.update({play.worker("w0.1").place: 500.0}))
    play.when(lambda: bool(play.cluster_state.stuck), play.reached)
    play.when(play.applies("w0.1", 3), play.simulation.swarm.slow.clear)
    play.expect("the first view lasts", lambda: len(play.checks.views) == 1)


@scenario(workers=2, steps=8, device_patience_s=PATIENCE_S)
def all_devices_hang_without_a_checkpoint(play: Play) -> None:
    """The second one hangs before the first has reached its limit. Much later only the first recovers."""
    play.when(
        play.applies("w0.1", 2),
        set_device(play, "w0.1", hangs=True),
        play.later(LIMIT_S / 3, set_device(play, "w1.1", hangs=True), lambda: play.worker("w1.1").device.abort(0.0)),
        play.later(4 * LIMIT_S, set_device(play, "w0.1", hangs=False), play.reached),
    )
    expect_killed(play, "w1.1")


@scenario(workers=1, steps=30, save_every_s=0.5, device_patience_s=PATIENCE_S)
def the_only_device_hangs_after_a_checkpoint(play: Play) -> None:
    play.when(play.has_saved(more_than=1), set_device(play, "w0.1", hangs=True), play.reached)
    play.never_begins_anew()


@scenario(workers=2, steps=150, follow=True, device_patience_s=PATIENCE_S)
def the_device_of_a_joiner_hangs(play: Play) -> None:
    """It is the main worker, for which the end of training waits."""

    def hang() -> None:
        joiner = play.worker("w0.2")
        joiner.device.hangs = True
        joiner._life.close()  # its script never gets ready

    play.when(play.applies("w0.1", 2), play.kill("w0.1"))
    play.when(play.lives("w0.2"), hang, play.reached)
    expect_killed(play, "w0.1", "w0.2")
