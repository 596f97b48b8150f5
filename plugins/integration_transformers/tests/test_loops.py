"""A script with a loop of its own for Accelerate, under `orch run` and under plain Python."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from orch_testing.live import LiveJob, members
from tests.support.frameworks import on_orch, reference

pytestmark = pytest.mark.live

SCRIPT = Path(__file__).parent / "scripts" / "causal.py"
ENVIRONMENT = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
if OLDER := os.environ.get("TRANSFORMERS"):  # a folder with another version: see `make compat-oldest-transformers`
    ENVIRONMENT["PYTHONPATH"] = OLDER
ACCUMULATING = ("--gradient_accumulation_steps", "5", "--lr_scheduler_type", "constant_with_warmup")
MORE = 10  # steps of the optimizer, after the job was stopped


def job(folder, *arguments, workers=2, options=()):
    given = ["--coordinators", "1", "--check-every", "5", *options]
    arguments = ["--output_dir", "out", *arguments]
    return LiveJob(folder, SCRIPT, *arguments, workers=workers, shards=2, options=given, env=ENVIRONMENT, name="live")


def finished(job):
    ended = job.finish(300)
    assert ended.code == 0, ended.output[-4000:]
    return ended


def plain(folder, *arguments):
    folder.mkdir(exist_ok=True)
    command = [sys.executable, str(SCRIPT), "--output_dir", "out", *arguments]
    done = subprocess.run(
        command, cwd=folder, env={**os.environ, **ENVIRONMENT}, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stderr[-4000:]
    return logged(folder)


def logged(folder):
    return [json.loads(line) for line in (folder / "out" / "log.jsonl").read_text().splitlines()]


@pytest.mark.thorough
@pytest.mark.parametrize("data", [[], ["--streaming"]], ids=["rows", "stream"])
def test_an_unchanged_loop_survives_the_death_of_all_its_workers_and_a_stop(tmp_path, data):
    """It ends with the weights of an undisturbed job, whose losses are those of one process."""
    with job(tmp_path, *ACCUMULATING, *data, "--max_train_steps", "1000000") as first:
        first.wait_step(10, 300)
        for victim in ("w1.1", "w0.1"):
            first.kill_worker(victim)
            first.wait_out(victim)
            first.wait_members(2, 300)
            after = first.wait("a formed view", lambda status: status["formed"] == status["view"]["number"])["step"]
            assert victim not in {row["id"] for row in members(first.wait_step(after + 5))}
        first.orch("stop")
        stopped = finished(first)
    assert len(stopped.summary["recoveries"]) == 2
    assert stopped.summary["bit_exact"]
    steps = str(stopped.summary["steps"] // 4 + MORE)
    with job(tmp_path, *ACCUMULATING, *data, "--max_train_steps", steps, options=["--resume"]) as second:
        resumed = finished(second)
    with job(tmp_path / "undisturbed", *ACCUMULATING, *data, "--max_train_steps", steps, workers=1) as other:
        expected = finished(other)
    assert resumed.summary["steps"] == expected.summary["steps"]
    assert resumed.summary["weights_sha256"] == expected.summary["weights_sha256"]
    ours, theirs = (
        logged(tmp_path / "undisturbed"),
        plain(tmp_path / "plain", *ACCUMULATING, *data, "--max_train_steps", steps),
    )
    assert len(ours) == len(theirs)
    for one, other in zip(ours, theirs, strict=True):
        assert one == pytest.approx(other, rel=1e-3)


def test_a_job_resumes_from_a_checkpoint_written_by_accelerator_save_state(tmp_path):
    expected = plain(tmp_path, "--num_train_epochs", "3", "--checkpointing_steps", "epoch")
    (tmp_path / "out" / "log.jsonl").unlink()
    arguments = ("--num_train_epochs", "3", "--checkpointing_steps", "epoch")
    with job(tmp_path, *arguments, "--resume_from_checkpoint", "out/epoch_1") as late:
        finished(late)
    found = logged(tmp_path)
    expected = [row for row in expected if row["epoch"] == 2]
    assert [row.get("rate") for row in found] == [row.get("rate") for row in expected]
    assert found[-1]["completed_steps"] == expected[-1]["completed_steps"]
    assert found[-1]["perplexity"] == pytest.approx(expected[-1]["perplexity"], rel=0.1)  # the data are shuffled anew


@pytest.mark.parametrize("loop", ["for", "while"])
def test_the_last_checkpoint_precedes_the_code_after_a_break(tmp_path, loop):
    script = SCRIPT.with_stem("stops_early")
    on_orch(tmp_path, script, loop, env={"LAST": "1"})
    found, ended = on_orch(tmp_path, script, loop, options=["--resume"])
    expected = reference(tmp_path / "plain", script, loop)
    assert (ended.summary["resumed_at"], found) == (8, pytest.approx(expected, abs=1e-6))
