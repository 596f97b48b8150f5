"""A job whose folder is on a full disk keeps training, and still replaces what dies."""

import json
from pathlib import Path

import pytest

from orch_testing.live import LiveJob
from tests.support.small_disk import fill, make_room, small_disk

SMALL = Path(__file__).parents[1] / "scripts" / "small.py"
FULL = "holds the job's folder is full"

pytestmark = pytest.mark.live


def test_a_worker_and_the_leader_are_replaced_on_a_full_disk(tmp_path):
    env, options = {"EPOCHS": "100000", "PAUSE": "0.01"}, ["--checkpoint", str(tmp_path / "checkpoints")]
    with small_disk(tmp_path / "home") as disk, LiveJob(tmp_path, SMALL, workers=2, env=env, options=options) as job:
        job.wait_settled(2)
        fill(disk)
        leader = job.leader_pid()
        job.kill(leader)
        job.wait_leader(other_than=leader)
        job.coordinator_pids()  # the killed one is back, too
        fill(disk)
        job.wait_out(job.kill_worker())
        assert job.wait_settled(2) == {"w0.1", "w1.2"}
        job.until("the warning", lambda: fill(disk) or FULL in job.output())
        job.wait_step(job.wait_step(1)["step"] + 5)
        make_room(disk)
        job.until("the end of the warning", lambda: "has room again" in job.output())
        job.orch("stop")
        ended = job.finish()
        kinds = [json.loads(line)["kind"] for line in (disk / job.name / "events.jsonl").read_text().splitlines()]
    assert ended.code == 0, ended.output[-3000:]
    assert (ended.summary["lost_steps"], ended.summary["restarts"]) == (0, 1)
    assert (ended.output.count(FULL), ended.output.count("cannot be written")) == (1, 1), ended.output[-3000:]
    assert [kinds.count(kind) for kind in ("disk-full", "died", "disk-freed")] == [1, 1, 1]
