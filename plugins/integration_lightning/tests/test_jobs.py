"""Whole scripts that know nothing of orch, under `orch run` and under plain Python."""

import csv
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from orch_testing.live import LiveJob, members

pytestmark = pytest.mark.live

SCRIPT = Path(__file__).parent / "scripts" / "classify.py"
ENVIRONMENT = {"OMP_NUM_THREADS": "1"}
if OLDER := os.environ.get("LIGHTNING"):  # a folder with another version: see `make compat-oldest-lightning`
    ENVIRONMENT["PYTHONPATH"] = OLDER
ENDLESS = 1_000_000
MORE = 10  # steps, after the job was stopped


def arguments(steps, *more, **trainer):
    given = {"max_steps": steps, "enable_progress_bar": False, "accumulate_grad_batches": 2, **trainer}
    return ["--batch-size", "25", "--trainer", json.dumps(given), *more]


def job(folder, steps, *more, workers=2, options=(), **trainer):
    given = ["--coordinators", "1", "--check-every", "5", *options]
    return LiveJob(
        folder, SCRIPT, *arguments(steps, *more, **trainer), workers=workers, shards=2, options=given, env=ENVIRONMENT
    )


def finished(job):
    ended = job.finish(300)
    assert ended.code == 0, ended.output[-4000:]
    return ended


def plain(folder, steps, *more, **trainer):
    folder.mkdir(exist_ok=True)
    command = [sys.executable, str(SCRIPT), *arguments(steps, *more, **trainer)]
    done = subprocess.run(
        command, cwd=folder, env={**os.environ, **ENVIRONMENT}, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stderr[-4000:]


def logged(folder):
    """By step and name: the numbers that the main workers have logged, one after the other."""
    found = {}
    for path in sorted(
        (folder / "out" / "lightning_logs").glob("*/metrics.csv"), key=lambda path: path.stat().st_mtime
    ):
        for row in csv.DictReader(path.read_text().splitlines()):
            found |= {(int(row["step"]), name): float(value) for name, value in row.items() if value}
    return found


@pytest.mark.proves("integration_lightning")
def test_an_unchanged_script_survives_the_death_of_all_its_workers_and_a_stop(tmp_path):
    """Its losses are those of one process, and its weights those of an undisturbed job."""
    with job(tmp_path, ENDLESS) as first:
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
    steps = stopped.summary["steps"] + MORE
    with job(tmp_path, steps, options=["--resume"]) as second:
        resumed = finished(second)
    with job(tmp_path / "undisturbed", steps, workers=1) as other:
        expected = finished(other)
    assert resumed.summary["weights_sha256"] == expected.summary["weights_sha256"]
    found, undisturbed = logged(tmp_path), logged(tmp_path / "undisturbed")
    last = {place: value for place, value in undisturbed.items() if place[0] >= stopped.summary["steps"]}
    assert {name for _, name in last} >= {"train_loss_step", "train_loss_epoch", "train_accuracy"}
    assert last.items() <= found.items()
    plain(tmp_path / "plain", steps)
    for place, value in logged(tmp_path / "plain").items():
        assert undisturbed[place] == pytest.approx(value, abs=1e-4)
    files = [sorted(path.name for path in (tmp_path / name / "out" / "best").iterdir()) for name in ("", "undisturbed")]
    assert files[0] == files[1]
