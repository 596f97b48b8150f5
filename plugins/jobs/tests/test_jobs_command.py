"""Tests of `orch jobs` and its Python API on job folders that no job has written."""

import csv
import io
import json
import math
import shutil
import struct
from pathlib import Path

import google_crc32c
import pandas as pd
import pytest

import orch_jobs
from orch_core.cli.main import main
from orch_core.contracts.job import JobSpec
from orch_jobs import settings, tensorboard
from tests.support.recorded_jobs import finished_job, recording

OLD = Path(__file__).parents[3] / "tests" / "stored" / "f5a2894" / "old"


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("ORCH_HOME", str(tmp_path))
    values = {"loss": [3.0, 1 / 3, math.nan], "time": [1.0, 2.0, 3.0], "=1+1": [-1.0, math.inf, 0.0]}
    folder = finished_job(tmp_path, "first", values, "--lr", "0.1")
    with recording(folder) as writer:
        writer.evaluation(1, 2, {"accuracy": 0.75})
        writer.evaluation(1, 3, {"accuracy": 0.5})
    return tmp_path


@pytest.fixture
def orch(capsys):
    def run(*words, code=0):
        with pytest.raises(SystemExit) as ended:
            main(["jobs", *map(str, words)])
        printed = capsys.readouterr()
        assert ended.value.code == code, printed.err
        return printed.err if code else printed.out

    return run


def test_the_list_has_last_and_best_values_where_the_direction_is_known(home, orch):
    [job] = json.loads(orch("--json"))
    assert (job["name"], job["state"], job["steps"], job["duration_s"]) == ("first", "finished", 3, 0.75)
    assert job["metrics"]["loss"] == {"last": None, "best": 1 / 3, "best_step": 1, "min": 1 / 3, "max": 3.0}
    assert [job["metrics"][name]["best"] for name in ("eval/accuracy", "logged_time")] == [0.75, None]
    assert orch().splitlines()[1].endswith("not finite (0.3333)            0.5 (0.75)")


def test_old_damaged_and_silent_jobs_are_listed_too(home, orch):
    shutil.copytree(OLD, home / "old")
    finished_job(home, "silent", {})
    (finished_job(home, "damaged", {}) / "summary.json").write_text("{")
    jobs = {job.name: job for job in orch_jobs.jobs()}
    assert (jobs["old"].state, jobs["old"].steps) == ("finished", 15)
    assert jobs["old"].metrics["loss"].last == json.loads((OLD / "summary.json").read_text())["final"]["loss"]
    assert (jobs["silent"].metrics, jobs["damaged"].state) == ({}, "unreadable")
    assert orch_jobs.curves("silent").empty
    assert len(orch().splitlines()) == len(orch("--csv").splitlines()) == 5
    assert "has no curves" in orch("export", "old", code=2)


def test_the_folders_of_a_jobs_hosts_are_one_job(tmp_path):
    finished_job(tmp_path, "spread@a", {"loss": [3.0, 2.0]})
    stayed = finished_job(tmp_path, "spread@b", {})
    (tmp_path / "spread@a" / "summary.json").write_text('{"status": "interrupted", "left": true}')
    with recording(stayed) as writer:
        writer.step(2, 2, {"loss": 1.0})
    [job] = orch_jobs.jobs(tmp_path)
    assert (job.name, job.state, job.curves()["loss"].tolist()) == ("spread", "finished", [3.0, 2.0, 1.0])


def test_csv_json_lines_and_the_frame_agree(home, orch):
    rows = [*csv.reader(io.StringIO(orch("export", "first")))]
    assert rows[0] == ["step", "time", "loss", "eval/accuracy", "'=1+1", "logged_time"]
    assert rows[2] == ["1", "2027-01-15T08:00:00.250000Z", repr(1 / 3), "", "inf", "2.0"]
    assert (rows[3][2:4], rows[4][2:]) == (["nan", "0.75"], ["", "0.5", "", ""])
    orch("export", "first", "-o", home / "first.jsonl", "--metric", "loss")
    assert [json.loads(line)["loss"] for line in (home / "first.jsonl").read_text().splitlines()] == [3.0, 1 / 3, None]
    text = io.StringIO(orch("export", "first").replace("'=", "="))
    read = pd.read_csv(text, index_col="step", parse_dates=["time"])
    pd.testing.assert_frame_equal(orch_jobs.curves("first"), read, check_dtype=False)


def test_a_job_named_like_a_formula_stays_text(tmp_path, monkeypatch, orch):
    monkeypatch.setenv("ORCH_HOME", str(tmp_path))
    finished_job(tmp_path, "=1+1", {"\x1b[2Jloss": [-1.0]})
    assert orch("--csv").splitlines()[1] == "'=1+1,finished,1,2027-01-15T08:00:00Z,0.25,0,-1.0,"
    assert "\x1b" not in orch()


def test_the_event_file_has_valid_records_and_a_second_export_replaces_it(home, orch):
    for _ in range(2):
        orch("export", "first", "--format", "tensorboard", "-o", home / "board", "--metric", "loss")
    [file] = (home / "board").iterdir()
    data, events = file.read_bytes(), []
    while data:
        end = 12 + struct.unpack_from("<Q", data)[0]
        for content, stored in ((data[:8], data[8:12]), (data[12:end], data[end : end + 4])):
            rotated = (int.from_bytes(stored, "little") - 0xA282EAD8) % 2**32
            assert (rotated >> 17 | rotated << 15) % 2**32 == google_crc32c.value(content)
        events, data = [*events, data[12:end]], data[end + 4 :]
    assert (file.name, len(events)) == (tensorboard.FILE.format(job="first"), 4)
    assert events[2].hex() == "090000108074d2da4110012a0d0a0b0a046c6f737315abaaaa3e"  # as TensorBoard encodes step 1


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("export frist", "did you mean 'first'?"),
        ("export ../first", "there is no job called"),
        ("export first --metric los", "did you mean 'loss'?"),
        ("export first --format tensorboard", "needs a folder"),
        ("export first -o /nowhere/first.csv", "cannot be written"),
        ("--json --csv", "give only one"),
    ],
)
def test_a_wrong_command_says_what_to_do(home, orch, words, message):
    assert message in orch(*words.split(), code=2)


def test_differences_are_found_however_the_arguments_are_spelt():
    first = JobSpec("a", args=("data", "--lr=0.1", "--shift", "-1", "model.depth=2", "--sizes", "1", "2", "--amp"))
    second = JobSpec("b", seed=1, args=("data", "--sizes", "1", "2", "--lr", "0.1", "--shift", "-1", "model.depth=2"))
    both = [settings.of(first), settings.of(second)]
    assert settings.differences(both) == ["--amp", "seed"]
    assert settings.of(JobSpec("c", args=("model.depth=3",)))["model.depth="] == "3"


def test_an_export_keeps_the_event_file_of_another_job(home, orch):
    finished_job(home, "second", {"loss": [1.0]})
    for name in ("first", "second"):
        orch("export", name, "--format", "tensorboard", "-o", home / "board")
    assert len([*(home / "board").iterdir()]) == 2
