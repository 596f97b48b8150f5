"""Tests of which saves are used and deleted, also when a paused rank 0 wakes up."""

import shutil

import pytest

from orch_torchrun.process.claims import Claims
from orch_torchrun.process.save_folder import RECORD, Record, SaveFolder
from orch_torchrun.process.save_votes import interval_s


@pytest.fixture
def folder(tmp_path):
    return SaveFolder(tmp_path)


def written(folder, start, step, stage=0):
    folder.create(name := f"{start}.{step}-step-{step}-1")
    (folder.path / name / "inner").mkdir()
    (folder.path / name / "inner/weights").write_text("weights")
    return Record(name, stage, ("train.py",), "", folder.sync(name), "")


def saved(folder, *args):
    folder.commit(record := written(folder, *args))
    return folder.path / record.name


def usable(folder):
    return [record.name.partition("-")[0] for record in folder.records()[0]]


def test_two_saves_of_each_stage_stay_and_an_incomplete_one_is_never_used(folder):
    for step in range(8, 14):
        saved(folder, 1, step, step // 11)
    written(folder, 1, 14, 1)
    assert usable(folder) == ["1.9", "1.10", "1.12", "1.13"]
    saved(folder, 2, 14, 1)
    assert len([*folder.path.iterdir()]) == 4


def test_copies_links_and_the_users_files_are_neither_used_nor_deleted(folder):
    first = saved(folder, 1, 1)
    copies = [shutil.copytree(first, folder.path / name) for name in ("backup", "0.1-step-1-1", "9.1-step-1-1")]
    (folder.path / "0.2-step-2-1").symlink_to("backup")
    (first / "inner/notes").write_text("mine")
    for step in range(2, 6):
        saved(folder, 1, step)
    assert usable(folder) == ["1.4", "1.5"]
    assert [path.name for path in first.rglob("*") if path.is_file()] == ["notes"]
    assert all((copy / "inner/weights").exists() for copy in copies)


@pytest.mark.parametrize("file", ["inner/weights", RECORD])
def test_a_damaged_save_is_named_and_does_not_count_among_those_that_are_kept(folder, file):
    saved(folder, 1, 1)
    ((damaged := saved(folder, 1, 2)) / file).write_text("w")
    saved(folder, 2, 2)
    assert (usable(folder), folder.records()[1]) == (["1.1", "2.2"], [damaged.name])


def test_a_paused_rank_keeps_the_save_from_which_the_job_has_resumed(folder):
    saved(folder, 1, 1)
    resumed, late = saved(folder, 1, 2), written(folder, 1, 9)
    (claims := Claims(folder, "0" * 16)).claim()
    assert claims.start == 2
    folder.commit(late)
    assert resumed.exists()
    saved(folder, 2, 3)
    assert usable(folder)[-1] == "2.3"


def test_a_paused_rank_can_neither_commit_nor_save_once_the_job_has_saved_again(folder):
    late = written(folder, 1, 9)
    saved(folder, 2, 3)
    (folder.path / late.name).mkdir()  # by its next write
    with pytest.raises(OSError, match="was deleted"):
        folder.commit(late)
    with pytest.raises(OSError, match="another job"):
        written(folder, 1, 10)
    assert usable(folder) == ["2.3"]


def test_saves_take_two_percent_of_the_time_unless_crashes_cost_more():
    assert [interval_s(took_s, 0, 3600) for took_s in (0.1, 30)] == [60, 1500]
    assert [interval_s(30, 2, age_s) for age_s in (3000, 1e7)] == [300, 1500]
