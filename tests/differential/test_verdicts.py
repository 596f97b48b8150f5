"""Tests that the differential test notices differences, and excuses only those for which orch has failed the job."""

import gzip
import io

import pytest
import safetensors.torch
import torch

from tests.differential.cases import IDIOMS, Case, Point
from tests.differential.runs import KILLED, PLAIN, RESUMED, UNDISTURBED, Run
from tests.differential.verdicts import EQUAL, FAILED, FAILS_AT_END, REFUSED, STOPPED, judge

USED = ("log_named_by_time", "snapshot_named_by_time", "best_weights_on_main", "row_per_experiment")
CASE = Case("accelerate", [IDIOMS[name] for name in USED], Point("w0", "step", 1), Point("w0", "step", 1))
EARLY, LATE = "20300101-100000-000001", "20300101-100007-000000"


def update(**changes):
    return {"worker": "w0.1", "samples": {"0": 0.5, "1": 0.5}, "weights": [1.0, 2.0], **changes}


def saved(*values):
    torch.save({"weight": torch.tensor(values)}, buffer := io.BytesIO())
    return buffer.getvalue()


@pytest.fixture
def run(tmp_path):
    def make(mode, files=(), warnings=(), error="", **fields):
        (project := tmp_path / mode).mkdir()
        for name, data in dict(files).items():
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).write_bytes(data if isinstance(data, bytes) else data.encode())
        summary = {"warnings": warnings, "failure": {"message": f"{error}. {FAILS_AT_END}"} if error else None}
        return Run(mode, project, summary=summary, **{"updates": {1: [update()]}, "code": int(bool(error)), **fields})

    return make


@pytest.mark.parametrize(
    "updates",
    [
        {},
        {1: []},
        {1: [update()], 2: [update()]},
        {1: [update(samples={"0": 0.5, "2": 0.5})]},
        {1: [update(samples={"0": 0.25, "1": 0.75})]},
        {1: [update(), update(weights=[1.0, 2.001])]},
        {1: [update(weights=[1.0, float("nan")])]},
    ],
)
def test_different_steps_samples_or_weights_fail_the_comparison_even_if_orch_warned(run, updates):
    found = run(KILLED, updates=updates, warnings=["the samples and weights may differ"])
    assert judge(CASE, run(PLAIN), found).outcome == FAILED


def test_a_jobs_results_may_differ_by_rounding_from_plain_python_but_not_from_another_job(run):
    plain = run(PLAIN, {"a.pt": saved(1.0)})
    rounded = run(UNDISTURBED, {"a.pt": saved(1.000001)}, updates={1: [update(weights=[1.000001, 2.0])]})
    assert judge(CASE, plain, rounded).outcome == EQUAL
    failures = judge(CASE, plain, rounded, run(KILLED, {"a.pt": saved(1.0)})).failures
    assert [failure.split(": ")[:2] for failure in failures] == [[KILLED, "<weights>"], [KILLED, "a.pt"]]


FILES = {
    "missing": ({"a.log": ""}, {}),
    "additional": ({}, {".hidden/a.log": ""}),
    "doubled row": ({"a.csv": "1,2\n"}, {"a.csv": "1,2\n1,2\n"}),
    "order": ({"a.jsonl": "1\n2\n"}, {"a.jsonl": "2\n1\n"}),
    "number": ({"a.log": "loss 0.5"}, {"a.log": "loss 0.501"}),
    "word": ({"a.gz": gzip.compress(b"good")}, {"a.gz": gzip.compress(b"bad")}),
    "key": ({"a.json": '{"a": 1}'}, {"a.json": '{"a": 1, "b": 1}'}),
    "unreadable in both": ({"a.json": "{}{}"}, {"a.json": "{}{}"}),
    "torn": ({"a.pt": saved(1.0)}, {"a.pt": saved(1.0)[:100]}),
    "shape": ({"a.pt": saved(1.0)}, {"a.pt": saved(1.0, 1.0)}),
    "tensor": [{"a.safetensors": safetensors.torch.save({"w": torch.ones(1) * n})} for n in (1, 2)],
    "duration in another file": ({"a.json": '{"eval_runtime": 1}'}, {"a.json": '{"eval_runtime": 2}'}),
    "second framework folder": ({f"runs/{EARLY}/a": ""}, {f"runs/{EARLY}/a": "", f"runs/{LATE}/a": ""}),
    "framework folder in halves": (
        {f"runs/{EARLY}/a": "", f"runs/{EARLY}/b": ""},
        {f"runs/{EARLY}/a": "", f"runs/{LATE}/b": ""},
    ),
    "truncated log": ({f"train-{EARLY}.log": "1\n2\n"}, {f"train-{LATE}.log": "2\n"}),
    "two versions": ({f"experiments/{EARLY}/a": "1"}, {f"experiments/{EARLY}/a": "1", f"experiments/{LATE}/a": "2"}),
    "all samples on each rank": ({"a-rank0.log": "1\n2\n"}, {"a-rank0.log": "1\n2\n", "a-rank1.log": "1\n2\n"}),
    "repeated end": ({"experiments.log": "a\nb\n"}, {"experiments.log": "a\nb\nb\n"}),
}


@pytest.mark.parametrize("name", FILES)
def test_the_differential_test_fails_if_an_output_file_differs_between_orch_and_plain_python(run, name):
    expected, found = FILES[name]
    assert judge(CASE, run(PLAIN, expected), run(RESUMED, found)).outcome == FAILED


@pytest.mark.parametrize(("mode", "outcome"), [(RESUMED, EQUAL), (KILLED, FAILED), (UNDISTURBED, FAILED)])
def test_the_comparison_with_plain_python_accepts_a_log_split_over_two_files_only_after_a_resume(run, mode, outcome):
    found = run(mode, {f"train-{EARLY}.log": "1\n", f"train-{LATE}.log": "2\n"})
    assert judge(CASE, run(PLAIN, {f"train-{EARLY}.log": "1\n2\n"}), found).outcome == outcome


def test_a_missing_file_fails_the_comparison_with_plain_python_despite_a_warning_about_its_folder(run):
    plain = run(PLAIN, {f"experiments/{EARLY}/{name}": "" for name in "abc"})
    files = {f"experiments/{EARLY}/a": "", f"experiments/{LATE}/c": ""}
    verdict = judge(CASE, plain, run(RESUMED, files, [f"the files continue in experiments/{LATE}"]))
    assert verdict.failures == ["resumed: experiments/TIME/b: is missing"]


def test_an_extra_log_line_written_when_the_job_was_stopped_fails_the_comparison(run):
    found = run(RESUMED, {"experiments.log": "a\nstopped\nb\n"})
    assert judge(CASE, run(PLAIN, {"experiments.log": "a\nb\n"}), found).outcome == FAILED


@pytest.mark.parametrize(
    ("fields", "outcome"),
    [
        ({"error": "a kill has torn out/best.pt"}, STOPPED),
        ({"error": "the folder out may lack files"}, STOPPED),
        ({"error": "a line is left out"}, FAILED),
        ({"error": "out/other.pt and out/best.pt.old may differ"}, FAILED),
        ({"warnings": ["a kill has torn out/best.pt"]}, FAILED),
    ],
)
def test_a_file_may_differ_from_plain_python_only_if_the_job_fails_and_names_it(run, fields, outcome):
    found = run(KILLED, {"out/best.pt": saved(2.0)}, **fields)
    assert judge(CASE, run(PLAIN, {"out/best.pt": saved(1.0)}), found).outcome == outcome


def test_a_job_must_not_fail_if_its_results_are_right(run):
    assert judge(CASE, run(PLAIN), run(KILLED, error="a.log may lack rows")).outcome == FAILED


def test_a_warning_about_a_file_counts_as_needless_if_the_job_and_plain_python_agree_on_the_file(run):
    verdict = judge(CASE, run(PLAIN), run(KILLED, warnings=["a.log may differ"]))
    assert (verdict.outcome, verdict.needless_warnings) == (EQUAL, ["killed: a.log may differ"])


@pytest.mark.parametrize(
    ("mode", "fields", "outcome"),
    [
        (UNDISTURBED, {"code": 2}, REFUSED),
        (UNDISTURBED, {"code": 2, "has_updated": True}, FAILED),
        (UNDISTURBED, {"code": 1}, FAILED),
        (RESUMED, {"code": 2}, FAILED),
        (KILLED, {"problem": "the kill has not happened"}, FAILED),
    ],
)
def test_the_differential_test_accepts_only_jobs_that_survive_their_fault_or_are_refused_at_start(
    run, mode, fields, outcome
):
    assert judge(CASE, run(PLAIN), run(mode, **fields)).outcome == outcome
