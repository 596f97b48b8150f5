"""A job whose processes are all killed at a random instant, again and again, with its checkpoints in a bucket."""

from pathlib import Path

import pytest

from tests.support.intensity import by_intensity
from tests.support.power_cuts import survive_power_cuts
from tests.support.random_operator import operate

SMALL = Path(__file__).parents[3] / "tests" / "scripts" / "small.py"

pytestmark = [pytest.mark.live, pytest.mark.timeout(by_intensity(400, high=1800))]


@pytest.mark.thorough
def test_a_job_goes_on_from_the_bucket_whenever_all_its_processes_die(tmp_path, serve, bucket, use):
    use(serve(bucket))
    survive_power_cuts(tmp_path, SMALL, place="s3://bucket/orch", rounds=by_intensity(5, high=50))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(200, by_intensity(201, high=204)))
def test_every_printed_command_continues_the_right_training(tmp_path, serve, bucket, use, seed):
    use(serve(bucket))
    operate(tmp_path, seed, place="s3://bucket/orch")
