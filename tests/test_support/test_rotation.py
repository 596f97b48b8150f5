"""Tests that CI's rotations leave no system test out, and that a further commit cannot change the rotation."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.rotation import COSTS, Assignment
from tests.support.rotation_choice import ROTATIONS, changed_files, choose

TREE = Path(__file__).parents[2]
SUITE = """
from pytest import mark
@mark.live
def test_rotating(): pass
@mark.live
@mark.always
def test_always(): pass
@mark.live
@mark.proves("healing")
def test_feature(): pass
@mark.slow
def test_without_a_job(): pass
def test_quick(): pass
"""
#: A plugin that applies each rotation to one collection, because collecting the whole project is slow.
ALL_ROTATIONS = """
import json, pathlib

def pytest_collection_finish(session):
    from tests.support import rotation
    selections = []
    for session.config.option.rotation in (None, *rotation.ROTATIONS):
        items = [*session.items]
        rotation.pytest_collection_modifyitems(session.config, items)
        selections.append([item.nodeid for item in items])
    pathlib.Path(__file__).with_suffix(".json").write_text(json.dumps(selections))
"""


def git(folder, *words, **variables):
    settings = ["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *settings, *words], cwd=folder, env=os.environ | variables, check=True, capture_output=True)


def commit(folder, name, time):
    with (folder / name).open("a") as file:
        file.write(f"# {time}\n")
    git(folder, "add", "-A")
    git(folder, "commit", "-m", name, GIT_COMMITTER_DATE=f"{time}:00+00:00")


def collect(folder, *options):
    command = [sys.executable, "-m", "pytest", "-q", "--co", "-ptests.support.tiers", "-ptests.support.rotation"]
    env = os.environ | {"PYTHONPATH": str(TREE), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    output = subprocess.check_output([*command, *options], cwd=folder, env=env, text=True)
    return {line for line in output.splitlines() if "::" in line}


@pytest.fixture
def clone(tmp_path):
    git(tmp_path, "init", "--initial-branch=main")
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text(SUITE)
    (tmp_path / COSTS).parent.mkdir()
    (tmp_path / COSTS).write_text(json.dumps({"test_a.py": 3, "test_b.py": 2, "test_c.py": 1}))
    commit(tmp_path, "pytest.ini", "2026-03-01T10:00")
    return tmp_path


@pytest.mark.slow
def test_the_rotations_together_contain_every_system_test(tmp_path):
    (tmp_path / "all_rotations.py").write_text(ALL_ROTATIONS)
    command = [sys.executable, "-m", "pytest", "-qq", "--collect-only", "--tier=system", "-pall_rotations"]
    subprocess.run(command, cwd=TREE, env=os.environ | {"PYTHONPATH": str(tmp_path)}, check=True)
    everything, *rotations = map(set, json.loads((tmp_path / "all_rotations.json").read_text()))
    assert set.union(*rotations) == everything
    assert all(rotation < everything for rotation in rotations)
    rotating = everything - set.intersection(*rotations)
    for essential in ("tests/chaos/test_kills.py", "/test_stored", "tests/differential/", "/test_simulation.py"):
        assert any(essential in test for test in everything)
        assert [test for test in rotating if essential in test] == []


def test_the_rotations_are_about_equally_expensive():
    totals_s = Assignment(json.loads((TREE / COSTS).read_text())).totals_s.values()
    assert 0 < max(totals_s) <= 1.05 * min(totals_s)


@pytest.mark.slow
def test_a_rotation_leaves_out_only_the_rotating_tests_of_unchanged_files(clone):
    everything = collect(clone)
    of_b, of_c = ({f"test_{name}.py::test_rotating", f"test_{name}.py::test_without_a_job"} for name in "bc")
    assert everything - collect(clone, "--rotation=1") == of_b | of_c
    commit(clone, "test_b.py", "2026-03-02T10:00")
    assert everything - collect(clone, "--rotation=1", "--changed-since=HEAD~") == of_c


@pytest.mark.slow
def test_new_times_replace_only_the_costs_of_the_files_that_they_cover(clone):
    rows = [{"test": f"test_a.py::test_{name}", "cpu_seconds": 7.2} for name in ("rotating", "without_a_job", "always")]
    (clone / "times").write_text("\n".join(map(json.dumps, rows)))
    (clone / "test_c.py").unlink()
    collect(clone, "--balance-rotations=times")
    assert json.loads((clone / COSTS).read_text()) == {"test_a.py": 14, "test_b.py": 2}


def test_a_branch_keeps_its_rotation_and_runs_all_files_that_it_has_changed(clone):
    git(clone, "switch", "--create", "feature")
    commit(clone, "test_a.py", "2026-03-02T10:00")
    first = choose(clone)
    commit(clone, "test_b.py", "2026-03-03T10:00")
    (clone / "test_new.py").touch()
    assert choose(clone) == first
    assert changed_files(clone, first.changed_since) == {"test_a.py", "test_b.py", "test_new.py"}


def test_the_main_branch_has_one_rotation_for_each_day(clone):
    rotations = set()
    for day in (f"{2 + number:02}" for number in range(len(ROTATIONS))):
        commit(clone, "test_a.py", f"2026-03-{day}T01:00")
        morning = choose(clone)
        commit(clone, "test_b.py", f"2026-03-{day}T20:00")
        commit(clone, "test_c.py", f"2026-03-{day}T23:00")
        evening = choose(clone)
        assert evening.rotation == morning.rotation
        assert changed_files(clone, evening.changed_since) == {"test_b.py", "test_c.py"}
        rotations.add(evening.rotation)
    assert rotations == {*ROTATIONS}


def test_an_unknown_commit_is_not_taken_for_an_unchanged_tree(clone):
    with pytest.raises(LookupError, match="no commit 0123abc"):
        changed_files(clone, "0123abc")


def test_changed_files_of_other_rotations_run_only_within_a_budget():
    assignment = Assignment({"own.py": 500, "long.py": 140, "short.py": 20})
    assert assignment.affordable(["own.py", "long.py"], rotation=1) == {"long.py"}
    assert assignment.affordable(["own.py", "long.py", "short.py"], rotation=1) == {"short.py"}
