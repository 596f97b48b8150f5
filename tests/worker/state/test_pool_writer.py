"""Checkpoints of a partly frozen model, whose unchanged tensors are stored once. No job runs."""

import json
import shutil
import threading
import weakref
from copy import replace

import pytest
import safetensors.torch
import torch
from torch import nn

from orch_checkpoint_local.store import LocalStore
from orch_core.cli.main import main
from orch_core.contracts.errors import MalformedMessage
from orch_runtime.checkpoints import manifests, starts, tensor_pool, tensors
from orch_runtime.checkpoints.tensor_pool import POOL, REFERENCES
from orch_runtime.frontend.resume import auto_resume
from orch_runtime.frontend.resume.find_checkpoints import find_in
from orch_runtime.protocol.checkpoint.part_writers import alone
from orch_runtime.protocol.keep_best import Metric
from orch_runtime.worker.checkpoint import copy_memory, part_writer, pool_checks, pool_writer, writer
from orch_runtime.worker.checkpoint.cleanup import RESERVE
from orch_runtime.worker.checkpoint.storage_format import load
from orch_runtime.worker.state.capture import Start, capture, install
from orch_runtime.worker.state.prepared import Prepared
from orch_testing.checkpoint import MemoryStore
from orch_testing.polling import wait_until
from tests.worker.state.test_writer import HANG_S, WORKERS, Member, snapshot

LAYER = 64 * 64 * 4  # bytes
FROZEN = 4 * LAYER


class Job:
    """Members that save one model: three frozen layers, a trained head, and a kept reference layer."""

    def __init__(self, store, count, device="cpu", **options):
        torch.manual_seed(0)
        self.model = nn.Sequential(*(nn.Linear(64, 64, bias=False) for _ in range(3)), nn.Linear(64, 8)).to(device)
        self.model[:3].requires_grad_(False)
        self.reference = nn.Linear(64, 64, bias=False).to(device)
        self.prepared = Prepared()
        self.prepared.add(self.model)
        self.prepared.add(torch.optim.SGD(self.model.parameters()))
        self.prepared.keep("reference", self.reference)
        self.prepared.close()
        self.store, self.step, self.view = store, 0, 1
        self.members = self.all = [Member(place, WORKERS[:count], store, **options) for place in range(count)]
        for member in self.members:
            member.checkpoints.start([*self.prepared.model], models=self.prepared.layout())
            member.enter(1, WORKERS[:count])
            member.checkpoints.begin(0, self.snapshot, None)
        # Checkpoints take priority over the run's record, which could otherwise appear after `wait` has returned.
        wait_until(lambda: any(map(starts.is_record, store.list(""))))

    def snapshot(self):
        return replace(snapshot(self.step), state=capture(self.prepared, Start.of(self.prepared)).blob())

    def begin(self):
        """Train a step, and begin to save. Return a copy of the saved tensors."""
        self.step += 1
        self.model[3].weight.data.add_(1)
        for member in self.members:
            member.checkpoints.decide(self.step, self.view, self.step)
            member.checkpoints.begin(self.step, self.snapshot, None)
        return self.state()

    def state(self):
        return [tensor.cpu().clone() for tensor in self.snapshot().state.tensors]

    def wait(self):
        wait_until(lambda: not any(len(member.checkpoints._queue) for member in self.members))

    def save(self):
        """Write a checkpoint, assert that it has the state, and return the bytes that it has added to the pool."""
        expected = self.begin()
        self.wait()
        return manifests.added_bytes(self.assert_newest_is(expected).manifest)

    def assert_newest_is(self, expected):
        stored = load(self.store, manifests.found(self.store)[-1])
        assert stored.snapshot.step == self.step
        torch.testing.assert_close([*stored.snapshot.state.tensors], expected, rtol=0, atol=0, equal_nan=True)
        return stored

    def close(self):
        for member in self.all:
            member.hear(living=())
            member.checkpoints.close()


class Store(MemoryStore):
    """A store with a capacity, in which requests that begin to write a part wait for `is_open`."""

    def __init__(self):
        super().__init__()
        self.is_open, self.capacity = threading.Event(), None
        self.is_open.set()

    def list(self, prefix):
        assert self.is_open.wait(HANG_S)
        return super().list(prefix)

    def free(self):
        return self.capacity and RESERVE + self.capacity - sum(map(len, [*self.objects.values()]))


@pytest.fixture
def job(monkeypatch):
    monkeypatch.setattr(part_writer, "POLL_S", 0.002)
    monkeypatch.setattr(pool_writer, "COPIED_BYTES", 0)
    made = []

    def make(count=2, store=None, **options):
        made.append(Job(store or Store(), count, **options))
        return made[-1]

    yield make
    for one in made:
        one.close()


@pytest.fixture
def copies(monkeypatch):
    """Return the list of the host buffers that checkpoints take, as their sizes and weak references."""
    taken, empty_once = [], copy_memory.empty_once

    def counted(shape, dtype):
        made = empty_once(shape, dtype)
        if threading.current_thread() is threading.main_thread() and dtype is torch.uint8:
            taken.append((made.nbytes, weakref.ref(made.untyped_storage())))
        return made

    monkeypatch.setattr(copy_memory, "empty_once", counted)
    return taken


def pool(store):
    return [*store.list(POOL)]


def damage(store, key):
    store.put(key, bytes(len(store.get(key))))


@pytest.mark.parametrize("count", [1, 3])
def test_successive_checkpoints_store_frozen_tensors_only_once_and_never_copy_them_in_memory(job, copies, count):
    running = job(count)
    assert [running.save() for _ in range(4)] == [FROZEN, 0, 0, 0]
    assert len(pool(running.store)) == 4
    assert max(size for size, _ in copies) < LAYER
    wait_until(lambda: all(storage() is None for _, storage in copies))  # the memory is given back


def test_a_checkpoint_stores_two_frozen_tensors_with_equal_content_only_once(job):
    running = job(1)
    running.reference.weight.data.copy_(running.model[0].weight)
    assert running.save() == FROZEN - LAYER


def test_an_edited_frozen_tensor_is_saved_again_and_its_old_value_is_deleted_once_no_checkpoint_uses_it(job):
    running = job()
    running.save()
    before = {*pool(running.store)}
    running.model[1].weight.data[63, 63] += 1e-6
    running.reference.weight.data.mul_(0.5)
    assert running.save() == 2 * LAYER
    assert before < {*pool(running.store)}
    assert running.save() == 0
    assert (len(pool(running.store)), len(before & {*pool(running.store)})) == (4, 2)


def test_a_layer_is_shared_between_checkpoints_only_while_it_is_frozen(job):
    running = job()
    running.save()
    running.model[0].requires_grad_(True).weight.data.add_(1)
    assert [running.save(), running.save()] == [0, 0]
    assert len(pool(running.store)) == 3
    running.model[0].requires_grad_(False)
    assert [running.save(), running.save()] == [LAYER, 0]


def test_checkpoints_reuse_stored_frozen_tensors_after_a_member_leaves_and_in_a_later_run(job):
    running = job(3)
    running.save()
    running.members, running.view = running.members[:2], 2
    for member in running.members:
        member.enter(2, WORKERS[:2])
    assert running.save() == 0
    later = job(1, running.store)
    later.step, later.view = 5, 3
    later.members[0].enter(3, WORKERS[:1])
    assert later.save() == 0


def test_a_weight_updated_like_a_moving_average_is_saved_with_its_value_at_the_checkpoints_step(job):
    running = job(1)
    for _ in range(3):
        running.model[0].weight.data.mul_(0.9)
        running.store.is_open.clear()
        expected = running.begin()
        running.model[0].weight.data.mul_(0.9)
        running.store.is_open.set()
        running.wait()
        running.assert_newest_is(expected)


def test_editing_an_already_stored_frozen_tensor_does_not_affect_the_checkpoint_being_written(job):
    running = job(1)
    running.save()
    running.store.is_open.clear()
    expected = running.begin()
    running.model[0].weight.data.add_(1)
    running.store.is_open.set()
    running.wait()
    running.assert_newest_is(expected)


def test_a_checkpoint_copies_small_tensors_so_that_changing_them_during_the_write_does_not_affect_it(job, monkeypatch):
    monkeypatch.setattr(pool_writer, "COPIED_BYTES", LAYER)
    running = job(1)
    running.store.is_open.clear()
    expected = running.begin()
    assert len(running.members[0].checkpoints._queue.next().part.live) == 3
    running.model[0].weight.data.add_(1)
    running.store.is_open.set()
    running.wait()
    running.assert_newest_is(expected)


@pytest.mark.parametrize("when", ["before hashing", "before uploading"])
@pytest.mark.parametrize("count", [1, 3])
def test_only_one_checkpoint_is_lost_if_a_frozen_tensor_changes_before_it_is_saved(job, monkeypatch, when, count):
    running = job(count)
    owner, name = (pool_writer.PoolWriter, "_identify") if when == "before hashing" else (tensor_pool, "refer")
    original, changed = getattr(owner, name), threading.Event()
    monkeypatch.setattr(owner, name, lambda *args: changed.wait(HANG_S) and original(*args))
    running.begin()
    running.model[2].weight.data.add_(1)  # of three members, the second writes it
    changed.set()
    running.wait()
    assert manifests.found(running.store) == []
    assert "model/2.weight is not trained, but has changed" in running.members[0].unsaved[0][1]
    running.save()


@pytest.mark.parametrize("how", ["stop", "best"])
def test_a_best_or_final_checkpoint_is_unaffected_by_weight_changes_while_it_is_written(job, how):
    running = job(1, best=Metric.of("loss") if how == "best" else None)
    running.store.is_open.clear()
    if how == "stop":
        running.members[0].checkpoints.final.stop(1, running.snapshot)
    expected = running.state() if how == "stop" else running.begin()
    running.model[0].weight.data.add_(1)
    running.store.is_open.set()
    running.wait()
    running.assert_newest_is(expected)


@pytest.mark.parametrize("how", ["end", "alone"])
def test_a_survivors_checkpoint_reuses_the_tensors_that_a_dead_member_stored(job, how):
    running = job()
    running.save()
    running.step += 1
    survivor = running.members[1]
    survivor.hear(living=[survivor.me])
    if how == "end":
        survivor.checkpoints.final.end(1, running.snapshot)
    else:
        survivor.checkpoints.lone.save(alone(survivor.me, 1), running.snapshot)
    running.wait()
    assert manifests.added_bytes(running.assert_newest_is(running.state()).manifest) == 0


def test_saving_a_step_again_deletes_the_frozen_tensors_that_only_its_first_checkpoint_used(job):
    running = job(1)
    running.save()
    running.model[0].weight.data.add_(1)
    running.members[0].checkpoints.final.end(1, running.snapshot)
    running.wait()
    running.assert_newest_is(running.state())
    assert len(pool(running.store)) == 4


def test_nan_in_a_frozen_weight_marks_every_checkpoint_as_non_finite_but_infinity_does_not(job):
    running = job()
    running.model[0].weight.data[0, 0] = float("inf")
    for spoilt in ("", "1.weight", "1.weight"):
        running.save()
        assert manifests.spoilt(manifests.read(running.store, manifests.found(running.store)[-1])) == spoilt
        running.model[1].weight.data[0, 0] = float("nan")


def test_a_disk_needs_room_for_the_frozen_tensors_only_once(job):
    running = job()
    running.store.capacity = 2 * FROZEN - 1
    assert [running.save() for _ in range(4)] == [FROZEN, 0, 0, 0]
    assert len(manifests.found(running.store)) == 2


def test_on_a_full_disk_old_checkpoints_are_deleted_along_with_their_frozen_tensors(job):
    running = job(1, keep=9)
    running.store.capacity = 3 * FROZEN
    for _ in range(5):
        for layer in (*running.model[:3], running.reference):
            layer.weight.data.add_(1)
        assert running.save() == FROZEN
        assert running.store.free() >= RESERVE


# ---- damage


def test_the_next_save_repairs_a_damaged_tensor_that_older_checkpoints_share(job):
    running = job(1)
    running.save()
    [first] = manifests.found(running.store)
    damage(running.store, pool(running.store)[0])
    with pytest.raises(MalformedMessage, match="is damaged"):
        tensors.check(running.store, manifests.read(running.store, first))
    running.save()
    tensors.check(running.store, manifests.read(running.store, first))
    assert "was damaged, and is repaired" in running.members[0].warnings[-1]


def test_each_checkpoint_verifies_some_stored_frozen_tensors_and_the_final_one_verifies_all(job, monkeypatch):
    monkeypatch.setattr(pool_checks, "REREAD_BYTES", LAYER)
    running = job(1)
    running.save()
    good = {key: running.store.get(key) for key in pool(running.store)}
    for key in good:
        damage(running.store, key)
    for repaired in (1, 2):
        running.begin()
        running.wait()
        assert sum(running.store.get(key) == data for key, data in good.items()) == repaired
    running.members[0].checkpoints.final.end(1, running.snapshot)
    running.wait()
    running.assert_newest_is(running.state())


def test_the_next_save_reports_and_rewrites_a_frozen_tensor_that_was_deleted_from_the_checkpoint_store(job):
    running = job(1)
    running.save()
    running.store.delete(pool(running.store)[0])
    [first] = manifests.found(running.store)
    with pytest.raises(MalformedMessage, match="is missing"):
        load(running.store, first)
    running.save()
    running.members[0].checkpoints.close()
    assert [load(running.store, name).name for name in manifests.found(running.store)][-2] == first
    assert "has been deleted" in running.members[0].warnings[-1]


def test_a_resume_replaces_a_damaged_frozen_tensor_with_the_scripts_copy_only_if_that_equals_the_original(job):
    running = job(1)
    running.save()
    [name], expected = manifests.found(running.store), running.state()
    [row] = manifests.read(running.store, name)["parts"]
    damage(running.store, tensor_pool.references(running.store, row["references"])["model/1.weight"].key)
    stored = running.members[0].checkpoints.reader.read([], running.prepared.model)
    torch.testing.assert_close([*stored.snapshot.state.tensors], expected, rtol=0, atol=0)
    running.model[1].weight.data[5, 5] += 1
    assert running.members[0].checkpoints.reader.read([], running.prepared.model) is None
    assert "is damaged" in running.members[0].checkpoints.reader.error


def test_a_resume_reads_a_frozen_parameter_from_the_store_only_if_the_scripts_own_copy_differs(job, monkeypatch):
    running = job(1)
    running.save()
    [name], expected, keys, get = manifests.found(running.store), running.state(), set(), running.store.get
    monkeypatch.setattr(running.store, "get", lambda key, *span: keys.add(key) or get(key, *span))
    running.model[1].weight.data[5, 5] += 1
    stored = load(running.store, name, model=running.prepared.model)
    torch.testing.assert_close([*stored.snapshot.state.tensors], expected, rtol=0, atol=0)
    assert sum(key.startswith(POOL) for key in keys) == 2  # with the kept layer
    assert stored.model["0.weight"].data_ptr() == running.model[0].weight.data_ptr()


@pytest.mark.parametrize("change", ["write", "swap"])
def test_a_resume_restores_a_frozen_parameter_that_the_script_changes_after_the_checkpoint_was_opened(job, change):
    running = job(1)
    running.save()
    [name], expected = manifests.found(running.store), running.state()
    stored = load(running.store, name, model=running.prepared.model)
    first, second, state = running.model[0].weight, running.model[1].weight, stored.snapshot.state
    if change == "write":
        first.data[5, 5] += 1
    else:
        first.data, second.data = second.data, first.data
    stored.borrowed.repair(state.tensors, running.prepared.model)
    install(running.prepared, state)
    torch.testing.assert_close(running.state(), expected, rtol=0, atol=0)


def test_a_worker_that_checkpoints_a_large_model_alone_reads_only_frozen_tensors_changed_since_the_last_save(
    job, monkeypatch
):
    monkeypatch.setattr(writer, "HASHED_LATE_BYTES", FROZEN - 1)
    running = job(2)
    running.save()
    wait_until(lambda: all(len(member.checkpoints._pool._learned) == 4 for member in running.members))
    read, pieces = set(), pool_writer._private_pieces
    monkeypatch.setattr(pool_writer, "_private_pieces", lambda one, go: read.add(one.data_ptr()) or pieces(one, go))
    running.step += 1
    running.model[0].weight.data[5, 5] += 1
    assert running.members[0].checkpoints.lone.save(alone(WORKERS[0], 1), running.snapshot)
    assert read == {running.model[0].weight.data_ptr()}
    running.assert_newest_is(running.state())


def test_a_checkpoint_fails_if_its_list_of_reused_tensors_is_deleted_from_the_store_during_the_write(job):
    class Deleting(Store):
        def put(self, key, data):
            super().put(key, data)
            if key.startswith(POOL):
                self.objects = {key: data for key, data in self.objects.items() if not key.endswith(REFERENCES)}

    running = job(1, Deleting())
    running.begin()
    running.wait()
    assert manifests.found(running.store) == []
    assert "was deleted while" in running.members[0].unsaved[0][1]


# ---- commands


@pytest.fixture
def folder(job, tmp_path):
    """Return a job with two checkpoints in the folder `place`, which differ in one frozen layer."""
    running = job(2, LocalStore(tmp_path / "place" / "test"))
    running.save()
    running.model[0].weight.data.add_(1)
    running.save()
    return running


@pytest.fixture
def orch(tmp_path, capfd):
    def run(*words, place="place", code=0):
        with pytest.raises(SystemExit) as ended:
            main(["checkpoint", *map(str, words), "--checkpoint", str(tmp_path / place)])
        said = capfd.readouterr()
        assert (ended.value.code or 0) == code, said.err
        return said.out + said.err

    return run


def test_an_export_warns_that_it_lacks_the_entries_that_a_state_dict_hook_adds(folder, orch, tmp_path):
    folder.model.register_state_dict_post_hook(lambda _, state, *__: state.update(scale=torch.ones(1)))
    for member in folder.members:
        member.checkpoints.start([*folder.prepared.model], models=folder.prepared.layout())
    folder.save()
    assert "the export lacks scale," in orch("export", tmp_path / "run.pt")
    assert [*torch.load(tmp_path / "run.pt")["model"]] == [*folder.prepared.model]


def test_ls_verify_and_export_include_tensors_shared_between_checkpoints(folder, orch, tmp_path):
    sizes = [(row["pooled_bytes"], row["added_bytes"]) for row in json.loads(orch("ls", "--json"))]
    assert sizes == [(FROZEN, FROZEN), (FROZEN, LAYER)]
    assert "in 2 parts + 65.5 kB pooled" in orch("ls")
    orch("export", tmp_path / "model.safetensors")
    orch("export", tmp_path / "run.pt")
    saved = torch.load(tmp_path / "run.pt", weights_only=True)
    for found in (safetensors.torch.load_file(tmp_path / "model.safetensors"), saved["model"]):
        torch.testing.assert_close(found, dict(folder.model.state_dict()), rtol=0, atol=0)
    assert saved["others"]["keep(reference)"]["weight"].equal(folder.reference.weight)
    assert "is good" in orch("verify")
    for key in pool(folder.store):
        damage(folder.store, key)
    assert "is damaged" in orch("verify", code=1)
    assert "is damaged" in orch("copy", tmp_path / "copy", code=1)
    assert manifests.found(LocalStore(tmp_path / "copy" / "test")) == []


def test_rm_deletes_the_tensors_that_no_checkpoint_needs_any_more(folder, orch):
    first, second = manifests.found(folder.store)
    orch("rm", first)
    assert len(pool(folder.store)) == 4
    orch("verify")
    [file, *_] = [key for key in folder.store.list("") if key.endswith(REFERENCES)]
    folder.store.put(file.replace("-step-0", "-step-9"), folder.store.get(file))  # as a killed writer leaves it
    orch("rm", manifests.run_of(second))
    assert [*folder.store.list("")] == []


def test_a_resume_reports_that_the_tensors_shared_between_checkpoints_are_missing(folder, tmp_path):
    shutil.rmtree(tmp_path / "place" / "test" / POOL)
    resumed = find_in(str(tmp_path / "place"), "test", "train.py")  # the script may have those tensors
    with pytest.raises(MalformedMessage, match="needs the folder `tensors` beside it"):
        load(folder.store, resumed.names[-1])


def test_auto_resume_does_not_start_from_scratch_if_tensors_shared_between_checkpoints_are_missing(folder, tmp_path):
    for name in manifests.found(folder.store):
        manifest = {**manifests.read(folder.store, name), "script": "train.py", "args": manifests.digest(())}
        folder.store.put(f"{name}/{manifests.MANIFEST}", json.dumps(manifest).encode())
    shutil.rmtree(tmp_path / "place" / "test" / POOL)
    resumed = auto_resume.find(tmp_path / "home", str(tmp_path / "place"), None, "train.py", ())
    assert resumed.names[-1] == manifests.found(folder.store)[-1]


@pytest.mark.parametrize("during", ["safetensors", manifests.MANIFEST])
def test_a_checkpoint_stays_incomplete_if_its_list_of_shared_tensors_is_deleted_during_the_write(
    job, monkeypatch, during
):
    running = job(1)
    running.save()
    store, put, good = running.store, running.store.put, manifests.found(running.store)

    def slow_put(key, data):
        if key.endswith(during):
            manifests.delete_keys(store, [one for one in store.list(key.partition("/")[0]) if one.endswith(REFERENCES)])
        put(key, data)

    monkeypatch.setattr(store, "put", slow_put)
    running.begin()
    running.wait()
    assert manifests.found(store) == good
    load(store, good[0])


def test_a_copied_checkpoint_is_one_self_contained_folder_in_the_format_of_earlier_releases(folder, orch, tmp_path):
    orch("copy", tmp_path / "copy")
    assert "is there already" in orch("copy", tmp_path / "copy", code=2)
    shutil.rmtree(tmp_path / "place")
    folder.store = LocalStore(tmp_path / "copy" / "test")
    assert folder.assert_newest_is(folder.state()).manifest["format"] == manifests.FORMAT
    assert len([*(tmp_path / "copy" / "test").iterdir()]) == 1
    assert "is good" in orch("verify", place="copy")
