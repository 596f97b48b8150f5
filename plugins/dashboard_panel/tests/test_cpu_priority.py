"""Tests of the dashboard's CPU priority with and without viewers."""

import os
from pathlib import Path

import pytest
from starlette.responses import Response
from starlette.testclient import TestClient

from orch_dashboard_panel.cpu_priority import PATIENCE_S, UNWATCHED, WATCHED, CpuPriority, own_session


def test_who_looks_gets_a_larger_share(tmp_path: Path) -> None:
    now_s, file = [100.0], tmp_path / "autogroup"
    share = CpuPriority(file, lambda: now_s[0])

    def told(viewers: int = 0) -> int:
        share.settle(viewers)
        return int(file.read_text())

    assert told() == UNWATCHED, "a job begins beside it"
    assert told(viewers=1) == WATCHED
    assert told() == UNWATCHED
    client = TestClient(share.noticing(Response()))
    client.post("/v1/metrics")
    assert told() == UNWATCHED, "a worker that sends is nobody who looks"
    client.get("/")
    assert int(file.read_text()) == WATCHED, "also before it is settled the next time"
    assert told() == WATCHED
    now_s[0] += PATIENCE_S
    assert told() == UNWATCHED
    share.hurry()
    assert int(file.read_text()) == WATCHED, "its end is not held up"


def test_the_session_of_a_shell_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getsid", lambda _: os.getpid())
    assert own_session() == Path("/proc/self/autogroup")
    monkeypatch.setattr(os, "getsid", lambda _: os.getppid())
    assert own_session() is None
    CpuPriority(None).hurry()


def test_a_kernel_without_such_shares_is_left_alone(tmp_path: Path) -> None:
    CpuPriority(tmp_path / "nowhere" / "autogroup").settle(0)
