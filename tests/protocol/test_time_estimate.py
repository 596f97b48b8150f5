"""Tests of the estimate of the remaining training time."""

from copy import replace

import pytest

from orch_core.contracts.cluster_state import Cause, ClusterState, Finished, Training, View
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.job import JobSpec
from orch_runtime.messages.status import Progress
from orch_runtime.protocol.time_estimate import remaining_s

SPEC = JobSpec(name="job")
TRAINING = Training(epochs=10, samples=1000, batch_size=10)  # 1000 steps


def cluster_state(*, at_step=0, at_s=0.0):
    view = View(1, (), Cause.START, "", at_step=at_step, at_s=at_s)
    return ClusterState(SPEC, started_at=100.0, first_step_at=110.0, views=(view,))


def test_the_remaining_time_is_extrapolated_from_the_average_speed_of_the_view():
    progress = Progress(step=200, training=TRAINING, steps_per_s=99.0)
    assert remaining_s(cluster_state(), progress, 130.0) == 80.0


def test_the_remaining_time_is_estimated_from_the_current_view_only_and_includes_time_spent_on_evaluations():
    """The view began with step 200 at 200 s. Since then, 100 steps and 100 evaluations took 50 s."""
    progress = Progress(step=300, training=TRAINING, cursor=Cursor(1, evaluations=300))
    assert remaining_s(cluster_state(at_step=200, at_s=200.0), progress, 350.0) == 350.0


def test_early_in_a_view_the_remaining_time_is_estimated_from_the_speed_of_the_latest_steps():
    progress = Progress(step=200, training=TRAINING, steps_per_s=4.0)
    assert remaining_s(cluster_state(at_step=190, at_s=20.0), progress, 121.0) == 200.0


@pytest.mark.parametrize(
    "progress",
    [Progress(), Progress(step=200, steps_per_s=4.0), Progress(step=200, training=replace(TRAINING, regular=False))],
)
def test_the_remaining_time_is_not_estimated_if_the_total_number_of_steps_is_unknown(progress):
    assert remaining_s(cluster_state(), progress, 130.0) is None


def test_the_remaining_time_is_not_estimated_after_training_has_ended():
    ended = replace(cluster_state(), finished=Finished(1000, "", "", {}, TRAINING))
    assert remaining_s(ended, Progress(step=1000, training=TRAINING, steps_per_s=4.0), 130.0) is None
