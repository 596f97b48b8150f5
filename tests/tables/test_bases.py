"""Checkpoints that store a table's changed rows over bases: their sizes, their independence, damage and cleanup.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again.
"""

from itertools import pairwise

import pytest
import safetensors.torch
import torch
from torch import nn

import orch_sync_paramserver as servers
from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import NEWEST, JobSpec
from orch_runtime.checkpoints import exports, manifests, tensor_pool, tensors
from orch_runtime.worker.checkpoint import cleanup, pool_checks
from orch_runtime.worker.checkpoint.storage_format import load
from orch_runtime.worker.state import changed_rows
from orch_sync_paramserver import row_optimizers
from orch_testing.checkpoint import MemoryStore
from tests.support.records import Notes
from tests.worker.conftest import alone

__all__ = ["alone"]  # a fixture

pytestmark = pytest.mark.slow

ROWS = 4001  # the last block is shorter
WIDTH = 16
TABLE_BYTES = 2 * 4 * ROWS * WIDTH
NAME = "weight"


@pytest.fixture(autouse=True)
def small_blocks_get_bases(monkeypatch):
    monkeypatch.setattr(changed_rows, "SMALLEST_BASE", 0)


class Job:
    """A training that saves after every step, and remembers the table as it was at each checkpoint."""

    def __init__(self, alone, folder):
        self._alone = alone
        self.folder = folder
        url = JobSpec(JobName("test"), checkpoint=str(folder)).checkpoint_url("")
        self.store = plugins.installed().make_checkpoint_store(url)
        self.expected = Notes()  # by step: the weights and the optimizer's state
        self.written = Notes()  # by step: the manifest

    def run(self, steps, rows=lambda step: 8, before=lambda step: None, **spec):
        run = self._alone(checkpoint=str(self.folder), checkpoint_every_steps=1, shards=1, **{"keep_older": 0, **spec})
        table = servers.Embedding(ROWS, WIDTH, optimizer="adagrad", init=0.1)
        optimizer = torch.optim.Adagrad(table.parameters(), lr=0.1)
        run.prepare(table, optimizer)
        checkpoints = run._session._checkpoints
        checkpoints._schedule.can_afford_copy = lambda: True
        for step in run.steps(steps, micro_batches=1):
            checkpoints._queue.wait_until_empty(lambda: True)
            self._note_written()
            before(run.step)
            for _ in step:
                ids = torch.randperm(ROWS, generator=torch.Generator().manual_seed(run.step))[: rows(run.step)]
                table(ids).sin().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            state = table.partitioned_state
            blocks = [state.tensors(block) for block in range(state.layout.count)]
            self.expected[run.step + 1] = [torch.cat(each) for each in zip(*blocks, strict=True)]
        self._note_written()

    def _note_written(self):
        self.written |= {manifests.step_of(name): manifests.read(self.store, name) for name in self.names}

    @property
    def names(self):
        return manifests.found(self.store)

    def cost(self, step):
        """Return the bytes that the checkpoint of `step` has written, as a fraction of the table's."""
        return (manifests.own_bytes(self.written[step]) + manifests.added_bytes(self.written[step])) / TABLE_BYTES

    def bases(self, name, store=None):
        store = store or self.store
        rows = manifests.read(store, name)["parts"]
        return {one.key for row in rows for one in tensor_pool.references(store, row.get("bases")).values()}

    def assert_restores(self, name, store=None):
        blocks = load(store or self.store, name).blocks
        restored = [torch.empty(ROWS, WIDTH), torch.empty(ROWS, WIDTH)]
        for block in range(blocks.layouts[NAME].count):
            span = blocks.layouts[NAME].span(block)
            blocks.read_into(NAME, block, [tensor[span.start : span.stop] for tensor in restored])
        torch.testing.assert_close(restored, self.expected[manifests.step_of(name)], rtol=0, atol=0)

    def assert_all_restore(self):
        assert self.names
        for name in self.names:
            tensors.check(self.store, manifests.read(self.store, name))
            self.assert_restores(name)

    def damage(self, keys, at=5):
        for key in keys:
            content = bytearray(self.store.get(key))
            content[at] ^= 1
            self.store.put(key, bytes(content))


@pytest.fixture
def job(alone, tmp_path):
    return Job(alone, tmp_path / "store")


def test_after_two_copies_of_the_bases_a_checkpoint_writes_only_the_changed_rows(job):
    job.run(7, keep_last=7)
    assert [job.cost(step) > 0.5 for step in range(1, 8)] == [True, True, False, False, False, False, False]
    assert job.cost(7) < 0.03
    assert {manifest["format"] for manifest in job.written.values()} == {manifests.BASES_FORMAT}
    job.assert_all_restore()


def test_consecutive_checkpoints_share_no_file(job):
    job.run(6)
    for older, newer in pairwise(job.names):
        assert job.bases(older)
        assert not job.bases(older) & job.bases(newer)


def test_blocks_that_change_quickly_are_written_whole_and_never_cost_more_than_that(job):
    job.run(4, rows=lambda step: ROWS // 2)
    assert {manifest["format"] for manifest in job.written.values()} == {manifests.BLOCKS_FORMAT}
    assert not [*job.store.list(tensor_pool.POOL)]
    job.assert_all_restore()


def test_blocks_get_new_bases_as_their_changes_add_up_and_unused_bases_are_deleted(job):
    job.run(14, rows=lambda step: ROWS // 12)
    own_bytes = [manifests.own_bytes(job.written[step]) / TABLE_BYTES for step in range(1, 14)]
    assert 0.3 < max(own_bytes) < 0.55
    assert own_bytes[-1] < max(own_bytes)
    assert {*job.store.list(tensor_pool.POOL)} == set().union(*map(job.bases, job.names))
    job.assert_all_restore()


@pytest.mark.parametrize("keep_last", [1, 2])
def test_every_listed_checkpoint_restores_after_each_change_to_the_store_so_that_a_kill_anywhere_is_safe(
    job, monkeypatch, keep_last
):
    monkeypatch.setattr("orch_sync_paramserver.table.BLOCKS_WANTED", 2)
    problems = []
    looks = []

    def observed(act):
        def then_look(store, *arguments):
            act(store, *arguments)
            for name in job.names:
                looks.append(name)
                try:
                    tensors.check(job.store, manifests.read(job.store, name))
                except MalformedMessage as error:
                    problems.append(error)

        return then_look

    for method in ("put", "delete"):
        monkeypatch.setattr(type(job.store), method, observed(getattr(type(job.store), method)))
    job.run(9, rows=lambda step: ROWS // 7, keep_last=keep_last)
    assert len({*looks}) == 9
    assert not problems
    job.assert_all_restore()


def test_a_job_that_keeps_one_checkpoint_stores_one_copy_and_notices_its_damage_before_relying_on_it(job, monkeypatch):
    monkeypatch.setattr(pool_checks, "REREAD_BYTES", 0)
    job.run(6, before=lambda step: step == 3 and job.damage(sorted(job.bases(job.names[-1]))[:1]), keep_last=1)
    assert max(job.cost(2), job.cost(3)) < 0.03
    assert 4 not in job.written
    job.assert_all_restore()


def test_a_damaged_or_deleted_copy_is_repaired_from_the_other(job, capsys):
    def harm(step):
        if step == 3:
            first, second, *_ = sorted(job.bases(job.names[-2]))
            job.damage([first])
            job.store.delete(second)

    job.run(6, before=harm, keep_last=6)
    assert len(job.names) == 6
    job.assert_all_restore()
    assert "was damaged, and is repaired" in capsys.readouterr().err


def test_a_reader_uses_the_other_copy_so_that_damage_to_both_sets_of_bases_loses_nothing(job):
    job.run(5)
    older, newer = job.names[-2:]
    job.damage([min(job.bases(older)), max(job.bases(newer))])
    for name in (older, newer):
        with pytest.raises(MalformedMessage, match="is damaged"):
            tensors.check(job.store, manifests.read(job.store, name))
        job.assert_restores(name)
    job.damage([min(job.bases(newer))])
    with pytest.raises(MalformedMessage, match=r"is damaged, at weight\[block"):
        job.assert_restores(newer)


def test_damaged_changes_spoil_only_their_own_checkpoint(job):
    job.run(5)
    older, newer = job.names[-2:]
    [row] = manifests.read(job.store, newer)["parts"]
    job.damage([row["key"]], at=-1)
    with pytest.raises(MalformedMessage, match="is damaged"):
        job.assert_restores(newer)
    job.assert_restores(older)


@pytest.mark.parametrize(("lost_at", "skipped"), [(3, [4]), (5, [])], ids=["during training", "before the final one"])
def test_if_all_bases_are_deleted_the_table_is_stored_whole_again(job, caplog, lost_at, skipped):
    def empty_pool(step):
        for key in [*job.store.list(tensor_pool.POOL)] if step == lost_at else ():
            job.store.delete(key)

    job.run(6, before=empty_pool)
    assert [step for step in range(1, 7) if step not in job.written] == skipped
    job.assert_restores(job.names[-1])
    assert ("have been deleted or damaged" in caplog.text) == bool(skipped)


def test_with_keep_best_a_checkpoint_does_not_depend_on_a_base_that_exists_only_once(job):
    def empty_pool(step):
        for key in [*job.store.list(tensor_pool.POOL)] if step == 1 else ():
            job.store.delete(key)

    job.run(3, before=empty_pool, keep_best="loss")
    assert [*map(manifests.step_of, job.names)] == [2, 3]
    job.assert_all_restore()


def test_a_weight_that_is_not_finite_is_noticed_among_the_changed_rows_and_in_a_base(job, monkeypatch):
    monkeypatch.setattr(row_optimizers.Adagrad, "descent", lambda _, gradient, *__: gradient * float("nan"))
    job.run(4, keep_last=4)
    assert [manifests.spoilt(job.written[step]) for step in range(1, 5)] == [NAME] * 4


def test_a_resumed_job_reaches_the_same_table(job):
    job.run(8)
    undisturbed = job.expected[8]
    manifests.delete(job.store, job.names[-1])
    job.expected.clear()
    job.run(8, resume=(NEWEST,))
    assert [*job.expected] == [8]
    torch.testing.assert_close(job.expected[8], undisturbed, rtol=0, atol=0)


def test_a_copy_is_a_folder_of_format_4_that_needs_nothing_else_and_both_export_the_whole_table(job, tmp_path):
    job.run(4)
    name = job.names[-1]
    exports.copy(job.store, name, copy := MemoryStore(), lambda _: None)
    assert all(key.startswith(f"{name}/") and manifests.is_own(key) for key in copy.list(""))
    assert manifests.read(copy, name)["format"] == manifests.BLOCKS_FORMAT
    tensors.check(copy, manifests.read(copy, name))
    job.assert_restores(name, copy)
    for store in (job.store, copy):
        exports.write_file(store, manifests.read(store, name), tmp_path / "model.safetensors", lambda _: None)
        plain = nn.Embedding(ROWS, WIDTH)
        plain.load_state_dict(safetensors.torch.load_file(tmp_path / "model.safetensors"))
        assert plain.weight.equal(job.expected[4][0])


def test_a_store_is_told_the_size_of_each_file_with_whole_blocks_so_that_a_bucket_can_plan_its_parts(job, monkeypatch):
    put = type(job.store).put
    sizes = {}

    def recorded(store, key, data):
        put(store, key, data)
        if key.endswith(".safetensors"):
            sizes[key] = (getattr(data, "size", None), len(store.get(key)))

    monkeypatch.setattr(type(job.store), "put", recorded)
    job.run(3, rows=lambda step: 8 if step else ROWS)
    exports.copy(job.store, job.names[-1], type(job.store)(job.folder / "copy"), lambda _: None)
    assert sum(size > TABLE_BYTES for _, size in sizes.values()) == 2
    assert all(told == size for told, size in sizes.values())


def test_mirrored_checkpoints_alternate_between_two_copies_and_repair_a_damaged_one(job):
    job.run(5)
    first, second, third = job.names
    target = MemoryStore()
    for name in (first, second):
        exports.mirror(job.store, name, target, lambda _: None)
    target.put(min(job.bases(first, target)), b"damaged")
    exports.mirror(job.store, third, target, lambda _: None)
    assert job.bases(first, target) == job.bases(third, target)
    assert not job.bases(first, target) & job.bases(second, target)
    for name in job.names:
        tensors.check(target, manifests.read(target, name))
        job.assert_restores(name, target)


def test_a_tight_disk_keeps_its_checkpoints_while_changes_fit_and_gives_up_shared_bases_for_a_whole_one(
    job, monkeypatch
):
    def free(store):
        used = sum(len(store.get(key)) for key in store.list("") if "safetensors" in key or tensor_pool.sha256_of(key))
        return cleanup.RESERVE + int(2.7 * TABLE_BYTES) - used

    monkeypatch.setattr(type(job.store), "free", free)
    kept = {}
    job.run(
        8,
        rows=lambda step: ROWS if step == 7 else 8,
        before=lambda step: kept.update({step: len(job.names)}),
        keep_last=5,
    )
    assert kept[7] == 5
    assert manifests.step_of(job.names[-1]) == 8
    job.assert_all_restore()


def test_a_frozen_table_is_stored_once_and_the_scripts_initial_rows_replace_a_damaged_copy(alone, job):
    def train(steps, init=0.1, **spec):
        run = alone(checkpoint=str(job.folder), checkpoint_every_steps=1, shards=1, **spec)
        model = nn.Sequential(servers.Embedding(ROWS, WIDTH, optimizer="sgd", init=init), nn.Linear(WIDTH, 1))
        model[0].requires_grad_(False)
        run.prepare(model, optimizer := torch.optim.SGD(model[1].parameters(), lr=0.1))
        for step in run.steps(steps, micro_batches=1):
            run._session._checkpoints._queue.wait_until_empty(lambda: True)
            for _ in step:
                model(torch.arange(ROWS)).sin().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        return model[1].weight

    undisturbed = train(4)
    manifests.delete(job.store, job.names[-1])
    stored = {*job.store.list(tensor_pool.POOL)}
    assert sum(map(tensor_pool.size_of, stored)) == 4 * ROWS * WIDTH
    assert all(job.bases(name) == stored for name in job.names)
    job.damage([min(stored)])
    with pytest.raises(ConfigurationError, match="give frozen tables their original initial rows"):
        train(4, init=0.2, resume=(NEWEST,))
    assert train(4, resume=(NEWEST,)).equal(undisturbed)
