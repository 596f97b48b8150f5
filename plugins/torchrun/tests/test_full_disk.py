"""A job of `orch torchrun` restarts its ranks although its folder is on a full disk."""

import os
import signal

import pytest

from tests.support.small_disk import fill, small_disk
from torchrun_jobs import DDP, PATIENCE_S, RESTARTS, Command, Here

pytestmark = [pytest.mark.live, pytest.mark.thorough, pytest.mark.timeout(PATIENCE_S)]


def test_ranks_are_restarted_on_a_full_disk(tmp_path):
    with small_disk(tmp_path / ".orch") as disk, Command(Here, tmp_path) as job:
        job.begin(RESTARTS, DDP, "--until", "end")
        pid = job.wait_for_steps(1)["workers"][0]["pid"]
        fill(disk)
        os.kill(pid, signal.SIGKILL)
        job.wait_for_steps(1, after_view=1)
        job.until(lambda: fill(disk) or "holds the job's folder is full" in job.output())
        (tmp_path / "end").touch()
        assert job.end() == 0, job.output()
