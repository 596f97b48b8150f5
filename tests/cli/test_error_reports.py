"""Tests of how the terminal shows the error reports of several workers."""

from dataclasses import replace

import pytest

from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.job import JobSpec
from orch_runtime.frontend.output.error_reports import JUDGED_WITHIN_S, ErrorReports
from orch_runtime.local.error_report import with_heading

RUNNING = ClusterState(JobSpec("job"), 0.0)
FAILED = replace(RUNNING, failure=Failure("w0.1", "script", "KeyError: 0"))


def traceback(line=3, error="KeyError: 0"):
    return f'Traceback (most recent call last):\n  File "train.py", line {line}, in <module>\n    f()\n{error}'


@pytest.mark.parametrize("lines_per_piece", [1, 2, 100])
def test_reports_of_the_error_that_ends_the_job_are_left_out_and_other_output_stays(lines_per_piece):
    reports = ErrorReports()
    for number in range(3):
        report = with_heading(f"w{number}.1", traceback(error=f"KeyError: {number}"))
        lines = f"before\n50%|###{report}after\n".splitlines(keepends=True)
        pieces = ("".join(lines[at : at + lines_per_piece]) for at in range(0, len(lines), lines_per_piece))
        assert "".join(reports.take_from(f"w{number}.1", piece, 0.0) for piece in pieces) == "before\n50%|###\nafter\n"
    assert reports.due(FAILED, 2 * JUDGED_WITHIN_S) == []
    assert reports.remaining(traceback()) == []


@pytest.mark.parametrize("other", [traceback(line=4), traceback(error="OSError: full"), "orch: no such file"])
def test_another_error_than_the_jobs_is_shown_once(other):
    reports = ErrorReports()
    for worker in ("w1.1", "w2.1"):
        reports.take_from(worker, with_heading(worker, other), 0.0)
    assert reports.remaining(traceback()) == [("w1.1", f"{other}\n")]


def test_an_error_that_the_job_survives_is_shown_when_that_is_known_and_shortened_if_it_repeats():
    reports = ErrorReports()
    reports.take_from("w1.2", with_heading("w1.2", traceback()), 0.0)
    assert reports.due(RUNNING, 0.1) == []
    assert reports.due(replace(RUNNING, dead=("w1.2",)), 0.2) == [("w1.2", f"{traceback()}\n")]
    reports.take_from("w1.3", with_heading("w1.3", traceback()), 1.0)
    assert reports.due(RUNNING, 1.0 + JUDGED_WITHIN_S) == [("w1.3", "(the same error as w1.2)\n")]


def test_a_report_that_was_cut_off_is_still_shown():
    reports = ErrorReports()
    reports.take_from("w1.2", with_heading("w1.2", traceback()).removesuffix("KeyError: 0\n"), 0.0)
    assert reports.due(None, JUDGED_WITHIN_S) == [("w1.2", traceback(error=""))]
