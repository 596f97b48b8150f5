"""A real worker in a call that holds the GIL. The simulator covers calls that outlast the timeouts."""

import os
from pathlib import Path

import pytest

from orch_testing.live import LiveJob

SCRIPT = Path(__file__).parents[1] / "scripts" / "holds_the_gil.py"


@pytest.mark.live
def test_a_worker_that_holds_the_gil_is_shown_as_busy_and_completes_its_call(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "release")
    with LiveJob(tmp_path, SCRIPT, workers=2, shards=2, options=["--coordinators=1"]) as job:

        def is_busy(status):
            return status["step"] == 2 and any("holds the GIL" in row["doing"] for row in status["workers"][:1])

        job.wait("w0 to be busy", is_busy)
        (tmp_path / "release").write_text("x")
        ended = job.finish()
    assert (ended.code, (tmp_path / "scored").read_text()) == (0, "w0.1"), ended.output
