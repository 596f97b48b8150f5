"""Tests of the pytest plugin that measures each test's CPU time."""

import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.cpu_time import CpuClock

TREE = Path(__file__).parents[2]
COMPUTES = "import time\nwhile time.process_time() < 0.3: pass"
SUITE = f"""
import subprocess, sys
def test_idle(): pass
def test_busy(): subprocess.run([sys.executable, "-c", {COMPUTES!r}])
"""


@pytest.mark.slow
def test_a_test_is_charged_for_its_processes_and_the_most_expensive_comes_first(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    env = os.environ | {"PYTHONPATH": str(TREE), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-ptests.support.cpu_time", "--cpu-times=times"]
    output = subprocess.check_output(command, cwd=tmp_path, env=env, text=True)
    idle, busy = map(json.loads, (tmp_path / "times").read_text().splitlines())
    assert idle["cpu_seconds"] < 0.25 < busy["cpu_seconds"]
    assert output.index("::test_busy") < output.index("::test_idle")


def test_a_process_that_nobody_waits_for_is_counted():
    with closing(CpuClock()) as clock:
        if not clock.counts_orphans:
            pytest.skip("perf events are not permitted here")
        # The output ends when the orphan exits.
        subprocess.check_output(["sh", "-c", '"$@" &', "sh", sys.executable, "-c", COMPUTES])
        assert clock.seconds() > 0.25
