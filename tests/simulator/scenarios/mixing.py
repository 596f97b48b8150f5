"""Members on different hardware, whose states drift apart and are copied, while workers die and join."""

from functools import partial

from tests.simulator.play import Play, scenario
from tests.simulator.worker import Worker
from tests.simulator.world import Process

_mixed = partial(
    scenario,
    workers=4,
    hardware="aabb",
    align_every=5,
    steps=40,
    pass_s=0.01,
    outer_s=0.01,
    start_up_s=0.1,
    follow=True,
)


@_mixed(save_every_s=0.1, write_s=0.01)
def the_source_dies_while_its_state_is_half_copied(play: Play) -> None:
    play.at_point("w2.1", "portion received", lambda: True, play.kill("w0.1"), play.kill("w1.1"), play.reached)
    play.loses_nothing()


@_mixed(workers=6, hardware="abc", radix=2, machines=(0, 1, 2), save_every_s=0.1, write_s=0.01)
def workers_die_at_any_point_of_a_job_on_mixed_hardware(play: Play) -> None:
    rng = play.simulation.world.rng
    left = [rng.randrange(60, 400) for _ in range(3)]

    def count(process: Process, point: str) -> None:
        if left and isinstance(process, Worker) and play.applied(process.name) >= 0 and "status" not in point:
            left[-1] -= 1
            if not left[-1]:
                left.pop()
                play.reached()
                play.simulation.kill(process)

    play.simulation.world.watchers.append(count)
    play.loses_nothing()


@_mixed(align_every=30, steps=60)
def a_joiner_gets_its_state_from_other_hardware_between_two_alignments(play: Play) -> None:
    play.when(play.applies("w3.1", 2), play.kill("w3.1"), play.kill("w0.1"))
    play.when(lambda: play.joins("w3.2")() and play.joins("w0.2")() and play.applied("w1.1") < 30, play.reached)
    play.loses_nothing()


@_mixed(workers=2, hardware="ab", coordinators=1)
def a_joiner_on_other_hardware_catches_up_to_the_end(play: Play) -> None:
    """The leader is away until training is over, so the new main worker misses the last alignment."""
    play.when(play.applies("w0.1", 3), play.kill("w0.1"))
    play.at_point("w0.2", "applied beside", lambda: True, play.lose_leader(2.0))
    play.when(play.passes("stray", "w0.2"), play.reached)
    play.expect("no restart is counted for it", lambda: play.cluster_state.restarts <= 1 and not play.checks.lost_steps)


@_mixed(align_every=0, hardware="abab", steps=10)
def a_member_dies_while_the_initial_state_goes_to_other_cpus(play: Play) -> None:
    """Without the option the members must be equal from the start, although each CPU builds other weights."""
    victim = play.simulation.world.rng.choice(("w0.1", "w1.1", "w2.1"))
    play.at_point("w0.1", "state sent", lambda: True, play.kill(victim), play.reached)
