"""The files that scripts for Accelerate and the Trainer leave after kills, compared with those of plain Python."""

import json
from pathlib import Path

import pytest

from tests.support.projects import assert_same_files, needs_trackers, run_alone, run_project

pytestmark = pytest.mark.live

LOOP, TRAINER = (Path(__file__).parent / "scripts" / name for name in ("main_only.py", "project.py"))


@pytest.fixture(scope="module")
def plain_loop(tmp_path_factory):
    return run_alone(tmp_path_factory.mktemp("plain"), LOOP)


@pytest.mark.proves("the main worker's saves")
@pytest.mark.parametrize(
    "kills",
    [
        "w0@pass-3 w0@epoch0.pt w0@before-8 w1@before-10 w0@after-12 w0@epoch2.pt",
        "w0@pass-0 w0@before-5 w0@saved-12 w0@before-15 w0@final.pt",
    ],
)
def test_main_only_saves_and_logs_survive_kills_anywhere(tmp_path, plain_loop, kills):
    ended = run_project(tmp_path, LOOP, kills=kills)
    assert (ended.code, ended.summary["lost_steps"]) == (0, 0), ended.output[-5000:]
    assert ended.summary["warnings"] == []
    assert_same_files(tmp_path, plain_loop)


@pytest.mark.parametrize("is_cold", [False, True])
def test_a_new_main_worker_reads_the_pinned_config_file_and_continues_the_log(tmp_path, plain_loop, is_cold):
    """Both features observe `open`, whether or not the framework was imported in advance."""
    (tmp_path / "target.yaml").write_text("0")
    start = {"ORCH_COLD_START": "1"} if is_cold else {}
    ended = run_project(tmp_path, LOOP, kills="w0@after-6", EDITS="1", **start)
    assert ended.code == 0, ended.output[-5000:]
    assert_same_files(tmp_path, plain_loop)


@pytest.mark.parametrize(
    ("script", "last", "kills"),
    [(LOOP, "13", "w0@epoch2.pt w0@final.pt"), pytest.param(TRAINER, "6", "w0@step-6 w0@end", marks=needs_trackers)],
)
def test_the_last_saves_survive_when_training_ends_within_an_epoch(tmp_path, script, last, kills):
    ended = run_project(tmp_path, script, kills=kills, LAST=last)
    assert (ended.code, ended.summary["steps"]) == (0, int(last)), ended.output[-5000:]
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", script, LAST=last))


@pytest.mark.always
def test_a_missed_final_save_that_cannot_be_replayed_is_reported_and_fails_the_job(tmp_path):
    ended = run_project(tmp_path, LOOP, kills="w0@epoch2.pt", DECAYS="1")
    assert ended.code == 1
    assert "main_only.py:16 (the weights have changed since)" in ended.output


def test_saves_guarded_by_custom_main_process_checks_survive_kills_of_the_main_worker(tmp_path):
    ended = run_project(tmp_path, script := LOOP.with_stem("own_main_tests"), kills="w0@step-2 w0@row-1 w0@step-6")
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output[-5000:]
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", script))


def test_a_missed_save_guarded_by_an_is_main_argument_is_made_up_by_repeating_steps(tmp_path):
    ended = run_project(tmp_path, script := LOOP.with_stem("own_main_tests"), kills="w0@step-2", REPORTS="1")
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output[-5000:]
    assert "own_main_tests.py:21 (only its caller knows is_main)" in ended.output
    assert "(more than 64 statements were due between two steps)" in ended.output
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", script, REPORTS="1"))


@pytest.mark.proves("failed set-ups")
def test_a_job_whose_main_worker_cannot_start_saves_its_state_and_resumes(tmp_path):
    failed = run_project(tmp_path, LOOP, kills="w0@pass-7", BROKEN="0", FOLDER="out/fixed")
    assert failed.code == 1
    assert "the set-up of w0.2 has stopped, perhaps because of this job's own files (OSError: the hub" in failed.output
    assert "w0.3 failed in its set-up, and will be started again: OSError: the hub does not answer" in failed.output
    assert "orch resume live" in failed.output
    ended = run_project(tmp_path, LOOP, options="--resume", FOLDER="out/fixed")
    assert (ended.code, ended.summary["resumed_at"]) == (0, 8), ended.output[-5000:]
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", LOOP, FOLDER="out/fixed"))


def test_the_wait_for_the_main_worker_has_a_limit(tmp_path):
    failed = run_project(tmp_path, LOOP, kills="w0@pass-7", options="--main-timeout 1", BROKEN="1000")
    assert (failed.code, failed.summary["steps"]) == (1, 8), failed.output[-5000:]
    assert "no new main worker has joined within 1 s (--main-timeout)" in failed.output


@needs_trackers
@pytest.mark.parametrize(
    ("unsized", "kills"), [("", "w0@step-2 w1@step-3 w0@save-8 w0@step-12 w0@end"), ("1", "w0@step-6")]
)
def test_a_trainers_output_folder_logs_and_callback_saves_survive_worker_kills(tmp_path, unsized, kills):
    ended = run_project(tmp_path, TRAINER, kills=kills, UNSIZED=unsized)
    assert (ended.code, ended.summary["lost_steps"]) == (0, 0), ended.output[-5000:]
    assert "failed in its set-up" not in ended.output
    assert ended.summary["evaluated_at"] == 12
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", TRAINER, UNSIZED=unsized))


@needs_trackers
@pytest.mark.always
def test_workers_with_different_settings_are_refused_before_any_update(tmp_path):
    ended = run_project(tmp_path, TRAINER, DIFFERS="w1.1")
    assert ended.code == 2
    assert "the workers differ: with the same weights, samples and seeds" in ended.output
    assert not [*tmp_path.glob("out/*/checkpoint-*")]


def test_variables_changed_only_on_the_main_worker_survive_two_replacements_of_it(tmp_path):
    ended = run_project(tmp_path, script := LOOP.with_stem("best_on_main"), kills="w0@step-3 w0@step-6")
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output[-5000:]
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", script))


def test_best_weights_that_are_too_large_to_hand_over_are_recovered_by_repeating_steps(tmp_path):
    ended = run_project(tmp_path, script := LOOP.with_stem("best_on_main"), kills="w0@step-3", PADDING="100000")
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output[-5000:]
    assert "only the last main worker had the values of best.score, best.weights, scores" in ended.output
    assert_same_files(tmp_path, plain := run_alone(tmp_path / "plain", script, PADDING="100000"))
    resumed = run_project(tmp_path, script, options="--resume", PADDING="100000")
    assert (resumed.code, resumed.summary["resumed_at"]) == (0, 8)
    assert_same_files(tmp_path, plain)  # only w0 had these tensors


@pytest.mark.always
def test_a_library_log_deleted_at_restart_is_restored_and_gets_the_values_of_missed_steps(tmp_path):
    ended = run_project(tmp_path, script := LOOP.with_stem("library_log"), kills="w0@step-3")
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output[-5000:]
    assert "training waits" not in ended.output
    assert_same_files(tmp_path, run_alone(tmp_path / "plain", script))


def test_a_main_worker_that_joins_at_the_end_sends_its_own_evaluation_and_reports_the_whole_training_time(tmp_path):
    ended = run_project(tmp_path, LOOP.with_stem("late_main"), kills="w0@step-5")
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output[-5000:]
    assert (tmp_path / "evaluations.log").read_text().split() == ["4", "8", "8"]
    first, last = (float((tmp_path / f"step-{step}").read_text()) for step in (1, 8))
    assert json.loads((tmp_path / "out/train_results.json").read_text())["train_runtime"] > last - first


def test_a_main_worker_that_joins_at_the_end_has_the_steps_repeated_whose_rows_are_missing(tmp_path):
    ended = run_project(tmp_path, LOOP.with_stem("late_main"), kills="w0@step-5", ROWS="1")
    assert ended.code == 0, ended.output[-5000:]
    assert (tmp_path / "rows.log").read_text().split() == [str(step) for step in range(1, 9)]


@pytest.mark.thorough
def test_a_second_training_is_refused_with_its_reason(tmp_path):
    ended = run_project(tmp_path, LOOP.with_stem("late_main"), SECOND_TRAINING="1")
    assert ended.code == 2, ended.output[-5000:]
    assert "trains a second time, but a job is one training" in ended.summary["failure"]["message"]


def test_a_resumed_script_that_numbers_its_folders_is_told_where_its_earlier_checkpoints_are(tmp_path):
    script = TRAINER.with_stem("numbered_runs")
    assert run_project(tmp_path, script).summary["steps"] < 12
    ended = run_project(tmp_path, script, options="--resume")
    assert (ended.code, ended.summary["steps"]) == (0, 12), ended.output[-5000:]
    [warning] = ended.summary["warnings"]
    assert "gives output_dir runs/2, so the job's earlier files stay behind in runs/1" in str(warning)
    assert (tmp_path / "runs/1/checkpoint-2").is_dir()
    assert (tmp_path / "runs/2/checkpoint-12").is_dir()


def test_a_resumed_script_keeps_a_numbered_folder_on_which_its_workers_have_disagreed(tmp_path):
    """The disagreement proves that the script has chosen the number, and not the user."""
    script = TRAINER.with_stem("numbered_runs")
    assert run_project(tmp_path, script, W1_IS_LATE="1").summary["steps"] < 12
    ended = run_project(tmp_path, script, options="--resume", W1_IS_LATE="1")
    assert (ended.code, ended.summary["steps"], ended.summary["warnings"]) == (0, 12, []), ended.output[-5000:]
    assert "output_dir stays runs/1, although the script now gives runs/2" in ended.output
    assert (tmp_path / "runs/1/checkpoint-2").is_dir()
    assert (tmp_path / "runs/1/checkpoint-12").is_dir()
