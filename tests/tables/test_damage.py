"""Lost and damaged files of tables: every way of choosing a checkpoint finds the newest one that is whole.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again.
"""

import json

import pytest
import torch
from torch import nn

from orch_core.cli.main import main
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.job import NEWEST
from orch_runtime.checkpoints import block_bases, block_index, damage_notes, manifests, runs, tensor_pool
from orch_runtime.frontend.resume import checkpoint_choice
from orch_runtime.protocol.checkpoint.retention import Rule
from orch_runtime.worker.checkpoint import cleanup
from orch_sync_paramserver import Embedding
from tests.tables.test_bases import ROWS, job, small_blocks_get_bases
from tests.worker.conftest import alone

__all__ = ["alone", "job", "small_blocks_get_bases"]  # fixtures

pytestmark = pytest.mark.slow

WHOLE = 3  # the last step before the blocks get other bases
STEPS = 9
HARMS = {
    "missing": lambda store, key: store.delete(key),
    "truncated": lambda store, key: store.put(key, store.get(key)[:-1]),
    "flipped": lambda store, key: store.put(key, store.get(key)[:-1] + bytes([store.get(key)[-1] ^ 1])),
}


def train(job, **spec):
    job.run(STEPS, rows=lambda step: ROWS if step == WHOLE else 8, keep_last=STEPS, **spec)


def newest_base(job):
    """Return the keys of both copies of a base that the checkpoints from step 5 on share."""
    return block_bases.copies(job.store)[tensor_pool.sha256_of(min(job.bases(job.names[-1])))]


def spoil(job, harm, files="bases"):
    """Spoil all checkpoints after step `WHOLE`."""
    newer = job.names[WHOLE:]
    if files == "bases":
        manifests.delete(job.store, newer[0])  # it has whole blocks
        keys = newest_base(job)
    else:
        keys = [manifests.files(manifests.read(job.store, name))[0] for name in newer]
    for key in keys:
        HARMS[harm](job.store, key)


def resumes_from(job):
    return runs.read(job.store).next.step


@pytest.fixture
def orch(job, capfd):
    def run(*words):
        capfd.readouterr()
        with pytest.raises(SystemExit) as ended:
            main(["checkpoint", *words, "--checkpoint", str(job.folder)])
        return (ended.value.code or 0, *capfd.readouterr())

    return run


@pytest.mark.parametrize("files", ["bases", "changed rows"])
@pytest.mark.parametrize("harm", HARMS)
def test_a_listing_an_export_and_a_resume_each_find_the_newest_whole_checkpoint(job, orch, tmp_path, harm, files):
    def forget_damage():
        for key in damage_notes.noted(job.store.list("")):
            damage_notes.withdraw(job.store, key)

    train(job)
    undisturbed = dict(job.expected)
    spoil(job, harm, files)
    rows = json.loads(orch("ls", "--json")[1])
    assert [row["step"] for row in rows if not row["damage"]] == [1, 2, WHOLE]
    assert [row["step"] for row in rows if row["kept"] == "the job resumes from it"] == [WHOLE]
    assert "  damaged  " in orch("ls")[1].splitlines()[-1]
    forget_damage()
    code, _, errors = orch("export", str(tmp_path / "model.pt"))
    assert (code, f"{job.names[-1]} is passed over" in errors) == (0, True)
    assert torch.load(tmp_path / "model.pt")["model"]["weight"].equal(undisturbed[WHOLE][0])
    assert orch("export", str(tmp_path / "named.pt"), str(STEPS))[0]
    forget_damage()
    job.expected.clear()
    train(job, resume=(NEWEST,))
    assert min(job.expected) == WHOLE + 1
    torch.testing.assert_close(job.expected[STEPS], undisturbed[STEPS], rtol=0, atol=0)


def test_damage_that_one_reader_has_found_in_a_large_table_counts_for_all_until_it_is_repaired(job, orch, monkeypatch):
    monkeypatch.setattr(checkpoint_choice, "VERIFIED_BYTES", 0)
    train(job)
    intact = {key: job.store.get(key) for key in newest_base(job)}
    spoil(job, "flipped")
    assert resumes_from(job) == STEPS
    assert [orch("verify", str(step))[0] for step in (STEPS, STEPS - 1)] == [1, 1]  # each reads one copy
    assert resumes_from(job) == WHOLE
    for key, content in intact.items():
        job.store.put(key, content)
    assert resumes_from(job) == STEPS
    assert not damage_notes.noted(job.store.list(""))


def test_a_store_that_cannot_be_written_is_listed_and_exported_all_the_same(job, orch, monkeypatch, tmp_path):
    def refuse(*_):
        raise PermissionError("read-only")

    train(job)
    spoil(job, "flipped")
    monkeypatch.setattr(type(job.store), "put", refuse)
    assert [row["step"] for row in json.loads(orch("ls", "--json")[1]) if not row["damage"]] == [1, 2, WHOLE]
    assert orch("export", str(tmp_path / "model.pt"))[0] == 0
    assert torch.load(tmp_path / "model.pt")["model"]["weight"].equal(job.expected[WHOLE][0])


def test_a_resume_fails_and_deletes_nothing_if_no_checkpoint_is_whole(job):
    job.run(4)
    names = job.names
    for key in [*job.store.list(tensor_pool.POOL)]:
        job.store.delete(key)
    with pytest.raises(ConfigurationError, match="is missing"):
        job.run(4, resume=(NEWEST,), auto_resume=True)
    assert job.names == names


@pytest.mark.parametrize("harm", ["missing", "flipped"])
def test_retention_keeps_the_last_whole_checkpoint_instead_of_newer_spoiled_ones(job, orch, harm):
    train(job)
    start = runs.read(job.store).next.start
    spoil(job, harm)
    orch("ls")
    cleanup.CheckpointCleanup(job.store, Rule(last=1), lambda: start).tidy(job.names[-1])
    assert manifests.step_of(job.names[0]) == WHOLE
    job.assert_restores(job.names[0])


@pytest.mark.parametrize("harm", ["missing", "flipped"])
def test_the_last_intact_copy_of_a_base_outlives_the_checkpoints_that_have_listed_it(job, orch, harm):
    job.run(4, keep_last=2)
    older, newer = job.names
    HARMS[harm](job.store, min(job.bases(newer)))
    job.assert_restores(newer)
    assert orch("rm", older)[0] == 0
    job.assert_restores(newer)
    assert orch("rm", newer)[0] == 0
    assert not [*job.store.list(tensor_pool.POOL)]


def test_a_listing_says_that_a_resume_needs_the_script_if_frozen_rows_are_damaged(alone, job, orch):
    run = alone(checkpoint=str(job.folder), checkpoint_every_steps=1, shards=1)
    model = nn.Sequential(Embedding(ROWS, 4, optimizer="sgd", init=0.1).requires_grad_(False), nn.Linear(4, 1))
    run.prepare(model, optimizer := torch.optim.SGD(model[1].parameters(), lr=0.1))
    for step in run.steps(2, micro_batches=1):
        run._session._checkpoints._queue.wait_until_empty(lambda: True)
        for _ in step:
            model(torch.arange(ROWS)).mean().backward()
        optimizer.step()
    HARMS["flipped"](job.store, min(job.bases(job.names[-1])))
    _, listing, errors = orch("ls")
    assert "the job resumes from it" in listing.splitlines()[-1]
    assert f"only a script that loads the same frozen weights can resume from {job.names[-1]}" in errors


def test_a_listing_that_has_missed_the_bases_of_a_new_checkpoint_does_not_take_it_for_damaged(job):
    job.run(2)
    keys = {key for key in job.store.list("") if not key.startswith(tensor_pool.POOL)}
    assert runs.RunsReader(job.store).read(keys).next.step == 2


@pytest.fixture
def overtaken(job, monkeypatch):
    """Let a running job save step 3 and delete step 2 just after a command has chosen step 2."""
    job.run(3, keep_last=3)
    _, chosen, newest = job.names
    manifest = job.store.get(key := f"{newest}/{manifests.MANIFEST}")
    job.store.delete(key)
    sections = block_index.sections

    def overtake(*arguments):
        if chosen in job.names:
            job.store.put(key, manifest)
            manifests.delete(job.store, chosen)
        return sections(*arguments)

    monkeypatch.setattr(block_index, "sections", overtake)


@pytest.mark.usefixtures("overtaken")
def test_a_listing_does_not_call_a_checkpoint_damaged_that_the_job_deletes_meanwhile(orch):
    _, listing, errors = orch("ls", "--json")
    assert ([(row["step"], row["damage"]) for row in json.loads(listing)], errors) == ([(1, ""), (3, "")], "")


@pytest.mark.usefixtures("overtaken")
def test_an_export_takes_the_newer_checkpoint_if_the_job_deletes_the_chosen_one_meanwhile(job, orch, tmp_path):
    code, output, _ = orch("export", str(tmp_path / "model.pt"))
    assert (code, job.names[-1] in output) == (0, True), output
    assert torch.load(tmp_path / "model.pt")["model"]["weight"].equal(job.expected[3][0])
