"""A job that a test runs, whatever becomes of the test."""

import contextlib
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from orch_testing import live
from orch_testing.live import MARKER, LiveJob
from orch_testing.polling import hang_limit

SMALL = Path(__file__).parents[3] / "tests" / "scripts" / "small.py"
WAIT_S = hang_limit(30.0)
PROGRAM = """
import sys, time
from pathlib import Path
from orch_testing.live import LiveJob

folder = Path(sys.argv[1])
with LiveJob(folder, sys.argv[2], workers=1, env={"GATE": str(folder / "gate"), "CRAWL_AT": "1"}) as job:
    job.wait_members(1)
    print(job.marker, flush=True)
    time.sleep(600)
"""


def carrying(marker: str) -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.environ().get(MARKER) == marker and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


@pytest.mark.cold
@pytest.mark.live
def test_modules_in_the_jobs_folder_do_not_replace_those_of_orch(tmp_path, monkeypatch):
    (tmp_path / "click.py").write_text("raise SystemExit('the click.py of the user')")
    monkeypatch.chdir(tmp_path)
    with LiveJob(tmp_path, SMALL, workers=1, options=["--coordinators", "1"]) as job:
        ended = job.finish()
        assert ended.code == 0, ended.output
        assert "finished" in job.orch("status")


@pytest.mark.thorough
@pytest.mark.live
def test_the_job_of_a_killed_test_ends_with_it(tmp_path: Path) -> None:
    words = [sys.executable, "-c", PROGRAM, str(tmp_path), str(SMALL)]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdout is not None
        marker = program.stdout.readline().strip()
        assert len(carrying(marker)) >= 3, "a command, a coordinator and a worker"
        program.kill()
    deadline = time.monotonic() + WAIT_S
    while (left := carrying(marker)) and time.monotonic() < deadline:
        time.sleep(0.1)
    for process in left:
        process.kill()
    assert not left


def test_a_reference_run_is_shared_until_its_script_changes(tmp_path, monkeypatch):
    runs = []
    monkeypatch.setattr(live, "_train_alone", lambda *arguments: runs.append(arguments) or f"digest {len(runs)}")
    monkeypatch.setenv(live.REFERENCES, str(tmp_path))
    weights, script = live.plain_weights.__wrapped__, tmp_path / "train.py"  # as in a new process each time
    script.write_text("first")
    assert [weights(script), weights(script), weights(script, EPOCHS="2")] == ["digest 1", "digest 1", "digest 2"]
    script.write_text("second")
    assert weights(script) == "digest 3"
