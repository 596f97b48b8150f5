"""Tests of a whole agent, with short programs standing in for workers and coordinators."""

import json
import os
import signal
import subprocess
import sys
import time
import uuid
from pathlib import Path

import psutil
import pytest

from orch_runtime.local import proc
from orch_testing.polling import hang_limit, wait_until

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("host_program.py")
HANG_S = hang_limit(60.0)


class Run:
    """An agent in its own process, together with all processes that it has started."""

    def __init__(self, home, **scenario):
        self.home = home
        self.folder = home / "job"
        self.output = home / "output"
        self.token = f"ORCH_TEST={uuid.uuid4().hex}"
        name, value = self.token.split("=")
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, str(PROGRAM), str(home), "job", json.dumps(scenario)],
                env={**os.environ, name: value},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def end(self):
        """Wait for the agent to exit, and return its outcome (or None) and all of its output."""
        self.process.wait(HANG_S)
        text = self.output.read_text("utf-8", "replace")
        told = [line for line in text.splitlines() if line.startswith("OUTCOME ")]
        return (json.loads(told[-1][8:]) if told else None), text

    def living(self):
        """Return the command lines, by PID, of the live processes that have this run's marker in their environment."""
        found = {}
        for entry in Path("/proc").iterdir():
            if not entry.name.isdigit():
                continue
            try:
                if (entry / "stat").read_text().rsplit(")", 1)[1].split()[0] in "ZX":
                    continue
                if self.token.encode() in (entry / "environ").read_bytes():
                    found[int(entry.name)] = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode()
            except OSError, IndexError:
                continue
        return found

    def kill_worker(self, worker):
        """Send SIGKILL to a worker, but not to its helpers, which have its environment and may have lower PIDs."""
        (process,) = (one for one in psutil.Process(self.process.pid).children() if worker_of(one.pid) == worker)
        process.kill()

    def wait_for_files(self, *names):
        wait_until(lambda: all((self.folder / n).exists() for n in names), f"{names} never came")

    def nothing_left(self, within_s):
        until = time.monotonic() + within_s
        while left := self.living():
            assert time.monotonic() < until, left
            time.sleep(0.05)


@pytest.fixture
def run(tmp_path):
    runs = []

    def start(**scenario):
        runs.append(Run(tmp_path, **scenario))
        return runs[-1]

    yield start
    for one in runs:
        for pid in one.living():
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
        one.process.kill()
        one.process.wait()


FINISHES = """
open(f"{folder}/up-{place}", "w").close()
while not os.path.exists(f"{folder}/finish"): time.sleep(0.01)
time.sleep(0.2)
print("through", place)
"""
WAITS = """
open(f"{folder}/up-{place}.{life}", "w").close()
time.sleep(600)
"""


def test_a_successful_job_exits_with_code_0_and_leaves_no_process(run):
    job = run(worker=FINISHES)
    job.wait_for_files("up-w0", "up-w1")
    (job.folder / "finish").touch()
    outcome, text = job.end()
    assert outcome == {"exit_code": 0, "status": "finished", "failure": None}, text
    assert "w0.1 | through w0" in text
    assert (job.folder / "logs" / "w1.1.out").read_text() == "through w1\n"
    assert not job.living()


def test_a_script_error_recorded_by_a_worker_fails_the_job_without_any_restart(run):
    job = run(
        worker="""
open(f"{folder}/starts", "a").write("x")
if place == "w1":
    import json
    while not os.path.exists(f"{folder}/up-w0"): time.sleep(0.01)
    record = {"worker": "w1.1", "kind": "script", "message": "it broke", "at": time.time(), "exit_code": 1}
    open(f"{folder}/failures/w1.1.json", "w").write(json.dumps(record))
    sys.exit(1)
open(f"{folder}/up-w0", "w").close()
time.sleep(600)
"""
    )
    outcome, text = job.end()
    assert outcome == {"exit_code": 1, "status": "failed", "failure": "it broke"}, text
    assert (job.folder / "starts").read_text() == "xx"
    assert not job.living()


def test_a_job_that_reaches_its_restart_limit_fails_and_reports_the_worker_and_its_exit_code(run):
    job = run(worker='open(f"{folder}/starts-{place}", "a").write("x")\nos._exit(17)', max_restarts=1)
    outcome, text = job.end()
    assert outcome["exit_code"] == 1, text
    assert "ended with exit code 17" in outcome["failure"]
    assert "w0.2" in outcome["failure"] or "w1.2" in outcome["failure"]
    assert max(len(path.read_text()) for path in job.folder.glob("starts-*")) == 2


def test_an_agent_fails_the_job_at_the_worker_restart_limit_even_if_there_is_no_leader(run):
    job = run(worker="os._exit(17)", max_restarts=0, leader="none")
    outcome, text = job.end()
    assert outcome["exit_code"] == 1, text
    assert "exit code 17" in outcome["failure"]


def test_the_agent_replaces_a_killed_worker_with_a_new_process_in_the_same_slot(run):
    job = run(worker=WAITS, leader="starts")
    job.wait_for_files("up-w0.1", "up-w1.1")
    job.kill_worker("w0.1")
    job.wait_for_files("up-w0.2")
    job.process.send_signal(signal.SIGINT)
    assert job.end()[0]["exit_code"] == 130


@pytest.mark.parametrize("group", [False, True])
@pytest.mark.clock
def test_ctrl_c_ends_the_agent_with_exit_code_130_and_leaves_no_process(run, group):
    job = run(worker=FINISHES.replace("finish", "never").replace("time.sleep(0.2)", ""), leader="starts")
    job.wait_for_files("up-w0", "up-w1")
    (os.killpg if group else os.kill)(job.process.pid, signal.SIGINT)
    began = time.monotonic()
    outcome, text = job.end()
    assert outcome == {"exit_code": 130, "status": "interrupted", "failure": None}, text
    assert "Traceback" not in text
    assert time.monotonic() - began < 15
    assert not job.living()


@pytest.mark.clock
def test_a_second_ctrl_c_kills_all_processes_of_the_job_at_once(run):
    job = run(worker="signal.signal(signal.SIGTERM, signal.SIG_IGN)\n" + WAITS)
    job.wait_for_files("up-w0.1", "up-w1.1")
    job.process.send_signal(signal.SIGINT)
    wait_until(lambda: "press Ctrl-C again" in job.output.read_text(), "the first one was not noticed")
    time.sleep(0.7)  # one Ctrl-C may arrive twice within half a second
    job.process.send_signal(signal.SIGINT)
    began = time.monotonic()
    outcome, text = job.end()
    assert outcome["exit_code"] == 130, text
    assert time.monotonic() - began < 3
    assert not job.living()


@pytest.mark.clock
def test_ctrl_c_ends_the_agent_promptly_even_if_the_job_has_no_leader(run):
    job = run(worker=WAITS, leader="none")
    job.wait_for_files("up-w0.1", "up-w1.1")
    job.process.send_signal(signal.SIGINT)
    began = time.monotonic()
    assert job.end()[0]["exit_code"] == 130
    assert time.monotonic() - began < 8


HELPERS = """
subprocess.Popen([sys.executable, "-I", "-S", "-c", "import time; time.sleep(600)"])
subprocess.Popen([sys.executable, "-I", "-S", "-c", "import time; time.sleep(600)"], start_new_session=True)
"""


@pytest.mark.parametrize("delay_s", [0.0, 0.02, 0.05, 0.1, 0.3, None])
def test_killing_the_agent_at_any_moment_leaves_no_process_of_the_job(run, delay_s):
    job = run(worker=HELPERS + WAITS, coordinator=HELPERS + "time.sleep(600)")
    wait_until(lambda: "STARTED" in job.output.read_text(), "it never started")
    if delay_s is None:
        job.wait_for_files("up-w0.1", "up-w1.1")
        wait_until(lambda: len(job.living()) >= 10, "some never came")
    else:
        time.sleep(delay_s)
    job.process.kill()
    job.process.wait()
    job.nothing_left(within_s=5)


def test_child_processes_of_a_killed_worker_are_killed_too(run):
    job = run(worker=HELPERS + WAITS, leader="starts")
    job.wait_for_files("up-w0.1", "up-w1.1")
    wait_until(lambda: sum(worker_of(pid) == "w0.1" for pid in job.living()) >= 3, "some never came")
    mine = {pid for pid in job.living() if worker_of(pid) == "w0.1"}
    assert len(mine) == 3
    job.kill_worker("w0.1")
    wait_until(lambda: not mine & set(job.living()), lambda: f"some of {mine} are still among {job.living()}")
    job.process.send_signal(signal.SIGINT)
    assert job.end()[0]["exit_code"] == 130
    assert not job.living()


def test_the_agent_keeps_working_after_the_process_that_cleans_up_orphans_is_killed(run):
    job = run(worker=HELPERS + WAITS, leader="starts")
    job.wait_for_files("up-w0.1", "up-w1.1")
    guardian = next(pid for pid, command in job.living().items() if "orphan_guardian.py" in command)
    os.kill(guardian, signal.SIGKILL)
    wait_until(lambda: proc.state(guardian) in ("Z", "X", ""), "the guardian stayed")
    job.kill_worker("w0.1")
    job.wait_for_files("up-w0.2")
    job.process.kill()
    job.nothing_left(within_s=5)


def test_a_coordinator_that_dies_is_started_again(run):
    job = run(
        worker=WAITS, coordinator='open(f"{folder}/born-{os.getpid()}", "w").close()\ntime.sleep(600)', leader="starts"
    )
    wait_until(lambda: len(list(job.folder.glob("born-*"))) == 1, "no coordinator")
    os.kill(int(next(job.folder.glob("born-*")).name[5:]), signal.SIGKILL)
    wait_until(lambda: len(list(job.folder.glob("born-*"))) == 2, "it was not started again")
    job.process.send_signal(signal.SIGTERM)
    assert job.end()[0]["exit_code"] == 130


def test_coordinators_that_keep_crashing_fail_the_job_with_their_last_output(run):
    job = run(worker=WAITS, coordinator="sys.exit('orch coordinator: no space for a vote')", leader="none")
    outcome, text = job.end()
    assert outcome["exit_code"] == 1, text
    assert "no space for a vote" in outcome["failure"]
    assert not job.living()


def test_child_processes_get_the_jobs_environment_variables_and_not_those_of_torchrun(run, monkeypatch):
    monkeypatch.setenv("RANK", "3")
    monkeypatch.setenv("OMP_NUM_THREADS", "5")
    job = run(
        worker="""
import json
open(f"{folder}/env-{place}.new", "w").write(json.dumps(dict(os.environ)))
os.rename(f"{folder}/env-{place}.new", f"{folder}/env-{place}")
assert os.sched_getscheduler(0) == os.SCHED_OTHER, "a worker must not run in real time"
assert os.getsid(0) == os.getpid()
assert sys.stdin.read() == ""
time.sleep(600)
""",
        leader="starts",
    )
    job.wait_for_files("env-w0", "env-w1")
    env = json.loads((job.folder / "env-w0").read_text())
    assert env["ORCH_WORKER"] == "w0.1"
    assert env["ORCH_JOB_FOLDER"] == str(job.folder)
    assert env["ORCH_HOME"] == str(job.home)
    assert env["PYTHONHASHSEED"] == "7"
    assert env["OMP_NUM_THREADS"] == "5"
    assert env["MKL_NUM_THREADS"] == "1"
    assert "RANK" not in env
    job.process.send_signal(signal.SIGINT)
    outcome, text = job.end()
    assert outcome["exit_code"] == 130
    assert "Traceback" not in text


def test_very_large_output_reaches_the_log_in_full_and_the_job_ends(run):
    job = run(
        worker="""
os.write(1, b"a line of forty characters, more or less\\n" * 50000 + b"x" * 1000000 + b"\\xff\\xfe\\n")
print("AFTER THE FLOOD", flush=True)
"""
        + FINISHES,
        workers=1,
    )
    job.wait_for_files("up-w0")
    (job.folder / "finish").touch()
    outcome, text = job.end()
    assert outcome["exit_code"] == 0
    assert text.count("a line of forty") == 50000
    assert "AFTER THE FLOOD" in text
    assert (job.folder / "logs" / "w0.1.out").stat().st_size == 50000 * 41 + 1000003 + 16 + 11


def worker_of(pid):
    try:
        environ = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return ""
    return next((e[12:].decode() for e in environ if e.startswith(b"ORCH_WORKER=")), "")


def test_training_continues_when_the_coordinators_can_no_longer_be_restarted(run):
    job = run(
        worker=FINISHES,
        coordinator="""
while not os.path.exists(f"{folder}/full"): time.sleep(0.01)
sys.exit("no space for a vote")
""",
    )
    job.wait_for_files("up-w0", "up-w1")
    (job.folder / "full").touch()
    wait_until(lambda: "without a leader" in job.output.read_text(), "nobody was told")
    (job.folder / "finish").touch()
    outcome, text = job.end()
    assert outcome == {"exit_code": 0, "status": "finished", "failure": None}, text
    assert "no space for a vote" in text


def fork_server_of(job):
    return next((pid for pid, command in job.living().items() if "orch_runtime.worker.fork_server" in command), None)


def test_forked_workers_outlive_the_fork_server_and_are_still_replaced_when_they_die(run):
    job = run(script=WAITS, leader="starts")
    job.wait_for_files("up-w0.1", "up-w1.1")
    forked = {worker_of(pid): pid for pid in job.living() if worker_of(pid).startswith("w")}
    first = fork_server_of(job)
    os.kill(first, signal.SIGKILL)
    os.kill(forked["w0.1"], signal.SIGKILL)
    job.wait_for_files("up-w0.2")
    wait_until(lambda: fork_server_of(job) not in (None, first), "no other fork server came")
    assert forked["w1.1"] in job.living()
    assert not (job.folder / "up-w1.2").exists()
    job.process.send_signal(signal.SIGINT)
    outcome, text = job.end()
    assert outcome["exit_code"] == 130, text
    assert text.count("event=cold-start") <= 1
    assert not job.living()


@pytest.mark.cold  # the delays assume a fork server that has to import torch
@pytest.mark.parametrize("delay_s", [0.2, 1.0, 2.0, 3.0, None])
def test_kill_9_of_the_agent_leaves_no_fork_server_and_no_forked_worker(run, delay_s):
    job = run(script=HELPERS + WAITS, leader="starts", workers=3)
    if delay_s is None:
        job.wait_for_files("up-w0.1", "up-w1.1", "up-w2.1")
        wait_until(lambda: len(job.living()) >= 12, "some never came")
    else:
        time.sleep(delay_s)
    job.process.kill()
    job.process.wait()
    job.nothing_left(within_s=5)


@pytest.mark.cold
@pytest.mark.clock
def test_ctrl_c_ends_the_job_at_once_while_the_fork_server_is_still_importing_modules(run):
    job = run(script=WAITS, leader="starts")
    wait_until(lambda: fork_server_of(job), "no fork server")
    job.process.send_signal(signal.SIGINT)
    began = time.monotonic()
    assert job.end()[0]["exit_code"] == 130
    assert time.monotonic() - began < 5
    assert not job.living()
