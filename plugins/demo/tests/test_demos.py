"""Each demo runs for real and keeps what it claims. Here they are short; what they measure is the same."""

import json
from pathlib import Path

import pytest

from orch_demo.command import NAMES, load, play
from orch_demo.scenario_context import Stage
from orch_testing import netns

pytestmark = [pytest.mark.live, pytest.mark.real_timeouts]
TIMED = ("efficiency", "faults", "partition", "scaling", "storm")  # they claim speeds, or that pauses are short
TESTED = [name for name in NAMES if name != "night"]  # the dashboard's tests look at that one
MARKS = dict.fromkeys(TIMED, pytest.mark.clock)


@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS.get(name, ())) for name in TESTED])
@pytest.mark.proves("demo", "orch demo")
def test_a_demo_keeps_its_claims(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    code = play(load()[name], Stage(tmp_path, short=True))
    said = capsys.readouterr().out
    assert code == 0, said
    assert f"Report: {tmp_path}/report.html" in said
    found = json.loads((tmp_path / "report.json").read_text())
    assert found["passed"] and found["claims"] and found["charts"]


@pytest.mark.thorough
def test_a_partition_needs_no_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(netns, "why_not", lambda: "network namespaces need root")
    assert play(load()["partition"], Stage(tmp_path, short=True)) == 0
