"""The short form of the differential test: one script of each kind holds, and faults that are put back are found."""

from dataclasses import replace
from itertools import product

import pytest

from tests.differential import cases
from tests.differential.comparison import SAMPLES
from tests.differential.mutants import MUTANTS
from tests.differential.runs import CRASHED, KILLED, RESUMED, UNDISTURBED
from tests.differential.verdicts import EQUAL, examine
from tests.support.tiers import thorough_except

pytestmark = [pytest.mark.live, pytest.mark.always]

SEEDS = {"own": 1104, "accelerate": 11593, "trainer": 11714, "lightning": 19535}  # chosen for their many idioms
ASKS_PROCESS_GROUP = 9
OF_RESULTS = {
    "own": ("own_resume_by_epoch", "subclass_of_sampler"),
    "accelerate": ("own_resume_skips_batches", "loss_divided_by_gathered_count"),
    "trainer": ("unguarded_final_save",),
    "lightning": ("unguarded_final_save", "guarded_collective"),
}
#: For each mutant: a seed that holds without it, the run that shows it, and what differs there.
CAUGHT = {
    "skipped_deletion": (13, RESUMED, SAMPLES),
    "old_time": (21, RESUMED, "train-TIME.log"),
    "lost_tensor": (13, RESUMED, "out/average.pt"),
    "score_without_weights": (89, KILLED, "out/best.pt"),
    "doubled_appends": (ASKS_PROCESS_GROUP, UNDISTURBED, "out/group.log"),
}


def test_the_scripts_generated_for_the_quick_tests_cover_every_script_kind_and_many_code_patterns():
    drawn = [cases.draw(seed) for seed in SEEDS.values()]
    assert [case.kind for case in drawn] == [*SEEDS] == [*cases.KINDS]
    assert len({idiom.name for case in drawn for idiom in case.idioms}) >= 45


@pytest.mark.parametrize("kind", SEEDS)
def test_a_generated_script_gives_the_results_of_plain_python_despite_a_kill_and_a_resume(kind, tmp_path):
    verdict = examine(cases.draw(SEEDS[kind]), tmp_path)
    assert (verdict.outcome, verdict.needless_warnings) == (EQUAL, []), verdict


@pytest.mark.thorough
def test_a_new_worker_that_jumps_into_a_while_loop_gets_the_batchs_loss(tmp_path):
    verdict = examine(cases.draw(137), tmp_path, [RESUMED])
    assert verdict.outcome == EQUAL, verdict


@pytest.mark.parametrize("seed", thorough_except([71, 67, 3, 14], [71]))
def test_the_steps_that_run_again_after_a_crash_leave_the_files_of_plain_python(seed, tmp_path):
    verdict = examine(cases.draw(seed), tmp_path, [CRASHED])
    assert (verdict.outcome, verdict.needless_warnings) == (EQUAL, []), verdict


@pytest.mark.parametrize("kind", thorough_except(OF_RESULTS, ["accelerate", "lightning"]))
def test_a_script_with_its_own_resume_or_final_save_gives_the_results_of_plain_python(kind, tmp_path):
    idioms = [cases.IDIOMS[name] for name in OF_RESULTS[kind]]
    case = cases.Case(kind, idioms, kill=cases.Point("w0", "step", 7), stop=cases.Point("w0", "step", 6))
    verdict = examine(case, tmp_path, [KILLED, RESUMED])
    assert (verdict.outcome, verdict.needless_warnings) == (EQUAL, []), verdict


HABITS = ("moving_average", "schedule_by_step", "best_weights_everywhere", "own_generator", "total_of_losses")
LOSSES = {"tokens": ("mean_over_tokens",), "weighed": ("mean_over_tokens", "own_weights"), "sum": ("summed_loss",)}


@pytest.mark.parametrize("loss", thorough_except(LOSSES, ["tokens"]))
def test_a_script_without_declarations_gives_the_results_of_plain_python(loss, tmp_path):
    idioms = [cases.IDIOMS[name] for name in ("undeclared_state", *HABITS, *LOSSES[loss])]
    case = cases.Case("own", idioms, kill=cases.Point("w0", "step", 7), stop=cases.Point("w0", "step", 6))
    verdict = examine(case, tmp_path, [KILLED, RESUMED])
    assert (verdict.outcome, verdict.needless_warnings) == (EQUAL, []), verdict


OF_ONE_PROCESS = {
    "accelerate": ("while_around_loader", "accelerate_file_per_rank"),
    "trainer": (),
    "lightning": (),
}


@pytest.mark.parametrize("kind", thorough_except(OF_ONE_PROCESS, ["accelerate"]))
def test_a_script_that_was_written_for_one_process_gives_its_results(kind, tmp_path):
    idioms = [cases.IDIOMS[name] for name in ("row_without_main_test", "best_model_as_a_copy", *OF_ONE_PROCESS[kind])]
    case = cases.Case(kind, idioms, kill=cases.Point("w0", "step", 7), stop=cases.Point("w0", "step", 6))
    verdict = examine(case, tmp_path, [KILLED, RESUMED])
    assert (verdict.outcome, verdict.needless_warnings) == (EQUAL, []), verdict


@pytest.mark.parametrize(
    ("kind", "slot"), thorough_except(product(OF_ONE_PROCESS, ["w0", "w1"]), [("accelerate", "w1")])
)
def test_a_log_that_every_worker_opens_has_each_line_once(kind, slot, tmp_path):
    idioms = [cases.IDIOMS["logger_on_every_worker"], cases.IDIOMS["table_open_on_every_worker"]]
    case = cases.Case(kind, idioms, kill=cases.Point(slot, "step", 7), stop=cases.Point("w0", "step", 6))
    verdict = examine(case, tmp_path, [KILLED])
    assert (verdict.outcome, verdict.needless_warnings) == (EQUAL, []), verdict


WITHOUT_MAIN_TESTS = {
    "accelerate": ("shuffled", "shuffled_evaluation"),
    "trainer": ("rows_of_on_log",),
    "lightning": ("shuffled", "sanity_check_with_effects"),
}


@pytest.mark.parametrize("kind", WITHOUT_MAIN_TESTS)
def test_the_hooks_and_logs_of_a_script_without_tests_for_the_main_worker_give_its_results(kind, tmp_path):
    idioms = [cases.IDIOMS[name] for name in ("table_rewritten_without_main_test", *WITHOUT_MAIN_TESTS[kind])]
    case = cases.Case(kind, idioms, kill=cases.Point("w0", "step", 7), stop=cases.Point("w0", "step", 6))
    verdict = examine(case, tmp_path, [KILLED])
    assert (verdict.outcome, verdict.needless_warnings) == (EQUAL, []), verdict


def test_a_row_is_made_up_if_the_main_worker_dies_before_it_has_ever_written_that_log(tmp_path):
    kill = cases.Point("w0", "epoch", 0)
    case = cases.Case("accelerate", [cases.IDIOMS["row_without_main_test"]], kill=kill, stop=kill)
    verdict = examine(case, tmp_path, [KILLED])
    assert (verdict.outcome, verdict.needless_warnings) == (EQUAL, []), verdict


@pytest.mark.parametrize("mutant", thorough_except(MUTANTS, ["skipped_deletion", "old_time", "lost_tensor"]))
def test_the_differential_test_finds_a_deliberately_reintroduced_bug(mutant, tmp_path):
    seed, mode, subject = CAUGHT[mutant]
    verdict = examine(replace(cases.draw(seed), mutant=mutant), tmp_path, [mode])
    subjects = [failure.split(": ")[1] for failure in verdict.failures]
    assert subjects[:1] == [subject], verdict  # other samples or weights would come first, and change most files


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["accelerate", "lightning"])
def test_loaders_with_persistent_workers_shuffle_as_under_plain_python(kind, tmp_path):
    idioms = [cases.IDIOMS[f"{kind}_persistent_workers"]]
    case = cases.Case(kind, idioms, kill=cases.Point("w0", "step", 7), stop=cases.Point("w0", "step", 6))
    verdict = examine(case, tmp_path, [KILLED, RESUMED])
    assert verdict.outcome == EQUAL, verdict
