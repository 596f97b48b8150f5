"""A real job with `--threads 2`."""

import re
from pathlib import Path

import pytest

from orch_testing.live import plain_weights, run_job

SCRIPT = Path(__file__).parents[1] / "scripts" / "counts_native_threads.py"


@pytest.mark.live
@pytest.mark.proves("several threads")
def test_a_worker_that_saves_checkpoints_keeps_one_openmp_team_and_gets_the_weights_of_plain_python(tmp_path):
    options = ["--coordinators", "1", "--threads", "2", "--checkpoint-every", "2"]
    ended = run_job(tmp_path, SCRIPT, workers=1, shards=1, options=options)
    assert ended.code == 0, ended.output[-3000:]
    assert ended.summary["history"]["checkpoints"] > 1  # the final checkpoint comes after the last count
    counts = re.findall(r"added threads: (-?\d+)", ended.output)
    assert min(map(int, counts[-5:])) == 0, counts  # a thread that is just starting or ending is counted, too
    assert ended.summary["weights_sha256"] == plain_weights(SCRIPT, shards=1, ORCH_THREADS="2")
