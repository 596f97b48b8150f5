"""All workers and runs of a job use the first main worker's paths for checkpoints."""

from pathlib import Path

import pytest

from tests.support.projects import run_project

pytestmark = pytest.mark.live

SCRIPT = Path(__file__).parent / "scripts" / "numbered.py"


def test_a_numbered_run_keeps_its_names_and_its_link_through_a_resume_and_a_death(tmp_path):
    assert run_project(tmp_path, SCRIPT, STOP_AT="6").code == 0
    (first,) = tmp_path.glob("runs/[0-9]/*.ckpt")
    ended = run_project(tmp_path, SCRIPT, options="--resume --min-workers 2", DEATHS="0@10")
    assert (ended.code, ended.summary["warnings"], ended.summary["bit_exact"]) == (0, [], True), ended.output
    assert (tmp_path / "died-0@10").exists()
    best = first.with_name(f"run{first.parent.name}-epoch=3.ckpt")
    assert [*tmp_path.glob("runs/[0-9]/*.ckpt")] == [best] == [Path((tmp_path / "best").read_text())]
    assert (tmp_path / "runs" / "latest").resolve() == best.parent


def test_a_resume_from_an_older_checkpoint_keeps_the_later_files(tmp_path):
    assert run_project(tmp_path, SCRIPT, options="--checkpoint-every 4 --keep-last 5", SAVES_ALL="1").code == 0
    before = {path: path.stat().st_mtime_ns for path in tmp_path.glob("saves/*")}
    (oldest, *_) = sorted(tmp_path.glob("home/*/checkpoints/*-step-*"))
    ended = run_project(tmp_path, SCRIPT, options=f"--resume-from {oldest.name}", SAVES_ALL="1")
    assert ended.code == 0, ended.output
    assert {path: path.stat().st_mtime_ns for path in before} == before
    assert (tmp_path / "saves" / "epoch=3-v1.ckpt").exists()
