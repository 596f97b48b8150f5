"""Tests of the pytest plugins that select tests, continue a run, and keep every feature in CI."""

import os
import re
import subprocess
import sys
from pathlib import Path

import hypothesis
import pytest

from tests.support import features, tiers

TREE = Path(__file__).parents[2]
SUITE = """
import os, pytest
from pytest import mark
def test_plain(): pass
@mark.live
@mark.smoke
def test_smoke(): pass
@mark.live
def test_live(): assert not os.path.exists("broken")
@mark.smoke
@mark.clock
def test_clock(): pass
@mark.smoke
@mark.thorough
def test_thorough(): pass
@mark.proves("healing")
def test_skipped(): pytest.skip("no tool")
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)

    def run(*options, outcome="PASSED"):
        plugins = [f"-ptests.support.{name}" for name in ("tiers", "results", "features")]
        env = os.environ | {"PYTHONPATH": str(TREE), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
        command = [sys.executable, "-m", "pytest", "-v", *plugins, *options]
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
        return re.findall(rf"::test_(\w+) {outcome}", done.stdout)

    return run


@pytest.mark.slow
def test_every_test_is_in_one_tier_and_runs_by_its_name(run):
    assert [run("--tier", tier) for tier in tiers.TIERS] == [["plain", "smoke"], ["live", "clock"], ["thorough"]]
    assert run("test_suite.py::test_thorough") == ["thorough"]


@pytest.mark.slow
def test_the_parts_have_each_test_once(run, tmp_path):
    for number in range(8):
        (tmp_path / f"test_{number}.py").write_text(f"def test_{number}(): pass")
    first, second = run("--part", "1/2"), run("--part", "2/2")
    assert first and second
    assert sorted(first + second) == sorted(run())


@pytest.mark.slow
def test_a_continued_run_has_the_tests_that_have_not_passed(run, tmp_path):
    (tmp_path / "broken").touch()
    assert run("--results=results", "-x") == ["plain", "smoke"]
    (tmp_path / "broken").unlink()
    assert run("--results=results") == ["live", "clock", "thorough"]
    assert run("--results=results", outcome="[A-Z]+") == ["skipped"]


@pytest.mark.slow
def test_ci_may_not_skip_the_test_of_a_feature(run):
    assert run("--require-features", outcome="FAILED") == ["skipped"]


@pytest.mark.parametrize(("marks", "counts"), [(["live"], True), ([], False), (["live", "thorough"], False)])
def test_only_a_live_test_in_ci_proves_a_feature(marks, counts):
    test = [pytest.mark.proves("healing").mark, *(getattr(pytest.mark, name).mark for name in marks)]
    assert (features.objections({"healing"}, [test]) == []) is counts


def test_a_case_of_ci_cannot_be_renamed_unnoticed():
    assert [bool(case.marks) for case in tiers.thorough_except("ab", ["b"])] == [True, False]
    with pytest.raises(ValueError, match="do not exist"):
        tiers.thorough_except("ab", ["c"])


def test_plugins_and_commands_are_features_without_being_listed():
    assert {"launch_ssh", "orch attach", "orch jobs"} <= features.features(TREE)


def test_property_tests_get_the_same_examples_in_every_run():
    assert hypothesis.settings(max_examples=5).derandomize
