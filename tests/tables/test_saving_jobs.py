"""Checkpoints of real jobs in which no process has the whole state, with exceptions, kills and damaged blocks."""

from pathlib import Path

import pytest

from orch_core import plugins
from orch_runtime.checkpoints import manifests, tensors
from orch_testing.live import LiveJob, plain_weights
from tests.tables.test_checkpoints import damage_first_block
from tests.tables.test_jobs import finish, table_job

SCRIPT = Path(__file__).parents[1] / "scripts" / "bad_id.py"
FAILS_AT = 7
STEPS = 12

pytestmark = pytest.mark.live


def train(folder, workers, servers, *options, **env):
    options = ["--sync=paramserver", f"--sync-opt=servers={servers}", "--coordinators=1", *options]
    with LiveJob(folder, SCRIPT, workers=workers, shards=2, options=options, env=env) as job:
        return job.finish()


def store_in(folder):
    return plugins.installed().make_checkpoint_store(str(folder / "home/live/checkpoints"))


@pytest.mark.parametrize(
    ("table", "workers", "servers", "victim"),
    [
        pytest.param("servers", 1, 2, "s0.1", marks=pytest.mark.proves("server-held tables")),
        pytest.param("servers", 2, 0, "w0.1", marks=pytest.mark.thorough),
        pytest.param("ordinary", 3, 0, "w1.1", marks=pytest.mark.thorough),
    ],
)
def test_no_step_is_lost_to_an_out_of_range_embedding_index_or_to_a_kill_during_the_final_checkpoint(
    tmp_path, table, workers, servers, victim
):
    failed = train(tmp_path, workers, servers, TABLE=table, BROKEN="1")
    assert failed.code == 1
    assert "out of range" in failed.output
    store = store_in(tmp_path)
    assert [*map(manifests.step_of, manifests.found(store))] == [FAILS_AT], failed.output
    ended = train(tmp_path, workers, servers, "--resume", TABLE=table, ORCH_FAILPOINTS=f"final-part:*:kill@{victim}")
    assert (ended.code, ended.summary["resumed_at"], ended.summary["lost_steps"]) == (0, FAILS_AT, 0), ended.output
    assert ended.summary["weights_sha256"] == plain_weights(SCRIPT, shards=2, TABLE=table)
    manifest = manifests.read(store, manifests.found(store)[-1])
    assert manifests.global_step(manifest) == STEPS
    assert len(manifest["parts"]) > workers + servers
    tensors.check(store, manifest)


@pytest.mark.thorough
def test_no_step_is_lost_if_a_parameter_server_is_killed_while_a_stopping_job_writes_its_checkpoint(tmp_path):
    with table_job(tmp_path, 1, 2, epochs=5, ORCH_FAILPOINTS="final-part:*:kill@s1.1") as job:
        job.wait_step(3)
        job.orch("stop")
        stopped = job.finish()
    assert stopped.code == 0, stopped.output
    with table_job(tmp_path, 1, 0, "--resume", epochs=5) as job:
        assert finish(job, epochs=5)["resumed_at"] == stopped.summary["steps"]


@pytest.mark.thorough
def test_a_job_resumes_from_an_older_checkpoint_if_table_rows_in_the_newest_one_are_damaged(tmp_path):
    train(tmp_path, 1, 0, "--checkpoint-every=4", TABLE="servers", BROKEN="1")
    store = store_in(tmp_path)
    older, newest = manifests.found(store)
    damage_first_block(store, manifests.read(store, newest))
    ended = train(tmp_path, 1, 2, "--resume", TABLE="servers")
    assert (ended.code, ended.summary["resumed_at"]) == (0, manifests.step_of(older)), ended.output
    assert "s0.2" not in ended.output, "a small table costs no replacement"
    assert "is damaged, at 0.weight[block 0]" in ended.output
    assert ended.summary["weights_sha256"] == plain_weights(SCRIPT, shards=2, TABLE="servers")


@pytest.mark.thorough
def test_a_resume_fails_if_table_rows_in_the_only_checkpoint_are_damaged(tmp_path):
    train(tmp_path, 1, 0, TABLE="servers", BROKEN="1")
    store = store_in(tmp_path)
    [name] = manifests.found(store)
    damage_first_block(store, manifests.read(store, name))
    ended = train(tmp_path, 1, 1, "--resume", TABLE="servers")
    assert ended.code != 0, ended.output
    assert "is damaged, at 0.weight[block 0]" in ended.output
    assert manifests.found(store) == [name]
