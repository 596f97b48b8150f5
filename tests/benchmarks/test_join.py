"""Tests of the marks that benchmarks/join.py inserts into the digits example."""

import runpy
from pathlib import Path

import pytest

from orch_testing.live import run_plain

pytestmark = pytest.mark.live


@pytest.mark.thorough
def test_each_shard_is_marked_as_a_pass_and_each_step_once_after_its_passes(tmp_path):
    join = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks" / "join.py"))
    script = tmp_path / "train.py"
    script.write_text(join["instrumented"]().replace('os.environ["ORCH_WORKER"]', '"marks"'))

    ended = run_plain(tmp_path, script, "--epochs", "1", shards=2, env={"JOIN_MARKS": str(tmp_path)})

    assert ended.summary is not None, ended.output
    marks = [(what, step) for what, step, _, _ in join["marks"](tmp_path, "marks")]
    assert marks == [(what, step) for step in range(12) for what in ("pass", "pass", "step")]
