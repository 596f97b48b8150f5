"""What workers write down becomes the job's progress, its pauses, and who was there when."""

import json
from pathlib import Path
from typing import Any

import pytest

from orch_demo import step_log
from orch_demo.worker_timelines import lives, shares


def write(folder: Path, worker: str, *steps: tuple[int, float]) -> None:
    (folder / worker).write_text("".join(json.dumps([step, at, 0.5, *[0.0] * 5]) + "\n" for step, at in steps))


def test_a_step_counts_once_when_the_first_worker_has_it(tmp_path: Path):
    write(tmp_path, "w0.1", (1, 10.0), (2, 11.0), (3, 14.0))
    write(tmp_path, "w1.1", (1, 10.1), (2, 10.9))
    steps = step_log.progress(tmp_path)
    assert [(step.step, step.at) for step in steps] == [(1, 10.0), (2, 10.9), (3, 14.0)]
    assert step_log.longest_pause(steps) == pytest.approx(3.1)
    assert step_log.longest_pause(steps, until=10.5) == pytest.approx(0.9)
    assert step_log.speed(steps, 10.0, 14.0) == 0.5


def test_a_line_that_a_kill_has_cut_short_is_left_out(tmp_path: Path):
    write(tmp_path, "w0.1", (1, 10.0))
    for cut in ("[2, 11", "[2", "[2, 11.0]", "2"):
        (tmp_path / "w1.1").write_text(cut)
        assert [step.step for step in step_log.progress(tmp_path)] == [1], cut


def test_a_second_without_steps_shows(tmp_path: Path):
    write(tmp_path, "w0.1", (1, 0.0), (2, 0.5), (3, 2.5), (4, 3.5))
    assert step_log.speeds(step_log.progress(tmp_path), 1.0) == [(0.5, 2.0), (1.5, 0.0), (2.5, 1.0)]


def test_each_life_of_a_place_is_a_box_in_its_lane(tmp_path: Path):
    write(tmp_path, "w0.2", (3, 7.0), (4, 9.0))
    write(tmp_path, "w0.1", (1, 1.0), (2, 4.0))
    write(tmp_path, "w1.1", (1, 1.0), (4, 9.0))
    lanes = [
        (name, [(s.since, s.until, s.text) for s in spans]) for name, spans in lives(step_log.read(tmp_path), float)
    ]
    assert lanes == [("w0", [(1, 4, "w0.1"), (7, 9, "w0.2")]), ("w1", [(1, 9, "w1.1")])]


def test_shards_that_move_show_in_both_lanes():
    def status(**dealt: int) -> dict[str, Any]:
        rows = [{"id": f"{w}.1", "state": "member", "pid": 1, "shards": [*range(n)]} for w, n in dealt.items()]
        return {"workers": rows, "view": {"members": [{"worker": row["id"]} for row in rows]}}

    seen = [(0.0, status(w0=12)), (1.0, status(w0=12)), (2.0, status(w0=6, w1=6)), (3.0, status(w1=12))]
    lanes = [(name, [(s.since, s.until, s.text) for s in spans]) for name, spans in shares(seen, 12, float)]
    assert lanes == [("w0", [(0, 2, "12"), (2, 3, "6")]), ("w1", [(2, 3, "6"), (3, 3, "12")])]
