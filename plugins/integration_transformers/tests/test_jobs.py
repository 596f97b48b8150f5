"""Whole scripts that know nothing of orch, under `orch run` and under plain Python."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from orch_testing.live import LiveJob, members
from orch_testing.polling import hang_limit

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]

SCRIPTS = Path(__file__).parent / "scripts"
TUNING = "--bf16 False --gradient_checkpointing False --learning_rate 1e-4"
KINDS = {  # a script, and its own arguments
    "small": "classify.py",
    "stream": "classify.py",
    "pretrained": "classify.py --learning_rate 1e-5",
    "lora": f"finetune.py {TUNING}",
    "packing": f"finetune.py {TUNING} --packing --packing_strategy wrapped --max_length 12",
}
SAVE_STEPS = 20
ARGUMENTS = (
    "--use_cpu --per_device_train_batch_size 5 --gradient_accumulation_steps 2 --learning_rate 3e-3 "
    f"--lr_scheduler_type constant --logging_steps 1 --eval_strategy steps --eval_steps 7 --save_steps {SAVE_STEPS} "
    "--save_total_limit 2 --report_to none --disable_tqdm True"
)
ENVIRONMENT = {"OMP_NUM_THREADS": "1"}
if OLDER := os.environ.get("TRANSFORMERS"):  # a folder with another version: see `make compat-oldest-transformers`
    ENVIRONMENT["PYTHONPATH"] = OLDER
CLOCKED = ("_runtime", "_per_second")
MORE = 10  # steps, after the job was stopped


def script(kind):
    file, *own = KINDS[kind].split()
    return [str(SCRIPTS / file), *ARGUMENTS.split(), *own]


def job(folder, kind, *more, name="live", workers=2, options=()):
    given = ["--coordinators", "1", "--check-every", "5", *options]
    arguments, env = [*script(kind), "--output_dir", f"{name}-out", *more], {**ENVIRONMENT, "KIND": kind}
    return LiveJob(folder, *arguments, workers=workers, shards=2, options=given, env=env, name=name)


def finished(job):
    ended = job.finish(300)
    assert ended.code == 0, ended.output[-4000:]
    return ended


def logged(folder):
    """What the Trainer has logged, but for times."""
    log = json.loads((folder / "log.json").read_text())["log"]
    return [{name: value for name, value in row.items() if not name.endswith(CLOCKED)} for row in log]


def plain(folder, kind, *more):
    folder.mkdir(exist_ok=True)
    command = [sys.executable, *script(kind), "--output_dir", "plain-out", *more]
    done = subprocess.run(
        command,
        cwd=folder,
        env={**os.environ, **ENVIRONMENT, "KIND": kind},
        capture_output=True,
        text=True,
        timeout=hang_limit(300),
        check=False,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    return logged(folder / "plain-out")


@pytest.mark.parametrize("kind", [pytest.param(k, marks=() if k == "small" else pytest.mark.thorough) for k in KINDS])
@pytest.mark.proves("integration_transformers", "adapters")
def test_an_unchanged_script_survives_the_death_of_all_its_workers_and_a_stop(tmp_path, kind):
    """Its losses are those of one process, and its weights those of an undisturbed job."""
    with job(tmp_path, kind, "--max_steps", "1000000") as first:
        first.wait_step(10, 300)
        for victim in ("w1.1", "w0.1"):
            first.kill_worker(victim)
            first.wait_out(victim)
            first.wait_members(2, 300)
            after = first.wait("a formed view", lambda status: status["formed"] == status["view"]["number"])["step"]
            next_save = after - after % SAVE_STEPS + SAVE_STEPS  # changes the model's config on the main worker alone
            assert victim not in {row["id"] for row in members(first.wait_step(next_save + 2))}
        first.orch("stop")
        stopped = finished(first)
    assert not stopped.summary["rollbacks"], stopped.output
    assert len(stopped.summary["recoveries"]) == 2
    assert stopped.summary["bit_exact"]
    steps = str(stopped.summary["steps"] + MORE)
    with job(tmp_path, kind, "--max_steps", steps, options=["--resume"]) as second:
        resumed = finished(second)
    with job(tmp_path / "undisturbed", kind, "--max_steps", steps, workers=1) as other:
        expected = finished(other)
    assert resumed.summary["weights_sha256"] == expected.summary["weights_sha256"]
    log, disturbed = logged(tmp_path / "undisturbed" / "live-out"), logged(tmp_path / "live-out")
    if kind == "stream":  # the Trainer takes max_steps for the length of its epochs, and the first job had another one
        disturbed = [row | {"epoch": other["epoch"]} for row, other in zip(disturbed, log, strict=True)]
    assert disturbed[:-1] == log[:-1]
    for ours, theirs in zip(log[:-1], plain(tmp_path, kind, "--max_steps", steps)[:-1], strict=True):
        assert ours == pytest.approx(theirs, abs=1e-3)
    assert (
        sorted(
            path.name.removeprefix("adapter_") for path in (tmp_path / "live-out").glob("checkpoint-*/*.safetensors")
        )
        == ["model.safetensors"] * 2
    )


@pytest.mark.thorough
def test_a_job_resumes_from_a_trainer_checkpoint_written_without_orch(tmp_path):
    expected = plain(tmp_path, "small", "--max_steps", "24")
    checkpoint = tmp_path / "plain-out" / "checkpoint-20"
    with job(tmp_path, "small", "--max_steps", "24", "--resume_from_checkpoint", str(checkpoint)) as late:
        finished(late)
    found = logged(tmp_path / "live-out")
    assert len(found) == len(expected)
    for ours, theirs in zip(found[:-1], expected[:-1], strict=True):
        assert ours == pytest.approx(theirs, abs=1e-4)


@pytest.mark.thorough
def test_the_checkpoint_after_an_exception_has_the_scripts_variables_from_the_start_of_the_step(tmp_path):
    def finish(folder, fails, *options):
        env = {**ENVIRONMENT, "FAILS": fails}
        with LiveJob(folder, SCRIPTS / "failing_loop.py", workers=1, shards=1, options=options, env=env) as running:
            return running.finish(300)

    assert "ValueError: a mistake" in finish(tmp_path, "1").output
    resumed, whole = finish(tmp_path, "0", "--resume").summary, finish(tmp_path / "whole", "0").summary
    assert (resumed["resumed_at"], resumed["weights_sha256"]) == (5, whole["weights_sha256"])
