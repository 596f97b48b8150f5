"""The comparison, on traces that are made up."""

import json
import math
import random
from types import SimpleNamespace

import pytest
import torch

from orch_check import check_procedure, findings, job_files, reference_check, report, sandboxed_run
from orch_check.compare import TOLERANCE, Comparison, compare_jobs, compare_shards, default_tolerance, measure_rounding
from orch_check.compare_schedule import compare_schedule
from orch_check.isolation import Sandbox
from orch_check.probe.tensor_sketch import sketch
from orch_check.rehearsal import Options
from orch_check.sandboxed_run import Outcome
from orch_check.trace_files import Step, Trace, TraceReader

STEPS = range(1, 11)
LOSS = "loss (run.log)"


def trace(off=lambda step: 0.0, *, steps=STEPS, logged=lambda step: {LOSS: 1.0}, start=1.0, moved=1.0, **facts):
    """Return a trace whose gradient at each step is `off` from the usual one."""
    made = [
        Step((step, 0), ["w"], [[1.0, off(step)]], [[start + moved * step]], [[start]], logged(step)) for step in steps
    ]
    return Trace(made, facts)


def noise(size, seed, since=1):
    draw = random.Random(seed)
    return lambda step: draw.gauss(0, size) if step >= since else 0.0


def found(comparison):
    return {difference.quantity: difference.step for difference in comparison.differences}


def kill(replacement, survivor=None, calm=None):
    jobs = {"w0.1": trace(steps=range(1, 5)), "w1.1": survivor or trace(), "w0.2": replacement}
    return compare_jobs({"w0.1": calm or trace(), "w1.1": calm or trace()}, jobs, TOLERANCE)


def performed(outcomes, **options):
    """Return the report of a check whose runs have these outcomes, in this order."""
    runs = iter(outcomes)
    setup = sandboxed_run.Setup(("train.py",), (), 0, Sandbox("overlay", False), 1.0)
    runner = SimpleNamespace(setup=setup, options=Options(steps=10, **options), run=lambda *_, **__: next(runs))
    return check_procedure.perform(runner)


def checked(plain, job, varied=None, *, accept=False, scaled_jobs=()):
    """Return the JSON and the text of a check with these traces, in which the kill and the resume change nothing."""
    disturbed = [{"w0.1": Trace(job.steps[:4]), name: Trace(job.steps[4:])} for name in ("w0.2", "w0.1.resumed")]
    scaled = [run for scaled_job in scaled_jobs for run in ({"plain": plain}, {"w0.1": scaled_job})]
    runs = [{"plain": plain}, {"w0.1": job}, *disturbed, {"plain": varied or plain}, *scaled]
    result = performed(map(Outcome, runs), accept_shards=accept)
    return json.loads(report.as_json(result)), report.as_text(result)


def test_a_check_that_can_compare_neither_gradients_nor_weights_nor_losses_passes_only_in_part():
    job, varied = (trace(noise(0.1, seed), moved=1.2, logged=lambda step: {LOSS: 1.1}) for seed in (0, 1))
    shown, text = checked(trace(), job, varied)
    assert (shown["verdict"], shown["exit_code"], shown["gaps"]) == ("passed_in_part", 0, shown["not_compared"])
    assert f"gradients, weights, {LOSS} from step 1 on, because of random numbers" in text
    assert text.splitlines()[-1].startswith("Passed in part: ")


TIMED = trace(logged=lambda step: {LOSS: 1.0, "time (run.log)": 1.0})
ONLY_TIMED = trace(logged=lambda step: {"time (run.log)": 1.0})
ONLY_TIMED.held_at = (11, 0)
ODD, EVEN = (trace(logged=lambda step, rest=rest: {LOSS: 1.0} if step % 2 == rest else {}) for rest in (1, 0))


@pytest.mark.parametrize(
    ("plain", "job", "accept", "verdict", "code", "words"),
    [
        (trace(), trace(), False, "passed", 0, "Passed: no findings in 10 steps"),
        (TIMED, TIMED, False, "passed", 0, "Ignored:"),
        (ONLY_TIMED, ONLY_TIMED, False, "passed_in_part", 0, "because the script logs none"),
        (ODD, EVEN, False, "passed_in_part", 0, "at different steps"),
        (trace(), trace(lambda step: 0.5), True, "passed_in_part", 0, "the accepted finding hides"),
        (trace(), trace(lambda step: 0.5), False, "failed", 1, "Failed: "),
        (trace(), trace(start=2.0), False, None, 2, "could not be tested"),
    ],
)
def test_the_verdict_says_how_much_was_compared(plain, job, accept, verdict, code, words):
    shown, text = checked(plain, job, accept=accept)
    assert (shown["verdict"], shown["exit_code"]) == (verdict, code)
    assert words in text
    assert ("Passed:" in text) == (verdict == "passed")


@pytest.mark.parametrize(("saved", "killed"), [(1, 4), (4, 5), (6, 7), (7, 4)])
def test_the_kill_follows_the_first_save_if_steps_remain(saved, killed):
    job = trace(saved=saved)
    job.held_at = (11, 0)
    shown, text = checked(trace(), job)
    assert (shown["saved_after"], shown["killed_after"]) == (saved, killed)
    assert ("before the script had saved" in text) == (killed <= saved)
    assert shown["not_compared"] == [reference_check.NO_FILES]


def test_an_error_in_the_setup_of_the_replacement_ends_the_run_and_is_quoted(tmp_path):
    events = tmp_path / job_files.EVENTS
    events.parent.mkdir(parents=True)
    event = {"kind": "setup-failed", "text": "w0.2 failed in its set-up: OSError: out exists"}
    events.write_text(json.dumps(event) + '\n{"kind": "unfini')
    error = sandboxed_run._follow(SimpleNamespace(poll=lambda: None), TraceReader(tmp_path), {"w0"}, 0, None)
    runs = iter([Outcome({"plain": trace()}), Outcome({"w0.1": trace()}), Outcome({}, error, setup_error=error)])
    (finding,) = performed(runs).findings
    assert "in its set-up, before it trains: OSError: out exists." in finding.cause
    assert "counter" not in finding.cause + finding.remedy


def test_a_comparison_that_would_accept_anything_is_reported_as_not_made():
    (note,) = compare_shards(trace(), trace(noise(1.5, 0)), TOLERANCE, trace(noise(1.5, 1))).not_compared
    assert "was not made" in note
    assert "%" not in note


def test_rounding_is_no_difference():
    assert compare_shards(trace(), trace(lambda step: 1e-6 * step), TOLERANCE) == Comparison()


def test_a_difference_is_reported_at_its_first_step():
    assert found(compare_shards(trace(), trace(lambda step: 0.1 * (step > 3)), TOLERANCE, trace())) == {"gradients": 4}


def test_weights_differ_although_the_gradients_do_not():
    assert found(compare_shards(trace(), trace(moved=2.0), TOLERANCE)) == {"weights": 1}


def test_the_parameter_whose_weights_differ_most_is_named():
    one, other = (Trace([Step((1, 0), ["a", "b"], [[1.0]] * 2, [[1.0], [b]], [[0.0]] * 2)]) for b in (1.0, 2.0))
    (difference,) = compare_shards(one, other, TOLERANCE).differences
    assert difference.detail.endswith("most in b")


def jump(size, at=4, **options):
    return trace(lambda step: size * (step >= at), **options)


@pytest.mark.parametrize(
    ("scaled_jobs", "code"),
    [
        pytest.param([trace()], 0, id="it is gone"),
        pytest.param([jump(0.005, at=7), trace()], 0, id="another tie first"),
        pytest.param([jump(0.005), trace()], 1, id="it returns"),
        pytest.param([jump(0.005, at=7)] * 3, 1, id="no pair agrees"),
        pytest.param([trace(lambda step: 1e-6 * 4**step)] * 3, 1, id="drift could hide it"),
        pytest.param([trace(start=2.0)], 1, id="other initial weights"),
        pytest.param([Trace()], 1, id="no steps"),
    ],
)
def test_a_small_jump_is_a_finding_unless_runs_from_scaled_weights_agree(scaled_jobs, code):
    document, text = checked(trace(), jump(0.005), scaled_jobs=scaled_jobs)
    assert document["exit_code"] == code
    assert ("Ignored:\n  * a small jump of the gradients in step 4" in text) == (code == 0)


@pytest.mark.parametrize("job", [jump(0.1), jump(0.005, logged=lambda step: {LOSS: 1.0 + (step >= 4)})])
def test_a_large_jump_or_another_loss_is_not_taken_for_a_tie(job):
    assert checked(trace(), job, scaled_jobs=[trace()])[0]["exit_code"] == 1


def test_a_gradual_drift_is_no_finding_but_is_named():
    comparison = compare_shards(trace(), trace(lambda step: 1e-6 * 4**step), TOLERANCE)
    assert not comparison.differences
    assert "gradients from step 6 on, where the runs drift apart" in comparison.not_compared[0]


@pytest.mark.parametrize("seed", range(20))
def test_random_numbers_alone_are_no_finding_but_are_named(seed):
    comparison = compare_shards(trace(), trace(noise(0.1, seed)), TOLERANCE, trace(noise(0.1, 100 + seed)))
    assert not comparison.differences
    assert "would go unnoticed" in comparison.not_compared[0]


def test_random_numbers_do_not_hide_a_larger_fault():
    assert found(compare_shards(trace(), trace(lambda step: 0.5), TOLERANCE, trace(noise(0.02, 0)))) == {"gradients": 1}


def test_a_loss_that_differs_is_found_although_random_numbers_hide_the_gradients():
    job = trace(noise(0.1, 0), logged=lambda step: {LOSS: 0.5})
    assert found(compare_shards(trace(), job, TOLERANCE, trace(noise(0.1, 1)))) == {LOSS: 1}


def test_steps_before_the_first_random_number_are_compared_exactly():
    varied = trace(noise(1.0, 0, since=6), reseeded=1, draws=6)
    assert found(compare_shards(trace(), trace(lambda step: 0.01 * (step > 3)), TOLERANCE, varied)) == {"gradients": 4}


def test_a_random_event_that_only_the_job_has_in_an_early_step_is_no_finding():
    varied = trace(lambda step: 0.3 * (step == 5), reseeded=1, draws=1)
    assert not compare_shards(trace(), trace(lambda step: 0.3 * (step == 2)), TOLERANCE, varied).differences


def test_a_logged_value_that_is_random_by_itself_is_no_finding():
    def drawing(seed):
        draw = random.Random(seed)
        return trace(logged=lambda step: {"sampled (run.log)": draw.random()})

    comparison = compare_shards(drawing(0), drawing(1), TOLERANCE, drawing(2))
    assert not comparison.differences
    assert "sampled (run.log)" in comparison.not_compared[0]


def test_a_logged_value_differs_by_itself():
    assert found(compare_shards(trace(), trace(logged=lambda step: {LOSS: 0.5}), TOLERANCE, trace())) == {LOSS: 1}


@pytest.mark.parametrize("name", ["train_runtime", "samples_per_second", "step_time", "tokens/s", "total_flos"])
def test_measurements_of_the_machine_are_left_out_and_named(name):
    one, other = (trace(logged=lambda step, value=value: {f"{name} (Trainer)": value}) for value in (1.0, 2.0))
    comparison = compare_shards(one, other, TOLERANCE)
    assert not comparison.differences
    assert name in comparison.not_compared[0]


@pytest.mark.parametrize("name", ["beta", "rms", "num_tokens", "timestep_loss"])
def test_names_that_only_contain_such_a_word_are_compared(name):
    one, other = (trace(logged=lambda step, value=value: {f"{name} (Trainer)": value}) for value in (1.0, 2.0))
    assert compare_shards(one, other, TOLERANCE).differences


def test_a_value_that_the_job_does_not_log_is_named():
    assert LOSS in compare_shards(trace(), trace(logged=lambda step: {}), TOLERANCE).not_compared[0]


def test_other_initial_weights_allow_no_comparison():
    comparison = compare_shards(trace(), trace(lambda step: 1.0, start=2.0), TOLERANCE)
    assert not comparison.differences
    assert "begin with different weights" in comparison.not_compared[0]


def test_a_job_that_ends_earlier_differs():
    assert found(Comparison(compare_schedule(trace(), trace(steps=range(1, 8)), TOLERANCE))) == {"number of steps": 8}


def test_nan_differs_from_a_number_only_and_is_valid_json():
    overflowing = trace(lambda step: math.nan)
    assert not compare_shards(overflowing, overflowing, TOLERANCE).differences
    finding = findings.shard_finding(compare_shards(trace(), overflowing, TOLERANCE), trace(), lossy=False)
    shown = json.loads(report.as_json(report.Report("overlay", findings=[finding])))
    assert (shown["exit_code"], shown["findings"][0]["differences"][0]["relative"]) == (1, None)


def test_16_bits_get_a_larger_tolerance():
    assert default_tolerance(trace()) == TOLERANCE < default_tolerance(trace(), trace(**{"16 bits": 0}))


def test_a_replacement_is_compared_at_the_steps_of_the_job():
    assert kill(trace(steps=range(5, 11))) == Comparison()


def test_the_smallest_difference_after_a_kill_counts():
    comparison = kill(trace(lambda step: 1e-9 * (step > 5), steps=range(5, 11)))
    assert (found(comparison), comparison.before_kill) == ({"gradients": 6}, False)


def test_a_counter_that_only_the_replacement_logs_wrongly_counts():
    assert found(kill(trace(steps=range(5, 11), logged=lambda step: {LOSS: 2.0}))) == {LOSS: 5}


def test_what_the_survivor_logs_right_after_the_kill_counts():
    survivor = trace(logged=lambda step: {LOSS: 1.0 + (step == 4)})
    assert found(kill(trace(steps=range(5, 11)), survivor)) == {LOSS: 4}


def test_a_value_that_the_replacement_does_not_log_is_named():
    assert LOSS in kill(trace(steps=range(5, 11), logged=lambda step: {})).not_compared[0]


def test_jobs_that_differ_before_the_kill_are_told_apart():
    assert kill(trace(steps=range(5, 11)), calm=trace(lambda step: 0.1)).before_kill


def test_kernels_that_are_not_deterministic_are_no_finding_but_are_named():
    comparison = kill(trace(steps=range(5, 11)), calm=trace(lambda step: 1e-7))
    assert not comparison.differences
    assert "last bits" in comparison.not_compared[0]


def test_a_job_that_a_kill_shortens_differs():
    assert found(kill(trace(steps=range(5, 9)), survivor=trace(steps=range(1, 9)))) == {"number of steps": 9}


def test_a_sketch_estimates_distances_sees_one_value_and_draws_nothing():
    tensor = torch.randn(1000, 67, generator=torch.Generator().manual_seed(3))
    changed, state = tensor.clone(), torch.get_rng_state()
    changed[500, 3] += 1e-3
    assert math.hypot(*sketch(tensor)) == pytest.approx(float(tensor.norm()), rel=0.3)
    assert math.dist(sketch(tensor), sketch(changed)) == pytest.approx(1e-3, rel=0.01)
    assert sketch(tensor.to_sparse()) == sketch(tensor)
    assert torch.equal(state, torch.get_rng_state())


def test_a_line_that_is_half_written_is_read_later(tmp_path):
    reader, path = TraceReader(tmp_path), tmp_path / "w0.1.jsonl"
    path.write_text('{"fact": "a"}\n{"fact"')
    assert reader.read()
    assert not reader.read()
    path.write_text('{"fact": "a"}\n{"fact": "b"}\n')
    assert reader.read()
    assert reader.traces["w0.1"].facts == {"a": 0, "b": 0}


@pytest.mark.parametrize(
    ("rounded", "off", "expected"),
    [
        (lambda step: 0.08, 0.1, {}),
        (lambda step: 0.01, 0.1, {"gradients": 1}),
        (lambda step: 0.01 * step, 0.1, {"gradients": 1}),  # later drift does not excuse the first step
        (lambda step: 0.4, 0.6, {"gradients": 1}),
    ],
)
def test_measured_rounding_explains_only_differences_of_its_own_size(rounded, off, expected):
    rounding = measure_rounding(trace(), trace(rounded))
    assert found(compare_shards(trace(), trace(lambda step: off), 0.05, rounding=rounding)) == expected


def test_rounding_excuses_nothing_after_a_kill_if_the_jobs_had_equal_bits_before():
    killed = {"w0.1": trace(steps=range(1, 5)), "w0.2": trace(lambda step: 0.01, steps=range(5, 11))}
    rounding = measure_rounding(trace(), trace(lambda step: 0.1))
    assert found(compare_jobs({"w0.1": trace()}, killed, 0.05, rounding)) == {"gradients": 5}


def test_import_orch_gets_a_hint_at_the_name_of_the_package():
    failed = Outcome({}, "it ended with exit code 1", error="ModuleNotFoundError: No module named 'orch'")
    result = performed([failed])
    assert "import orch_core as orch" in report.as_json(result)
