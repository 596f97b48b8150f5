"""A job whose processes are all killed at a random instant, again and again, with its checkpoints in its folder."""

from pathlib import Path

import pytest

from tests.support.intensity import by_intensity
from tests.support.power_cuts import KEPT, survive_power_cuts

SMALL = Path(__file__).parents[1] / "scripts" / "small.py"

pytestmark = [pytest.mark.live, pytest.mark.timeout(by_intensity(400, high=7200))]


def test_a_job_that_loses_all_its_processes_again_and_again_ends_with_the_same_weights(tmp_path: Path) -> None:
    folder = survive_power_cuts(tmp_path, SMALL, rounds=by_intensity(10, high=200)) / "checkpoints"
    assert len([*folder.glob("*/")]) == KEPT
    assert not [*folder.rglob(".*")], "what killed writers have left is hidden, but not for ever"
