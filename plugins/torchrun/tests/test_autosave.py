"""Real jobs on one host that are saved before planned ends, compared with undisturbed ones under torchrun."""

import json
import os
import shutil
import signal

import pytest

from saved_jobs import AUTOSAVE, LOOP, ON_REQUEST, TRAINER, SavedJob, result_in, steps_in, undisturbed, variables_for
from tests.support.small_disk import fill, make_room, small_disk
from torchrun_jobs import DDP, OURS, PATIENCE_S, Here, ask, events, run, summary

pytestmark = [pytest.mark.live, pytest.mark.timeout(2 * PATIENCE_S)]
THOROUGH = pytest.mark.thorough
NOTICES = "notice:1:5 notice:0:6"  # the second one at the end of an epoch


def train(folder, *words, faults="", ranks=2, code=0, **variables):
    variables |= variables_for(*words)
    ended, output = run(OURS, folder, f"--nproc-per-node={ranks}", *words, FAULTS=faults, **variables)
    assert ended == code, output[-5000:]
    return output


def files_in(folder):
    return sorted(path.relative_to(folder) for path in folder.rglob("*"))


@pytest.mark.proves("autosave")
@pytest.mark.parametrize(
    "features",
    [
        "dropout anchor counter early workers only-model experts",
        "grpo fsdp reference",
        pytest.param("dropout stream schedule adafactor", marks=THOROUGH),
        pytest.param("dropout lora fsdp shards", marks=THOROUGH),
        pytest.param("lora norm fsdp", marks=THOROUGH),
        pytest.param("fsdp unused schedule", marks=THOROUGH),
    ],
)
def test_notices_repeat_no_step_and_change_no_result(tmp_path, features):
    wanted = undisturbed(tmp_path / "plain", TRAINER, *features.split())
    train(tmp_path, *AUTOSAVE, TRAINER, *features.split(), faults=NOTICES)
    assert result_in(tmp_path) == wanted
    assert steps_in(tmp_path) == steps_in(tmp_path / "plain")
    assert files_in(tmp_path / "output") == files_in(tmp_path / "plain/output")
    assert [(one["step"], one["repeated_steps"]) for one in summary(tmp_path)["recoveries"]] == [(5, 0), (6, 0)]
    assert summary(tmp_path)["warnings"] == []
    assert len([*tmp_path.glob("saves/*-step-*")]) == 2


def test_crashes_in_a_save_and_in_a_second_training_lose_one_interval_each(tmp_path):
    script = TRAINER, "dropout", "stages", "stream", "best", "worst"  # the second one overwrites the best checkpoint
    (tmp_path / "trap").write_text("SIGKILL 0 1 -step-000000003-1/.orch-record")
    train(tmp_path, *AUTOSAVE, "--autosave-every=0", *script, faults="kill:0:18")
    assert result_in(tmp_path) == undisturbed(tmp_path / "plain", *script)
    assert steps_in(tmp_path) == sorted([*range(1, 25), 3, 18])
    assert (summary(tmp_path)["steps"], summary(tmp_path)["lost_steps"]) == (24, 2)


def test_a_notice_during_a_save_needs_no_further_step_and_the_resume_neither_stops_early_nor_goes_back(tmp_path):
    script = TRAINER, "impatient", "fallback"
    (tmp_path / "trap").write_text("SIGTERM 1 1 -step-000000007-")
    train(tmp_path, *AUTOSAVE, "--autosave-every=0", *script)
    assert [(one["step"], one["repeated_steps"]) for one in summary(tmp_path)["recoveries"]] == [(7, 0)]
    assert steps_in(tmp_path) == [*range(1, 13)]
    assert result_in(tmp_path) == undisturbed(tmp_path / "plain", *script)


@THOROUGH
@pytest.mark.parametrize("features", ["dropout", "lora", "fsdp"])
def test_a_finished_training_keeps_its_best_model_while_the_next_one_overwrites_the_folder(tmp_path, features):
    script = TRAINER, "stages", "best", "worst", features
    train(tmp_path, *AUTOSAVE, *script, faults="notice:1:23")
    assert result_in(tmp_path) == undisturbed(tmp_path / "plain", *script)
    assert files_in(tmp_path / "output") == files_in(tmp_path / "plain/output")


@THOROUGH
def test_a_script_that_drops_the_last_batches_keeps_its_number_of_ranks(tmp_path):
    train(tmp_path, *AUTOSAVE, TRAINER, "drop-last")
    assert "must be one of 2:" in train(tmp_path, *AUTOSAVE, TRAINER, "drop-last", ranks=4, code=2)


def test_a_terminated_job_continues_on_more_ranks_with_the_same_global_batch(tmp_path):
    words = *AUTOSAVE, TRAINER, "fsdp", "anchor"
    with SavedJob(Here(), tmp_path, os.environ | variables_for(TRAINER)) as job:
        job.allow(0)
        job.begin("--nproc-per-node=2", *words)
        job.run_to(3)
        second = f"--autosave={tmp_path / 'saves'}", *words[1:]
        assert "is in use by the running job" in train(tmp_path / "second", *second, ranks=1, code=2)
        os.kill(job.pid, signal.SIGTERM)
        job.until(lambda: "the job ends (interrupted)" in job.output())
        job.allow(99)
        assert job.end() == 130, job.output()
        assert "saved: step 3" in job.output()
        assert json.loads(job.orch("status", "--json"))["checkpoint"]["step"] == 3
    assert not (tmp_path / "result.json").exists()
    shares = [
        sum(one.stat().st_size for one in tmp_path.glob(f"saves/*/*/*model*/__{rank}_0.distcp")) for rank in (0, 1)
    ]
    assert 0 < shares[0] == pytest.approx(shares[1], rel=0.1)
    assert not [*tmp_path.glob("saves/*/*/*.safetensors")]
    assert "must be one of 1, 2, 4" in train(tmp_path, *words, ranks=3, code=2)
    assert "gradient_accumulation_steps is 1 instead of 2" in train(tmp_path, *words, ranks=4)
    wanted = undisturbed(tmp_path / "plain", *words[len(AUTOSAVE) :])
    assert result_in(tmp_path)["weights"] == pytest.approx(wanted["weights"], abs=1e-5)
    assert steps_in(tmp_path) == [*range(1, 13)]


@THOROUGH
def test_a_sharded_save_of_two_ranks_continues_on_one(tmp_path):
    script = TRAINER, "fsdp", "anchor", "chain"
    train(tmp_path, *AUTOSAVE, *script, STEPS_ALLOWED="4")
    assert "gradient_accumulation_steps is 4 instead of 2" in train(tmp_path, *AUTOSAVE, *script, ranks=1)
    wanted = undisturbed(tmp_path / "plain", *script)
    assert result_in(tmp_path)["weights"] == pytest.approx(wanted["weights"], abs=1e-5)
    assert steps_in(tmp_path) == [*range(1, 13)]


@pytest.mark.parametrize("features", ["dropout schedule best worst", pytest.param("dropout stream", marks=THOROUGH)])
def test_a_chain_of_jobs_that_stop_themselves_ends_like_a_single_job(tmp_path, features):
    script = TRAINER, "chain", *features.split()

    def next_job(name, **options):
        output = train(tmp_path, *AUTOSAVE, f"--summary={name}.json", *script, **options)
        return output, json.loads((tmp_path / f"{name}.json").read_text())["warnings"]

    _, (warning,) = next_job("within-an-epoch", STEPS_ALLOWED="2")
    assert "has returned at step 2 of 12" in warning
    output, _ = next_job("another-training", SETTINGS='{"adam_beta2": 0.9}', code=2)
    assert "with another adam_beta2 (0.999, now 0.9)" in output
    (tmp_path / "notes.txt").unlink()
    output, warnings = next_job("after-an-epoch", STEPS_ALLOWED="4", SETTINGS='{"run_name": "second"}')
    assert "train() continues at step 2 of 12" in output
    assert (warnings[0].endswith("files that are gone: notes.txt"), len(warnings)) == (True, 2)
    _, (warning,) = next_job("last", faults="notice:0:8")
    assert "Tracker has failed after the notice" in warning
    assert steps_in(tmp_path) == [*range(1, 13)]
    assert result_in(tmp_path) == undisturbed(tmp_path / "plain", *script)


@THOROUGH
@pytest.mark.parametrize("features", ["dropout", "dropout schedule best"])
def test_a_restart_does_not_continue_a_training_that_this_job_has_paused(tmp_path, features):
    script = TRAINER, "chain", "stages", *features.split()
    train(tmp_path, *AUTOSAVE, *script, faults="kill:0:14", STEPS_ALLOWED="8")
    assert steps_in(tmp_path) == [*range(1, 9), 13, 14, *range(13, 21)]
    assert result_in(tmp_path) == undisturbed(tmp_path / "plain", *script, STEPS_ALLOWED="8")
    assert "so call 2 begins anew" in train(tmp_path, *AUTOSAVE, *script)
    assert result_in(tmp_path) == undisturbed(tmp_path / "whole", *script)


@THOROUGH
def test_a_training_that_early_stopping_has_ended_stays_closed(tmp_path):
    script = TRAINER, "impatient", "worst"
    for _ in range(2):
        output = train(tmp_path, *AUTOSAVE, *script, SETTINGS='{"eval_steps": 2}')
    assert "an earlier job has finished this training" in output
    assert steps_in(tmp_path) == [*range(1, 5)]


@THOROUGH
def test_a_crash_after_the_scripts_last_checkpoint_adds_no_step(tmp_path):
    script, shorter = (TRAINER, "stateless", "resumes"), {"SETTINGS": '{"max_steps": 9}'}
    (tmp_path / "trap").write_text("SIGKILL 0 1 orch-record")
    train(tmp_path, *AUTOSAVE, *script, **shorter)
    assert (steps_in(tmp_path), len(events(tmp_path, "view"))) == ([*range(1, 10)], 2)
    assert result_in(tmp_path)["weights"] == undisturbed(tmp_path / "plain", *script, **shorter)["weights"]


@THOROUGH
def test_a_training_that_cannot_end_with_its_best_checkpoint_fails(tmp_path):
    script = TRAINER, "chain", "best", "worst"
    train(tmp_path, *AUTOSAVE, *script, STEPS_ALLOWED="7")
    shutil.rmtree(tmp_path / "output")
    assert "the best checkpoint, output/checkpoint-5, is gone, so" in train(tmp_path, *AUTOSAVE, *script, code=2)


@pytest.mark.parametrize(
    ("features", "saves"), [("stateless", []), pytest.param("anchor counter", [5, 10], marks=THOROUGH)]
)
def test_a_crash_goes_back_only_to_the_scripts_own_checkpoint_and_an_unsaved_result_fails(tmp_path, features, saves):
    script = TRAINER, "dropout", "resumes", "unsavable", *features.split()
    train(tmp_path, *AUTOSAVE, *script, faults="kill:0:7", code=1)
    assert steps_in(tmp_path) == [*range(1, 8), *range(6, 13)]
    assert [one["step"] for one in events(tmp_path, "checkpoint")] == saves
    assert result_in(tmp_path)["weights"] == undisturbed(tmp_path / "plain", *script)["weights"]
    assert "the result of train() is not saved" in summary(tmp_path)["failure"]["message"]
    assert summary(tmp_path)["warnings"] == []


@pytest.mark.parametrize(
    ("feature", "text"), [("hidden", "the next loss was"), pytest.param("masks", "batches", marks=THOROUGH)]
)
def test_state_that_nobody_saves_gives_a_warning(tmp_path, feature, text):
    output = train(tmp_path, *AUTOSAVE, TRAINER, feature, faults="notice:1:5")
    (warning,) = summary(tmp_path)["warnings"]
    assert text in warning
    assert warning in output


@THOROUGH
def test_a_script_that_skips_a_finished_fold_does_not_get_its_weights_for_the_next_one(tmp_path):
    output = train(tmp_path, *AUTOSAVE, TRAINER, "stages", "folds", faults="kill:0:14", code=2)
    assert "has finished before with another data set" in output


@pytest.mark.always
def test_a_wrong_resume_ends_the_job_and_so_does_another_command_with_its_folder(tmp_path):
    output = train(tmp_path, *AUTOSAVE, TRAINER, "forgetful", faults="notice:1:5", code=2)
    assert "tensors differ from those that were saved" in output
    assert (steps_in(tmp_path), len(events(tmp_path, "view"))) == ([1, 2, 3, 4, 5], 2)
    assert "has the saves of `plain_trainer.py forgetful`" in train(tmp_path, *AUTOSAVE, TRAINER, code=2)


@pytest.mark.parametrize(
    ("script", "text"), [((DDP,), "should_save()"), pytest.param((TRAINER, "no-skip"), "data_skip", marks=THOROUGH)]
)
def test_a_script_that_cannot_be_saved_is_refused_before_its_first_step(tmp_path, script, text):
    code, output = run(OURS, tmp_path, *AUTOSAVE, *script, GLOO_SOCKET_IFNAME="lo")
    assert (code, summary(tmp_path)["steps"], len(events(tmp_path, "view"))) == (2, 0, 1), output
    assert text in summary(tmp_path)["failure"]["message"]


@pytest.mark.parametrize("features", ["fsdp", pytest.param("fsdp shards", marks=THOROUGH)])
@pytest.mark.always
def test_a_full_disk_and_a_late_save_are_reported_and_leave_the_previous_save(tmp_path, features):
    script = TRAINER, *features.split()
    with small_disk(tmp_path / "saves") as disk, SavedJob(Here(), tmp_path, os.environ | variables_for(TRAINER)) as job:
        job.allow(0)
        job.begin("--nproc-per-node=2", *AUTOSAVE, "--autosave-every=0", "--grace=4", *script)
        job.run_to(3)
        (disk / "room").write_bytes(bytes(16_384))  # so that the save fails in the middle
        fill(disk)
        (disk / "room").unlink()
        job.run_to(5)
        job.wait_for(lambda status: "checkpoint-failed" in [one["kind"] for one in status["problems"]])
        make_room(disk)
        (tmp_path / "trap").write_text("SIGSTOP 0 1 orch-record")
        job.orch("stop")
        job.until(lambda: "the job ends (stopped)" in job.output())
        job.allow(99)
        assert job.end() == 1, job.output()
        assert [one["text"].partition(":")[0] for one in events(tmp_path, "checkpoint-failed")] == [
            "a save has failed, and earlier ones are kept",
            "the script has ended with 3 unsaved steps",
        ]
        assert "did not fit into 4 s" in summary(tmp_path)["failure"]["message"]
        (tmp_path / "trap").unlink(missing_ok=True)
        train(tmp_path, *AUTOSAVE, *script)
        assert len([*disk.glob("*-step-*")]) == 2
    assert steps_in(tmp_path) == [*range(1, 6), *range(3, 13)]
    assert result_in(tmp_path) == undisturbed(tmp_path / "plain", *script)


def test_a_hand_written_loop_saves_at_a_notice_and_on_request_and_the_dashboard_shows_it(tmp_path):
    with SavedJob(Here(), tmp_path, os.environ | variables_for(LOOP) | {"FAULTS": "notice:1:3"}) as job:
        job.allow(0)
        job.begin("--nproc-per-node=2", *ON_REQUEST, "--dashboard", "--dashboard-port=0", LOOP, "100")
        job.run_to(6)
        job.wait_for(lambda status: status["step"] == 6)
        job.orch("checkpoint", "now")
        job.step_until(lambda: len(events(tmp_path, "checkpoint")) == 2)
        saved = sorted(int(path.name) for path in tmp_path.glob("own/*"))
        assert [one["step"] for one in json.loads(job.orch("history", "--json"))["checkpoints"]] == saved
        job.until(lambda: sorted(one["step"] for one in ask(job, "checkpoints")["checkpoints"]) == saved)
        job.allow(999)
        assert job.end() == 0, job.output()
    assert (saved[0], steps_in(tmp_path)) == (3, [*range(1, 101)])
    assert result_in(tmp_path) == undisturbed(tmp_path / "plain", LOOP, "100")
    assert not (tmp_path / "plain/own").exists()
