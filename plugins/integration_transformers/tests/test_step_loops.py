"""Accelerate loops that count steps get the batches of plain Python, also after stops and deaths."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from orch_testing.live import LiveJob
from tests.support.frameworks import on_orch, reference
from tests.support.scenarios import HANG_S

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]

SCRIPT = Path(__file__).parent / "scripts" / "step_loops.py"
KINDS = ["generator", "helper", "restarts", "breaks", "iterator_per_epoch", "sliced", "zipped", "phases", "epochs"]
KINDS += ["limited_epochs", "while_epochs"]


def kinds(*in_ci, but=""):
    return [pytest.param(kind, marks=[] if kind in in_ci else pytest.mark.thorough) for kind in KINDS if kind != but]


def alone(folder, *args, stop_at=0, code=0):
    options, env = ["--coordinators", "1", "--auto-resume"], {"STOP_AT": str(stop_at)}
    with LiveJob(folder, SCRIPT, *args, workers=1, shards=2, options=options, env=env) as job:
        ended = job.finish(HANG_S)
    assert ended.code == code, ended.output[-4000:]
    return ended


def warnings_besides_idle_workers(ended):
    """Return a job's warnings, except for those that every loop with `next()` or `zip()` gets."""
    expected = ("the data loader is not read by a `for` loop", "the samples of the data loader come through zip()")
    expected += ("next(extras)", "the loss reads the iterator extras")
    return [text for text in ended.summary["warnings"] if not any(reason in text for reason in expected)]


def without_rows(numbers):
    return {name: one for name, one in numbers.items() if name.startswith(("seen", "weights"))}


# Epochs that are left early cannot be resumed in the middle.
@pytest.mark.parametrize(
    "kind", [*kinds("generator", "restarts", "epochs", but="limited_epochs"), "further_samples", "later_optimizer"]
)
def test_a_loop_survives_a_stop_and_the_death_of_the_main_worker_in_its_last_step(tmp_path, kind):
    expected = reference(tmp_path / "plain", SCRIPT, kind, "15")
    assert alone(tmp_path, kind, "15", stop_at=7).summary["steps"] == 7
    found, ended = on_orch(tmp_path, SCRIPT, kind, "15", deaths="0@15", options=["--resume"])
    assert found == pytest.approx(expected, abs=1e-5), ended.output
    assert warnings_besides_idle_workers(ended) == []


@pytest.mark.parametrize("kind", kinds("helper"))
def test_new_workers_enter_a_loop_in_the_middle_and_after_its_end(tmp_path, kind):
    found, ended = on_orch(tmp_path, SCRIPT, kind, deaths="1@2,0@7,0@0", options=["--min-workers", "2"])
    assert found == pytest.approx(reference(tmp_path / "plain", SCRIPT, kind), abs=1e-5), ended.output


def test_a_new_worker_that_reaches_the_loop_during_the_first_step_enters_it_where_the_job_is(tmp_path):
    found, ended = on_orch(tmp_path, SCRIPT, "slow_first_step", deaths="1@-1,0@7", options=["--min-workers", "2"])
    assert found == pytest.approx(reference(tmp_path / "plain", SCRIPT, "slow_first_step"), abs=1e-5), ended.output


@pytest.mark.parametrize("kind", kinds("restarts"))
def test_a_loop_survives_the_death_of_the_main_worker_in_its_first_step(tmp_path, kind):
    found, ended = on_orch(tmp_path, SCRIPT, kind, deaths="0@1", options=["--min-workers", "2"])
    assert found == pytest.approx(reference(tmp_path / "plain", SCRIPT, kind), abs=1e-5), ended.output


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["restarts", "zipped"])
def test_a_loop_begins_anew_if_all_workers_die_in_its_first_step(tmp_path, kind):
    found, ended = on_orch(tmp_path, SCRIPT, kind, deaths="0@1,1@1", options=["--min-workers", "2"])
    expected = reference(tmp_path / "plain", SCRIPT, kind)
    # A row that is written before the first batch belongs to the set-up, which runs again.
    assert without_rows(found) == pytest.approx(without_rows(expected), abs=1e-5), ended.output


@pytest.mark.parametrize("kind", kinds())
def test_a_step_loop_resumes_at_the_end_of_the_data_and_can_be_extended_by_more_steps(tmp_path, kind):
    alone(tmp_path, kind, "12", stop_at=5)
    alone(tmp_path, kind, "12")
    found, _ = on_orch(tmp_path, SCRIPT, kind, workers=1, options=["--resume"])
    assert without_rows(found) == pytest.approx(without_rows(reference(tmp_path / "plain", SCRIPT, kind)), abs=1e-5)


def test_a_loop_in_an_installed_package_trains_correctly_even_if_every_worker_saves(tmp_path):
    (site := tmp_path / "site-packages").mkdir()
    shutil.copy(SCRIPT, site / "tool.py")
    (command := tmp_path / "command.py").write_text(f"import sys\nsys.path.append({str(site)!r})\nimport tool\n")
    found, _ = on_orch(tmp_path / "orch", command, "every_worker_saves", "6", options=["--min-workers", "2"])
    assert found == pytest.approx(reference(tmp_path / "plain", SCRIPT, "every_worker_saves", "6"), abs=1e-5)


def test_a_resume_is_refused_if_the_loss_reads_an_iterator_whose_position_is_lost(tmp_path):
    alone(tmp_path, "second_iterator", stop_at=7)
    ended = alone(tmp_path, "second_iterator", code=2)
    assert "the loss reads the iterator factors, which would begin anew" in ended.summary["failure"]["message"]
    assert ended.summary["failure"]["step"] == 7


@pytest.mark.parametrize("stop_at", [3, pytest.param(5, marks=pytest.mark.thorough)])
def test_a_loop_with_two_next_calls_is_stopped_and_joined_only_between_its_iterations(tmp_path, stop_at):
    assert alone(tmp_path, "two_places", stop_at=stop_at).summary["steps"] == stop_at + 1
    found, ended = on_orch(
        tmp_path, SCRIPT, "two_places", deaths="1@9,0@13", options=["--resume", "--min-workers", "2"]
    )
    assert found == pytest.approx(reference(tmp_path / "plain", SCRIPT, "two_places"), abs=1e-5), ended.output
    assert (warnings_besides_idle_workers(ended), ended.summary["bit_exact"]) == ([], True)


def test_a_class_attribute_that_only_the_main_worker_has_changed_survives_its_death(tmp_path):
    found, ended = on_orch(tmp_path, SCRIPT, "best_in_class", deaths="0@8", options=["--min-workers", "2"])
    assert found == pytest.approx(reference(tmp_path / "plain", SCRIPT, "best_in_class"), abs=1e-5), ended.output
    assert "only the last main worker had the values of Best.epoch, Best.loss" in ended.output


def test_another_worker_prints_the_scores_while_there_is_no_main_worker(tmp_path):
    _, ended = on_orch(tmp_path, SCRIPT, "printed_steps", deaths="0@3")
    assert [step for step in range(4, 11) if f"score after {step}\n" not in ended.output] == [], ended.output


def test_a_resume_is_refused_if_items_that_are_zipped_with_the_epochs_would_begin_anew(tmp_path):
    alone(tmp_path, "zipped_epochs", stop_at=7)
    failure = alone(tmp_path, "zipped_epochs", code=2).summary["failure"]
    assert "loop over the range alone" in failure["message"]
    assert failure["step"] == 7


@pytest.mark.thorough
def test_a_resumed_script_that_would_leave_out_epochs_is_refused(tmp_path):
    alone(tmp_path, "later_first_epoch", stop_at=7)
    failure = alone(tmp_path, "later_first_epoch", code=2).summary["failure"]
    assert "begins with epoch 2 instead of 1" in failure["message"]


@pytest.mark.parametrize(
    "kind",
    ["two_passes", *(pytest.param(f"two_{kind}_shuffles", marks=pytest.mark.thorough) for kind in ("own", "locked"))],
)
def test_a_second_pass_in_an_epoch_is_refused_before_it_repeats_the_shuffled_order(tmp_path, kind):
    summary = alone(tmp_path, kind, code=2).summary
    assert "several times in an epoch, and would get the same shuffled order" in summary["failure"]["message"]
    assert summary["steps"] == 5


def test_a_second_pass_over_a_sampler_with_a_fixed_order_trains_as_under_plain_python(tmp_path):
    found, ended = on_orch(tmp_path, SCRIPT, "two_fixed_passes", workers=1)
    assert found == pytest.approx(reference(tmp_path / "plain", SCRIPT, "two_fixed_passes"), abs=1e-5), ended.output
    assert warnings_besides_idle_workers(ended) == []


def test_a_resume_warns_about_loop_state_that_it_cannot_restore(tmp_path):
    assert warnings_besides_idle_workers(alone(tmp_path, "first_lines", stop_at=10)) == []
    (warning,) = warnings_besides_idle_workers(ended := alone(tmp_path, "first_lines"))
    assert "runs `record(epoch)` with the variables of the first" in warning
    assert (ended.summary["bit_exact"], ended.summary["inexact"]) == (False, warning)


@pytest.mark.always
def test_a_resume_at_an_epoch_boundary_does_not_overwrite_the_save_of_an_earlier_training_phase(tmp_path):
    alone(tmp_path, "saves_between_phases", stop_at=10)
    (warning,) = warnings_besides_idle_workers(alone(tmp_path, "saves_between_phases"))
    assert ((tmp_path / "first-phase").read_text(), "first-phase" in warning) == ("3", True)


def test_the_lines_after_a_while_loop_take_effect_once_and_stay_out_of_the_last_checkpoint(tmp_path):
    found, ended = on_orch(tmp_path, SCRIPT, "mean_after_loop", "6", deaths="0@0", options=["--min-workers", "2"])
    expected = reference(tmp_path / "plain", SCRIPT, "mean_after_loop", "6")
    assert without_rows(found) == pytest.approx(without_rows(expected), abs=1e-5), ended.output
    assert (tmp_path / "rows.jsonl").read_text() == (tmp_path / "plain/rows.jsonl").read_text()
    assert (warnings_besides_idle_workers(ended), ended.summary["bit_exact"]) == ([], True)


@pytest.mark.thorough
def test_the_job_fails_if_a_line_after_a_while_loop_has_taken_effect_twice(tmp_path):
    options, env = ["--coordinators", "1"], {"DEATHS": "0@0"}
    with LiveJob(tmp_path, SCRIPT, "mean_before_optional_phase", "6", workers=1, options=options, env=env) as job:
        ended = job.finish(HANG_S)
    assert ended.code == 1, ended.output[-4000:]
    assert "has changed total after the loop for the second time" in ended.summary["failure"]["message"]


def test_an_installed_program_that_imports_accelerate_late_keeps_one_output_folder_after_a_kill(tmp_path):
    (metadata := tmp_path / "site-packages" / "tool-1.dist-info").mkdir(parents=True)
    (metadata / "METADATA").write_text("Name: tool\nVersion: 1\nRequires-Dist: accelerate>=1; extra == 'train'\n")
    (metadata / "entry_points.txt").write_text("[console_scripts]\ntool-train = tool:main\n")
    shutil.copy(SCRIPT.with_name("late_import.py"), metadata.parent / "tool.py")
    (command := tmp_path / "tool-train").write_text("from tool import main\nmain()\n")
    env = {"PYTHONPATH": os.pathsep.join([str(metadata.parent), *sys.path])}
    on_orch(tmp_path / "orch", command, deaths="0@3", options=["--min-workers", "2"], env=env)
    (folder,) = (tmp_path / "orch" / "out").iterdir()
    assert sorted(os.listdir(folder)) == [f"step-{step}" for step in range(1, 7)]


@pytest.mark.always
def test_an_iterator_that_outlasts_an_epoch_is_refused(tmp_path):
    assert "reads an iterator of its training loader after" in alone(tmp_path, "short_epochs", code=2).output
