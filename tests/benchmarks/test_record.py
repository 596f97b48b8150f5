"""`make bench` keeps what each benchmark has found, also of those that fail."""

import json
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
RUNNER = runpy.run_path(str(BENCHMARKS / "__main__.py"))
merged = RUNNER["merged"]


def test_a_new_result_replaces_the_earlier_one_and_keeps_the_others() -> None:
    record = merged({}, {"cores": 2}, "recovery", {"result": 1})
    record = merged(record, {"cores": 2}, "failover", {"result": 2})
    record = merged(record, {"cores": 2}, "recovery", {"result": 3})
    assert record["benchmarks"] == {"recovery": {"result": 3}, "failover": {"result": 2}}


def test_results_of_two_machines_never_stand_beside_each_other() -> None:
    record = merged({}, {"cores": 2}, "recovery", {"result": 1})
    record = merged(record, {"cores": 4}, "failover", {"result": 2})
    assert record == {"version": 1, "machine": {"cores": 4}, "benchmarks": {"failover": {"result": 2}}}


def test_every_script_takes_part_and_speaks_json() -> None:
    others = {BENCHMARKS / "__main__.py", BENCHMARKS / "gpu.py"}  # the latter is `make gpu`
    others.add(BENCHMARKS / "before_after.py")  # it needs a second installation
    files = {*BENCHMARKS.glob("*.py"), *BENCHMARKS.glob("peers/*.py")} - others
    scripts = {path for path in files if "def main()" in path.read_text()}
    assert {str(path.relative_to(BENCHMARKS)) for path in scripts} == {one.script for one in RUNNER["BENCHMARKS"]}
    assert [path.name for path in scripts if "[--json]" not in path.read_text()] == []


def test_none_is_started_when_time_is_up(tmp_path: Path) -> None:
    output = tmp_path / "RESULTS.json"
    command = [sys.executable, str(BENCHMARKS), "--only", "failover", "--minutes", "0", "--output", str(output)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 1
    assert 'make bench ONLY="failover"' in done.stdout
    assert not output.exists()


@pytest.mark.slow
def test_a_benchmark_that_fails_is_recorded_and_the_next_one_runs(tmp_path: Path) -> None:
    output = tmp_path / "RESULTS.json"
    only = ["--only", "dataplane", "raft_commit", "--output", str(output)]
    command = [
        sys.executable,
        str(BENCHMARKS),
        *only,
        "--",
        "--commits",
        "5",
        "--deaths",
        "0",
        "--folder",
        str(tmp_path),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 1
    assert "failed: dataplane" in done.stdout
    record = json.loads(output.read_text())
    failed, passed = record["benchmarks"]["dataplane"], record["benchmarks"]["raft_commit"]
    assert failed["exit_code"] == 2  # it knows no commits
    assert "unrecognized arguments: --commits" in failed["error"]
    assert passed["exit_code"] == 0
    assert passed["result"]["commit_ms"]["count"] == 5
    assert record["machine"]["cores"] >= 1
