"""Rows that a Lightning script writes for epochs, validation batches and predictions appear exactly once."""

from pathlib import Path

import pytest

from orch_testing.live import LiveJob
from tests.support.projects import ENVIRONMENT, assert_same_files, run_alone, run_project

pytestmark = pytest.mark.live

SCRIPT = Path(__file__).parent / "scripts" / "outputs.py"


def stop(folder, step, *options):
    env = ENVIRONMENT | {"STOP_AT": str(step), "ASKS": "decorator"}
    with LiveJob(folder, SCRIPT, workers=2, shards=None, options=["--coordinators", "1", *options], env=env) as job:
        job.until("the step", lambda: (folder / "waiting").exists() or None)
        job.orch("stop")
        (folder / "stopping").touch()
        return job.finish()


@pytest.mark.parametrize("step", [3, *(pytest.param(step, marks=pytest.mark.thorough) for step in (15, 16, 20))])
def test_a_stopped_and_resumed_job_writes_the_same_files_as_plain_lightning(tmp_path, step):
    stopped = stop(tmp_path, step)
    assert step <= stopped.summary["steps"] < step + 12, stopped.output
    ended = run_project(tmp_path, SCRIPT, options="--resume", ASKS="decorator")
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", SCRIPT, ASKS="decorator"))


def test_a_row_that_the_main_worker_has_written_just_before_its_death_is_not_written_again(tmp_path):
    ended = run_project(tmp_path, SCRIPT, ASKS="decorator", DIES_AFTER_ROW="1")
    assert (ended.code, (tmp_path / "died-after-row").exists()) == (0, True), ended.output
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", SCRIPT, ASKS="decorator"))


@pytest.mark.thorough
def test_predictions_that_every_worker_would_write_before_training_are_refused(tmp_path):
    ended = run_project(tmp_path, SCRIPT, ASKS="decorator", PREDICTS_FIRST="1")
    assert ended.code, ended.output
    assert "Writer would write all samples on every worker" in ended.summary["failure"]["message"]


@pytest.mark.parametrize("asks", ["trainer", "variable"])
def test_validation_is_not_split_among_workers_if_a_helper_of_the_step_checks_the_rank(tmp_path, asks):
    ended = run_project(tmp_path, SCRIPT, ASKS=asks)
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output
    rows = (tmp_path / "out" / "validated.csv").read_text().splitlines()
    assert rows == [f"{step} {index}" for step in (16, 32, 48) for index in range(16)]


def test_output_that_is_lost_by_splitting_validation_among_workers_is_made_up_by_repeating_steps(tmp_path):
    ended = run_project(tmp_path, SCRIPT, ASKS="worker")
    assert ended.code == 0, ended.output
    assert "only a part of the batches at step 16" in ended.output
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", SCRIPT, ASKS="decorator"))
