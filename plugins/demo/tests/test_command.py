"""`orch demo` as a visitor meets it: a list, a wrong name, a folder for the report, and a demo that fails."""

from pathlib import Path
from unittest.mock import Mock

import click
import pytest

from orch_core.contracts.errors import ConfigurationError
from orch_demo.command import NAMES, claim_folder, command, listing, load, play
from orch_demo.scenario_context import Scenario, Stage
from orch_testing.live import Hung


def test_the_list_names_every_demo():
    shown = listing(load())
    assert all(f"\n  {name} " in shown for name in NAMES)


def test_the_list_fits_a_terminal():
    assert max(map(len, listing(load()).splitlines())) <= 110


def test_a_wrong_name_is_answered_with_the_right_ones():
    with pytest.raises(ConfigurationError, match="there is no demo 'fault': choose one of baseline, "):
        command.main(["fault"], standalone_mode=False)


def test_ctrl_c_is_answered_in_one_sentence(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    monkeypatch.setattr("orch_demo.command.load", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(click.Abort):
        command.main(["baseline"], standalone_mode=False)
    said = capsys.readouterr()
    assert (said.out, said.err) == ("\nInterrupted. All processes of the demo have ended.\n", "")


def test_reports_stand_beside_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    assert [claim_folder("storm", None) for _ in range(2)] == [tmp_path / "orch-demo" / f"storm-{n}" for n in (1, 2)]


def test_a_folder_that_holds_something_is_left_alone(tmp_path: Path):
    assert claim_folder("storm", tmp_path / "new") == tmp_path / "new"
    with pytest.raises(ConfigurationError, match="not empty"):
        claim_folder("storm", tmp_path)


def test_a_demo_that_does_not_end_has_failed_and_still_reports(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    def stop_short(stage: Stage) -> None:
        raise Hung("no worker came\nits output")

    assert play(Scenario("mine", "Mine", "Nothing.", 1, stop_short), Stage(tmp_path)) == 1
    said = capsys.readouterr()
    assert "no worker came" in said.out and "its output" in said.err
    assert (tmp_path / "report.html").exists()
