"""`orch update` on running jobs."""

import json
import signal
import subprocess
import sys

import pytest

from orch_runtime.frontend.output import job_outcome
from orch_testing.live import HANG_S, LiveJob, run_plain
from tests.support.updates import NEW_RATE, OLD_RATE, SCRIPT, weights_after_resuming

pytestmark = pytest.mark.live

SHARDS = 2
FULLY_SHARD = 'from torch.distributed.fsdp import fully_shard; fully_shard(model, mesh=run.mesh()["dp"])'
SHARDED = SCRIPT.replace("# BEFORE THE OPTIMIZER", FULLY_SHARD)
WITH_DECAY = SCRIPT.replace("# AFTER A STEP", "model[0].bias.data.mul_(0.99)")


def started(folder, *options, coordinators=1, env=None):
    (folder / "train.py").write_text(SHARDED if "--procs-per-worker" in options else SCRIPT)
    options = ["--coordinators", str(coordinators), "--max-restarts", "0", *options]
    return LiveJob(folder, "train.py", OLD_RATE, workers=2, shards=SHARDS, options=options, env=env)


def begin_update(job, *words):
    command = [sys.executable, "-m", "orch_core.cli.main", "update", "--json", *words]
    return subprocess.Popen(command, env=job.env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def end_update(process):
    out, err = process.communicate(timeout=HANG_S)
    return process.returncode, json.loads(out or "null"), err


def update(job, script, *words):
    """Replace the script and update the job. Return the command's exit code, its JSON and its messages."""
    (job.folder / "train.py").write_text(script)
    return end_update(begin_update(job, *words))


def trains(job, after=2):
    """Wait until the job has done more than `after` steps and is not restarting, and return its step."""
    return job.wait("training", lambda s: s["step"] > after and s["status"] == "running" and s["first_step_at"])["step"]


@pytest.mark.proves("orch update")
def test_orch_update_gives_the_same_weights_as_stopping_and_resuming_even_after_a_failed_update(tmp_path):
    with started(tmp_path) as job:
        trains(job)
        code, failed, err = update(job, SCRIPT.replace("# AFTER A STEP", "1 / 0"), "--", "0.5")
        assert (code, failed["stage"]) == (1, "failed"), err
        assert "ZeroDivisionError" in err
        assert "1 / 0" in failed["traceback"]
        last = trains(job, failed["step"] + 1) + 60
        code, done, err = update(job, WITH_DECAY, "--", NEW_RATE, str(last))
        assert (code, done["stage"]) == (0, "done"), err
        assert "changed: train.py" in err
        ended = job.finish()
    assert ended.code == 0, ended.output
    assert (ended.summary["restarts"], ended.summary["code"]) == (0, done["code"]["digest"])
    assert ended.summary["update"]["step"] == done["step"]
    assert [line.partition("the end, ")[2] for line in ended.output.splitlines() if "the end, " in line] == [
        "with 0.003"
    ]
    expected = weights_after_resuming(tmp_path / "plain", done["step"], last, shards=SHARDS, new_script=WITH_DECAY)
    assert ended.summary["weights_sha256"] == expected


BROKEN = [
    (SCRIPT.replace("# AT IMPORT", "import no_such_module"), (), "No module named 'no_such_module'"),
    (SCRIPT.replace("Linear(4, 8)", "Linear(5, 8)"), (), "checkpoint"),
    (SCRIPT.replace("# AT IMPORT", "import os; os._exit(0)"), (), "ended with exit code 0"),
    (SCRIPT.replace("# AFTER A STEP", "import os; os.abort()"), (), "signal 6"),
    (SCRIPT.replace("10_000", "0"), (), "has failed"),
    (SCRIPT.replace("# AT IMPORT", "time.sleep(3600)"), ("--timeout", "5"), "--timeout 5"),
]


@pytest.mark.thorough
def test_a_job_continues_with_its_old_code_if_the_code_from_orch_update_fails(tmp_path):
    with started(tmp_path) as job:
        step = trains(job)
        code, _, err = update(job, SCRIPT.replace("# AT IMPORT", "def ("))
        assert (code, job.status(10)["update"]) == (2, None)
        assert "syntax error" in err
        for script, words, reason in BROKEN:
            code, failed, err = update(job, script, *words)
            assert (code, failed["stage"]) == (1, "failed"), err
            assert reason in err
            step = trains(job, (failed["step"] or step) + 1)
        cancelled = begin_update(job)
        job.wait("the trial", lambda status: status["update"]["stage"] == "trying")
        assert end_update(begin_update(job))[0] == 2
        cancelled.send_signal(signal.SIGINT)
        code, failed, err = end_update(cancelled)
        assert (code, failed["error"]) == (130, "it was cancelled"), err
        trains(job, failed["step"] + 1)
        job.orch("stop", "--finish")
        ended = job.finish()
    assert (ended.code, ended.summary["restarts"]) == (0, 0), ended.output
    assert ended.output.count("the end, ") == 1
    (tmp_path / "train.py").write_text(SCRIPT)
    plain = run_plain(tmp_path, "train.py", OLD_RATE, str(ended.summary["steps"]), shards=SHARDS)
    assert ended.summary["weights_sha256"] == plain.summary["weights_sha256"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    "options", [(), ("--sync", "paramserver", "--checkpoint-every", "5"), ("--procs-per-worker", "2")]
)
def test_orch_update_survives_the_deaths_of_the_leader_and_of_a_worker_paused_for_the_update(tmp_path, options):
    env = {"ORCH_FAILPOINTS": "update-held:*:kill@w1.1"}
    with started(tmp_path, "--max-restarts", "1", *options, coordinators=3, env=env) as job:
        trains(job)
        command = begin_update(job, "--", NEW_RATE)
        job.wait("the trial", lambda status: status["update"] and status["update"]["stage"] != "saving")
        job.kill(job.leader_pid())
        code, done, err = end_update(command)
        assert code == 0, err
        trains(job, done["step"] + 3)
        job.orch("stop")
        ended = job.finish()
    assert ended.code == 0, ended.output
    assert "to continue: orch resume live\n" in ended.output
    assert job_outcome.read(job.home / job.name).command.endswith(f"train.py {NEW_RATE}"), "with the new arguments"
    if "--procs-per-worker" not in options:  # slices of a shard have other bits
        expected = weights_after_resuming(tmp_path / "plain", done["step"], ended.summary["steps"], shards=SHARDS)
        assert ended.summary["weights_sha256"] == expected
