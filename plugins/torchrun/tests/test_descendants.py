"""Tests of the processes that a rank starts and that outlive it."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from orch_torchrun import inherited_mark
from torchrun_jobs import OURS, PATIENCE_S, Command, Here, run, summary

pytestmark = [pytest.mark.live, pytest.mark.timeout(2 * PATIENCE_S)]

SHELL = ("--no-python", "bash", "-c")
PATIENT = ("--shutdown-timeout", str(2 * PATIENCE_S))


def started(name):
    return f"until [ -e up-{name} ]; do sleep 0.1; done"


def upload(name):
    return f"bash -c 'touch up-{name}; until [ -e go ]; do sleep 0.1; done; echo sent {name}; touch {name}'"


def test_a_chain_of_processes_that_each_start_a_session_and_exit_is_never_missed(tmp_path):
    mark, link = inherited_mark.new(), tmp_path / "link"
    link.write_text(f"#!/bin/sh\nif [ $1 = 0 ]; then : > {tmp_path}/done; else setsid env -i $0 $(($1 - 1)) & fi\n")
    link.chmod(0o700)
    first = f"from orch_torchrun.inherited_mark import *; put_on({mark}); os.execl('{link}', 'link', '100')"
    subprocess.run([sys.executable, "-c", first], check=True)
    while inherited_mark.find(mark, group=-1):
        pass
    assert (tmp_path / "done").exists()


def test_a_job_waits_for_uploads_in_the_background_and_shows_their_output(tmp_path):
    with Command(Here(), tmp_path) as job:
        job.begin(
            *PATIENT, *SHELL, f"env -i {upload('in-group')} & setsid {upload('in-session')} & {started('in-session')}"
        )
        job.until(lambda: "for processes that w0.1 has started" in job.output())
        (tmp_path / "go").touch()
        assert job.end() == 0, job.output()
    for name in ("in-group", "in-session"):
        assert (tmp_path / name).exists()
        assert f"| sent {name}" in job.output()
    assert "WARNING" not in job.output()


@pytest.mark.thorough
def test_a_process_that_outlasts_the_shutdown_timeout_is_killed_and_fails_the_job(tmp_path):
    script = "setsid env -i sleep 9999 & echo $! > pid; until grep -q sleep /proc/$!/comm; do :; done"
    code, output = run(OURS, tmp_path, "--shutdown-timeout", "1", *SHELL, script)
    assert (code, summary(tmp_path)["status"], summary(tmp_path)["restarts"]) == (1, "failed", 0), output
    assert "may be incomplete, because processes that w0.1 has started were killed" in output
    assert "before they had finished (sleep)" in output
    with pytest.raises((FileNotFoundError, ProcessLookupError)):  # a zombie has no executable either
        os.readlink(Path("/proc", (tmp_path / "pid").read_text().strip(), "exe"))


def test_a_job_that_is_stopped_during_an_upload_is_not_finished(tmp_path):
    with Command(Here(), tmp_path) as job:
        job.begin(*PATIENT, *SHELL, f"setsid {upload('sent')} & {started('sent')}")
        job.until(lambda: "for processes that w0.1 has started" in job.output())
        job.orch("stop")
        job.end()
    assert summary(tmp_path)["status"] == "stopped"


@pytest.mark.thorough
def test_a_program_behind_a_shell_script_gets_the_grace_period(tmp_path):
    (tmp_path / "inner.sh").write_text(
        f"save() {{ {upload('saved')}; exit; }}; trap save TERM; touch began; while :; do sleep 0.1; done"
    )
    with Command(Here(), tmp_path) as job:
        job.begin(*PATIENT, *SHELL, "bash inner.sh; echo never")
        job.until((tmp_path / "began").exists)
        os.kill(job.agent_pid(), signal.SIGTERM)
        job.until(lambda: "for processes that w0.1 has started" in job.output())
        (tmp_path / "go").touch()
        assert job.end() == 130, job.output()
    assert (tmp_path / "saved").exists()
