"""Workers are killed at random points of rounds that go by a collective, and begin inside the backward pass."""

import random
import re
from pathlib import Path

import pytest

from orch_core.filesystem import write_atomically
from orch_testing.live import LiveJob, run_plain
from tests.support.tiers import thorough_except

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]

SCRIPT = Path(__file__).parents[1] / "scripts" / "buckets.py"
OPTIONS = ["--coordinators", "1", "--transport", "collective", "--overlap", "on", "--max-restarts", "99"]
JOBS = [(3, "cpu", 4), (2, "cpu", 16), (3, "cpu", 17), (4, "cpu", 17), (3, "accelerator", 4)]


@pytest.mark.parametrize(("workers", "device", "kills"), thorough_except(JOBS, [(3, "cpu", 4)]))
def test_kills_in_collectives_do_not_change_weights(tmp_path, workers, device, kills):
    chance = random.Random(workers)
    with LiveJob(tmp_path, SCRIPT, str(10**9), device, workers=workers, shards=5, options=OPTIONS) as job:
        for _ in range(kills):
            victim = chance.choice(sorted(job.wait_settled(workers)))
            write_atomically(tmp_path / f"{victim}.dies", f"{chance.randrange(30)} {chance.random() / 500}".encode())
            job.wait_out(victim)
        job.wait_settled(workers)
        job.wait_step(job.wait_step(1)["step"] + 10)
        job.orch("stop", "--finish")
        ended = job.finish()
    assert (ended.code, ended.leftovers) == (0, ()), ended.output[-4000:]
    summary = ended.summary
    assert (summary["restarts"], summary["lost_steps"]) == (kills, 0)
    assert re.search("rounds begun early: [1-9]", ended.output)
    expected = run_plain(tmp_path / "plain", SCRIPT, str(summary["steps"]), device, shards=5).summary
    assert summary["weights_sha256"] == expected["weights_sha256"]
