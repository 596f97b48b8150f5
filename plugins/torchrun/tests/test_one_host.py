"""Tests of real jobs on one host: restarts, hangs, failures, and the commands around a job."""

import json
import os
import signal
import socket
import sys

import pytest

from tests.support.otlp_receiver import Receiver
from torchrun_jobs import DDP, JOB, OURS, PATIENCE_S, RESTARTS, THEIRS, Command, Here, events, run, summary, unkillable

pytestmark = [pytest.mark.live, pytest.mark.timeout(2 * PATIENCE_S)]


def faults(*texts):
    return [f"--fault={text}" for text in texts]


@pytest.mark.proves("torchrun", "orch torchrun")
def test_ddp_ends_with_torchruns_weights_undisturbed_and_after_kills(tmp_path):
    words, kills = ["--nproc-per-node", "2", RESTARTS, DDP], faults("kill:1:15:0", "kill:0:24:1", "raise:1:29:2")
    for name, program, more in (("theirs", THEIRS, []), ("calm", OURS, []), ("killed", OURS, kills)):
        code, output = run(program, tmp_path / name, *words, *more)
        assert code == 0, output
        assert (tmp_path / name / "weights.txt").read_text() == (tmp_path / "theirs" / "weights.txt").read_text()
    assert [event["worker"] for event in events(tmp_path / "killed", "died")] == ["w1.1", "w0.2", "w1.3"]
    ended = summary(tmp_path / "killed")
    assert [(one["step"], one["repeated_steps"]) for one in ended["recoveries"]] == [(10, 5), (20, 4), (20, 9)]
    assert (ended["steps"], ended["restarts"], ended["lost_steps"], ended["bit_exact"]) == (30, 3, 18, False)
    assert (summary(tmp_path / "calm")["steps"], summary(tmp_path / "calm")["restarts"]) == (30, 0)


def test_a_rank_that_cannot_be_killed_is_given_up_and_delays_neither_the_restart_nor_the_end(tmp_path):
    with Command(Here, tmp_path) as job:
        job.begin(RESTARTS, "--hang-patience", "0.5", DDP, "--until", "end")
        with unkillable(job.wait_for_steps(1)["workers"][0]["pid"]):
            job.wait_for_steps(1, after_view=1)
            (tmp_path / "end").touch()
            assert job.end() == 0, job.output()
        assert "SIGKILL has not ended w0.1" in job.output()


@pytest.mark.thorough
def test_a_stopped_rank_and_a_skipped_collective_are_named_and_long_pauses_are_left_alone(tmp_path):
    trouble = faults("stop:2:5:0", "skip:1:15:1", "compute:0:22:2", "sleep:0:25:2")
    flags = "--nproc-per-node", "3", RESTARTS, "--hang-patience", "1"
    code, output = run(OURS, tmp_path, *flags, DDP, "--pause", "4", *trouble)
    assert code == 0, output
    stopped, skipped = (event for event in events(tmp_path, "stuck") if "are ended" in event["text"])
    assert (stopped["worker"], skipped["worker"]) == ("w2.1", "w1.2")
    assert "rank 2 is stopped" in stopped["text"]
    assert "ranks 0, 2 wait in a collective at ddp.py" in skipped["text"]
    assert "in backward" in skipped["stacks"]
    assert "in all_reduce" in skipped["stacks"]
    assert (summary(tmp_path)["restarts"], summary(tmp_path)["steps"]) == (2, 30)


@pytest.mark.thorough
def test_a_script_that_always_fails_ends_the_job_with_its_traceback(tmp_path):
    words = ["--nproc-per-node", "2", RESTARTS, DDP, "--adam", "--every", "0", *faults("raise:1:12:*")]
    code, output = run(OURS, tmp_path, *words, TORCHELASTIC_ERROR_FILE="root.json")
    assert code == 1
    assert output.count("it resumed at step 0, and repeats 12 steps") == 3
    ending = output.rpartition("\nfolder ")[2]
    assert 'raise ValueError("a bad batch")' in ending
    assert "rank 1 raised ValueError: a bad batch" in ending
    assert "closed by peer" not in ending
    assert "--resume" not in ending
    (path,) = tmp_path.glob(".orch/*/torchrun/*/attempt_3/1/error.json")
    for file in (path, tmp_path / "root.json"):
        assert "ValueError: a bad batch" in json.loads(file.read_text())["message"]["message"]


@pytest.mark.thorough
@pytest.mark.cold  # a process from a template exits without finalizing Python
def test_a_rank_that_deadlocks_while_its_model_is_freed_after_an_exception_is_ended(tmp_path):
    (tmp_path / "train.py").write_text(
        "import signal\n"
        "class Model:\n"
        "    def __del__(self, pause=signal.pause):\n"
        "        while True: pause()\n"
        "def train(model): raise ValueError('a bad batch')\n"
        "train(Model())\n"
    )
    code, output = run(OURS, tmp_path, "--max-restarts", "0", "train.py")
    assert code == 1
    assert "rank 0 raised ValueError: a bad batch" in output


@pytest.mark.thorough
def test_status_logs_and_telemetry_show_the_ranks_and_stop_gives_the_script_its_grace_period(tmp_path):
    with Receiver() as receiver, Command(Here(), tmp_path, os.environ | receiver.environment("grpc")) as job:
        job.begin("--nproc-per-node", "2", RESTARTS, "--telemetry", "otlp", DDP, "--until", "never", "--on-term")
        os.kill(job.wait_for_steps(2)["workers"][1]["pid"], signal.SIGKILL)
        job.wait_for_steps(2, after_view=1)
        job.wait_for(lambda status: status["steps_per_s"] and all(row["pass_ms"] for row in status["workers"]))
        wanted = {"orch.step.duration", "orch.pass.duration", "orch.recovery.duration", "orch.worker.heartbeat.age"}
        job.until(lambda: wanted <= receiver.metric_names())
        job.until(
            lambda: any(p.name == "process.uptime" and "w1.2" in p.resource.values() for p in list(receiver.points))
        )
        assert "rank 1 of 2 begins" in job.orch("logs", "w1")
        for path in tmp_path.glob("terminated-*"):
            path.unlink()
        assert "SIGTERM" in job.orch("stop")
        assert job.end() == 0, job.output()
    assert sorted(path.name for path in tmp_path.glob("terminated-*")) == ["terminated-0", "terminated-1"]
    assert (summary(tmp_path)["status"], summary(tmp_path)["restarts"]) == ("stopped", 1)


@pytest.mark.thorough
def test_a_signal_reaches_a_program_behind_a_shell_script_and_the_master_port_is_kept(tmp_path):
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    wrapper = (
        f'trap : TERM; echo "port $MASTER_PORT"; {sys.executable} {DDP} --until never --on-term --fault kill:0:3:0'
    )
    with Command(Here(), tmp_path) as job:
        job.begin(RESTARTS, "--master-port", str(port), "--no-python", "bash", "-c", wrapper)
        job.until(lambda: (tmp_path / "snapshot.pt").exists())
        assert job.signal(signal.SIGTERM) == 130
    assert job.output().count(f"| port {port}\n") == 2
    assert (tmp_path / "terminated-0").exists()


@pytest.mark.thorough
def test_a_repeated_command_continues_the_history_until_the_job_has_finished(tmp_path):
    words, found = ["--max-restarts", "0", DDP, "--adam", "--until", "end"], []
    with Command(Here, tmp_path) as job:
        job.begin(*words)
        os.kill(job.wait_for_steps(1)["workers"][0]["pid"], signal.SIGKILL)
        assert job.end() == 1, job.output()
    (tmp_path / "end").touch()
    for _ in range(2):
        code, output = run(OURS, tmp_path, "--job", JOB, *words)
        assert code == 0, output
        found.append([summary(tmp_path)["history"][name] for name in ("runs", "lost_workers")])
    assert found == [[2, 1], [1, 0]]
