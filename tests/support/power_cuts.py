"""A chaos test for checkpoint stores that simulates repeated power cuts.

Every process of a job is killed at a random instant, and the job is started again and must resume from its newest
checkpoint::

    def test_power_cuts(tmp_path):
        survive_power_cuts(tmp_path, SCRIPT, place="s3://bucket/folder", rounds=20)
"""

import random
import time
from pathlib import Path

from orch_core import plugins
from orch_core.contracts.checkpoint import CheckpointStore
from orch_runtime.checkpoints import manifests
from orch_runtime.worker.checkpoint.storage_format import load
from orch_testing.live import LiveJob, plain_weights

SHARDS, EPOCHS, PAUSE_S = 2, 20, 0.01  # of `tests/scripts/small.py`; an epoch has five steps
NEAR_THE_END = 80  # a job that reaches this step is abandoned, and a new one begins
EVERY = 5  # steps
KEPT = 3
EARLY = 0.2  # the share of rounds that may end before the first step
RUNS_S = 0.8  # at most, after the first step


def survive_power_cuts(folder: Path, script: Path, *, rounds: int, place: str = "", seed: int = 15) -> Path:
    """Kill and resume jobs `rounds` times, and assert that no checkpoint is lost and the final weights are right.

    `place` is a URL under which all jobs store their checkpoints; with "", each job uses its own folder. A final run is
    left to finish, and its job folder is returned.
    """
    rng = random.Random(seed)
    env = {"EPOCHS": str(EPOCHS), "PAUSE": str(PAUSE_S)}
    held = env | {"CRAWL_AT": "90", "GATE": "never-opened"}  # so that no job ends before it is cut off
    options = ["--auto-resume", "--coordinators", "1", "--checkpoint-every", str(EVERY), "--keep-last", str(KEPT)]
    options += ["--checkpoint", place] if place else []
    reached, number = 0, 0
    for _ in range(rounds):
        name, workers = f"job{number}", rng.choice((1, 2, 3))
        with LiveJob(folder, script, workers=workers, shards=SHARDS, options=options, env=held, name=name) as job:
            if rng.random() >= EARLY:
                job.wait("a step", lambda status, reached=reached: status["step"] > reached)  # type: ignore[misc]
            time.sleep(RUNS_S * rng.random())
            cut_off(job, rng)
        now = newest(store_of(job, place))
        assert now >= reached, f"a whole checkpoint is lost: the newest is of step {now}, and there was {reached}"
        reached = now
        if reached >= NEAR_THE_END:
            reached, number = 0, number + 1
    with LiveJob(folder, script, workers=2, shards=SHARDS, options=options, env=env, name=f"job{number}") as job:
        ended = job.finish()
    assert ended.code == 0, ended.output[-4000:]
    assert ended.summary is not None
    assert ended.summary["resumed_at"] == reached
    assert ended.summary["weights_sha256"] == plain_weights(script, shards=SHARDS, EPOCHS=str(EPOCHS))
    assert not ended.leftovers
    store = store_of(job, place)
    names = manifests.found(store)
    assert len(names) == KEPT
    records = {f"{manifests.run_of(name)}-start-0.json" for name in names}
    left = {key.partition("/")[0] for key in store.list("")} - {*names} - records
    # In a bucket, a run that was killed during its first save and continued nothing may be alive for all orch knows.
    related = {*map(manifests.run_of, manifests.origins(manifests.read(store, names[-1]))), manifests.run_of(names[-1])}
    assert {key for key in left if not (place and key < min(related))} == set(), "something is left of the others"
    return job.home / job.name


def cut_off(job: LiveJob, rng: random.Random) -> None:
    """Kill all of a job's processes in random order, and assert that none is left."""
    pids = job.processes()
    rng.shuffle(pids)
    for pid in pids:
        job.kill(pid)
    left = job.leftovers(5.0)
    assert not left, left


def store_of(job: LiveJob, place: str) -> CheckpointStore:
    url = f"{place}/{job.name}" if place else str(job.home / job.name / "checkpoints")
    return plugins.installed().make_checkpoint_store(url)


def newest(store: CheckpointStore) -> int:
    """Return the step of the newest checkpoint, or 0. Every checkpoint is loaded, to verify that it is intact."""
    snapshots = [load(store, name).snapshot for name in manifests.found(store)]
    return max((snapshot.global_step for snapshot in snapshots), default=0)
