"""Tests of what happens to a script's files when its code runs again. Each `with job.worker()` is one process."""

import builtins
import gc
import glob
import gzip
import io
import json
import logging.handlers
import multiprocessing
import os
import pickle
import shutil
import sqlite3
import subprocess
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.torch
import torch

from orch_core.contracts.errors import OrchError
from orch_core.contracts.job import JobSpec
from orch_runtime.local import kept_files, subprocess_backups
from orch_runtime.local.kept_files import Clash, KeptFiles
from orch_runtime.local.output_record import OutputRecord, Use
from orch_runtime.worker.outputs import differences, pass_writes, shared_logs, updated_files
from orch_runtime.worker.outputs.file_events import unobserved
from orch_runtime.worker.outputs.loop_points import Place, Point
from orch_runtime.worker.outputs.script_outputs import IncompleteEnd, ScriptOutputs
from orch_runtime.worker.outputs.training_writes import ScriptPosition
from orch_runtime.worker.process import result_warnings


class Restarted(BaseException):
    pass


class Job:
    def __init__(self, folder):
        self.folder, self.warnings, self.started_at, self.resume = folder, [], time.time(), ()
        self.step, self.is_training, self.lives = 0, False, 0
        self.options, self.flaws, self.shard = {}, [], None

    @contextmanager
    def worker(self, slot="w0", *, is_killed=False, is_adapted=True):
        def restart(why):
            raise Restarted(why)

        self.lives, self.is_training = self.lives + 1, False
        setting = SimpleNamespace(
            folder=self.folder,
            spec=JobSpec(name=self.folder.name, script="train.py", resume=self.resume, **self.options),
            started_at=self.started_at,
            worker=f"{slot}.{self.lives}",
            process=f"{slot}.{self.lives}",
            local_rank=0,
            generation=0,
            results="",
        )
        position = ScriptPosition(
            lambda: self.step,
            lambda: self.is_training,
            lambda: False,
            lambda: self.is_training,
            lambda: True,
            lambda: True,
            lambda: self.shard,
            lambda: (self.step / 7 + 0.1, self.step / 7 + 0.2),
        )
        self.outputs = outputs = ScriptOutputs(
            setting, position, self.warnings.append, lambda text, files: self.flaws.append(text), restart
        )
        if is_killed:
            outputs.stop = outputs.attempts.retry_setup = lambda *_, **__: None
        with outputs.watched():
            if is_adapted:
                outputs.declare_adapted()
            yield outputs

    def train(self):
        self.is_training = True
        self.outputs.advance()

    def reach(self, step, place=Place.BATCH):
        """Pass a point of the loop, as the worker's loops do."""
        self.step, self.is_training = step, True
        point = Point(step, 0, place)
        self.outputs.reach(point, is_announced=True)
        is_arriving = self.outputs._is_in_setup
        self.outputs.arrive(point)
        if is_arriving:
            self.outputs.meet_others()
        if self.outputs.main_progress is not None:
            self.outputs.main_progress.reach(point)

    def end(self):
        self.is_training = False
        self.outputs.end_training()

    def start_again(self, *, resumes):
        self.started_at, self.resume, self.lives = self.started_at + 0.002, ("newest",) * resumes, 0


@pytest.fixture
def job(tmp_path, monkeypatch):
    for name in ("stat", "lstat", "listdir", "scandir", "mkdir"):
        monkeypatch.setattr(os, name, getattr(os, name))  # so that hiding is undone
    for module in (builtins, io):
        monkeypatch.setattr(module, "open", module.open)
    monkeypatch.setattr(differences, "_mentions", lambda _: False)  # it would search the tests' modules
    (folder := tmp_path / ".orch" / "job").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    job = Job(folder)
    monkeypatch.setattr(result_warnings, "_recorder", lambda text, **_: job.warnings.append(text))
    return job


@pytest.fixture
def trained(job):
    """Return a job whose killed main worker has written a log and a model."""
    with job.worker(is_killed=True):
        os.makedirs("out")
        Path("out/log").write_text("header\n")
        job.train()
        append("out/log", "1\n")
        torch.save("trained", "out/model.pt")
    return job


def append(path, text):
    with open(path, "a") as file:
        file.write(text)


def read(path):
    return Path(path).read_text()


@pytest.mark.parametrize(
    "destroy",
    [
        "shutil.rmtree('out')",
        "[os.remove(name) for name in glob.glob('out/*')]",
        "Path('out/log').unlink(); Path('out/log').write_text('header\\n')",
        "Path('out/log').write_text('header\\n')",
        "open('out/log', 'w+').close()",
        "os.truncate('out/log', 0)",
        "os.close(os.open('out/log', os.O_WRONLY | os.O_TRUNC))",
        "Path('new').write_text('header\\n'); os.replace('new', 'out/log')",
    ],
)
@pytest.mark.parametrize("resumes", [False, True])
def test_files_written_during_training_survive_any_call_that_would_destroy_them(trained, destroy, resumes):
    if resumes:
        trained.start_again(resumes=True)
    with trained.worker():
        exec(destroy)
        assert not os.path.exists("out/log") or "1" not in read("out/log")
        trained.train()
    assert (read("out/log"), torch.load("out/model.pt"), trained.warnings) == ("header\n1\n", "trained", [])
    assert sorted(glob.glob("out/*")) == ["out/log", "out/model.pt"]


def test_a_script_may_delete_the_output_of_an_earlier_job_with_the_same_name_if_it_is_not_resuming(trained):
    trained.start_again(resumes=False)
    with trained.worker():
        shutil.rmtree("out")
        trained.train()
    assert not os.path.exists("out")


def test_a_restarted_script_can_clear_a_scratch_folder_that_training_did_not_write_to(job):
    for number, slot in enumerate(("w0", "w1", "w0")):
        with job.worker(slot, is_killed=True):
            shutil.rmtree("scratch", ignore_errors=True)
            os.makedirs("scratch")
            append("scratch/data", "row\n")
            subprocess.run(["touch", f"scratch/native-{number}"], check=True)
            job.train()
    assert (sorted(os.listdir("scratch")), read("scratch/data"), job.warnings) == (["data", "native-2"], "row\n", [])


def test_a_file_that_a_subprocess_wrote_into_a_training_output_folder_survives(job):
    with job.worker():
        job.train()
        os.makedirs("out/step-1")
        subprocess.run(["touch", "out/step-1/weights"], check=True)
    with job.worker():
        shutil.rmtree("out")
        job.train()
    assert os.path.exists("out/step-1/weights")


@pytest.mark.parametrize("deletes", [False, True])
def test_a_log_file_that_a_restarted_script_reopens_for_writing_keeps_its_earlier_rows(job, deletes):
    for row in ("1\n", "2\n"):
        with job.worker():
            if deletes:
                Path("log").unlink(missing_ok=True)
            with open("log", "w") as log:
                log.write("header\n")
                job.train()
                log.write(row)
                job.train()
                assert read("log").endswith(row)
    assert (read("log"), job.warnings) == ("header\n1\n2\n", [])


def test_a_reopened_log_is_continued_at_its_end_if_another_worker_has_put_it_back(job):
    for row in ("1\n", "2\n"):
        with job.worker() as outputs, open("log", "w", buffering=1) as log:
            log.write("header\n")
            with unobserved():
                KeptFiles(outputs._folder).put_back([os.path.realpath("log")])
            job.train()
            log.write(row)
            job.train()
    assert read("log") == "header\n1\n2\n"


@pytest.mark.parametrize(("row", "at_risk"), [("1\n", "log"), ("", "")])
def test_a_shared_log_may_be_incomplete_if_only_another_worker_has_had_rows_for_it(job, row, at_risk):
    with job.worker(is_killed=True), open("log", "w") as log:
        log.write("header\n")
        job.train()
    with job.worker("w1"), open("log", "w") as log:
        log.write("header\n")
        job.train()
        log.write(row)
        job.train()
    with job.worker() as outputs:
        assert outputs.unannounced_files(has_test=False) == at_risk


def test_a_restarted_script_can_overwrite_an_open_output_file_by_seeking_to_its_start(job):
    for text in ("[1]", "[2]"):
        with job.worker(), open("status.json", "w") as file:
            job.train()
            file.seek(0)
            file.write(text)
            job.train()
    assert read("status.json") == "[2]"


def test_a_gzip_log_that_a_restarted_script_overwrites_is_backed_up_with_a_warning(job):
    for row in (b"1", b"2"):
        with job.worker(), gzip.open("log.gz", "wb") as log:
            job.train()
            log.write(row)
    assert [gzip.decompress(Path(name).read_bytes()) for name in ("log.gz.earlier-1", "log.gz")] == [b"1", b"2"]
    assert "log.gz.earlier-1" in job.warnings[0]


def test_a_log_file_is_backed_up_if_a_restarted_script_truncates_it_in_its_first_step(job):
    for row in ("1\n", "2\n"):
        with job.worker():
            job.train()
            with open("log", "w") as log:
                log.write(row)
                job.train()
    assert (read("log.earlier-1"), read("log")) == ("1\n", "2\n")
    assert "log.earlier-1" in job.warnings[0]


def test_a_log_that_each_new_worker_truncates_during_training_is_kept_as_a_backup(job):
    for row in ("1\n", "2\n"):
        with job.worker():
            job.train()
            Path("log").write_text("")
            append("log", row)
    assert (read("log.earlier-1"), read("log")) == ("1\n", "2\n")


def test_output_written_just_before_a_file_is_closed_survives_when_a_restarted_script_reopens_the_file(job):
    for rows in ("1\n", ""):
        with job.worker(), open("results", "w") as file:
            job.train()
            file.write(rows)
    assert read("results") == "1\n"


def test_a_resumed_script_may_overwrite_a_file_that_was_created_while_the_job_was_stopped(job):
    with job.worker():
        os.makedirs("data")
        job.train()
    Path("data/input").write_text("old")
    os.utime("data/input", (time.time(),) * 2)
    job.start_again(resumes=True)
    with job.worker() as outputs:
        outputs._setup.began_at += 60
        Path("data/input").write_text("new")
        job.train()
    assert (os.listdir("data"), read("data/input")) == (["input"], "new")


def test_the_startup_code_of_a_joiner_cannot_delete_the_output_folder_of_the_running_job(trained):
    with pytest.raises(Restarted), trained.worker("w1"):
        shutil.rmtree("out", ignore_errors=True)
    with trained.worker("w1"):
        shutil.rmtree("out", ignore_errors=True)
        assert read("out/log") == "header\n1\n"
        trained.train()


def test_when_orch_hides_training_output_from_a_restarted_script_folders_made_before_training_stay_visible(trained):
    with trained.worker():
        os.makedirs("vocabulary")
        trained.train()
    with pytest.raises(Restarted), trained.worker():
        os.makedirs("out")
    with trained.worker():
        assert sorted(os.listdir()) == [".orch", "vocabulary"]
        trained.train()


def test_a_restarted_scripts_initial_save_does_not_overwrite_the_trained_model(trained):
    with trained.worker():
        torch.save("initial", "out/model.pt")
        trained.train()
    assert (torch.load("out/model.pt"), torch.load("out/model.pt.set-up-1")) == ("trained", "initial")
    assert "out/model.pt.set-up-1" in trained.warnings[0]


@pytest.mark.parametrize("slot", ["w0", "w1"])
def test_a_line_that_a_later_setup_appends_again_is_in_the_log_once(job, slot):
    with job.worker(is_killed=True):
        append("log", "10:00:00 started\n")
        job.reach(0)
        append("log", "row\n")
        job.reach(1)
    with job.worker(slot):
        append("log", "10:00:00 started\n")
        job.reach(1)
    assert (read("log"), job.warnings, job.flaws) == ("10:00:00 started\nrow\n", [], [])
    kept = "removed-rows" if slot == "w0" else "other-workers/w1.2"
    assert read(job.outputs._folder / kept / "log") == "10:00:00 started\n"


@pytest.mark.parametrize("block", ["{{\n  lr: {}\n}}\n", "Started at 10:00:0{}\n"])
def test_a_later_setups_block_stays_whole_if_any_of_it_is_new(job, block):
    for number in range(2):
        with job.worker():
            append("log", block.format(number))
            job.reach(0)
    assert (read("log"), job.flaws) == (block.format(0) + block.format(1), [])
    assert ["more than once" in text for text in {*job.warnings}] == [True]


def open_on_another_worker(job, text):
    with unobserved():
        other = OutputRecord(job.outputs._folder, "w1", job.started_at, resumes=False)
        other.add_writer(os.path.abspath("log"), "set-up", "0 w1.1")
        append("log", text)


def test_recurring_lines_stay_in_a_log_that_all_workers_open_but_only_one_writes(job):
    with job.worker():
        append("log", "Net(\n)\n)\n")
        open_on_another_worker(job, "")
        job.reach(0)
    assert (read("log"), job.warnings) == ("Net(\n)\n)\n", [])


def test_a_shared_log_loses_the_row_at_the_top_of_the_first_epoch_on_a_return_to_the_start(job):
    for is_first in (True, False):
        with job.worker(is_adapted=False, is_killed=is_first) as outputs:
            append("log", "header\n")
            open_on_another_worker(job, "header\n" * is_first)
            meet_others, outputs.meet_others = outputs.meet_others, lambda: None
            job.reach(0, min(Place))
            append("log", "epoch 0\n")
            job.reach(0)
            meet_others()
            append("log", "step 1\n")
            job.reach(1)
        job.step = 0
    assert (read("log").count("epoch 0"), read("log").count("step 1"), job.flaws) == (1, 1, [])


@pytest.mark.parametrize("removes", [False, True])
def test_the_repetition_of_run_once_destroys_no_data(job, removes):
    Path("data").write_text("rows")
    os.utime("data", (1, 1))
    for slot in ("w0", "w1"):
        with job.worker(slot, is_adapted=False, is_killed=True) as outputs:
            job.train()
            with outputs.for_job(), outputs.attempt("once", 1):
                if slot == "w0":
                    as_script(
                        "Path('packed').write_text('rows'); removes and Path('data').unlink()",
                        Path=Path,
                        removes=removes,
                    )
    assert read("packed" if removes else outputs._folder / "removed-rows" / "packed") == "rows"
    assert (["written packed" in text for text in job.warnings], job.flaws) == ([True] * removes, [])


def test_an_open_binary_file_is_searched_for_a_shards_loss_only_a_few_times(job, monkeypatch):
    reads = []
    with job.worker(is_adapted=False) as outputs, open("events", "wb") as file, open("idle", "w"):
        job.reach(0)
        with outputs.in_trial():
            monkeypatch.setattr(pass_writes.log_lines, "read", lambda path, *_: reads.append(path) or [])
        for step in range(1, 30):
            file.write(b"\0")
            job.reach(step)
    assert reads == [os.path.abspath("events")] * pass_writes.COMPARED_ROWS


@pytest.mark.parametrize("is_read", [False, True])
def test_what_all_first_workers_append_in_their_setup_is_there_once_or_fails_the_job(job, is_read):
    Path("log").write_text("header\n")  # of an earlier job
    with job.worker(is_killed=True) as outputs:
        append("log", "header\n-\n-\n")
        read("log") if is_read else None
        with unobserved():
            for slot in ("w1", "w2"):
                other = OutputRecord(outputs._folder, slot, job.started_at, resumes=False)
                other.add_writer(os.path.abspath("log"), "set-up", f"{os.path.getsize('log')} {slot}.1")
                append("log", "header\n-\n-\n")
        job.reach(0)
    assert read("log") == "header\n" + "header\n-\n-\n" * (3 if is_read else 1)
    assert ["appended the same data to log" in text for text in job.flaws] == [True] * is_read


def test_a_resumed_script_that_calls_orch_directly_may_truncate_its_own_log_file(job):
    with job.worker(is_adapted=False):
        job.train()
        append("log", "1\n2\n3\n")
    job.start_again(resumes=True)
    with job.worker(is_adapted=False):
        Path("log").write_text(read("log")[:4])
        job.train()
    assert (read("log"), job.warnings) == ("1\n2\n", [])


@pytest.mark.parametrize("has_successor", [False, True])
def test_output_files_are_restored_if_a_worker_is_killed_after_its_startup_code_deleted_them(trained, has_successor):
    with trained.worker(is_killed=True):
        shutil.rmtree("out")
    assert not os.path.exists("out")
    if has_successor:
        with trained.worker():
            trained.train()
    else:
        kept = KeptFiles(trained.folder / "outputs")
        kept.put_back(kept.abandoned(f"{trained.folder}/"))
    assert read("out/log") == "header\n1\n"


@pytest.mark.parametrize(
    "refusal",
    [
        "os.makedirs('out')",
        "assert not Path('out').exists()",
        "os.makedirs('out', exist_ok=True); assert not os.listdir('out') + glob.glob('out/*')",
        "open('out/log', 'x').close()",
    ],
)
def test_a_script_that_fails_because_its_output_exists_is_restarted_with_that_output_hidden(trained, refusal, capsys):
    with pytest.raises(Restarted), trained.worker():
        exec(refusal)
    assert "will not see out" in capsys.readouterr().err
    with trained.worker():
        exec(refusal)
        trained.train()
        assert (sorted(os.listdir("out")), read("out/log")) == (["log", "model.pt"], "header\n1\n")


def test_a_script_that_fails_at_startup_is_retried_once_and_later_starts_see_the_real_clock_and_files(trained):
    for error in (Restarted, ZeroDivisionError):
        with pytest.raises(error), trained.worker() as outputs:
            assert not outputs.attempts.has_real_clock
            raise ZeroDivisionError
    with trained.worker() as outputs:
        assert outputs.attempts.has_real_clock and os.listdir("out")
        trained.train()


def test_creating_an_output_folder_that_existed_before_the_job_still_raises_file_exists_error(job):
    os.makedirs("out")
    with pytest.raises(FileExistsError), job.worker():
        os.makedirs("out")


def interrupt(job, block):
    with job.worker(is_killed=True) as outputs:
        job.train()
        outputs.begin_block("train.py:9")
        block()


def repeat(job, block):
    with job.worker() as outputs:
        job.train()
        assert outputs.obstacle("train.py:9") == ""
        outputs.begin_block("train.py:9")
        block()
        outputs.end_block()


def test_a_log_row_appears_only_once_if_the_code_that_appends_it_is_interrupted_and_rerun(trained):
    for run in (interrupt, repeat):
        run(trained, lambda: append("out/log", "2\n"))
    assert (read("out/log"), trained.warnings) == ("header\n1\n2\n", [])


def test_rerunning_interrupted_code_keeps_a_log_row_that_another_program_has_appended_meanwhile(trained):
    interrupt(trained, lambda: append("out/log", "2\n"))
    append("out/log", "foreign\n")
    repeat(trained, lambda: append("out/log", "2\n"))
    assert read("out/log") == "header\n1\n2\nforeign\n2\n"
    assert "has run twice, so out/log has the lines of both runs" in trained.flaws[0]


def test_a_scripts_checkpoint_rotation_deletes_no_extra_file_when_it_is_interrupted_and_run_again(job):
    def rotate():
        for name in sorted(glob.glob("save-*"))[:-1]:
            os.remove(name)
        torch.save(3, "save-3")

    Path("save-1").touch(), Path("save-2").touch()
    interrupt(job, rotate)
    repeat(job, rotate)
    assert (sorted(glob.glob("save-*")), job.warnings) == (["save-2", "save-3"], [])


@pytest.mark.parametrize("back_up", [os.rename, shutil.copy])
def test_script_code_interrupted_by_a_worker_death_is_not_rerun_if_it_has_overwritten_its_own_input_file(
    trained, back_up
):
    interrupt(trained, lambda: (back_up("out/model.pt", "before.pt"), torch.save("torn", "out/model.pt")))
    with trained.worker() as outputs:
        trained.train()
        assert "out/model.pt" in outputs.obstacle("train.py:9")


def test_interrupted_post_training_code_that_moved_the_output_folder_reruns_only_on_resume_and_loses_nothing(trained):
    def script(**options):
        with trained.worker(**options):
            os.makedirs("out", exist_ok=True)
            trained.end()
            shutil.rmtree("final", ignore_errors=True)
            os.rename("out", "final")

    script(is_killed=True)
    with pytest.raises(IncompleteEnd, match="moved out to final"):
        script()
    trained.start_again(resumes=True)
    script()
    assert torch.load("final/model.pt") == "trained"


def test_a_file_that_a_stopped_script_has_replaced_under_release_0_1_is_handed_back_at_the_resume(job):
    with job.worker(is_adapted=False):
        job.train()
        torch.save("whole", "best")
    backups = job.folder / "outputs" / "replaced-at-stop-1"
    KeptFiles(backups).keep(os.path.abspath("best"), Clash.KEEP_BESIDE, owner="", copies=True, beside=str(backups))
    torch.save("half", "best")
    job.start_again(resumes=True)
    with job.worker(is_adapted=False):
        job.train()
    assert (torch.load("best"), torch.load("best.earlier-1")) == ("half", "whole")
    assert "best.earlier-1" in job.warnings[0]


def test_a_backup_of_an_earlier_experiment_survives_when_the_startup_code_that_made_it_runs_again(job):
    os.mkdir("out")
    Path("out/model").write_text("last week")
    job.started_at += 1
    for text in ("first", "second", "third"):
        with job.worker(is_killed=True):
            shutil.rmtree("out.bak", ignore_errors=True)
            os.rename("out", "out.bak")
            os.mkdir("out")
            job.train()
            Path("out/model").write_text(text)
    assert (read("out/model"), read("out.bak/model")) == ("third", "last week")


def test_a_restarted_script_can_replace_a_folder_that_its_startup_code_had_created_and_renamed(job):
    for name in ("first", "second"):
        with job.worker(is_killed=True):
            shutil.rmtree("data", ignore_errors=True)
            subprocess.run(f"mkdir new && touch -d 2020-01-01 new/{name} new", shell=True, check=True)
            os.rename("new", "data")
            job.train()
    assert (os.listdir("data"), job.warnings) == (["second"], [])


def test_a_log_file_in_the_checkpoint_folder_keeps_its_rows_when_the_script_restarts(job):
    job.options = {"checkpoint": os.path.abspath("runs")}
    for row in ("1\n", "2\n"):
        with job.worker(is_killed=True):
            os.makedirs("runs/job", exist_ok=True)
            Path("runs/job/log.json").unlink(missing_ok=True)
            Path("runs/job/log.json").write_text("header\n")
            job.train()
            append("runs/job/log.json", row)
    assert (read("runs/job/log.json"), job.warnings) == ("header\n1\n2\n", [])


@pytest.mark.parametrize("buffering", [0, -1])
def test_a_reopened_log_keeps_its_rows_after_a_restart_even_if_orch_cannot_find_its_python_file_object(
    job, buffering, monkeypatch
):
    monkeypatch.setattr(gc, "get_objects", list)  # as after gc.freeze()
    for row in (b"1\n", b"2\n"):
        with job.worker(is_killed=True), open("log", "wb", buffering) as log:
            job.train()
            log.write(row)
            log.flush()
            job.train()
    assert (read("log"), job.warnings) == ("1\n2\n", [])


def test_a_memory_mapped_output_file_that_a_restarted_script_recreates_is_backed_up_with_a_warning(job):
    for index in range(2):
        with job.worker(is_killed=True):
            losses = np.memmap("losses", "u1", "w+", shape=2)
            losses.flush()
            os.utime("losses", (0, 0))  # the clock of files is coarse
            job.train()
            losses[index] = 7
            job.train()
            del losses
    assert [Path(name).read_bytes() for name in ("losses.earlier-1", "losses")] == [b"\7\0", b"\0\7"]
    assert "losses.earlier-1" in job.warnings[0]


def test_deleting_many_old_files_reads_the_list_of_training_outputs_only_once(job, monkeypatch):
    os.mkdir("cache")
    for number in range(50):
        Path(f"cache/{number}").touch()
    now, readings = time.time() + 1, []
    with job.worker() as outputs:
        monkeypatch.setattr(time, "time", lambda: now)
        monkeypatch.setattr(outputs._record, "refresh", lambda: readings.append(now))
        shutil.rmtree("cache")
        assert len(readings) == 1
        job.train()


@pytest.mark.parametrize("is_made_in_setup", [False, True])
def test_a_warning_lists_both_folders_if_a_restarted_script_creates_a_second_output_folder(job, is_made_in_setup):
    folders = ["runs/20200101-0000", time.strftime("runs/%Y%m%d-%H%M", time.localtime(time.time() + 120))]
    for folder in folders:
        with job.worker():
            if is_made_in_setup:
                os.makedirs(folder)
            job.train()
            os.makedirs(f"{folder}/step-1")
            torch.save(1, f"{folder}/step-1/model.pt")
    assert [text.endswith(", ".join(folders)) for text in job.warnings] == [True]


def test_end_of_epoch_code_can_create_its_folder_again_when_an_interrupted_epoch_is_resumed(job):
    for text in ("half", "whole"):
        with job.worker(is_adapted=False):
            job.train()
            os.makedirs("epoch-0")
            assert os.listdir("epoch-0") == [] or read("epoch-0/model") == "half"
            Path("epoch-0/model").write_text(text)
            Path(f"epoch-0/{text}").touch()
            with pytest.raises(FileExistsError):
                os.mkdir("epoch-0")
        job.start_again(resumes=True)
    assert (sorted(os.listdir("epoch-0")), read("epoch-0/model")) == (["half", "model", "whole"], "whole")
    job.step += 1
    with job.worker(is_adapted=False):
        job.train()
        with pytest.raises(FileExistsError):
            os.mkdir("epoch-0")


def test_a_step_repeated_after_a_restart_may_mkdir_an_existing_folder_only_if_that_step_created_it(job):
    with job.worker(is_killed=True):
        job.train()
        for job.step in (4, 6, 8):
            os.makedirs(f"out/{job.step}")
            Path(f"out/{job.step}/model").touch()
    job.step = 5
    with job.worker():
        job.train()
        job.step = 6
        os.makedirs("out/6")
        for taken in ("out/4", "out/6", "out/8"):
            with pytest.raises(FileExistsError):
                os.makedirs(taken)
    assert os.listdir("out/6") == ["model"]


def test_mkdir_still_raises_for_a_folder_that_a_worker_in_another_slot_has_created(job):
    with job.worker(is_killed=True):
        job.train()
        os.mkdir("lock")
    with job.worker("w1") as outputs:
        job.train()
        with pytest.raises(FileExistsError):
            os.mkdir("lock")
        with outputs.for_job():
            os.mkdir("lock")


def test_a_survivor_that_repeats_a_call_of_the_main_worker_may_create_its_folder_again(job):
    with job.worker("w1", is_adapted=False) as survivor:
        job.train()
        with job.worker(is_adapted=False) as outputs:
            job.train()
            with outputs.for_job():
                os.mkdir("epoch-1")
        with survivor.for_job(), survivor.attempt("once", 0):
            os.mkdir("epoch-1")
            with pytest.raises(FileExistsError):
                os.mkdir("epoch-1")


@pytest.mark.parametrize(("row", "is_twice"), [("step 5\n", True), ("step 5 took 2 s\n", False)])
def test_a_log_that_keeps_the_rows_of_repeated_steps_fails_the_job_if_it_has_them_twice(job, row, is_twice):
    for job.step, text in ((9, "step 5\n"), (4, row)):
        with job.worker():
            job.train()
            append("log", text)
    assert ["from log, which now has them twice" in text for text in job.flaws] == [True] * is_twice
    assert ["may have their lines twice" in text for text in job.warnings] == [True] * (not is_twice)


@pytest.mark.parametrize(("row", "is_common", "fails"), [("1", True, True), ("1", False, False), ("{}", True, False)])
def test_a_job_fails_if_its_workers_append_the_same_rows_in_common_code(job, row, is_common, fails):
    for rank in range(2):
        with job.worker(f"w{rank}") as outputs:
            outputs.is_same_on_all = lambda: is_common
            job.train()
            append("rows", f"{row.format(rank)}\n")
    assert (["the same rows to rows" in text for text in job.flaws], job.warnings) == ([True] * fails, [])


def test_a_notice_lists_the_files_that_are_written_per_rank(job):
    for rank in range(2):
        with job.worker(f"w{rank}"):
            job.train()
            append(f"rows-{rank}", "row\n")
    assert [text.startswith("rows-0, rows-1") for text in job.warnings] == [True]


def as_script(source, **names):
    exec(source, {"__name__": "__main__", "torch": torch, **names})


@pytest.mark.parametrize("slot", ["w0", "w1"])
@pytest.mark.parametrize(
    ("write", "wrong"),
    [
        ("with open('rows', 'a') as file: print('loss', value, file=file)", "rows"),
        ("print('loss', value, file=log)", ""),  # a data set or a thread may write such lines
        ("torch.save(value, 'outputs.pt')", "outputs.pt"),
        ("torch.save('weights', 'model.pt')", ""),
        ("value or print('a single notice', file=log)", ""),
    ],
)
def test_a_file_that_each_pass_of_a_trial_writes_fails_the_job(job, slot, write, wrong):
    with job.worker(is_killed=True), open("log", "w"):
        job.reach(0)
    with job.worker(slot, is_adapted=False) as outputs, open("log", "w") as log:
        job.reach(0)
        with outputs.in_trial():
            for value in (0.0, 0.5, 0.25):
                as_script(write, value=value, log=log)
    assert [f"writes {wrong} before the backward pass" in text for text in job.flaws] == [True] * bool(wrong)


@pytest.mark.parametrize(("steps", "fails"), [((7, 7), True), ((7, 8), False)])
def test_rows_that_two_shards_of_one_step_append_fail_the_job(job, steps, fails):
    for shard, step in enumerate(steps):
        with job.worker(f"w{shard}", is_adapted=False) as outputs:
            job.reach(step)
            with outputs.in_trial():
                job.shard = shard
            as_script("with open('rows', 'a') as file: print(shard, file=file)", shard=shard)
            job.shard = None
    assert ["writes rows before the backward pass" in text for text in job.flaws] == [True] * fails


@pytest.mark.parametrize(("offset", "fails"), [(0.1, True), (0.2, False)], ids=["shard", "batch"])
def test_a_main_workers_log_with_the_loss_of_its_own_shard_fails_the_job(job, offset, fails):
    with job.worker(is_adapted=False) as outputs, open("log", "w") as log:
        job.reach(0)
        with outputs.in_trial():
            pass
        for step in range(1, 4):
            print(f"loss {step / 7 + offset:.4f}", file=log)
            job.reach(step)
    assert ["writes log before the backward pass" in text for text in job.flaws] == [True] * fails


@pytest.mark.parametrize("module", ["__main__", "wandb"])
def test_a_job_fails_if_ray_will_delete_the_scripts_own_files(job, monkeypatch, module):
    (cache := Path("runtime_resources/working_dir_files/package")).mkdir(parents=True)
    monkeypatch.chdir(cache)
    with job.worker():
        job.train()
        as_script("torch.save(1, 'model.pt')", __name__=module)
    named = [[text.startswith("Ray will delete model.pt") for text in texts] for texts in (job.flaws, job.warnings)]
    assert named == ([[True], []] if module == "__main__" else [[], [True]])


@pytest.mark.parametrize("first", ["w0", "w1"])
def test_a_second_worker_cannot_append_the_same_rows_in_a_scripts_own_loop(job, first):
    with job.worker(first, is_adapted=False):
        job.train()
        append("rows", "row\n")
    with job.worker({"w0": "w1", "w1": "w0"}[first], is_adapted=False) as outputs:
        job.train()
        with pytest.raises(OrchError, match=r"same rows to rows: .* run\.once"):
            append("rows", "row\n")
        with outputs.for_job():
            append("rows", "once\n")
    job.start_again(resumes=True)
    with job.worker(is_adapted=False):  # after the script has got its `if run.is_main:`
        job.train()
        append("rows", "main\n")
    assert Path("rows").read_text() == "row\nonce\nmain\n"


def rewrite_table(row):
    Path("table").write_text(Path("table").read_text() + row)


def extend_table_in_place(row):
    with open("table", "r+") as file:
        file.write(row if file.read() else "")


def replace_table(row):
    Path("new").write_text(Path("table").read_text() + row)
    os.replace("new", "table")


@pytest.mark.parametrize(
    ("update", "is_adapted", "remedy"),
    [
        (rewrite_table, False, "run.once"),
        (extend_table_in_place, False, "run.once"),
        (replace_table, False, "run.once"),
        (replace_table, True, "is_main_process"),
    ],
)
def test_a_second_worker_cannot_read_and_rewrite_the_same_table(job, update, is_adapted, remedy):
    Path("table").write_text("head\n")
    with job.worker("w0", is_adapted=is_adapted):
        job.train()
        update("row\n")
    with job.worker("w1", is_adapted=is_adapted):
        job.train()
        with pytest.raises(OrchError, match=f"read and rewrite table: .*{remedy}"):
            update("row\n")
    assert Path("table").read_text() == "head\nrow\n"


def test_a_worker_cannot_read_and_rewrite_a_table_that_another_has_just_created(job):
    with job.worker("w1", is_adapted=False):
        job.train()
        Path("table").write_text("row\n")
    with job.worker("w0", is_adapted=False):
        job.train()
        with pytest.raises(OrchError, match="read and rewrite table"):
            rewrite_table("row\n")


def test_all_workers_may_write_a_file_that_does_not_depend_on_its_earlier_content(job):
    for slot in ("w0", "w1"):
        with job.worker(slot, is_adapted=False):
            job.train()
            for step in range(3):
                job.reach(step)
                Path("latest").write_text("begun")
                Path("latest").write_text(f"{Path('latest').read_text()} and ended {step}")
    assert Path("latest").read_text() == "begun and ended 2"


def test_rows_behind_a_test_of_the_process_group_fail_the_job_but_saves_do_not(job, monkeypatch):
    monkeypatch.setattr(differences, "_mentions", lambda pattern: pattern is differences.GROUP_TEST)
    for slot in ("w0", "w1"):
        with job.worker(slot):
            job.train()
            torch.save(1, "model.pt")
            append("rows", "1\n")
    assert (["the same rows to rows:" in text for text in job.flaws], job.warnings) == ([True], [])


def test_a_file_that_one_worker_writes_on_behalf_of_the_job_causes_no_warning(job):
    for slot in ("w0", "w1"):
        with job.worker(slot) as outputs:
            job.train()
            with outputs.for_job():
                append("rows", "row\n")
    assert job.warnings == []


# ---------------------------------------------------------------- the script's own checkpoints


@pytest.mark.parametrize("load", ["torch.load('out/model.pt')", "Path('out/model.pt').read_bytes()"])
def test_a_script_that_loads_its_own_checkpoint_at_startup_is_restarted_with_that_file_hidden(trained, load):
    with pytest.raises(Restarted, match=r"reads out/model\.pt"), trained.worker():
        exec(load)
    with trained.worker() as outputs:
        assert (os.listdir("out"), os.path.exists("out/model.pt")) == (["log"], False)
        with pytest.raises(FileNotFoundError):
            exec(load)
        assert (read("out/log"), outputs.attempts.checkpoints_read) == ("header\n1\n", "")
        trained.train()
        assert torch.load("out/model.pt") == "trained"


def test_orch_stops_hiding_a_scripts_own_checkpoint_file_if_the_restarted_script_fails_without_it(trained):
    for _ in range(3):  # with all files, without the checkpoint, and without any output
        with pytest.raises(Restarted), trained.worker():
            torch.load("out/model.pt")
    with trained.worker() as outputs:
        assert (torch.load("out/model.pt"), outputs.attempts.checkpoints_read) == ("trained", "out/model.pt")
        trained.train()


def test_a_restarted_script_can_still_load_its_own_checkpoint_file_if_that_file_existed_before_the_job(job):
    torch.save("older", "last.pt")
    with job.worker(is_killed=True):
        job.train()
        torch.save("newer", "last.pt")
    with job.worker() as outputs:
        assert (torch.load("last.pt"), outputs.attempts.checkpoints_read) == ("newer", "last.pt")
        job.train()


def test_orch_detects_that_a_restarted_script_loads_its_own_checkpoint_through_native_safetensors_code(job):
    with job.worker(is_killed=True):
        job.train()
        os.mkdir("saved")
        safetensors.torch.save_file({"weight": torch.ones(2)}, "saved/model.safetensors")
    with pytest.raises(Restarted, match=r"saved/model\.safetensors"), job.worker():
        safetensors.torch.load_file("saved/model.safetensors")


def test_a_restarted_script_that_calls_orch_directly_may_load_a_checkpoint_file_that_it_saved_itself(job):
    with job.worker(is_killed=True, is_adapted=False):
        job.train()
        torch.save(0.9, "best.pt")
    with job.worker(is_adapted=False) as outputs:
        assert (torch.load("best.pt"), outputs.attempts.checkpoints_read) == (0.9, "best.pt")
        job.train()


def test_orch_stops_hiding_a_file_saved_by_the_script_if_the_script_still_mismatches_the_job_without_it(job):
    with job.worker(is_killed=True, is_adapted=False) as outputs:
        job.train()
        with outputs.for_job():
            torch.save(0.9, "best.pt")
    seen = []
    for _ in range(3):
        with suppress(Restarted), job.worker(is_adapted=False) as outputs:
            seen.append(os.path.exists("best.pt") and torch.load("best.pt"))
            seen.append(outputs.attempts.blame_checkpoints("trains for 5 epochs instead of 3"))
            outputs.attempts.report_hidden_checkpoints()
            job.train()
    assert (seen, job.warnings) == ([0.9, False, 0.9, False], [])


# ---------------------------------------------------------------- links


def start_numbered_run(number, *, is_atomic=False):
    os.makedirs(f"runs/{number}")
    if is_atomic:
        os.symlink(str(number), "runs/next")
        os.replace("runs/next", "runs/latest")
    else:
        Path("runs/latest").unlink(missing_ok=True)
        os.symlink(str(number), "runs/latest")


@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_link_that_a_later_setup_has_redirected_leads_to_the_frameworks_folder_again(job, is_atomic):
    for number in range(2):
        with job.worker(is_killed=True) as outputs:
            start_numbered_run(number, is_atomic=is_atomic)
            outputs.declare_folder("runs/0/checkpoints", None)
            job.train()
    assert (os.readlink("runs/latest"), job.warnings) == ("0", [])
    assert sorted(os.listdir("runs")) == ["0", "1", "latest"]


def test_a_link_follows_a_resumed_job_whose_framework_writes_to_the_new_folder(job):
    for number in range(2):
        with job.worker() as outputs:
            start_numbered_run(number)
            outputs.declare_folder(f"runs/{number}", None)
            job.train()
        job.start_again(resumes=True)
    assert (os.readlink("runs/latest"), job.warnings) == ("1", [])


def test_a_second_output_folder_is_named_although_another_worker_has_created_it(job):
    for folder in ("runs/first", "runs/second"):
        for slot in ("w1", "w0"):
            with job.worker(slot):
                os.makedirs(folder, exist_ok=True)
                job.train()
                append(f"{folder}/log", "row\n") if slot == "w0" else None
        job.start_again(resumes=True)
    assert job.warnings == [
        "a later set-up has chosen a new folder, so the script's files are spread over runs/first, runs/second"
    ]


def test_a_link_leads_to_the_main_workers_folder_if_no_framework_shows_the_right_target(job):
    with job.worker(is_adapted=False):
        start_numbered_run(0)
        job.train()
        with unobserved():  # as another worker's set-up does it
            start_numbered_run(1)
            OutputRecord(job.outputs._folder, "w1", job.started_at, resumes=False).add_link(
                os.path.abspath("runs/latest"), "1"
            )
    assert (os.readlink("runs/latest"), job.warnings) == ("0", [])


# ---------------------------------------------------------------- training without a main worker


@pytest.mark.parametrize(
    ("steps", "named"),
    [
        (["a0.png", "a1.png", ""], "later files in ./"),
        (["a0.png", "a1.png", "a2.png"], "a2.png and later files in ./"),
        (["best.bin", ""], "later versions of best.bin"),
        (["net18.bin", ""], "later versions of net18.bin and later files in ./"),
        (["last.bin", "last.bin", ""], "last.bin"),
    ],
    ids=["series", "killed in a write", "single", "single with a number", "overwritten"],
)
def test_a_new_main_worker_does_not_call_the_finished_files_of_its_predecessor_incomplete(job, steps, named):
    with job.worker(is_killed=True, is_adapted=False):
        for name in steps:
            job.train()
            if name:
                Path(name).write_bytes(b"data")
    with job.worker(is_adapted=False) as outputs:
        job.train()
        outputs.report_main_gap(unwatched=True)
    [warning] = job.warnings
    assert f"what it writes to {named} may be incomplete" in warning


# ---------------------------------------------------------------- rows of steps that run again


@contextmanager
def logging_to(path, style):
    """Yield a function that writes a row to `path`, in one of the ways in which scripts keep a log."""
    if style == "reopened":

        def write(row):
            append(path, ("" if os.path.exists(path) else "header\n") + row)

        yield write
    else:
        with open(path, style) as file:
            file.write("header\n")
            yield lambda row: (file.write(row), file.flush())


def log_steps(job, style, steps, **options):
    with job.worker(is_adapted=False, **options), logging_to("log", style) as write:
        for step in steps:
            job.reach(step)
            write(f"{step}\n")


@pytest.mark.parametrize("style", ["reopened", "w", "a"])
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("resumed_at", [0, 2, 3])
def test_the_rows_of_repeated_steps_are_in_the_log_once(job, style, is_killed, resumed_at):
    log_steps(job, style, range(4), is_killed=is_killed)
    job.start_again(resumes=True)
    log_steps(job, style, range(resumed_at, 6))
    assert (read("log"), job.warnings) == ("header\n0\n1\n2\n3\n4\n5\n", [])
    removed = (job.folder / "outputs" / "removed-rows" / "log").read_text()
    assert removed.removeprefix("header\n").split() == [str(step) for step in range(resumed_at, 4)]


@pytest.mark.parametrize("style", ["reopened", "w", "a"])
def test_a_log_is_right_after_the_job_has_gone_back_twice(job, style):
    for steps in (range(5), range(3, 6), range(1, 7)):
        log_steps(job, style, steps, is_killed=True)
        job.start_again(resumes=True)
    assert read("log").split() == ["header", *"0123456"]


@pytest.mark.parametrize("style", ["reopened", "a"])
def test_a_successor_keeps_the_row_of_a_step_that_its_predecessor_has_not_left(job, style):
    log_steps(job, style, range(3), is_killed=True)
    log_steps(job, style, range(3, 5))
    assert read("log").split() == ["header", *"01234"]


@pytest.mark.parametrize("style", ["reopened", "a"])
def test_rows_that_another_program_has_appended_after_the_job_ended_stay(job, style):
    log_steps(job, style, range(4))
    append("log", "foreign\n")
    job.start_again(resumes=True)
    with job.worker(is_adapted=False):
        job.reach(2)
    assert read("log").split() == ["header", "0", "1", "foreign"]


def test_repeated_rows_are_removed_from_a_log_that_another_workers_setup_has_just_emptied(job):
    with job.worker(is_adapted=False):
        for step in range(3):
            job.reach(step)
            append("log", f"{step}\n")
        job.reach(3)
    job.start_again(resumes=True)
    with job.worker(is_adapted=False) as outputs:
        others = KeptFiles(outputs._folder)
        with unobserved():
            others.keep(os.path.realpath("log"), Clash.CONTINUE, owner="elsewhere/w1.", copies=True, beside=".")
            Path("log").write_text("")
        job.reach(1)
        with unobserved():
            with open("log", "r+") as log:  # that set-up has yet to write its first line
                log.write("set-up\n")
            others.put_back([os.path.realpath("log")])
    assert read("log") == "0\nset-up\n"


def test_the_main_worker_continues_at_the_end_of_a_log_that_was_rewound_in_its_backup(job):
    with job.worker(is_adapted=False), open("log", "w") as log:
        for step in range(3):
            job.reach(step)
            log.write(f"{step}\n")
        job.reach(3)
    job.start_again(resumes=True)
    with job.worker(is_adapted=False) as outputs, open("log", "w") as log:
        outputs.put_back()
        others = KeptFiles(outputs._folder)
        with unobserved():
            others.keep(os.path.realpath("log"), Clash.CONTINUE, owner="elsewhere/w1.", copies=True, beside=".")
            Path("log").write_text("")
        job.reach(1)
        with unobserved():
            others.put_back([os.path.realpath("log")])
        log.write("1\n")
    assert read("log") == "0\n1\n"


def test_a_backup_has_the_row_that_the_main_worker_logs_while_it_is_made(tmp_path, monkeypatch):
    (log := tmp_path / "log").write_text("0\n")
    plain = kept_files.write_atomically
    monkeypatch.setattr(kept_files, "write_atomically", lambda *given: (plain(*given), append(log, "1\n")))
    (files := KeptFiles(tmp_path / "outputs")).keep(str(log), Clash.CONTINUE, owner="w1", copies=True, beside=".")
    log.write_text("")
    files.put_back([str(log)])
    assert read(log) == "0\n1\n"


def test_a_setup_that_ends_before_its_loop_leaves_no_second_header(job):
    with job.worker():
        append("log", "header\n")
        job.reach(0)
        append("log", "0\n")
        job.reach(1)
    job.start_again(resumes=True)
    with pytest.raises(Restarted), job.worker():
        append("log", "header\n")
    assert (read("log"), job.warnings) == ("header\n0\n", [])


def test_a_status_file_that_is_rewritten_in_place_is_not_taken_for_a_log_with_repeated_rows(job):
    with job.worker(is_adapted=False), open("status", "w") as status:
        for step in range(8, 12):
            job.reach(step)
            status.seek(0)
            status.write(str(step))
        job.reach(12)
    job.start_again(resumes=True)
    with job.worker(is_adapted=False):
        job.reach(9)
    assert job.warnings == []


@pytest.mark.parametrize("style", ["reopened", "a"])
def test_a_log_that_the_job_shares_with_another_program_loses_no_row(job, style):
    with job.worker(is_adapted=False), logging_to("log", style) as write:
        for step in range(4):
            job.reach(step)
            if step == 2:
                subprocess.run("echo foreign >> log", shell=True, check=True)
                job.reach(step, Place.BATCH)
            write(f"{step}\n")
    job.start_again(resumes=True)
    with job.worker(is_adapted=False):
        job.reach(1)
        append("log", "1\n")
    assert read("log").split() == ["header", "0", "1", "foreign", "2", "3", "1"]
    assert ["from log, which now has them twice" in text for text in job.flaws] == [True]


def test_a_read_before_a_joiners_first_point_does_not_keep_later_returns_from_removing_rows(job):
    log_steps(job, "reopened", range(4))
    with job.worker(is_adapted=False):
        job.step, job.is_training = 4, True  # the state has arrived
        Path(__file__).read_text()
        job.reach(4)
    with job.worker(is_adapted=False):
        job.reach(2)
    assert (read("log").split(), job.warnings) == (["header", "0", "1"], [])


UPDATED_TWICE = (
    "code that updates results.json has run twice, and orch could not undo its first run, so entries may be there "
    "twice: correct that file"
)


def add_entry(entry, style="overwritten"):
    entries = json.loads(read("results.json")) if os.path.exists("results.json") else []
    if style == "rotated" and entries and entry % 2:
        os.replace("results.json", "results.bak")
    Path("new.json" if style == "renamed" else "results.json").write_text(json.dumps([*entries, entry]))
    if style == "renamed":
        os.replace("new.json", "results.json")


def update_results(job, steps, style="overwritten"):
    with job.worker(is_adapted=False):
        for step in steps:
            job.reach(step)
            add_entry(step, style)
        job.reach(steps.stop)
    job.start_again(resumes=True)


@pytest.mark.parametrize("style", ["overwritten", "renamed", "rotated"])
@pytest.mark.parametrize("first", [0, 1, 3, 4])
def test_steps_that_run_again_add_their_entries_to_a_file_once(job, first, style):
    update_results(job, range(4), style)
    update_results(job, range(first, 5), style)
    update_results(job, range(2, 6), style)
    assert (read("results.json"), job.flaws) == ("[0, 1, 2, 3, 4, 5]", [])
    copies = sorted((job.outputs._folder / "removed-rows").glob("*-results.json"))
    assert [*map(read, copies)] == ["[0, 1, 2, 3]"] * (first < 4) + ["[0, 1, 2, 3, 4]"]


def test_a_resume_in_a_copy_of_the_project_undoes_only_the_copys_updates(job, tmp_path_factory, monkeypatch):
    update_results(job, range(4))
    original = Path.cwd()
    monkeypatch.chdir(copy := shutil.copytree(original, tmp_path_factory.mktemp("copy") / "project"))
    job.folder = copy / job.folder.relative_to(original)
    update_results(job, range(2, 3))
    assert (read(original / "results.json"), read("results.json")) == ("[0, 1, 2, 3]", "[0, 1, 2]")


def test_a_link_that_the_loop_renews_is_no_update_of_its_target(job):
    with job.worker(is_adapted=False):
        for step in range(3):
            job.reach(step)
            Path(f"{step}.pt").write_text(str(step))
            try:
                os.symlink(f"{step}.pt", "latest.pt")
            except FileExistsError:
                os.remove("latest.pt")
                os.symlink(f"{step}.pt", "latest.pt")
    job.start_again(resumes=True)
    update_results(job, range(1, 1))
    assert [read(f"{step}.pt") for step in range(3)] == ["0", "1", "2"]


def test_an_entry_that_another_job_has_added_after_a_crash_within_an_update_stays(job):
    with job.worker(is_adapted=False, is_killed=True):
        for step in range(3):
            job.reach(step)
            add_entry(step)
    add_entry("other")
    os.utime("results.json", (later := time.time() + updated_files.WRITING_S, later))
    job.start_again(resumes=True)
    update_results(job, range(1, 2))
    assert (read("results.json"), job.flaws) == ('[0, 1, 2, "other", 1]', [UPDATED_TWICE])


def test_an_update_of_a_file_that_is_too_large_to_keep_must_not_run_twice(job, monkeypatch):
    monkeypatch.setattr(updated_files, "LARGEST_BYTES", 4)
    update_results(job, range(3))
    with job.worker(is_adapted=False) as outputs:
        assert outputs.main_progress.earlier.obstacle == "it had already changed results.json, which it reads"


def test_a_new_job_leaves_the_entries_of_an_earlier_one(job):
    update_results(job, range(3))
    job.start_again(resumes=False)
    update_results(job, range(2))
    update_results(job, range(2))
    assert read("results.json") == "[0, 1, 2, 0, 1]"


@pytest.mark.parametrize("before", [2, 4])
def test_a_file_that_another_job_updates_too_loses_no_entry(job, before):
    with job.worker(is_adapted=False):
        for step in range(5):
            job.reach(step)
            with unobserved():
                add_entry("other") if step == before else None
            add_entry(step) if step < 4 else None
    entries = read("results.json")
    job.start_again(resumes=True)
    update_results(job, range(1, 2))
    assert (json.loads(read("results.json")), job.flaws) == ([*json.loads(entries), 1], [UPDATED_TWICE])


@pytest.mark.parametrize("limit", ["KEPT_BYTES", "LARGEST_BYTES"])
def test_a_repeated_update_whose_earlier_content_is_not_kept_is_an_error(job, monkeypatch, limit):
    monkeypatch.setattr(updated_files, limit, 10)
    update_results(job, range(7))
    update_results(job, range(5, 6))
    assert (read("results.json"), job.flaws) == ("[0, 1, 2, 3, 4, 5, 6, 5]", [UPDATED_TWICE])


@pytest.mark.parametrize("entries", [1, 7])
@pytest.mark.parametrize("is_doubled", [True, False])
def test_an_update_that_is_not_undone_is_an_error_only_if_it_adds_to_the_file(job, monkeypatch, entries, is_doubled):
    monkeypatch.setattr(updated_files, "LARGEST_BYTES", 10)
    update_results(job, range(entries))
    with job.worker(is_adapted=False):
        job.reach(entries - 1)
        add_entry(0) if is_doubled else Path("results.json").write_text(read("results.json"))
        job.reach(entries)
        add_entry("new")
        job.reach(entries + 1)
    assert job.flaws == [UPDATED_TWICE] * is_doubled


def test_a_repeated_update_that_only_changes_a_number_leaves_a_doubt_and_no_error(job, monkeypatch):
    monkeypatch.setattr(result_warnings, "doubt", job.warnings.append)
    update_results(job, range(1))
    with job.worker(is_adapted=False):
        job.reach(0)
        Path("results.json").write_text(read("results.json").replace("0", "0.25"))
        job.reach(1)
    assert (job.flaws, ["its numbers may differ" in text for text in job.warnings]) == ([], [True])


def test_a_row_that_another_worker_writes_in_place_of_the_main_worker_reaches_the_real_log(job):
    for slot in ("w0", "w1"):
        with job.worker(slot) as outputs, open("rows", "a") as file:
            job.reach(0)
            print("everywhere", file=file)
            with outputs.for_job(), outputs.attempt("once", slot):
                print(f"once-{slot}", file=file)
    assert read("rows").split() == ["everywhere", "once-w0", "once-w1"]


@pytest.mark.parametrize("lost_at", [1, 2, 3])
def test_an_update_that_a_full_disk_has_left_unrecorded_is_not_doubled_silently(job, monkeypatch, lost_at):
    add = updated_files.UpdatedFiles._add

    def add_unless_full(self, path, point, *rest):
        if point.step == lost_at and not job.resume:
            raise sqlite3.OperationalError("database or disk is full")
        return add(self, path, point, *rest)

    monkeypatch.setattr(updated_files.UpdatedFiles, "_add", add_unless_full)
    update_results(job, range(4))
    update_results(job, range(1, 4))
    assert {*job.flaws} == {UPDATED_TWICE}


def log_with(handler, job, name):
    with closing(handler):
        handler.emit(logging.makeLogRecord({"msg": f"{name}-begins"}))
        job.reach(0)
        handler.emit(logging.makeLogRecord({"msg": f"{name}-trains"}))
        job.reach(1)


@pytest.mark.parametrize("options", [{"mode": "w"}, {"mode": "a"}, {"delay": True}])
def test_the_lines_that_another_worker_logs_to_the_main_workers_file_go_to_the_jobs_folder(job, options):
    for slot in ("w0", "w1"):
        with job.worker(slot, is_adapted=False):
            log_with(logging.FileHandler("log", **options), job, slot)
    own = job.outputs._folder / "other-workers" / "w1.2" / "log"
    assert (read("log").split(), read(own).split()) == (["w0-begins", "w0-trains"], ["w1-begins", "w1-trains"])
    assert job.warnings == []


@pytest.mark.parametrize(("mode", "kept"), [("w", []), ("a", ["old"])])
def test_a_log_that_only_another_worker_opens_gets_all_its_lines(job, mode, kept):
    Path("log").write_text("old\n")
    with job.worker("w1", is_adapted=False):
        log_with(logging.FileHandler("log", mode), job, "w1")
    assert read("log").split() == [*kept, "w1-begins", "w1-trains"]


@pytest.mark.parametrize(("mode", "others"), [("a", ["w1-begins", "w1-trains"]), ("w", [])])
def test_workers_that_the_script_tells_apart_share_a_log_if_they_append_to_it(job, monkeypatch, mode, others):
    monkeypatch.setattr(shared_logs, "tells_workers_apart", lambda: True)
    for slot in ("w0", "w1"):
        with job.worker(slot, is_adapted=False):
            log_with(logging.FileHandler("log", mode), job, slot)
    assert read("log").split() == ["w0-begins", "w0-trains", *others]


@pytest.mark.parametrize(("main_logs", "lines"), [(True, ["w0"]), (False, ["w1"])])
def test_a_handler_that_another_worker_opens_first_in_training_leaves_the_log_to_the_main_worker(job, main_logs, lines):
    with job.worker("w1", is_adapted=False) as outputs:
        job.reach(0)
        with closing(logging.FileHandler("log")) as handler:
            handler.emit(logging.makeLogRecord({"msg": "w1"}))
            job.reach(1)
            with unobserved():
                if main_logs:
                    append("log", "w0\n")
                    main = OutputRecord(outputs._folder, "w0", job.started_at, resumes=False)
                    main.add(os.path.abspath("log"), Use.WRITTEN)
            job.reach(2)
            assert read("log").split() == lines


def test_a_worker_that_reaches_its_loop_before_the_main_worker_leaves_the_log_to_it(job):
    with job.worker("w1") as outputs, open("log", "a") as log:
        job.train()
        log.write("top\n")
        job.train()
        with unobserved():
            main = OutputRecord(outputs._folder, "w0", job.started_at, resumes=False)
            main.add(os.path.abspath("log"), Use.WRITTEN_IN_SETUP)
        outputs.meet_others()
        log.write("row\n")
    assert read("log") == "top\n"
    assert not differences.has_other_writers(outputs._record, os.path.abspath("log"))


def test_another_workers_handler_does_not_rotate_the_main_workers_files(job):
    with job.worker("w0"):
        log_with(logging.FileHandler("log"), job, "w0")
    with job.worker("w1"):
        log_with(logging.handlers.RotatingFileHandler("log", maxBytes=15, backupCount=1), job, "w1")
    assert (glob.glob("log*"), read("log").split()) == (["log"], ["w0-begins", "w0-trains"])


@pytest.mark.parametrize(("mode", "rows"), [("a", ["w0"]), ("a+", ["w0"])])
def test_a_file_that_the_setups_leave_open_gets_the_main_workers_rows(job, mode, rows):
    for slot in ("w0", "w1"):
        with job.worker(slot), open("rows", mode) as file:
            job.reach(0)
            print(slot, file=file)
    assert read("rows").split() == rows


@pytest.mark.parametrize(("since_s", "is_own"), [(-10, True), (10, False)])
def test_a_file_from_before_the_present_experiment_does_not_count_as_written_by_it(job, since_s, is_own):
    with job.worker() as outputs:
        job.train()
        torch.save(1, "epoch=1.ckpt")
        assert outputs.has_written("epoch=1.ckpt", since=time.time() + since_s) == is_own


def test_a_log_that_the_user_has_edited_is_left_alone(job):
    log_steps(job, "reopened", range(4))
    Path("log").write_text(edited := "my notes\nheader\n0\n1\n2\n3\n")
    job.start_again(resumes=True)
    with job.worker(is_adapted=False):
        job.reach(2)
    assert read("log") == edited


def test_the_lines_of_a_finished_script_stay_when_the_job_trains_on(job):
    with job.worker(is_adapted=False), logging_to("log", "a") as write:
        job.reach(0)
        write("0\n")
        job.reach(1, Place.END)
        job.end()
        write("result\n")
    job.start_again(resumes=True)
    with job.worker(is_adapted=False):
        job.reach(1)
    assert read("log").split() == ["header", "0", "result"]


def test_a_compressed_log_loses_whole_members(job):
    with job.worker(is_adapted=False):
        for step in range(3):
            job.reach(step)
            with gzip.open("rows.gz", "at") as file:
                file.write(f"{step}\n")
    job.start_again(resumes=True)
    with job.worker(is_adapted=False):
        job.reach(1)
    assert (gzip.decompress(Path("rows.gz").read_bytes()), job.warnings) == (b"0\n", [])


def test_rows_that_an_adapter_sends_only_once_are_never_removed(job):
    with job.worker() as outputs:
        for step in range(3):
            job.reach(step)
            with outputs.for_job(on_all_workers=True):
                append("log", f"{step}\n")
    job.start_again(resumes=True)
    with job.worker():
        job.reach(1)
    assert read("log") == "0\n1\n2\n"


def test_a_call_of_run_once_that_another_worker_repeats_leaves_one_row(job):
    for slot, call, row in (("w0", 3, "3\n"), ("w0", 7, "7, cut o"), ("w1", 7, "7\n")):
        with job.worker(slot, is_adapted=False, is_killed=True) as outputs:
            job.step, job.is_training = call, True
            outputs.advance()
            with outputs.for_job(), outputs.attempt("once", call):
                append("log", row)
    assert read("log") == "3\n7\n"


@pytest.mark.parametrize("calls", [(3, 7, 7), (3, 3, 7)])
def test_a_call_of_run_once_that_another_worker_repeats_updates_a_table_once(job, calls):
    update = "old = table.read_text() if table.exists() else ''; table.write_text(f'{old}{call} ')"
    for number, call in enumerate(calls):
        with job.worker(f"w{number}", is_adapted=False, is_killed=True) as outputs:
            job.train()
            with outputs.for_job(), outputs.attempt("once", call):
                as_script(update, table=Path("table"), call=call)
    assert read("table") == "3 7 "


def test_repeated_code_can_delete_the_file_that_it_has_deleted_before(job):
    def train(steps):
        with job.worker(is_adapted=False):
            for step in steps:
                job.reach(step)
                torch.save(step, f"{step}.pt")
                if step:
                    os.remove(f"{step - 1}.pt")
            with pytest.raises(FileNotFoundError):
                os.remove("0.pt")

    train(range(3))
    job.start_again(resumes=True)
    train(range(2, 4))
    assert glob.glob("*.pt") == ["3.pt"]


@pytest.mark.parametrize(
    ("code", "obstacle"),
    [
        ("torch.save(2, 'new'); os.replace('new', 'last')", ""),
        ("os.mkdir('new'); os.rename('new', 'folder')", ""),
        ("os.rename('last', 'before')", "it had already moved last to before"),
        ("torch.save(torch.load('last') + 1, 'last')", ""),
        ("torch.load('last'); os.remove('last')", "it had already changed last, which it reads"),
    ],
)
def test_the_main_worker_records_code_that_must_not_run_twice(job, code, obstacle):
    torch.save(1, "last")
    os.utime("last", (1, 1))
    with job.worker(is_adapted=False, is_killed=True):
        job.reach(5)
        exec(code)
        job.reach(6)
    with job.worker(is_adapted=False) as outputs:
        earlier = outputs.main_progress.earlier
    assert (earlier.point.step, earlier.obstacle_step, earlier.obstacle) == (6, 5 if obstacle else -1, obstacle)


# ---------------------------------------------------------------- subprocesses of a set-up


def shell(command):
    subprocess.run(command, shell=True, check=True)


@pytest.fixture
def settled(trained):
    """Return the trained job, with a model that is old enough to count as complete."""
    os.utime("out/model.pt", (time.time() - 10,) * 2)
    return trained


@pytest.mark.parametrize(
    "destroy",
    [
        "os.system('rm -rf out')",
        "shell('rm -rf out && mkdir out'); Path('out/log').write_text('header\\n')",
        "shell('find out -type f -delete')",
        "shell('echo header > out/log')",
        "shell('mv out old')",
        "(child := multiprocessing.get_context('fork').Process(target=shutil.rmtree, args=['out'])).start(); "
        "child.join()",
    ],
)
@pytest.mark.parametrize("resumes", [False, True])
def test_files_written_during_training_survive_a_subprocess_of_the_setup(settled, destroy, resumes):
    if resumes:
        settled.start_again(resumes=True)
    with settled.worker():
        exec(destroy, {**globals(), "multiprocessing": multiprocessing})
        assert not os.path.exists("out/log") or "1" not in read("out/log")
        settled.train()
    assert (read("out/log"), torch.load("out/model.pt"), settled.warnings) == ("header\n1\n", "trained", [])
    assert sorted(os.listdir("out")) == ["log", "model.pt"]
    assert not (settled.folder / "outputs" / "subprocess-backups").exists()


def test_a_model_that_a_subprocess_of_the_setup_overwrites_is_restored_beside_the_new_file(settled):
    with settled.worker():
        shell("echo initial > out/model.pt")
        settled.train()
    assert (torch.load("out/model.pt"), read("out/model.pt.set-up-1")) == ("trained", "initial\n")


def test_a_job_fails_if_a_subprocess_overwrites_a_model_that_was_too_large_to_copy(settled, monkeypatch):
    monkeypatch.setattr(subprocess_backups, "COPIED_BYTES", 100)
    with suppress(Restarted), settled.worker("w1", is_killed=True):
        shell("echo initial > out/model.pt")
        settled.train()
        raise Restarted
    with pytest.raises(OrchError, match=r"has destroyed out/model\.pt"), settled.worker():
        settled.train()
    with settled.worker():
        settled.train()
        torch.save("trained again", "out/model.pt")


@pytest.mark.parametrize("has_successor", [False, True])
def test_files_are_restored_if_a_worker_is_killed_after_its_subprocess_deleted_them(settled, has_successor):
    with settled.worker(is_killed=True):
        shell("rm -r out")
    if has_successor:
        with settled.worker():
            settled.train()
    else:
        files = KeptFiles(settled.folder / "outputs")
        subprocess_backups.SubprocessBackups(settled.folder / "outputs").hand_over(files, owner="agent")
        files.put_back(files.abandoned())
    assert (read("out/log"), torch.load("out/model.pt")) == ("header\n1\n", "trained")


def test_another_workers_setup_does_not_undo_what_a_new_main_worker_does_to_its_log(job):
    log_steps(job, "w", range(4), is_killed=True)
    job.start_again(resumes=True)
    with job.worker("w1", is_adapted=False, is_killed=True) as other:
        shell("true")
    with job.worker(is_adapted=False), logging_to("log", "w") as write:
        with unobserved():
            other._setup.put_back()
        job.reach(2)
        write("2\n")
    assert (read("log").split(), job.warnings) == (["header", *"012"], [])


def test_another_workers_setup_does_not_bring_back_the_rows_of_steps_that_run_again(job):
    log_steps(job, "reopened", range(4), is_killed=True)
    job.start_again(resumes=True)
    with job.worker("w1", is_adapted=False, is_killed=True) as other:
        shell("true")
    log_steps(job, "reopened", [1])
    other._setup.put_back()
    assert read("log").split() == ["header", *"01"]


def test_what_training_writes_and_deletes_during_another_workers_setup_counts(settled):
    with settled.worker("w1", is_killed=True):
        shell("true")
    with settled.worker("w2"):
        settled.train()
        torch.save("newer", "out/model.pt")
        torch.save("second", "out/second.pt")
        os.remove("out/log")
        settled.train()
    shell("rm -r out")
    with settled.worker("w1"):
        settled.train()
    assert {name: torch.load(f"out/{name}") for name in os.listdir("out")} == {
        "model.pt": "newer",
        "second.pt": "second",
    }


# ---------------------------------------------------------------- paths that several workers use


@pytest.mark.parametrize(
    ("first", "second", "remedy"),
    [
        ("os.mkdir('saved')", "os.mkdir('saved')", "exist_ok=True"),
        ("open('flag', 'x').close()", "open('flag', 'x')", "run.is_main"),
        ("Path('old').touch(); os.remove('old')", "os.remove('old')", "run.is_main"),
        ("Path('a').touch(); os.rename('a', 'b')", "os.rename('a', 'b')", "run.once"),
        ("torch.save(1, 'best')", "Path('best').write_bytes(b''); torch.load('best')", "run.once"),
        ("pass", "open('missing/log', 'w')", None),
        ("pass", "open('missing')", None),
        ("os.mkdir('saved')", "Path('note').touch(); 1 / 0", None),
    ],
)
def test_an_error_that_another_workers_use_of_the_path_explains_names_a_remedy(job, first, second, remedy):
    job.options = {"workers": 2}
    with job.worker(is_adapted=False):
        job.train()
        exec(first)

    def fail():
        with job.worker("w1", is_adapted=False):
            job.train()
            exec(second)

    with pytest.raises((OSError, EOFError, pickle.UnpicklingError, ZeroDivisionError)) as raised:
        fail()
    notes = getattr(raised.value, "__notes__", [])
    assert [remedy in note and "every worker runs" in note for note in notes] == ([True] if remedy else [])


def cut_off_save(path):
    with open(path, "wb") as file:
        file.write(b"PK\3\4 and no more")


def test_a_new_main_worker_undoes_a_save_that_was_cut_off(trained):
    torch.save(["trained", torch.zeros(1 << 16)], "out/model.pt")
    os.chmod("out/model.pt", 0o640)
    for name in ("model", "next"):
        with trained.worker(is_killed=True):
            trained.train()
            cut_off_save(f"out/{name}.pt")
            assert os.stat("out/model.pt").st_mode & 0o777 == 0o640
        with trained.worker():
            assert sorted(os.listdir("out")) == ["log", "model.pt"]
            trained.train()
        assert torch.load("out/model.pt")[0] == "trained"


def test_a_new_main_worker_restores_a_small_file_that_was_left_empty(trained):
    Path("out/results.json").write_text("{}")
    os.chmod("out/results.json", 0o600)
    with trained.worker(is_killed=True):
        trained.train()
        open("out/results.json", "w").close()
    with trained.worker():
        trained.train()
    assert (read("out/results.json"), os.stat("out/results.json").st_mode & 0o777) == ("{}", 0o600)


@pytest.mark.parametrize("save", ["torch.save('newer', 'out/model.pt')", "Path('out/model.pt').write_text('newer')"])
def test_a_save_that_was_complete_at_the_main_workers_death_stays(trained, save):
    with trained.worker(is_killed=True):
        trained.train()
        eval(save)
        saved = Path("out/model.pt").read_bytes()
    with trained.worker():
        trained.train()
    assert Path("out/model.pt").read_bytes() == saved
    assert not glob.glob(".orch/job/outputs/saving*")


def test_a_save_still_changes_every_name_of_the_file_and_a_truncation_keeps_its_start(trained):
    with trained.worker():
        trained.train()
        os.truncate("out/model.pt", 2)
        assert read("out/model.pt") == "PK"
        torch.save("older", "out/model.pt")
        os.link("out/model.pt", "alias.pt")
        torch.save("newer", "out/model.pt")
        assert torch.load("alias.pt") == "newer"
