"""How long training will still take. Pure."""

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.status import Progress

ENOUGH = 32  # steps in the present view, before their mean says more than the speed of the newest ones


def remaining_s(cluster_state: ClusterState, progress: Progress, wall: float) -> float | None:
    """Seconds; None where nobody can know. `wall`: Unix time, seconds.

    The members of a view decide how fast it is. So its whole duration counts, with evaluations, checkpoints and the
    script's code between epochs, and nothing that was before it.
    """
    total = progress.training.steps if progress.training is not None else None
    view, step = cluster_state.view, progress.step
    if total is None or view is None or cluster_state.finished is not None or not step > 0:
        return None
    made = step - view.at_step
    lasted_s = wall - max(cluster_state.started_at + view.at_s, cluster_state.first_step_at or 0.0)
    if made >= ENOUGH and lasted_s > 0:
        return round(max(0, total - step) * lasted_s / made, 1)
    return round(max(0, total - step) / progress.steps_per_s, 1) if progress.steps_per_s else None
