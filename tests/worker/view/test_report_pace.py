"""Tests of how often a worker checks its script's progress and sends a status."""

import pytest

from orch_runtime.protocol.leader.failure_detector import HEARTBEAT_S
from orch_runtime.worker.view.report_pace import POLL_S, QUIET_POLL_S, STABLE_S, ReportPace

QUARTERS = [0.0, 0.25, 0.5, 0.75, 1.0]
HEARTBEATS = [0.0, 0.5, 1.0]


def reports(pace, start, *, is_local=False, is_large=False, urgent_at=None):
    """Check four times a second while the script makes steps, and return the offsets at which a status is sent."""
    sent = []
    for offset in QUARTERS:
        now = start + offset
        urgent = urgent_at is not None and offset >= urgent_at
        pace.observe(now, is_local=is_local, is_large=is_large)
        if pace.is_due(now, urgent, progress=now):
            pace.sent(now, urgent, progress=now)
            sent.append(offset)
    return sent


def opened(step_timeout_s=None):
    pace = ReportPace(step_timeout_s)
    pace.view_opened(0.0)
    return pace


def test_progress_is_reported_often_in_a_new_view_and_only_with_heartbeats_in_a_stable_one():
    pace = opened()
    assert reports(pace, 0.0) == QUARTERS
    assert reports(pace, STABLE_S) == HEARTBEATS


def test_a_view_change_brings_frequent_reports_back_until_the_new_view_is_stable():
    pace = opened()
    assert reports(pace, 100.0) == HEARTBEATS
    pace.view_closed()
    assert reports(pace, 200.0) == QUARTERS
    pace.view_opened(300.0)
    assert reports(pace, 300.0) == QUARTERS
    assert reports(pace, 300.0 + STABLE_S) == HEARTBEATS


@pytest.mark.parametrize("reason", ["is_local", "is_large"])
def test_steps_without_an_exchange_and_large_jobs_are_reported_with_heartbeats_from_the_start(reason):
    assert reports(opened(), 0.0, **{reason: True}) == HEARTBEATS


def test_a_quiet_worker_reports_an_urgent_change_at_its_next_check():
    assert reports(opened(), STABLE_S, urgent_at=0.25) == [0.0, 0.25, 0.75]


@pytest.mark.parametrize(("step_timeout_s", "expected"), [(0.4, QUARTERS), (2.0, QUARTERS), (600.0, HEARTBEATS)])
def test_reports_stay_frequent_if_their_age_could_make_a_slow_step_look_like_a_hang(step_timeout_s, expected):
    assert reports(opened(step_timeout_s), STABLE_S, is_local=True) == expected


def test_a_quiet_worker_checks_less_often_but_in_time_for_its_heartbeat():
    pace = opened()
    reports(pace, 0.0)
    assert pace.wait_s(1.0, is_disturbed=False) == POLL_S
    reports(pace, 10.0)
    assert pace.wait_s(11.0, is_disturbed=False) == QUIET_POLL_S
    assert pace.wait_s(11.0 + HEARTBEAT_S - 0.125, is_disturbed=False) == 0.125
    assert pace.wait_s(11.0, is_disturbed=True) == POLL_S
