"""Tests of the dashboard's CPU priority with and without viewers."""

import os
from pathlib import Path

import pytest
from starlette.responses import Response
from starlette.testclient import TestClient

from orch_dashboard_panel.cpu_priority import ACTIVE_NICENESS, BOOST_S, IDLE_NICENESS, CpuPriority, own_session


def test_viewers_and_requests_raise_the_priority(tmp_path: Path) -> None:
    now_s, file = [100.0], tmp_path / "autogroup"
    priority = CpuPriority(file, lambda: now_s[0])

    def niceness(viewers: int = 0) -> int:
        priority.update(viewers)
        return int(file.read_text())

    assert niceness() == IDLE_NICENESS, "the priority starts low"
    assert niceness(viewers=1) == ACTIVE_NICENESS
    assert niceness() == IDLE_NICENESS
    client = TestClient(priority.boost_on_requests(Response()))
    client.post("/v1/metrics")
    assert niceness() == IDLE_NICENESS, "telemetry does not raise the priority"
    client.get("/")
    assert int(file.read_text()) == ACTIVE_NICENESS, "a request raises the priority at once"
    assert niceness() == ACTIVE_NICENESS
    now_s[0] += BOOST_S
    assert niceness() == IDLE_NICENESS
    priority.boost()
    assert int(file.read_text()) == ACTIVE_NICENESS, "shutdown runs at the higher priority"


def test_the_session_of_a_shell_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getsid", lambda _: os.getpid())
    assert own_session() == Path("/proc/self/autogroup")
    monkeypatch.setattr(os, "getsid", lambda _: os.getppid())
    assert own_session() is None
    CpuPriority(None).boost()


def test_a_kernel_without_autogroups_causes_no_error(tmp_path: Path) -> None:
    CpuPriority(tmp_path / "nowhere" / "autogroup").update(0)
