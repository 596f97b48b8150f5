"""A real job whose cluster is lost: another one goes on from the bucket, and ends with the same weights."""

import json
import signal
import threading
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from orch_checkpoint_obstore.store import BucketStore
from orch_core.testing.live import HANG_S, LiveJob, plain_weights, run_job
from orch_runtime.checkpoints import manifests, tensor_pool
from orch_runtime.cli.commands.checkpoint import command
from orch_runtime.frontend.output import job_outcome

SMALL = Path(__file__).parents[3] / "tests" / "scripts" / "small.py"
SHARDS = 6
PLACE = "s3://bucket/orch"

pytestmark = pytest.mark.live


def said(*words):
    """By `orch checkpoint`."""
    done = CliRunner().invoke(command, words, standalone_mode=False)
    assert done.exception is None, done.exception
    return done.output


@pytest.mark.proves("checkpoint_obstore")
def test_a_new_cluster_goes_on_from_the_bucket(tmp_path, serve, bucket, use, monkeypatch):
    use(serve(bucket))
    options = ["--checkpoint", PLACE, "--checkpoint-every", "0.5s", "--keep-last", "1"]
    slow = {
        "EPOCHS": "12",
        "PAUSE": "0.05",
        "CRAWL_AT": "50",
        "GATE": "never-opened",
    }  # of 60 steps; the last ones wait
    with LiveJob(tmp_path / "old", SMALL, workers=2, shards=SHARDS, options=options, env=slow) as job:
        job.wait("two checkpoints", lambda status: len(status["checkpoints"]) > 1)
        assert job.process is not None
        job.kill(job.process.pid, signal.SIGKILL)
        job.process.wait()
        assert not job.leftovers(5.0)
    store = BucketStore(f"{PLACE}/live")
    left = manifests.found(store)
    assert left
    monkeypatch.setenv("ORCH_HOME", str(tmp_path / "nothing"))
    assert [row["name"] for row in json.loads(said("ls", "--json", "--checkpoint", PLACE))] == left
    assert f"{left[-1]} is good" in said("verify", "--checkpoint", f"{PLACE}/live")
    assert "job          live" in said("show", "--checkpoint", PLACE)
    said("export", str(tmp_path / "model.safetensors"), "--checkpoint", PLACE)
    assert (tmp_path / "model.safetensors").stat().st_size > 1000
    options = ["--resume", "--checkpoint", PLACE, "--without", "checkpoint-every"]
    with LiveJob(tmp_path / "new", SMALL, workers=1, shards=SHARDS, options=options, env={"EPOCHS": "12"}) as job:
        ended = job.finish()
    assert ended.code == 0, ended.output[-3000:]
    assert ended.summary is not None
    assert f"continues from checkpoint {left[-1]}" in ended.output
    assert ended.summary["weights_sha256"] == plain_weights(SMALL, shards=SHARDS, EPOCHS="12")
    names = manifests.found(store)
    assert names[: len(left)] == left, "they belong to the other job"
    assert manifests.read(store, names[-1])["step"] == 60
    assert f"{names[0]} is deleted" in said("rm", names[0], "--checkpoint", PLACE)
    assert manifests.found(store) == names[1:]
    assert not list(store.list(f"{names[0]}/"))


@pytest.mark.thorough
def test_a_frozen_base_is_uploaded_once_and_deleted_with_the_last_run(tmp_path, serve, bucket, use):
    use(serve(bucket))
    script, store = SMALL.with_name("frozen_base.py"), BucketStore(f"{PLACE}/live")
    options = ["--coordinators", "1", "--checkpoint", PLACE, "--checkpoint-every", "3", "--auto-resume"]
    for epochs, workers in (("2", 2), ("4", 1)):
        ended = run_job(tmp_path / epochs, script, workers=workers, shards=2, options=options, env={"EPOCHS": epochs})
        assert ended.code == 0, ended.output[-3000:]
    assert ended.summary["resumed_at"] == 8
    assert ended.summary["weights_sha256"] == plain_weights(script, shards=2, EPOCHS="4")
    assert sum(tensor_pool.size_of(key) > 1 << 20 for key in store.list(tensor_pool.POOL)) == 1
    said("copy", str(tmp_path / "copy"), "--checkpoint", PLACE)
    for run in {*map(manifests.run_of, manifests.found(store))}:
        said("rm", run, "--checkpoint", PLACE)
    assert not list(store.list(""))
    assert "is good" in said("verify", "--checkpoint", str(tmp_path / "copy"))


@pytest.mark.thorough
def test_the_last_lines_name_no_checkpoint_in_the_bucket_that_has_turned_out_to_be_damaged(
    tmp_path, serve, bucket, use
):
    def job_with(*options, **env):
        options = ["--sync=paramserver", "--coordinators=1", "--checkpoint", PLACE, *options]
        return LiveJob(tmp_path, SMALL.with_name("sparse_rows.py"), workers=1, shards=2, options=options, env=env)

    def damage(names):
        for name in names:
            key = manifests.files(manifests.read(store, name))[0]
            store.put(key, store.get(key)[:-1])

    use(serve(bucket))
    store = BucketStore(f"{PLACE}/live")
    with job_with("--checkpoint-every=2", STEPS="6") as job:
        assert job.finish().code == 0
    oldest, *newer = manifests.found(store)
    damage(newer)
    with job_with("--resume", WAITS_AT="3") as job:
        job.wait("the oldest checkpoint", lambda status: status["step"] == 3)
        job.kill(job.process.pid, signal.SIGKILL)
        job.process.wait()
        assert not job.leftovers(5.0)
    assert job_outcome.read(job.home / "live").checkpoint.name == oldest
    damage([oldest])
    with job_with("--resume") as job:
        ended = job.finish()
    assert ended.code == 1, ended.output
    assert "saved: step" not in ended.output


@pytest.mark.thorough
@pytest.mark.clock
def test_a_server_that_hangs_when_training_ends_delays_the_end_by_less_than_a_minute(tmp_path, serve, bucket, use):
    hangs, test_ends, gate = threading.Event(), threading.Event(), tmp_path / "gate"

    class Hangs(bucket):
        def do_PUT(self):
            if hangs.is_set():
                test_ends.wait(HANG_S)
            super().do_PUT()

    use(serve(Hangs))
    options = ["--checkpoint", PLACE, "--checkpoint-every", "10", "--coordinators", "1"]
    env = {"EPOCHS": "5", "GATE": str(gate), "CRAWL_AT": "15"}  # of 25 steps
    with LiveJob(tmp_path, SMALL, workers=2, shards=SHARDS, options=options, env=env) as job:
        job.wait("a checkpoint", lambda status: status["checkpoints"])
        hangs.set()
        gate.touch()
        began = time.monotonic()  # of the last ten steps
        ended = job.finish()
        took_s = time.monotonic() - began
    test_ends.set()
    assert ended.code == 0, ended.output[-3000:]
    assert took_s < 50
    assert "the last checkpoint is missing there; `orch checkpoint ls` shows what is saved" in ended.output
    assert "orch: to upload the final checkpoint: " in ended.output
    assert "/unsent" in ended.summary["final_checkpoint"]
    assert len(manifests.found(BucketStore(f"{PLACE}/live"))) == 1
