"""Tests of `orch replay` on real jobs, and of its answers to bad input."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import JobSpec
from orch_replay.command import check_steps, command
from orch_runtime.agent import folder
from orch_testing.live import LiveJob

SCRIPTS = Path(__file__).parent / "scripts"
pytestmark = pytest.mark.timeout(600)


def train(where, *args, script="loop.py", options=(), env=None, workers=1, shards=3, code=0):
    """Run a copy of a script, which is then broken, so that only the pinned code can be replayed."""
    shutil.copy(SCRIPTS / script, where / "train.py")
    given = ["--coordinators", "1", *options]
    with LiveJob(where, "train.py", *args, workers=workers, shards=shards, options=given, env=env) as job:
        ended = job.finish()
    assert ended.code == code, ended.output
    (where / "train.py").write_text("raise SystemExit('edited')")
    return ended


def contents(where):
    return {path: path.read_bytes() for path in where.rglob("*") if path.is_file()}


def replay_text(where, *words, typed="", env=None):
    before = contents(where)
    done = subprocess.run(
        [sys.executable, "-m", "orch_core.cli.main", "replay", *map(str, words)],
        env=os.environ | {"OMP_NUM_THREADS": "1", "ORCH_HOME": str(where / "home")} | (env or {}),
        input=typed,
        capture_output=True,
        text=True,
        check=False,
    )
    if "this system cannot keep the script" in done.stderr:
        pytest.skip(done.stderr)
    print(done.stdout[-6000:], done.stderr)  # shown if the test fails
    assert contents(where) == before
    return done


def replay(where, *words, **options):
    done = replay_text(where, "--json", *words, **options)
    report = json.loads(done.stdout)
    assert report["exit_code"] == done.returncode
    return report


def trained(where):
    """Return the samples that the script has noted in each step."""
    found = {}
    for line in (where / "trained.txt").read_text().splitlines():
        step, *samples = map(int, line.split())
        found.setdefault(step, set()).update(samples)
    return found


def step_of(where, sample):
    return min(step for step, samples in trained(where).items() if sample in samples)


def blamed(report):
    assert (report["exit_code"], report["reproduced"]) == (0, True)
    return [sample for cause in report["causes"] for sample in cause["samples"]]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("", "give the number of a step"),
        ("-5", "'-5' is not a step"),
        ("1.5", "is not a step"),
        ("3-9", "is not a step"),
        ("--verify 9-3", "give the earlier step first"),
        ("--samples x", "is not a step"),
        ("3 --samples 1-2", "goes alone"),
        ("3 --verify --pdb", "does not go with"),
        ("--verfy", "No such option"),
    ],
)
def test_bad_arguments_are_explained(words, message):
    error = CliRunner().invoke(command, words.split(), standalone_mode=False).exception
    assert isinstance(error, click.UsageError)
    assert message in error.format_message()


def test_only_steps_that_were_made_or_have_failed_can_be_replayed():
    check_steps(range(300, 301), "job", 300, may_have_failed=True)
    with pytest.raises(ConfigurationError, match="has recorded steps 0 to 299, so step 300 cannot"):
        check_steps(range(300, 301), "job", 300, may_have_failed=False)


@pytest.mark.parametrize(
    ("settings", "message"), [({"mode": "torchrun"}, "under orch torchrun"), ({"procs_per_worker": 2}, "sharded model")]
)
def test_jobs_that_one_process_cannot_repeat_are_refused(tmp_path, monkeypatch, settings, message):
    monkeypatch.setenv("ORCH_HOME", str(tmp_path))
    claimed = folder.claim(tmp_path, "job")
    claimed.describe(JobSpec("job", **settings), 0)
    claimed.close()
    with pytest.raises(ConfigurationError, match=message):
        CliRunner().invoke(command, ["3"], standalone_mode=False, catch_exceptions=False)


@pytest.mark.live
@pytest.mark.proves("replay", "orch replay")
def test_the_nan_sample_that_has_stopped_a_job_is_named_with_its_module_and_operation(tmp_path):
    train(tmp_path, "samples=36000", "nan=4242", options=["--checkpoint-every", "25"], code=1)
    report = replay(tmp_path, step_of(tmp_path, 4242))
    assert blamed(report) == [4242]
    origin = report["non_finite"]
    assert (origin["module"], origin["operation"], origin["input"]) == ("0", "aten.addmm.default", "samples")
    assert {one for shard in report["shards"] for one in shard["samples"]} == trained(tmp_path)[report["first_step"]]
    assert [shard["loss"] == "nan" for shard in report["shards"]] == [
        4242 in one["samples"] for one in report["shards"]
    ]


@pytest.mark.live
@pytest.mark.parametrize("bit", [22, pytest.param(30, marks=pytest.mark.thorough)])
def test_a_flipped_gradient_is_found_at_its_step(tmp_path, bit):
    flip = {"FLIP_STEP": "13", "FLIP_BIT": str(bit)}
    train(tmp_path, options=["--checkpoint-every", "5", "--keep-last", "9"], env=flip)
    report = replay(tmp_path, "--verify")
    assert (report["exit_code"], report["verdict"]) == (1, "different")
    assert report["compared_checkpoints"], "the steps before the flip agree"
    assert (report["difference"]["since"], report["difference"]["step"]) == (13, 13)


@pytest.mark.live
@pytest.mark.thorough
def test_a_huge_sample_is_named_and_the_debugger_stops_in_its_pass(tmp_path):
    train(tmp_path, "samples=36000", "epochs=1", "huge=4242", workers=2, options=["--checkpoint-every", "25"])
    done = replay_text(tmp_path, step_of(tmp_path, 4242), "--pdb", typed="p ('largest', y.max().item())\nc\n")
    assert done.returncode == 0
    assert "('largest', 10000.0)" in done.stdout
    assert "The cause: sample 4242." in done.stdout


@pytest.mark.live
@pytest.mark.thorough
def test_the_positions_of_bad_samples_in_a_stream_are_named(tmp_path):
    train(tmp_path, "samples=36000", "stream=1", "huge=4242", "nan=5555", options=["--checkpoint-every", "10"], code=1)
    for sample in (4242, 5555):
        (cause,) = replay(tmp_path, step_of(tmp_path, sample))["causes"]
        assert len(cause["samples"]) == 1
        assert f"{sample // 3} of lane {sample % 3}" in cause["in_stream"]


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_bad_samples_are_named_under_a_framework(tmp_path, framework):
    pytest.importorskip(f"orch_integration_{'transformers' if framework == 'trainer' else framework}")
    train(tmp_path, framework, script="framework.py", options=["--checkpoint-every", "10"], code=1)
    assert blamed(replay(tmp_path, 4242 // 120)) == [4242]
    report = replay(tmp_path, 5555 // 120)
    assert blamed(report) == [5555]
    assert report["non_finite"]["module"].endswith("body.0")


@pytest.mark.live
@pytest.mark.thorough
@pytest.mark.parametrize("sync", ["paramserver", "topk"])
def test_a_job_that_was_recut_and_resumed_with_other_arguments_is_equal_and_its_samples_are_listed(tmp_path, sync):
    options = ["--sync", sync, "--checkpoint-every", "7"]
    train(tmp_path, "epochs=1", workers=2, shards=None, options=[*options, "--shards", "3,2@4"])
    train(tmp_path, "epochs=3", "lr=0.001", workers=2, shards=2, options=[*options, "--resume"])
    for resumed_from in (tmp_path / "home/live/checkpoints").glob("*-step-000000010-*"):
        shutil.rmtree(resumed_from)
    report = replay(tmp_path, "--verify")
    assert (report["verdict"], report["compared_steps"], report["compared_checkpoints"][-1]) == ("equal", 30, 30)
    if sync == "paramserver":
        listed, noted = replay(tmp_path, "--samples", "12-29")["steps"], trained(tmp_path)
        assert {one["step"]: {*one["samples"]} for one in listed} == {step: noted[step] for step in range(12, 30)}


@pytest.mark.live
@pytest.mark.thorough
def test_a_replay_that_differs_from_the_job_says_so(tmp_path):
    train(tmp_path, options=["--checkpoint", "off"])
    done = replay_text(tmp_path, 5, env={"FLIP_STEP": "2"})
    assert done.returncode == 1
    assert "replayed from the seed" in done.stdout
    assert "does NOT reproduce the job" in done.stdout
