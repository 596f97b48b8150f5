"""Workers with several processes, of which one dies or loses a link."""

from tests.simulator.play import Play, scenario
from tests.simulator.swarm import RANK_POINTS
from tests.simulator.world import Process

STEP_POINTS = ("pass", "contributed", *RANK_POINTS, "barrier part sent", "applied", "outer body")


@scenario(steps=60, follow=True, stateful=False, processes=3)
def a_local_rank_dies_at_each_point_of_a_step(play: Play) -> None:
    """Whenever all workers are members again, a rank of one of them dies at the next point in the list."""
    points, rng = [*STEP_POINTS], play.simulation.world.rng
    dying: list[str] = []

    def watch(process: Process, point: str) -> None:
        is_whole = len(play.view()) == 3 and play.cluster_state.formed == play.cluster_state.view.number  # type: ignore[union-attr]
        if points[:1] == [point] and is_whole and {*dying}.isdisjoint(play.view()) and process.name in play.view():
            dying.append(process.name)
            play.worker(process.name).local_ranks.kill(rng.randint(1, 2))
            points.pop(0)

    play.simulation.world.watchers.append(watch)
    play.when(lambda: not points, play.reached)
    play.loses_nothing()


@scenario(steps=8, stateful=False, processes=2)
def one_local_rank_lacks_its_sums_when_the_view_ends(play: Play) -> None:
    """What w2 sends to local rank 1 of w1 is held up, while all other ranks complete their rounds. Then w2 dies."""

    def hold_up() -> None:
        for connection in play.worker("w2.1").connections:
            if connection.label == (1, 1, "w2.1", "w1.1"):
                connection.hold_up(play.worker("w2.1"), 1.0)
                play.reached()

    play.at_point("w2.1", "contributed", play.applies("w2.1", 2), hold_up, play.later(0.3, play.kill("w2.1")))
    play.loses_nothing()
