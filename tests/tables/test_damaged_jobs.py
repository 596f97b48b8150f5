"""Real jobs whose newest checkpoints have damaged blocks, which only the holders of those blocks read."""

from pathlib import Path

import pytest

from orch_runtime.checkpoints import manifests
from orch_runtime.protocol.leader.checkpoint_schedule import NAMES_KEPT
from orch_runtime.protocol.leader.replacement_limit import ATTEMPTS
from orch_testing.live import LiveJob, plain_weights
from tests.tables.test_damage import HARMS
from tests.tables.test_saving_jobs import store_in

SCRIPT = Path(__file__).parents[1] / "scripts" / "sparse_rows.py"
OPTIONS = ("--sync=paramserver", "--coordinators=1", "--checkpoint-every=1", "--keep-last=30")

pytestmark = pytest.mark.live


def job_in(folder, *options, workers=2, **env):
    return LiveJob(folder, SCRIPT, workers=workers, shards=2, options=[*OPTIONS, *options], env=env)


def train(folder, *options, **settings):
    with job_in(folder, *options, **settings) as job:
        return job.finish()


def flip_rows(store, names):
    """Flip a bit in the last block of each checkpoint in `names`."""
    for name in names:
        HARMS["flipped"](store, manifests.read(store, name)["parts"][-1]["key"])


@pytest.mark.parametrize(("workers", "servers"), [(1, 0), pytest.param(2, 2, marks=pytest.mark.thorough)])
def test_a_resume_passes_more_damaged_checkpoints_than_a_slot_has_attempts(tmp_path, workers, servers):
    first = train(tmp_path, f"--sync-opt=servers={servers}", workers=workers)
    store = store_in(tmp_path)
    whole, *damaged = manifests.found(store)[-ATTEMPTS - 2 :]
    flip_rows(store, damaged)
    ended = train(tmp_path, "--resume", workers=workers)
    assert ended.code == 0, ended.output
    assert ended.summary["lost_steps"] == 8 - manifests.step_of(whole)
    assert ended.summary["weights_sha256"] == first.summary["weights_sha256"]


@pytest.mark.thorough
def test_a_job_that_loses_all_holders_returns_to_the_last_whole_checkpoint_even_of_an_earlier_run(tmp_path):
    train(tmp_path, STEPS="2")
    store = store_in(tmp_path)
    inherited = manifests.found(store)
    waits_at = 2 + NAMES_KEPT + 2
    with job_in(tmp_path, "--resume", STEPS="14", WAITS_AT=str(waits_at)) as job:
        job.wait("all checkpoints", lambda status: waits_at in map(manifests.step_of, status["checkpoints"]))
        own = manifests.found(store)[len(inherited) :]
        flip_rows(store, own[-ATTEMPTS - 1 :])
        for name in own[: -ATTEMPTS - 1]:
            store.delete(manifests.files(manifests.read(store, name))[-1])
        for pid in job.workers():
            job.kill(pid)
        (tmp_path / "continue").touch()
        ended = job.finish()
    assert ended.code == 0, ended.output
    assert ended.summary["lost_steps"] == waits_at - 2
    assert ended.summary["weights_sha256"] == plain_weights(SCRIPT, shards=2, STEPS="14")


@pytest.mark.thorough
def test_a_job_without_a_whole_checkpoint_does_not_claim_to_have_one(tmp_path):
    train(tmp_path, STEPS="4")
    store = store_in(tmp_path)
    for name in manifests.found(store)[:-1]:
        manifests.delete(store, name)
    flip_rows(store, manifests.found(store))
    ended = train(tmp_path, "--resume")
    assert ended.code == 1, ended.output
    assert "is damaged" in ended.output
    assert "saved: step" not in ended.output
    again = train(tmp_path, "--auto-resume")
    assert (again.code, "is damaged" in again.output) == (2, True), again.output
