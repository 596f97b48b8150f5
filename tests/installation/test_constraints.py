"""Tests of the dependencies' versions: they have lower bounds, and the pins can be installed wherever orch can."""

import re
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet

from orch_runtime.tested_versions import TESTED

TREE = Path(__file__).parents[2]


def test_every_installed_package_declares_support_for_python_3_14_0():
    """A pin that needs a later patch release than the user has makes pip search for a solution without end."""
    needs = {one.name: one.metadata.get("Requires-Python") or "" for one in distributions()}
    assert {name: versions for name, versions in needs.items() if "3.14.0" not in SpecifierSet(versions)} == {}


def test_every_dependency_has_a_lower_bound():
    """Otherwise pip may keep a version that is too old, and `make compat-oldest-dependencies` cannot run."""
    projects = [TREE / "pyproject.toml", *TREE.glob("plugins/*/pyproject.toml")]
    command = [sys.executable, TREE / ".ci" / "oldest.py", *projects]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "torch==2.9" in done.stdout.split()


@pytest.mark.thorough
@pytest.mark.timeout(900)
def test_every_pinned_package_has_a_wheel_for_the_newest_python(tmp_path):
    """Otherwise `make test` would need a compiler. `make compat` installs PyTorch, and Ray is for `make test-all`."""
    pins = [line for line in (TREE / "constraints.txt").read_text().splitlines() if not re.match("#|torch=|ray=", line)]
    newest = ".".join(map(str, TESTED["python"][1]))
    options = ["--dry-run", "--no-deps", "--only-binary", ":all:", "--python-version", newest, "--target", tmp_path]
    done = subprocess.run([sys.executable, "-m", "pip", "install", *options, *pins], capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()[-2000:]
