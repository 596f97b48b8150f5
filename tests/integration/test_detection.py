"""A killed worker's agent tells of it before the kernel has freed its memory."""

import re
from pathlib import Path

import pytest

from orch_testing.live import LiveJob

SMALL = Path(__file__).parents[1] / "scripts" / "small.py"

pytestmark = [pytest.mark.live, pytest.mark.cold]


@pytest.mark.thorough
def test_a_killed_worker_is_reported_before_its_memory_is_freed(tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    env = {"PAUSE": "0.01", "GATE": str(gate), "CRAWL_AT": "1000", "EPOCHS": "1000", "BALLAST_MEBIBYTES": "512"}
    with LiveJob(tmp_path, SMALL, workers=2, env=env) as job:
        job.wait_step(3)
        job.kill_worker("w1.1")
        job.wait_out("w1.1")
        job.orch("stop")
        ended = job.finish()
        log = (job.home / job.name / "agent.log").read_text()
    assert ended.code == 0, ended.output[-3000:]
    assert ended.summary is not None
    assert (ended.summary["lost_steps"], ended.summary["views"][1]["reason"]) == (0, "w1.1 was killed by signal 9")
    assert re.search(r"event=worker-dies worker=w1\.1 signal=9\b.*event=worker-ended worker=w1\.1 ", log, re.DOTALL)
    assert "event=no-lifeline" not in log
