"""A real job with a frozen base, which is stopped, and resumed from its checkpoints and from a copy."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from orch_checkpoint_local.store import LocalStore
from orch_runtime.checkpoints import manifests, tensor_pool
from orch_testing.live import LiveJob, plain_weights, run_job

SCRIPT = Path(__file__).parents[1] / "scripts" / "frozen_base.py"
BASE = 400_000 * 64 * 4  # bytes

pytestmark = pytest.mark.live


def train(folder, place, epochs, workers):
    options = ["--coordinators", "1", "--checkpoint", str(place), "--checkpoint-every", "3", "--auto-resume"]
    ended = run_job(folder, SCRIPT, workers=workers, shards=2, options=options, env={"EPOCHS": str(epochs)})
    assert ended.code == 0, ended.output[-3000:]
    assert "could not write" not in ended.output
    return ended.summary


@pytest.mark.parametrize("moved_by", ["mv", "copy"])
@pytest.mark.proves("pooled checkpoints")
def test_a_job_resumes_exactly_from_moved_checkpoints_and_stores_its_frozen_weights_once(tmp_path, moved_by):
    here, there = tmp_path / "here", tmp_path / "there"
    train(tmp_path / "first", here, epochs=2, workers=2)
    if moved_by == "mv":
        here.rename(there)
    else:
        command = ["checkpoint", "copy", str(there), "--checkpoint", str(here)]
        subprocess.run([sys.executable, "-m", "orch_core.cli.main", *command], check=True, capture_output=True)
        shutil.rmtree(here)
    summary = train(tmp_path / "second", there, epochs=4, workers=1)
    assert (summary["resumed_at"], summary["weights_sha256"]) == (8, plain_weights(SCRIPT, shards=2, EPOCHS="4"))
    store = LocalStore(there / "live")
    pool = {*store.list(tensor_pool.POOL)}
    assert BASE < sum(map(tensor_pool.size_of, pool)) < 1.01 * BASE
    rows = [row for name in manifests.found(store) for row in manifests.read(store, name)["parts"]]
    assert pool == {one.key for row in rows for one in tensor_pool.references(store, row.get("references")).values()}


@pytest.mark.clock
def test_after_sigterm_the_job_saves_and_ends_without_waiting_for_a_slow_hash_of_the_weights(tmp_path):
    with LiveJob(tmp_path, SCRIPT.with_name("slow_hash.py"), workers=2, shards=2) as job:
        job.wait_step(5)
        job.process.terminate()
        ended = job.finish()
    assert f"saved: step {ended.summary['steps']}\n" in ended.output, ended.output[-3000:]
    assert (ended.summary["status"], ended.summary["weights_sha256"]) == ("interrupted", None)
