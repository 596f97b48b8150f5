"""New and resumed workers shuffle as the first main worker does, although their set-up draws other random numbers."""

from pathlib import Path

import pytest

from orch_testing.live import run_job
from tests.support.frameworks import on_orch, reference
from tests.support.projects import run_project

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]

SCRIPT = Path(__file__).parent / "scripts" / "draws_once.py"


@pytest.mark.always
def test_a_resumed_job_and_its_replacement_keep_the_order_of_plain_python(tmp_path):
    assert 8 < run_project(tmp_path, SCRIPT, STOP_AT="10").summary["steps"] < 16
    assert not (tmp_path / "result.json").exists(), "a stopped script exits before its final save"
    found, ended = on_orch(tmp_path, SCRIPT, deaths="0@19", options=["--resume", "--min-workers", "2"])
    assert found == pytest.approx(reference(tmp_path / "plain", SCRIPT), abs=1e-5), ended.output
    assert (ended.summary["bit_exact"], ended.summary["warnings"]) == (True, [])


@pytest.mark.thorough
def test_an_edited_seed_applies_and_the_repeated_epoch_is_not_called_exact(tmp_path):
    run_project(tmp_path, SCRIPT, STOP_AT="10")
    _, ended = on_orch(tmp_path, SCRIPT, options=["--resume"], env={"SEED": "1"})
    assert "the script has a new seed for torch" in ended.output
    assert "epoch 1 begins anew" in str(ended.summary["warnings"])
    assert not ended.summary["bit_exact"]


@pytest.mark.thorough
def test_per_worker_batches_keep_their_order_at_a_resume(tmp_path):
    options = ["--per-worker-batches"]
    env = {"SAMPLER": "plain"}
    _, calm = on_orch(tmp_path / "calm", SCRIPT, options=options, env=env)
    run_project(tmp_path, SCRIPT, options="--per-worker-batches", STOP_AT="5", **env)
    _, ended = on_orch(tmp_path, SCRIPT, options=[*options, "--resume"], env=env)
    assert ended.summary["weights_sha256"] == calm.summary["weights_sha256"]


@pytest.mark.thorough
@pytest.mark.parametrize(("shards", "is_whole"), [(2, False), (1, True)])
def test_a_trainer_that_ends_before_a_divided_streams_last_samples_fails(tmp_path, shards, is_whole):
    script = Path(__file__).parent / "scripts" / "unequal_stream.py"
    ended = run_job(tmp_path, script, workers=1, shards=shards, options=["--coordinators", "1"])
    assert (ended.code == 0, ended.summary["samples"] == 48) == (is_whole, is_whole), ended.output
    assert is_whole or "before its last samples" in ended.summary["failure"]["message"]
