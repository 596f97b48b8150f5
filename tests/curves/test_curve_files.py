"""Tests of writing, merging, thinning, sending and reading curves, without a job."""

import errno
import json
import math
import os
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
import pytest

from orch_core.agent.report.curve_keeper import CurveKeeper, compact_all
from orch_core.agent.report.remote_output_reader import RemoteLogs
from orch_core.checkpoints import manifests
from orch_core.cli.output.display import Display
from orch_core.contracts.errors import ConfigurationError
from orch_core.curves import compaction, reader
from orch_core.curves.file_format import OPEN, read_file, run_folder
from orch_core.curves.writer import CurveWriter
from orch_core.worker.step.curve_recorder import CurveRecorder


def write(job: Path, steps: range, value: float, *, started_at=1.0, view=1, worker="w0.1") -> CurveWriter:
    writer = CurveWriter(run_folder(job, started_at), worker)
    for step in steps:
        writer.step(view, step, {"loss": value + step})
    return writer


def losses(job: Path, started_at=1.0, *, asked=()) -> list[tuple[int, float]]:
    curve = reader.read([job], started_at, asked=asked).steps.get("loss")
    return [] if curve is None else [*zip(curve.step.tolist(), curve.value.tolist(), strict=True)]


def points(steps: range, value: float) -> list[tuple[int, float]]:
    return [(step, value + step) for step in steps]


def sent(run: Path) -> list[str]:
    printed: list[str] = []
    CurveKeeper(run, lambda lines: printed.extend(lines) is None)._look(is_last=True)
    return printed


def full(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture(params=["open", "merged"])
def settle(request, tmp_path):
    """Return a function that merges the job's files, or does nothing: readers must not see a difference."""
    return lambda: compact_all(tmp_path / "curves") if request.param == "merged" else None


def test_every_value_comes_back_with_its_bits(tmp_path, settle):
    values = {"third": 1 / 3, "tiny": 5e-324, "inf": -math.inf, "nan": math.nan, 'a "null"\n名': 1e308}
    CurveWriter(run_folder(tmp_path, 1.0), "w0.1").step(1, 7, {**values, "\ud800": 1.0})
    settle()
    found = reader.read([tmp_path], 1.0).steps
    assert {name: repr(curve.value.item()) for name, curve in found.items()} == {
        name: repr(value) for name, value in {**values, "?": 1.0}.items()
    }


def test_the_workers_of_a_host_write_a_step_once_but_each_can_add_names(tmp_path, settle):
    run = run_folder(tmp_path, 1.0)
    main, other = CurveWriter(run, "w0.1"), CurveWriter(run, "w1.1")
    for writer in (other, main):
        writer.step(1, 0, {"loss": 1.0})
    assert sum(1 for file in run.glob(OPEN) for _ in read_file(file)) == 1
    other.step(1, 1, {"loss": 2.0})
    main.step(1, 1, {"loss": 2.0, "norm": 3.0})
    settle()
    assert losses(tmp_path) == [(0, 1.0), (1, 2.0)]
    assert reader.read([tmp_path], 1.0).steps["norm"].step.tolist() == [1]


def test_of_repeated_steps_the_later_view_counts_whatever_the_clocks_say(tmp_path, settle):
    write(tmp_path, range(5, 12), 0.5, view=3, worker="w0.2")
    settle()
    write(tmp_path, range(10), 0.0, view=1)
    settle()
    assert losses(tmp_path) == points(range(5), 0.0) + points(range(5, 12), 0.5)


def test_a_resumed_run_continues_the_run_of_its_checkpoint(tmp_path, settle):
    first = write(tmp_path, range(10), 0.0)
    for steps in (5, 10):
        first.evaluation(1, steps, {"loss": 9.0})
    write(tmp_path, range(20), 0.25, started_at=2.0)  # began anew
    assert losses(tmp_path, 2.0) == points(range(20), 0.25)
    assert losses(tmp_path, 3.0) == []
    assert losses(tmp_path, 3.0, asked=[manifests.name_of(1.0, 5, 1)]) == points(range(5), 0.0)
    assert losses(tmp_path, 3.0, asked=[manifests.name_of(0.5, 5, 1)]) == [], "of another job"
    write(tmp_path, range(5, 7), 0.5, started_at=3.0).resume(5, manifests.name_of(1.0, 5, 1))
    settle()
    assert losses(tmp_path, 3.0) == points(range(5), 0.0) + points(range(5, 7), 0.5)
    found = reader.read([tmp_path], 3.0)
    assert (found.evaluations["loss"].step.tolist(), [one.step for one in found.resumes]) == ([5], [5])


def test_damaged_lines_cost_only_their_own_rows(tmp_path, settle):
    write(tmp_path, range(4), 0.0)
    [file] = run_folder(tmp_path, 1.0).glob(OPEN)
    lines = file.read_bytes().split(b"\n")
    uneven = lines[2].replace(b"[2]", b"[2,9]")
    file.write_bytes(b"\n".join([lines[0], lines[1][:30] + bytes(99), b"\xff[]", uneven, lines[3], lines[1][:-1]]))
    settle()
    assert losses(tmp_path) == [(0, 0.0), (3, 3.0)]


def test_a_later_format_is_refused_and_left_alone(tmp_path):
    write(tmp_path, range(1), 0.0)
    (file := run_folder(tmp_path, 1.0) / "open-new-000000.jsonl").write_text('{"version":2,"rows":"?"}\n')
    with pytest.raises(ConfigurationError, match="later release"):
        losses(tmp_path)
    compact_all(tmp_path / "curves")
    assert file.exists()


def test_a_full_disk_does_not_end_training_and_recording_resumes(tmp_path, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", full)
        writer = write(tmp_path, range(3), 0.0)
    writer.step(1, 3, {"loss": 3.0})
    assert (losses(tmp_path), len(caplog.records)) == ([(3, 3.0)], 1)


def test_merging_while_a_worker_writes_loses_nothing_even_if_it_is_interrupted(tmp_path, monkeypatch):
    run = run_folder(tmp_path, 1.0)
    writer = write(tmp_path, range(9000), 0.0)
    filled = compaction.full_files(run)
    assert len(filled) == len([*run.glob(OPEN)]) - 1 > 0
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(Path, "unlink", lambda *_, **__: 1 / 0)
        compaction.compact(filled)
    assert losses(tmp_path) == points(range(9000), 0.0)
    compaction.compact(filled)
    writer.step(1, 9000, {"loss": 9000.0})
    assert (losses(tmp_path), len([*run.glob(OPEN)])) == (points(range(9001), 0.0), 1)


def test_beyond_the_size_limit_old_steps_are_thinned_out_and_new_ones_are_not(tmp_path):
    run, count, limit = run_folder(tmp_path, 1.0), 10 * compaction.STEPS_PER_FILE, 600_000
    writer = write(tmp_path, range(count), 0.0)
    for steps in range(0, count, 1000):
        writer.evaluation(1, steps, {"accuracy": 0.5})
    compaction.compact(sorted(run.glob(OPEN)), limit)
    assert sum(file.stat().st_size for file in run.glob("*.jsonl")) <= limit
    found = reader.read([tmp_path], 1.0)
    steps = found.steps["loss"].step
    assert (steps[0], steps[-8000:].tolist()) == (0, [*range(count - 8000, count)])
    assert 2 <= np.diff(steps).max() <= 8
    assert (found.steps["loss"].value == steps).all()
    assert len(found.evaluations["accuracy"].step) == 41


def test_the_submitting_host_gets_every_step_from_the_output_of_any_host(tmp_path):
    (outputs := tmp_path / "submitter" / "agents").mkdir(parents=True)
    for host, steps, started_at in (("lost", range(300), 1.0), ("late", range(200, 3000), 1.0), ("old", [5000], 0.5)):
        write(tmp_path / host, steps, 0.0, started_at=started_at).evaluation(1, steps[0], {"top  1\n名": math.inf})
        printed = sent(run_folder(tmp_path / host, started_at))
        assert all(line.isascii() and line.count(" ") == 2 and len(line) < 4000 for line in printed)
        (outputs / f"{host}.out").write_text("orch: bye\n" + "".join(f"orch: {line}\n" for line in printed))
    logs = RemoteLogs(outputs, lambda worker: tmp_path / worker, 1.0)
    logs.read()
    assert losses(outputs.parent) == points(range(3000), 0.0)
    evaluations = reader.read([outputs.parent], 1.0).evaluations
    assert evaluations["top  1\n名"].value.tolist() == [math.inf] * 2
    assert logs.last_line("lost") == "bye"


def test_a_torn_line_does_not_spoil_the_next_and_a_failed_resume_is_written_later(tmp_path, monkeypatch):
    write(tmp_path, range(10), 0.0)
    writer, real = CurveWriter(run_folder(tmp_path, 2.0), "w0.1"), os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda fd, data: real(fd, data[:9]) and full())
        writer.resume(5, manifests.name_of(1.0, 5, 1))
    writer.step(1, 5, {"loss": 0.5})
    assert losses(tmp_path, 2.0) == [*points(range(5), 0.0), (5, 0.5)]


def test_going_back_within_a_run_drops_the_abandoned_values(tmp_path, settle):
    first = write(tmp_path, range(10), 0.0)
    first.step(1, 8, {"rare": 1.0})
    for steps in (4, 5):
        first.evaluation(1, steps, {"loss": 9.0})
    write(tmp_path, range(4, 6), 0.5, view=2, worker="w0.2")
    settle()
    assert losses(tmp_path) == points(range(4), 0.0) + points(range(4, 6), 0.5)
    found = reader.read([tmp_path], 1.0)
    assert ([*found.steps], found.evaluations["loss"].step.tolist()) == (["loss"], [4])


@pytest.mark.parametrize("chosen", [6, 8])
def test_of_the_checkpoints_that_workers_have_read_the_continued_one_counts(tmp_path, settle, chosen):
    write(tmp_path, range(10), 0.0)
    writer = write(tmp_path, range(chosen, 9), 0.5, started_at=2.0)
    for steps in (8, 6):
        writer.resume(steps, manifests.name_of(1.0, steps, 1))
    settle()
    assert losses(tmp_path, 2.0) == points(range(chosen), 0.0) + points(range(chosen, 9), 0.5)
    assert [one.step for one in reader.read([tmp_path], 2.0).resumes] == [chosen]


def test_the_first_members_values_count_whoever_is_faster(tmp_path, settle):
    run = run_folder(tmp_path / "other", 1.0)
    write(tmp_path, range(1), 7.0, worker="w1.1")
    CurveWriter(run_folder(tmp_path, 1.0), "w0.1").step(1, 0, {"loss": 1.0}, leads=True)
    write(tmp_path / "other", range(1), 8.0, worker="w2.1")
    for file in run.glob(OPEN):
        file.rename(run_folder(tmp_path, 1.0) / file.name)
    settle()
    assert losses(tmp_path) == [(0, 1.0)]


def test_evaluations_at_one_step_stay_apart_even_if_a_joiner_has_missed_the_first(tmp_path, settle):
    for worker, values in (("w0.1", [1.0, 2.0]), ("w1.2", [2.0])):
        bridge = MagicMock()
        bridge.__enter__.return_value.plan.view.number = 1
        recorder = CurveRecorder(MagicMock(folder=tmp_path, started_at=1.0, worker=worker), bridge)
        for value in values:
            recorder.evaluation(5, {"loss": value})
        recorder.evaluation(6, {"loss": 3.0})
    settle()
    found = reader.read([tmp_path], 1.0).evaluations
    assert {name: curve.value.tolist() for name, curve in found.items()} == {"loss": [1.0, 3.0], "loss#2": [2.0]}


def test_a_large_merged_file_is_not_rewritten(tmp_path, monkeypatch):
    monkeypatch.setattr(compaction, "REWRITTEN_BYTES", 1000)
    write(tmp_path, range(100), 0.0)
    compact_all(tmp_path / "curves")
    [file] = tmp_path.glob("curves/*/steps-*")
    before = file.read_bytes()
    write(tmp_path, range(100, 200), 0.0)
    compact_all(tmp_path / "curves")
    assert (file.read_bytes(), losses(tmp_path)) == (before, points(range(200), 0.0))


def test_wide_rows_are_sent_in_short_lines(tmp_path):
    values = {f"norm of layer {number}": -1e-100 / (number + 3) for number in range(500)}
    CurveWriter(run_folder(tmp_path / "host", 1.0), "w0.1").step(1, 0, values)
    printed = sent(run_folder(tmp_path / "host", 1.0))
    assert max(map(len, printed)) < 4000
    (outputs := tmp_path / "agents").mkdir()
    (outputs / "host.out").write_text("".join(f"orch: {line}\n" for line in printed))
    RemoteLogs(outputs, lambda worker: tmp_path / worker, 1.0).read()
    assert {name: curve.value.item() for name, curve in reader.read([tmp_path], 1.0).steps.items()} == values


def test_rows_wait_in_their_files_while_the_output_is_stalled(tmp_path):
    run = run_folder(tmp_path, 1.0)
    write(tmp_path, range(3000), 0.0)
    with (tmp_path / "out").open("w") as out:
        display = Display(tmp_path, out, out)
        assert display.offer(["earlier"]) and compaction.full_files(run)
        keeper = CurveKeeper(run, display.offer)
        keeper.on_checkpoints(["due for merging"])
        keeper._look(is_last=False)
        display.start()
        keeper._look(is_last=True)
        display.close()
    lines = (tmp_path / "out").read_text().splitlines()[1:]
    assert sorted(step for line in lines for step in json.loads(line.split()[-1])["step"]) == [*range(3000)]


def test_curves_that_cannot_be_stored_do_not_hold_up_the_logs(tmp_path, caplog):
    write(tmp_path / "host", range(1), 0.0)
    [line] = sent(run_folder(tmp_path / "host", 1.0))
    (outputs := tmp_path / "agents").mkdir()
    (outputs / "host.out").write_text(f"orch: {line}\nw0 | hello\n")
    (tmp_path / "curves").touch()
    RemoteLogs(outputs, lambda worker: tmp_path / worker, 1.0).read()
    assert (tmp_path / "w0.1").read_text() == "hello\n"
    assert "curves-not-kept" in caplog.text


def test_the_documented_line_is_read(tmp_path):
    line = (Path(__file__).parents[2] / "docs" / "curves.md").read_text().split("```json\n")[1].split("```")[0]
    (run := run_folder(tmp_path, 1.0)).mkdir(parents=True)
    (run / "steps-000000000000.jsonl").write_text(line)
    assert [step for step, _ in losses(tmp_path)] == json.loads(line)["step"]
