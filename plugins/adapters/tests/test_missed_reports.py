"""Tests that a new worker identifies a report for a tracker as the worker does whose state it has received."""

from types import SimpleNamespace

import pytest

from orch_adapters.main_worker import reports
from orch_runtime.api.training import decode, encode
from orch_runtime.worker.variables.script_state import ScriptState
from orch_runtime.worker.variables.script_variables import ScriptObjects


@pytest.fixture
def start(monkeypatch):
    def start():
        script = ScriptState(ScriptObjects({"script": {}}))
        session = SimpleNamespace(steps_applied=8, is_before_exchange=False, resumed_at=0, is_main=False)
        return reports.MissedReports(session, script), script

    monkeypatch.setattr(reports, "journal_of", lambda session: None)
    return start


def joined(start, member):
    joiner, _ = start()
    joiner.load_state_dict(decode(encode(member.state_dict())))
    return joiner


def test_a_worker_that_joins_between_two_reports_of_a_step_does_not_take_the_second_for_the_first(start):
    member, _ = start()
    first = member.record({}, ["loss"])
    joiner = joined(start, member)
    assert joiner.record({}, ["loss"]) == member.record({}, ["loss"]) != first


def test_a_worker_that_continues_from_a_snapshot_recognizes_the_reports_since_then(start):
    member, script = start()
    member.record({}, ["loss"])
    script.hold()
    later = [member.record({}, ["loss"]) for _ in range(2)]
    joiner = joined(start, member)
    assert [joiner.record({}, ["loss"]) for _ in range(2)] == later
