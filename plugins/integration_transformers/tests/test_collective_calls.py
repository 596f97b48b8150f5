"""With several ranks, each of Accelerate's collectives gives the result of torchrun, is refused, or is named."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from orch_testing.live import run_job

pytestmark = pytest.mark.live

SCRIPT = Path(__file__).parent / "scripts" / "collectives.py"
BROADCASTS = SCRIPT.with_name("broadcasts.py")


def on_orch(folder, form):
    return run_job(folder, SCRIPT, form, workers=2, shards=2, options=["--per-worker-batches", "--coordinators", "1"])


def test_collectives_over_values_from_the_forward_pass_give_the_same_results_as_torchrun(tmp_path):
    ended = on_orch(tmp_path / "orch", "right")
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", SCRIPT, "right"]
    subprocess.run(command, cwd=tmp_path, env={**os.environ, "GLOO_SOCKET_IFNAME": "lo"}, check=True, timeout=300)
    torch.testing.assert_close(torch.load(tmp_path / "orch" / "result.pt"), torch.load(tmp_path / "result.pt"))


@pytest.mark.parametrize(
    ("form", "problem"),
    [
        ("always wrong", "the gradient depends on its result"),
        pytest.param("wrong if ranks differ", "the gradient depends on its result", marks=pytest.mark.thorough),
        ("broadcast", "has different values on the ranks"),
        pytest.param("objects", "the gradient depends on its result", marks=pytest.mark.thorough),
        ("guarded", "skips the code for the other ones of 2 ranks, and the gradient depends on its result"),
        pytest.param("untestable", "cannot test whether the gradient depends", marks=pytest.mark.thorough),
        pytest.param("logged", "so early_total would differ", marks=pytest.mark.thorough),
    ],
)
def test_a_collective_that_would_make_a_result_wrong_is_refused_before_the_first_update(tmp_path, form, problem):
    ended = on_orch(tmp_path, form)
    assert (ended.code, ended.summary["failure"]["step"]) == (2, 0), ended.output
    assert problem in ended.summary["failure"]["message"]
    assert ("orch torchrun" if form == "broadcast" else "orch torchrun --nproc-per-node 2") in ended.summary["failure"][
        "message"
    ]


def test_a_collective_whose_effect_is_unknown_causes_a_warning_in_the_job_summary(tmp_path):
    ended = on_orch(tmp_path, "doubtful")
    assert ended.code == 0, ended.output
    phrases = ["returns its argument", "gather_object()"]
    assert [phrase for phrase in phrases if phrase not in str(ended.summary["warnings"])] == [], ended.output


def test_a_broadcast_between_steps_gives_all_workers_the_main_workers_value(tmp_path):
    ended = run_job(tmp_path / "orch", BROADCASTS, workers=2, shards=2, options=["--coordinators", "1"])
    assert (ended.code, ended.summary["warnings"]) == (0, []), ended.output
    subprocess.run([sys.executable, BROADCASTS], cwd=tmp_path, check=True, timeout=300)
    torch.testing.assert_close(torch.load(tmp_path / "orch" / "result.pt"), torch.load(tmp_path / "result.pt"))


@pytest.mark.thorough
def test_a_broadcast_at_the_top_of_an_epoch_ends_the_job_once_the_workers_values_differ(tmp_path):
    ended = run_job(tmp_path, BROADCASTS, "at the top", workers=2, shards=2, options=["--coordinators", "1"])
    assert (ended.code, ended.summary["failure"]["step"]) == (2, 8), ended.output
    assert "broadcast_object_list() in broadcasts.py:23 has different values" in ended.summary["failure"]["message"]


@pytest.mark.thorough
def test_the_others_do_not_train_on_without_the_value_that_a_dead_main_worker_was_to_broadcast(tmp_path):
    ended = run_job(tmp_path, BROADCASTS, "dies", workers=2, shards=2, options=["--coordinators", "1"])
    assert ended.code, ended.output
    assert "has died before broadcast() in broadcasts.py" in ended.summary["failure"]["message"]
