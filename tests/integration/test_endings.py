"""Jobs that end before they are through, and go on later as if they had not."""

import json
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from orch_runtime.frontend.output import job_outcome
from orch_testing.live import LiveJob, members, plain_weights, run_job, run_plain

EPOCHS = Path(__file__).parents[1] / "scripts" / "epochs.py"
SMALL = EPOCHS.with_name("small.py")
SHARDS = 3
FINAL_MANIFEST = "home/*/checkpoints/*-step-000000004-*/manifest.json"
NEEDS_EXIT_HANDLERS = """
import logging.handlers, multiprocessing.util, pathlib
multiprocessing.util.Finalize(None, pathlib.Path("finalized").touch, exitpriority=0)
logger = logging.getLogger("rows")
logger.addHandler(logging.handlers.MemoryHandler(100, target=logging.FileHandler("log")))
logger.warning("the last row")
"""
DRAWS_AT_END = """
import torch
import orch_core as orch

run = orch.init()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.prepare(model, optimizer)
for epoch in run.epochs(2):
    for x in run.loader(torch.ones(6, 1), batch_size=3):
        optimizer.zero_grad()
        model(x).mean().backward()
        optimizer.step()
    {}
print("drawn", torch.rand(3).tolist())
"""

pytestmark = pytest.mark.live


def counted(folder):
    """What the script writes at its end: everything that it has counted."""
    return json.loads((folder / "results.json").read_text())


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("undisturbed")
    ended = run_plain(folder, EPOCHS, shards=SHARDS, env={"EPOCHS": "4"})
    return ended.summary["weights_sha256"], counted(folder)


@pytest.mark.parametrize(
    "first",
    [{"EPOCHS": "2"}, {"STOP_AT": "step 7"}, {"STOP_AT": "step 9"}, {"STOP_AT": "after 1"}, {"STOP_AT": "batch 4"}],
    ids=lambda first: " ".join(first.values()),
)
def test_per_epoch_code_takes_effect_exactly_once_after_any_kind_of_interruption_and_a_resume(
    first, tmp_path, undisturbed
):
    env = {"EPOCHS": "4", "ORCH_CHECKPOINT": "checkpoints", **first}
    assert run_plain(tmp_path, EPOCHS, shards=SHARDS, env=env).code == 0
    env = {"EPOCHS": "4", "ORCH_CHECKPOINT": "checkpoints", "ORCH_RESUME": "1"}
    ended = run_plain(tmp_path, EPOCHS, shards=SHARDS, env=env)
    assert 5 <= ended.summary["resumed_at"] <= 10
    assert (ended.summary["weights_sha256"], counted(tmp_path)) == undisturbed


@pytest.mark.parametrize("whom", ["all processes", "all workers"])
def test_sigterm_to_all_processes_loses_no_step(whom, tmp_path):
    env = {"EPOCHS": "12", "PAUSE": "0.02", "CRAWL_AT": "50", "GATE": str(tmp_path / "gate")}
    with LiveJob(tmp_path, SMALL, workers=2, shards=SHARDS, options=["--checkpoint-every", "1000s"], env=env) as job:
        job.wait_step(17)
        for pid in job.processes() if whom == "all processes" else job.workers():
            job.kill(pid, signal.SIGTERM)
        if whom == "all workers":  # the job goes on with their next lives
            job.wait("the next lives", lambda status: {w["id"][-2:] for w in members(status)} == {".2"})
            (tmp_path / "gate").touch()
        ended = job.finish()
    assert ended.code == (130 if whom == "all processes" else 0), ended.output[-3000:]
    assert ended.summary["lost_steps"] == 0
    if whom == "all processes":
        reached = ended.summary["steps"]
        ended = run_job(tmp_path, SMALL, workers=3, shards=SHARDS, options=["--resume"], env={"EPOCHS": "12"})
        assert ended.summary["resumed_at"] == reached >= 17
    assert ended.summary["weights_sha256"] == plain_weights(SMALL, shards=SHARDS, EPOCHS="12")


@pytest.mark.thorough  # the workers first wait 15 s for a leader
def test_a_job_finishes_and_writes_a_correct_summary_while_all_its_coordinators_are_frozen(tmp_path):
    env = {"EPOCHS": "12", "PAUSE": "0.02", "CRAWL_AT": "50", "GATE": str(tmp_path / "gate")}
    with LiveJob(tmp_path, SMALL, workers=2, shards=SHARDS, env=env) as job:
        job.wait_step(17)
        for pid in job.coordinator_pids().values():
            job.kill(pid, signal.SIGSTOP)
        (tmp_path / "gate").touch()
        ended = job.finish()
    assert (ended.code, ended.summary["status"], ended.summary["steps"]) == (0, "finished", 60), ended.output
    assert ended.summary["weights_sha256"] == plain_weights(SMALL, shards=SHARDS, EPOCHS="12")


@pytest.mark.thorough
def test_sigterm_saves_the_state_without_waiting_for_a_step_longer_than_the_grace_period(tmp_path):
    """`docker stop`: SIGTERM to `orch run`, and SIGKILL to everything soon after."""
    env = {"EPOCHS": "1", "PAUSE": "0.8"}
    options = ["--checkpoint-every", "1000s", "--grace", "6"]
    with LiveJob(tmp_path, SMALL, workers=1, shards=12, options=options, env=env) as job:
        job.wait_step(1)
        job.kill(job.process.pid, signal.SIGTERM)
        time.sleep(6)
        for pid in job.processes():
            job.kill(pid, signal.SIGKILL)
        job.finish()
    ended = run_job(tmp_path, SMALL, workers=1, shards=12, options=["--resume"], env={"EPOCHS": "1"})
    assert ended.summary["resumed_at"] >= 1
    assert ended.summary["weights_sha256"] == plain_weights(SMALL, shards=12, EPOCHS="1")


@pytest.mark.clock
def test_a_fixed_script_resumes_at_the_step_where_it_failed(tmp_path):
    script = tmp_path / "train.py"
    good = EPOCHS.read_text()
    script.write_text(re.sub(r"^( +)loss\.backward\(\)$", r"\1assert run.step < 13\n\g<0>", good, flags=re.MULTILINE))
    env = {"EPOCHS": "4"}
    ended = run_job(tmp_path, script, workers=2, shards=SHARDS, env=env)
    assert ended.code == 1
    assert "AssertionError" in ended.output
    assert ended.wall_s < 60
    script.write_text(good)
    ended = run_job(tmp_path, script, workers=2, shards=SHARDS, options=["--resume"], env=env)
    assert ended.summary["resumed_at"] == 13
    assert ended.summary["weights_sha256"] == plain_weights(EPOCHS, shards=SHARDS, EPOCHS="4")


def test_the_command_suggested_for_a_killed_job_resumes_it(tmp_path):
    env = {"EPOCHS": "12", "PAUSE": "0.02", "CRAWL_AT": "50", "GATE": str(tmp_path / "gate")}
    options = ["--checkpoint-every", "5"]
    with LiveJob(tmp_path, SMALL, workers=2, shards=SHARDS, options=options, env=env) as job:
        seen = job.wait("a checkpoint", lambda status: status["step"] > 17 and status["checkpoint"])
        job.process.kill()
        job.process.wait()
        assert job.leftovers(10.0) == ()
        status = json.loads(job.orch("status", "--json"))
        assert (status["status"], status["end"]["how"]) == ("failed", "killed")
        assert status["step"] >= seen["step"]
        assert status["step"] >= status["end"]["checkpoint"]["step"] >= seen["checkpoint"]["step"]
        (tmp_path / "gate").touch()
        *_, program, words = status["end"]["command"].partition("orch ")
        command = [sys.executable, "-m", "orch_core.cli.main", *shlex.split(words)]
        assert (program, command[3:7]) == ("orch ", ["run", "--resume", "--job", job.name])
        subprocess.run(command, cwd=tmp_path, env=job.env, check=True, capture_output=True, timeout=120)
        summary = json.loads(job.summary_path.read_text())
    assert summary["resumed_at"] == status["end"]["checkpoint"]["step"]
    assert summary["weights_sha256"] == plain_weights(SMALL, shards=SHARDS, EPOCHS="12")


def test_a_model_that_the_setup_leaves_in_eval_mode_is_still_training_after_a_resume_within_an_epoch(tmp_path):
    """A pretrained model arrives in eval mode, and the top of each epoch calls `train()`."""
    script = tmp_path / "train.py"
    text, count = re.subn(r"(?m)^(?=for epoch in )", "model.eval()\n", EPOCHS.read_text())
    assert count == 1
    script.write_text(text)
    undisturbed = run_plain(tmp_path, script, shards=SHARDS, env={"EPOCHS": "4"})
    store = {"EPOCHS": "4", "ORCH_CHECKPOINT": "checkpoints"}
    assert run_plain(tmp_path, script, shards=SHARDS, env={**store, "STOP_AT": "step 7"}).code == 0
    ended = run_plain(tmp_path, script, shards=SHARDS, env={**store, "ORCH_RESUME": "1"})
    assert ended.summary["resumed_at"] > 6
    assert ended.summary["weights_sha256"] == undisturbed.summary["weights_sha256"]


@pytest.mark.parametrize("last_line", ["pass", "if epoch == 1: break"])
def test_the_code_after_training_draws_the_same_numbers_when_it_runs_again(tmp_path, last_line):
    script = tmp_path / "train.py"
    script.write_text(DRAWS_AT_END.format(last_line))
    store = {"ORCH_CHECKPOINT": "checkpoints"}
    first = run_plain(tmp_path, script, shards=SHARDS, env=store)
    again = run_plain(tmp_path, script, shards=SHARDS, env={**store, "ORCH_RESUME": "1"})
    assert again.summary["resumed_at"] == first.summary["steps"], again.output
    [drawn] = re.findall(r"drawn .*", first.output)
    assert drawn in again.output


def test_a_job_that_was_killed_in_the_code_after_training_names_its_last_checkpoint(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(f"{DRAWS_AT_END.format('pass')}import signal\nsignal.pause()\n")
    with LiveJob(tmp_path, script, workers=1, env={"PYTHONUNBUFFERED": "1"}) as job:
        job.until("the script's end", lambda: "drawn" in job.output() and [*tmp_path.glob(FINAL_MANIFEST)])
        job.process.kill()
        job.finish()
    assert "saved: step 4" in job_outcome.read(tmp_path / "home" / job.name).words()


def test_a_worker_flushes_buffered_log_records_and_runs_multiprocessings_finalizers_at_its_exit(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(DRAWS_AT_END.format("pass") + NEEDS_EXIT_HANDLERS)
    with LiveJob(tmp_path, script, workers=1) as job:
        ended = job.finish()
    assert (ended.code, (tmp_path / "log").read_text()) == (0, "the last row\n"), ended.output
    assert (tmp_path / "finalized").exists()


def test_a_model_left_in_eval_mode_is_still_in_eval_mode_after_a_resume(tmp_path):
    """Only the first epoch trains with dropout and running statistics of the batches."""
    script = tmp_path / "train.py"
    script.write_text(EPOCHS.read_text().replace("    model.train()\n", ""))
    assert "model.train()" not in script.read_text()
    undisturbed = run_plain(tmp_path, script, shards=SHARDS, env={"EPOCHS": "4"})
    store = {"EPOCHS": "4", "ORCH_CHECKPOINT": "checkpoints"}
    assert run_plain(tmp_path, script, shards=SHARDS, env={**store, "STOP_AT": "step 11"}).code == 0
    ended = run_plain(tmp_path, script, shards=SHARDS, env={**store, "ORCH_RESUME": "1"})
    assert ended.summary["resumed_at"] > 10
    assert ended.summary["weights_sha256"] == undisturbed.summary["weights_sha256"]
