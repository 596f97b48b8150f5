"""A job's curves have what a Lightning logger receives under plain Python."""

from pathlib import Path

import pytest

from tests.support.frameworks import check_curves

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]

SCRIPT = Path(__file__).parent / "scripts" / "logs.py"
NAMES = {"train_loss", "norm", "sometimes", "eval/train_loss_epoch", "eval/weight", "eval/val_acc", "eval/test_loss"}


def test_the_values_of_steps_epochs_and_evaluations_survive_a_death(tmp_path):
    ended = check_curves(tmp_path, SCRIPT, "logger", deaths="0@7", names={*NAMES, "lr-SGD"})
    assert [*ended.summary["evaluated"]] == ["val_loss", "val_acc"]


@pytest.mark.thorough
def test_they_need_no_logger_and_survive_deaths_before_validations(tmp_path):
    check_curves(tmp_path, SCRIPT, "no-logger", deaths="0@6,1@15", names=NAMES)
