"""Tests of members that write checkpoints to a store, without a running job."""

import errno
import json
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from copy import replace
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch

from orch_core.contracts.cluster_state import Cause, Training, View, ViewMember
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import Shard, Step, ViewNumber, WorkerId
from orch_core.contracts.job import NEWEST, UNHEARD
from orch_core.contracts.rollback import Rollback
from orch_runtime.checkpoints import doubts, manifests, starts
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.protocol.checkpoint import part_writers
from orch_runtime.protocol.checkpoint.part_writers import News, alone
from orch_runtime.protocol.checkpoint.retention import Rule
from orch_runtime.protocol.keep_best import Metric
from orch_runtime.protocol.sharding.shard_assignment import Position
from orch_runtime.protocol.worker.view_plan import make_plan
from orch_runtime.worker.checkpoint import doubt_marks, part_writer, save_schedule, store_connection, write_queue
from orch_runtime.worker.checkpoint.cleanup import RESERVE
from orch_runtime.worker.checkpoint.retention_policy import RetentionPolicy
from orch_runtime.worker.checkpoint.storage_format import load, share
from orch_runtime.worker.checkpoint.writer import CheckpointWriter
from orch_runtime.worker.state.history import LoopHistory
from orch_runtime.worker.state.snapshot import Snapshot
from orch_runtime.worker.state.tensorfile import parse, pieces
from orch_testing.checkpoint import MemoryStore, write_empty
from orch_testing.polling import hang_limit, wait_until

FACTS = {"job": "test", "started_at": 1.5, "seed": 7}
TENSORS = [torch.arange(12.0).view(3, 4), torch.tensor(5), torch.zeros(0), torch.full((7,), 1.5, dtype=torch.bfloat16)]
WORKERS = tuple(WorkerId(f"w{place}.1") for place in range(5))
HANG_S = hang_limit(20)
POLLS = 12  # more than the writing of a part takes


def snapshot(step):
    return Snapshot(
        step=Step(step),
        history=LoopHistory(Cursor(2, epoch=1, samples=40), ((0, 2),), Training(3, 20, 10), means={"loss": 0.5}),
        cut_order=0, saves=0, decision=None, end_reason="", inexact="",
        totals={"loss": (1.0, 20.0)}, heads=({"accuracy": 0.25},),
        state=Blob({"requires_grad": [True, True]}, [*TENSORS, torch.tensor([step])]), strategy=Blob({"kinds": []}),
    )  # fmt: skip


def files(store):
    """Return the keys in a store, without the records of runs."""
    return [key for key in store.list("") if not starts.is_record(key)]


class Member:
    """A worker's `CheckpointWriter`, with a record of what it reports to the leader."""

    def __init__(self, place, workers, store, **options):
        self.saved, self.unsaved, self.warnings, self.news = [], [], (), News(0, workers)
        job = RetentionPolicy(FACTS, Rule(options.pop("keep", 2), best=options.pop("best", None)), **options)
        self.reopened = []
        self.polls, self.on_poll = 0, lambda: None
        self.checkpoints = CheckpointWriter(lambda: store, job, self.tell, self.poll, worker=workers[place])
        self.number = self.checkpoints.open()
        self.checkpoints.start(["weight", "bias"])
        self.me = workers[place]

    def poll(self):
        self.polls += 1
        self.on_poll()
        return self.news

    def tell(self, *, saved=None, unsaved=None, warnings=(), reopened_store=0):
        self.reopened += [reopened_store] * bool(reopened_store)
        self.saved += [saved] if saved else []
        self.unsaved += [unsaved] if unsaved else []
        self.warnings = warnings or self.warnings

    def enter(self, number, workers, stores=(), is_mean=False):
        positions = {worker: Position(Step(0)) for worker in workers}
        view = View(ViewNumber(number), tuple(ViewMember(w, "") for w in workers), Cause.START, "", Step(0), 0.0)
        plan = make_plan(view, self.me, positions, 2)
        self.checkpoints.enter_view(replace(plan, stores=stores), is_mean=is_mean)

    def hear(self, order=0, living=None):
        self.news = News(order or self.news.order, self.news.living if living is None else living)

    def save(self, step, order, number=1):
        """Accept save request `order` in a barrier of view `number`, and begin the next batch."""
        self.checkpoints.decide(order, ViewNumber(number), step)
        self.checkpoints.begin(Step(step), lambda: snapshot(step), None)


@pytest.fixture
def job(monkeypatch):
    """Yield a factory for members of view 1 that write to one store."""
    monkeypatch.setattr(part_writer, "POLL_S", 0.005)
    monkeypatch.setattr(part_writer, "TRANSIENT_RETRY_S", HANG_S)
    monkeypatch.setattr(doubt_marks, "PATIENCE_S", HANG_S)
    monkeypatch.setattr(save_schedule, "COPY_SHARE", math.inf)  # a stall during a copy must not postpone the next save
    members = []

    def make(count=2, store=None, **options):
        store = MemoryStore() if store is None else store
        members.extend(Member(place, WORKERS[:count], store, **options) for place in range(count))
        for member in members[-count:]:
            member.enter(1, WORKERS[:count])
        return members[-count:], store

    yield make
    for member in members:
        member.hear(living=())
        member.checkpoints.close()


def save(members, step, order):
    for member in members:
        member.save(step, order)


def test_members_agree_on_a_checkpoint_stores_id_even_if_the_store_lacks_conditional_writes(monkeypatch):
    """Two members find no id, a third reads between their writes, and a fourth comes later and does not wait."""
    found_none, may_write, waiting = threading.Event(), threading.Event(), threading.Semaphore(0)
    all_have_written = threading.Barrier(3, timeout=30)

    class Plain(MemoryStore):
        def put_if_absent(self, key, data):
            if not found_none.is_set():
                found_none.set()
                may_write.wait(30)
            raise ConfigurationError("there are neither hard links nor exclusive renames")

    def settle(seconds):
        waiting.release()
        all_have_written.wait()

    def open_id(store):
        connection = store_connection.StoreConnection(lambda: store, threading.Condition(), one_host=False)
        connection.open()
        connection.close()
        return connection.store_id

    monkeypatch.setattr(store_connection, "time", SimpleNamespace(sleep=settle))
    store = Plain()
    with ThreadPoolExecutor(3) as pool:
        members = [pool.submit(open_id, store)]
        assert found_none.wait(30)
        for _ in ("writes first", "only reads"):
            members.append(pool.submit(open_id, store))
            assert waiting.acquire(timeout=30)
        may_write.set()
    assert {member.result() for member in members} == {open_id(store)} != {0}
    all_have_written = threading.Barrier(1)
    assert open_id(Plain()) not in (0, open_id(store))


def test_checkpoint_files_are_compatible_with_safetensors():
    tensors = {f"t{i}": tensor for i, tensor in enumerate(TENSORS)}
    data = b"".join(pieces(tensors))
    for found in (parse(data), safetensors.torch.load(data), parse(safetensors.torch.save(tensors))):
        assert found.keys() == tensors.keys()
        for name, tensor in tensors.items():
            assert found[name].dtype == tensor.dtype
            assert found[name].equal(tensor)


@pytest.mark.parametrize("data", [b"", b"\xff" * 8, b"".join(pieces({"a": torch.ones(9)}))[:-1]])
def test_a_truncated_file_is_rejected_as_malformed(data):
    with pytest.raises(MalformedMessage):
        parse(data)


@pytest.mark.parametrize("sizes", [[], [0], [5, 5, 5, 5], [100, 1, 1, 1], [1, 1, 1, 100], [0, 0, 9, 0]])
@pytest.mark.parametrize("count", [1, 2, 3, 7])
def test_each_tensor_is_assigned_to_exactly_one_checkpoint_file(sizes, count):
    parts = [share(sizes, index, count) for index in range(count)]
    assert [at for part in parts for at in part] == list(range(len(sizes)))


@pytest.mark.parametrize("count", [1, 2, 5])
def test_the_checkpoint_files_of_all_members_together_load_as_the_original_state(job, count):
    members, store = job(count)
    save(members, 12, 1)
    wait_until(lambda: members[0].saved)
    [(name, order)] = members[0].saved
    assert order == 1
    stored, expected = load(store, name), snapshot(12)
    found = stored.snapshot
    assert (found.history, found.totals, found.heads) == (*(expected.history, expected.totals, expected.heads),)
    for one, other in zip(found.state.tensors, expected.state.tensors, strict=True):
        assert one.equal(other)
        assert one.data_ptr() % 8 == 0
    assert stored.model.keys() == {"weight", "bias"}


def test_per_shard_sync_strategy_state_is_saved_by_the_member_that_holds_it(job, monkeypatch):
    members, store = job(2)
    for place, member in enumerate(members):
        states = {Shard(s): Blob({"shard": s}, [torch.full((3,), float(s))]) for s in (0, 1 + place)}
        member.checkpoints.decide(1, ViewNumber(1))
        member.checkpoints.begin(Step(4), lambda states=states: replace(snapshot(4), shards=states), None)
    wait_until(lambda: members[0].saved)
    shards = load(store, members[0].saved[0][0]).shards
    assert {shard: blob.tensors[0].tolist() for shard, blob in shards.items()} == {s: [s] * 3 for s in range(3)}


def test_if_members_use_different_stores_each_store_gets_a_complete_checkpoint(job):
    (first, second, third), store = job(3, one_host=False)
    assert first.number == second.number > 1
    elsewhere = MemoryStore()
    third.checkpoints._connection.store = elsewhere
    for member in (first, second, third):
        member.enter(1, WORKERS[:3], (first.number, second.number, 5))
        member.save(12, 1)
    wait_until(lambda: first.saved and third.saved)
    assert first.saved == third.saved
    for place, parts in ((store, 2), (elsewhere, 1)):
        assert len(manifests.read(place, first.saved[0][0])["parts"]) == parts
        assert load(place, first.saved[0][0]).snapshot.step == 12


def test_the_writer_does_not_wait_for_the_checkpoint_file_of_a_member_that_is_gone(job):
    (first, _), store = job()
    first.save(12, 1)
    wait_until(lambda: len(files(store)) == 2)
    first.hear(living=WORKERS[:1])
    wait_until(lambda: first.checkpoints.save_vote(2) == 2)
    assert (first.saved, manifests.found(store)) == ([], [])
    first.enter(2, WORKERS[:1])
    first.save(13, 2, number=2)
    wait_until(lambda: first.saved)
    assert {key.partition("/")[0] for key in files(store)} == {first.saved[0][0]}, "the rest of the first is gone"


def test_a_newer_checkpoint_request_abandons_the_incomplete_older_one(job):
    (first, _), store = job()
    first.save(12, 1)
    wait_until(lambda: len(files(store)) == 2)
    assert first.checkpoints.save_vote(1) == 1
    first.hear(order=2)
    wait_until(lambda: first.checkpoints.save_vote(2) == 2)
    assert (first.saved, first.unsaved) == ([], [])


def test_a_view_change_after_a_checkpoint_was_agreed_does_not_change_who_writes_which_of_its_files(job):
    (first, second), _ = job()
    first.save(12, 1)
    second.enter(2, WORKERS[:3])  # it begins the same batch in a later view, in which somebody has joined
    second.save(12, 1)
    wait_until(lambda: first.saved)
    third = Member(2, WORKERS[:3], MemoryStore())
    third.enter(2, WORKERS[:3])
    third.save(12, 1)  # the results of that barrier have come to it, too
    assert third.checkpoints.save_vote(1) == 1
    third.checkpoints.close()
    assert third.saved == third.unsaved == []


def test_the_final_checkpoint_is_written_although_the_previous_one_never_completes(job):
    (first, second), _ = job()
    first.save(12, 1)
    first.hear(order=7)  # an order that came when training was over
    for member in (first, second):
        member.checkpoints.final.end(ViewNumber(1), lambda: snapshot(15))
    wait_until(lambda: first.saved)
    assert first.saved[0][0].split("-")[2] == "000000015"


@pytest.mark.parametrize("how", ["end", "stop"])
@pytest.mark.parametrize("dead", range(3))
def test_survivors_write_the_final_checkpoint_without_the_dead_member(job, dead, how):
    members, store = job(3)
    living = [member for place, member in enumerate(members) if place != dead]
    for member in living:
        getattr(member.checkpoints.final, how)(ViewNumber(1), lambda: snapshot(15))
    wait_until(lambda: len(files(store)) == 4)  # two parts
    assert all(member.checkpoints.final.needs_state() for member in living)
    for member in living:
        member.hear(living=[WORKERS[place] for place in range(3) if place != dead])
    for member in living:
        wait_until(lambda member=member: not member.checkpoints.final.needs_state())
    assert [len(member.saved) for member in living] == [1, 0], "the first that lives completes it"
    found = load(store, living[0].saved[0][0]).snapshot
    assert [tensor.tolist() for tensor in found.state.tensors] == [t.tolist() for t in snapshot(15).state.tensors]


@pytest.mark.parametrize("how", ["end", "stop"])
@pytest.mark.parametrize("dies", [True, False])
def test_a_member_that_joined_after_the_last_step_writes_the_final_checkpoint_only_if_the_others_die(job, how, dies):
    [first], store = job(1)
    newcomer = Member(1, WORKERS[:2], store)
    newcomer.enter(2, WORKERS[:2])
    getattr(newcomer.checkpoints.final, how)(ViewNumber(1), lambda: snapshot(15))
    assert newcomer.checkpoints.final.needs_state()
    if dies:
        newcomer.hear(living=WORKERS[1:2])
    else:
        first.checkpoints.final.end(ViewNumber(1), lambda: snapshot(15))
    newcomer.checkpoints.close()
    assert not newcomer.checkpoints.final.needs_state()
    assert (len(newcomer.saved), newcomer.unsaved) == (int(dies), [])
    [name] = manifests.found(store)
    assert load(store, name).snapshot.step == 15


def changed(step):
    """Return the state of `step` after the script has changed every tensor, as by loading its best weights."""
    state = snapshot(step)
    return replace(state, state=Blob(state.state.header, [tensor + 1 for tensor in state.state.tensors]))


def assert_holds(store, state):
    found = load(store, manifests.found(store)[-1]).snapshot
    assert [tensor.tolist() for tensor in found.state.tensors] == [tensor.tolist() for tensor in state.state.tensors]


def save_and_wait(members, step, order):
    save(members, step, order)
    wait_until(lambda: members[0].saved and not any(len(member.checkpoints._queue) for member in members))


def await_polls(member):
    """Wait until the writer thread of `member` has polled the store several times, or has nothing more to do."""
    queue = member.checkpoints._queue
    polled = member.polls
    wait_until(lambda: member.polls > polled + POLLS or not len(queue))


PLANNED = snapshot(0).history.training.steps


@pytest.mark.parametrize("step", [4, PLANNED])
@pytest.mark.parametrize("how", ["end", "stop", "begin"])
def test_a_second_save_of_a_step_replaces_the_first_atomically(job, how, step):
    class Checked(MemoryStore):
        def put(self, key, data):
            assert key not in self.objects or key.endswith(manifests.MANIFEST), "a kill would destroy the first"
            super().put(key, data)

    members, store = job(2, Checked())
    save_and_wait(members, step, 1)
    for member in members:
        assert_holds(store, snapshot(step))
        if how == "begin":
            member.checkpoints.decide(2, ViewNumber(1), step)
            member.checkpoints.begin(Step(step), lambda: changed(step), None)
        else:
            getattr(member.checkpoints.final, how)(ViewNumber(1), lambda: changed(step))
        await_polls(member)
    for member in members:
        member.checkpoints.close()
        assert not member.unsaved
    assert_holds(store, changed(step))
    files = [key.partition("/")[2] for key in store.list("") if key.endswith("tensors")]
    tag = "" if step == PLANNED and how != "begin" else ".save-2"
    assert files == [f"part-{index}-of-2{tag}.safetensors" for index in (0, 1)]


@pytest.mark.parametrize("begun", [0, 1])
def test_the_final_checkpoint_is_written_even_if_one_member_never_began_its_part_of_the_previous_one(job, begun):
    members, store = job()
    members[1 - begun].checkpoints.decide(1, ViewNumber(1), 4)
    members[begun].save(4, 1)
    for member in members:
        member.checkpoints.final.end(ViewNumber(1), lambda: changed(4))
    wait_until(lambda: members[0].saved)
    for member in members:
        member.checkpoints.close()
        assert not member.unsaved
    assert_holds(store, changed(4))


def test_a_member_that_exits_after_training_saves_its_final_state_even_if_that_step_was_saved_before(job):
    (first, second), store = job()
    save_and_wait([first, second], 4, 1)
    first.checkpoints.final.end(ViewNumber(1), lambda: changed(4))
    assert first.checkpoints.lone.save(alone(first.me, ViewNumber(1)), lambda: changed(4))
    assert_holds(store, changed(4))


def test_the_final_checkpoint_succeeds_even_if_an_earlier_save_of_the_same_step_cannot_be_deleted(job):
    class Undeletable(MemoryStore):
        def delete(self, key):
            if "part-" in key:
                raise PermissionError(key)
            super().delete(key)

    (member,), store = job(1, Undeletable())
    save_and_wait([member], 4, 1)
    member.checkpoints.final.end(ViewNumber(1), lambda: changed(4))
    member.checkpoints.close()
    assert not member.unsaved
    assert_holds(store, changed(4))


@pytest.mark.parametrize("is_heir", [False, True])
def test_a_survivor_writes_the_final_checkpoint_even_if_a_periodic_checkpoint_of_the_same_step_exists(job, is_heir):
    members, store = job(1 if is_heir else 2)
    save_and_wait(members, 4, 1)
    survivor = Member(1, WORKERS[:2], store) if is_heir else members[1]
    survivor.enter(2, WORKERS[:2])
    survivor.checkpoints.final.end(ViewNumber(1), lambda: changed(4))
    await_polls(survivor)
    assert survivor.checkpoints.final.needs_state()
    survivor.hear(living=WORKERS[1:2])
    survivor.checkpoints.close()
    assert_holds(store, changed(4))


@pytest.mark.parametrize("ends", ["end", "stop"])
def test_a_joiner_that_has_entered_no_view_writes_the_final_checkpoint_if_the_last_member_dies(job, ends):
    _, store = job(1)
    joiner = Member(1, WORKERS[:2], store)
    joiner.hear(living=WORKERS[:1])
    joiner.checkpoints.decide(0, ViewNumber(1), 4)
    getattr(joiner.checkpoints.final, ends)(ViewNumber(1), lambda: changed(4))
    await_polls(joiner)
    assert manifests.found(store) == []
    joiner.hear(living=WORKERS[1:2])
    joiner.checkpoints.close()
    assert_holds(store, changed(4))


@pytest.mark.parametrize("deletes", [True, False])
def test_checkpoints_that_cannot_be_marked_as_suspect_are_reported_and_deleted_if_possible(job, deletes):
    class Refusing(MemoryStore):
        def put_if_absent(self, key, data):
            if "in-doubt" in key:
                raise OSError("No space left on device")
            return super().put_if_absent(key, data)

        def delete(self, key):
            if not deletes:
                raise PermissionError(key)
            super().delete(key)

    (member,), store = job(1, Refusing())
    names = [write_empty(store, FACTS["started_at"], step) for step in (2, 4)]
    member.checkpoints.put_in_doubt(2, ViewNumber(1))
    assert manifests.found(store) == (names[:1] if deletes else names)
    (warning,) = member.warnings
    assert "No space left on device" in warning
    assert warning.endswith("--resume-from and a step up to 2")
    assert ("have been deleted" in warning) == deletes


@pytest.mark.parametrize("marked_after", [2, 3])
def test_a_checkpoint_already_marked_as_suspect_is_not_deleted_when_the_store_is_full(job, marked_after):
    class Full(MemoryStore):
        def put_if_absent(self, key, data):
            if "in-doubt" in key:
                raise OSError("No space left on device")
            return super().put_if_absent(key, data)

    (member,), store = job(1, Full())
    names = [write_empty(store, FACTS["started_at"], step) for step in (2, 4)]
    store.put(doubts.key_of(manifests.run_of(names[0]), marked_after, 1), b"")
    member.checkpoints.put_in_doubt(2, ViewNumber(1))
    assert (manifests.found(store), manifests.in_doubt(store)) == (names, {names[1]})
    assert bool(member.warnings) == (marked_after != 2)


def test_a_stalled_member_that_continues_an_earlier_save_does_not_overwrite_the_final_checkpoint(job):
    (first, second), store = job()
    frozen, wakes = threading.Event(), threading.Event()
    first.save(4, 1)
    wait_until(lambda: len(files(store)) == 2)
    first.on_poll = lambda: (frozen.set(), wakes.wait(HANG_S))
    assert frozen.wait(HANG_S)
    second.save(4, 1)
    second.hear(living=WORKERS[1:2])
    second.checkpoints.final.end(ViewNumber(1), lambda: changed(4))
    second.checkpoints.close()
    wakes.set()
    first.checkpoints.close()
    assert_holds(store, changed(4))


def test_a_survivor_does_not_complete_the_final_checkpoint_once_the_script_may_have_changed_the_state(job):
    (first, _), store = job()
    first.checkpoints.final.stop(ViewNumber(1), lambda: snapshot(15))
    wait_until(lambda: len(files(store)) == 2)
    first.checkpoints.final.release_state()
    first.hear(living=WORKERS[:1])
    wait_until(lambda: first.unsaved)
    assert "w1.1 is gone, and its part is missing" in first.unsaved[0][1]
    assert manifests.found(store) == []


def test_retention_keeps_the_newest_checkpoints_and_those_of_other_jobs(job):
    members, store = job(2)
    other = f"{manifests.name_of(0.5, 3, 1)}/{manifests.MANIFEST}"
    store.put(other, b"{}")
    for order, step in enumerate((3, 5, 9, 11), start=1):
        for member in members:
            wait_until(lambda order=order, member=member: member.checkpoints.save_vote(order) == order)
        save(members, step, order)
        wait_until(lambda order=order: len(members[0].saved) == order)
    wait_until(lambda: len(manifests.found(store)) == 3)
    assert [load(store, name).snapshot.step for name in manifests.found(store)[1:]] == [9, 11]
    assert other in store.objects


def test_a_job_that_went_back_to_an_earlier_step_keeps_its_new_checkpoints(job):
    """A job goes back when, for example, its newest checkpoints are unreadable."""
    [member], store = job(1, keep=1)
    member.enter(3, WORKERS[:1])
    for step in (40, 50):
        store.put(f"{manifests.name_of(FACTS['started_at'], step, 1)}/{manifests.MANIFEST}", b"damaged")
    member.save(12, 1, number=3)
    wait_until(lambda: manifests.found(store) == [manifests.name_of(FACTS["started_at"], 12, 3)])


def test_incomplete_checkpoints_of_another_run_are_deleted_unless_it_is_still_writing(job, monkeypatch):
    monkeypatch.setattr("orch_runtime.worker.checkpoint.cleanup.ABANDONED_S", 0.0)
    dead, living = (manifests.name_of(started_at, 3, 1) for started_at in (0.5, 0.7))
    store = MemoryStore()
    for name in (dead, living):
        store.put(f"{name}/part-0-of-3.json", b"{}")
    [member], _ = job(1, store)
    for order in (1, 2):
        wait_until(lambda order=order: member.checkpoints.save_vote(order) == order)
        assert f"{dead}/part-0-of-3.json" in store.objects, "it may yet become whole"
        member.save(10 + order, order)
        wait_until(lambda order=order: len(member.saved) == order)
        store.put(f"{living}/part-{order}-of-3.json", b"{}")
    member.checkpoints.close()
    assert [key for key in store.objects if key.startswith(dead)] == []
    assert len([key for key in store.objects if key.startswith(living)]) == 3


def test_retention_also_deletes_checkpoints_of_the_runs_that_were_resumed(job):
    [member], store = job(1, keep=1)
    first, second, other = (write_empty(store, at, 3) for at in (0.5, 0.7, 0.9))
    store.put(f"{manifests.name_of(0.5, 2, 1)}/part-0-of-2.json", b"{}")
    member.checkpoints.adopt(0, (first, second))
    member.save(12, 1)
    wait_until(lambda: member.saved)
    wait_until(lambda: {key.partition("/")[0] for key in files(store)} == {other, member.saved[0][0]})


def test_an_old_runs_checkpoint_beyond_the_resumed_step_is_kept_until_the_new_run_saves_a_higher_step(job):
    """For example, the first run is partitioned from the network, and the platform restarts the job elsewhere."""
    [member], store = job(1, keep=1)
    taken, later = (write_empty(store, 0.5, step) for step in (3, 5))
    member.checkpoints.adopt(0, (taken,))
    member.save(4, 1)
    wait_until(lambda: member.saved)
    wait_until(lambda: manifests.found(store) == [later, member.saved[0][0]])
    wait_until(lambda: member.checkpoints.save_vote(2) == 2)
    member.save(6, 2)
    wait_until(lambda: len(member.saved) == 2)
    wait_until(lambda: manifests.found(store) == [member.saved[1][0]])


@pytest.mark.parametrize("ever", [True, False])
def test_a_newer_non_finite_checkpoint_is_deleted_only_if_the_job_resumed_from_a_finite_one(job, ever):
    [member], store = job(1, keep=9)
    first, second = (write_empty(store, 0.5, step) for step in (3, 5))
    for name in (first, second)[ever:]:
        write_empty(
            store,
            0.5,
            manifests.step_of(name),
            parts=[{"key": f"{name}/part-0-of-1.safetensors", "bytes": 0, "spoilt": "weight"}],
        )
    member.checkpoints.adopt(0, (first,))
    member.save(4, 1)
    wait_until(lambda: member.saved and len(manifests.found(store)) == 2)
    assert (second in manifests.found(store)) == (not ever)


def test_a_checkpoint_records_the_runs_that_it_was_resumed_from(job):
    [member], store = job(1)
    member.checkpoints.adopt(0, ("before",))
    member.checkpoints.decide(1, ViewNumber(1))
    member.checkpoints.begin(Step(7), lambda: replace(snapshot(7), origins=member.checkpoints.origins), None)
    wait_until(lambda: member.saved)
    name = member.saved[0][0]
    assert load(store, name).origins == ("before", name)
    manifest = json.loads(store.objects[f"{name}/{manifests.MANIFEST}"])
    del manifest["header"]["origins"]
    store.put(f"{name}/{manifests.MANIFEST}", json.dumps({**manifest, "resumed": ["older", "old"]}).encode())
    assert load(store, name).origins == ("older", "old", name), "as releases before this one have written it"


def test_a_damaged_checkpoint_file_is_never_loaded(job):
    members, store = job()
    save(members, 12, 1)
    members[0].checkpoints.close()  # its thread still changes the store after it has reported the checkpoint
    name = members[0].saved[0][0]
    key = next(key for key in store.objects if key.endswith("1-of-2.safetensors"))
    good = store.objects[key]
    for bad in (good[:-1], good[:-1] + bytes([good[-1] ^ 1]), good + b"x", b""):
        store.objects[key] = bad
        with pytest.raises(MalformedMessage, match="part-1-of-2.safetensors is damaged"):
            load(store, name)
    del store.objects[key]
    with pytest.raises(MalformedMessage, match="is missing"):
        load(store, name)


def test_a_resume_skips_a_damaged_checkpoint_and_refuses_one_whose_parameters_do_not_match_the_model(job):
    members, store = job(1)
    for order in (1, 2):
        wait_until(lambda order=order: members[0].checkpoints.save_vote(order) == order)
        save(members, 10 + order, order)
        wait_until(lambda order=order: len(members[0].saved) == order)
    names, model = manifests.found(store), {"weight": TENSORS[0], "bias": TENSORS[1]}
    read = members[0].checkpoints.reader.read
    assert {read(known, model).name for known in (names, names[:1], [NEWEST], [UNHEARD])} == {names[1]}
    store.objects[f"{names[1]}/part-0-of-1.safetensors"] = b"?"
    assert read(names, model).name == names[0]
    with pytest.raises(
        ConfigurationError, match=r"weight is float32 \(3, 4\) in the checkpoint and float32 \(3, 5\) in your script"
    ):
        read(names, model | {"weight": torch.zeros(3, 5)})
    with pytest.raises(ConfigurationError, match="extra is missing in the checkpoint and float32"):
        read(names, model | {"extra": torch.zeros(1)})


def test_a_worker_finds_a_newer_checkpoint_in_the_store_if_those_that_the_leader_knows_were_deleted(job):
    """All members die before their report reaches the leader, or after training without a leader for a long time."""
    [member], store = job(1, keep=1)
    member.save(11, 1)
    wait_until(lambda: member.saved)
    heard = [name for name, _ in member.saved]
    wait_until(lambda: member.checkpoints.save_vote(2) == 2)
    member.save(12, 2)
    wait_until(lambda: manifests.found(store) not in ([], heard) and len(manifests.found(store)) == 1)
    model = {"weight": TENSORS[0], "bias": TENSORS[1]}
    assert member.checkpoints.reader.read(heard, model).snapshot.step == 12


def test_no_new_checkpoint_begins_while_a_write_is_in_progress_and_a_failed_write_is_reported(job):
    class Slow(MemoryStore):
        go_on = threading.Event()

        def put(self, key, data):
            self.go_on.wait(HANG_S)
            raise OSError("no space left on device")

    [member], _ = job(1, Slow())
    member.save(12, 1)
    assert member.checkpoints.save_vote(2) == 1, "it is still busy with the first"
    Slow.go_on.set()
    wait_until(lambda: member.checkpoints.save_vote(2) == 2)
    assert member.unsaved == [(1, "no space left on device")]
    assert member.saved == []


@pytest.mark.clock
def test_the_final_save_gives_up_on_a_hanging_store_but_waits_for_a_slow_one(job, monkeypatch):
    class Pausing(MemoryStore):
        """A store that accepts each piece after `pause_s`, or as soon as `go_on` is set."""

        pause_s, go_on = 0.0, threading.Event()

        def put(self, key, data):
            if not isinstance(data, bytes):
                data = b"".join(piece for piece in data if not self.go_on.wait(self.pause_s))
            super().put(key, data)

    monkeypatch.setattr(write_queue, "STALLED_S", 1.0)
    store = Pausing()
    [member], _ = job(1, store)
    member.save(12, 1)
    wait_until(lambda: member.saved)
    store.pause_s = 0.3  # before each of more than four pieces
    began = time.monotonic()
    member.checkpoints.final.end(ViewNumber(1), lambda: snapshot(15))
    member.checkpoints.close()
    assert time.monotonic() - began > 1.2
    assert [name.split("-")[2] for name, _ in member.saved] == ["000000012", "000000015"]
    assert not member.unsaved

    [member], _ = job(1, store)
    store.pause_s = HANG_S
    member.checkpoints.final.end(ViewNumber(1), lambda: snapshot(18))
    began = time.monotonic()
    member.checkpoints.close()
    assert time.monotonic() - began < 10
    assert [order for order, _ in member.unsaved] == [1], "one that was never ordered, so that the leader hears of it"
    assert "the last checkpoint is missing there; `orch checkpoint ls` shows what is saved" in member.unsaved[0][1]
    store.go_on.set()
    member.checkpoints._writer._thread.join()
    assert not member.saved


def test_members_agree_on_checkpoints_at_step_intervals_without_a_leader_request(job):
    members, _ = job(2, every_steps=5)
    save_vote = [[member.checkpoints.save_vote(0, steps) for steps in range(4, 12)] for member in members]
    assert save_vote == [[0, 1, 1, 1, 1, 1, 1, 1]] * 2
    save(members, 5, 1)
    assert members[0].checkpoints.save_vote(0, 9) == 1
    wait_until(lambda: all(member.checkpoints.save_vote(0, 10) == 2 for member in members))


def test_a_checkpoint_for_which_there_is_no_room_is_not_begun(job):
    class Small(MemoryStore):
        def free(self):
            return RESERVE + 10

    [member], store = job(1, Small())
    member.save(12, 1)
    wait_until(lambda: member.unsaved)
    assert "No older checkpoint can make way for it: free some space" in member.unsaved[0][1]
    assert not files(store)


class Disk(MemoryStore):
    """A store with limited room beyond the reserve. `tells` determines whether it reports its free space."""

    def __init__(self, size, *, tells=True):
        super().__init__()
        self.size, self.tells = size, tells

    def free(self):
        return RESERVE + self.size - sum(map(len, self.objects.values())) if self.tells else None

    def put(self, key, data):
        whole = data if isinstance(data, bytes) else b"".join(data)
        if sum(map(len, self.objects.values())) + len(whole) > self.size:
            raise OSError(errno.ENOSPC, "no space left on device")
        super().put(key, whole)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "tells"), [(1, True), (1, False), (2, True)])
def test_on_a_full_disk_a_new_checkpoint_replaces_the_oldest(job, count, tells):
    members, store = job(count)
    save(members, 10, 1)
    wait_until(lambda: members[0].saved)
    size = sum(len(store.get(key)) for key in files(store))  # another thread may not have written the run's record yet
    members, store = job(count, Disk(int(3.9 * size), tells=tells), keep=9)
    for order in range(1, 8):
        wait_until(lambda order=order: all(member.checkpoints.save_vote(order) == order for member in members))
        save(members, 10 + order, order)
        wait_until(lambda order=order: members[0].saved and members[0].saved[-1][1] == order)
        there = manifests.found(store)
        assert load(store, there[-1]).snapshot.step == 10 + order
    assert len(there) == 3
    assert [member.unsaved for member in members] == [[]] * count


def test_checkpoints_with_nan_weights_do_not_displace_the_last_good_checkpoint(job):
    [member], store = job(1, keep=1)
    bad = [TENSORS[0].clone(), *TENSORS[1:]]
    bad[0][1, 2] = torch.nan
    for order, step in enumerate(range(5, 30, 5), start=1):
        wait_until(lambda order=order: member.checkpoints.save_vote(order) == order)
        state = snapshot(step)
        if step > 10:
            state = replace(state, state=Blob(state.state.header, [*bad, torch.tensor([step])]))
        member.checkpoints.decide(order, ViewNumber(1))
        member.checkpoints.begin(Step(step), lambda state=state: state, None)
    wait_until(lambda: member.checkpoints.save_vote(9) == 9)
    good, newest = manifests.found(store)
    assert [manifests.step_of(name) for name in (good, newest)] == [10, 25]
    [warning] = member.warnings
    assert f"weight is not finite any more: checkpoint {good} of step 10 is the last good one" in warning
    model = {"weight": TENSORS[0], "bias": TENSORS[1]}
    assert member.checkpoints.reader.read([NEWEST], model).name == good, "somebody resumes the job"
    assert member.checkpoints.reader.read([good, newest], model).name == newest, "all workers have died"


def test_a_disk_that_hangs_does_not_hold_up_the_script(job):
    class Hangs(MemoryStore):
        go_on = threading.Event()

        def free(self):
            assert self.go_on.wait(HANG_S)

    [member], _ = job(1, Hangs())
    member.save(12, 1)
    assert member.checkpoints.save_vote(2) == 1
    Hangs.go_on.set()
    wait_until(lambda: member.saved)


class Gated(MemoryStore):
    """A store that blocks writes until `may` is set, and has no room for keys that contain `full`."""

    def __init__(self, full="nothing"):
        super().__init__()
        self.may, self.full = threading.Event(), full

    def put(self, key, data):
        assert self.may.wait(HANG_S)
        if self.full in key:
            raise OSError(errno.EIO, "it is broken")
        super().put(key, data)


def test_a_timed_out_save_is_not_completed_after_training_has_continued(job, monkeypatch):
    monkeypatch.setattr(write_queue, "STALLED_S", 0.1)
    store = Gated()
    [member], _ = job(1, store)
    weight = torch.zeros(4)
    state = replace(snapshot(12), state=Blob({"requires_grad": [True, True]}, [weight, torch.ones(1)]))
    assert not member.checkpoints.lone.save(alone(member.me, ViewNumber(1)), lambda: state)
    weight += 1
    store.may.set()
    wait_until(lambda: member.unsaved)
    assert manifests.found(store) == []
    monkeypatch.setattr(write_queue, "STALLED_S", HANG_S)
    name = member.checkpoints.lone.save(alone(member.me, ViewNumber(1)), lambda: state)
    assert load(store, name).model["weight"].tolist() == [1.0] * 4


def test_a_failed_save_on_exit_is_reported_as_failed_even_if_an_older_checkpoint_completes_meanwhile(job):
    store = Gated(full="step-000000015")
    [member], _ = job(1, store)
    member.save(10, 1)
    with ThreadPoolExecutor(1) as pool:
        saved = pool.submit(member.checkpoints.lone.save, alone(member.me, ViewNumber(1)), lambda: snapshot(15))
        wait_until(lambda: len(member.checkpoints._queue) == 2)
        store.may.set()
        assert saved.result(HANG_S) == ""
    assert [manifests.step_of(name) for name, _ in member.saved] == [10]


def test_a_store_that_is_slow_to_finalize_a_large_upload_is_not_timed_out(job, monkeypatch):
    """The store has accepted all data, and then stays silent for longer than the timeout for a hung store."""
    was_asked = threading.Event()

    class Joins(MemoryStore):
        def put(self, key, data):
            whole = data if isinstance(data, bytes) else b"".join(data)
            if not isinstance(data, bytes):
                assert was_asked.wait(HANG_S)
                time.sleep(0.5)
            super().put(key, whole)

    monkeypatch.setattr(write_queue, "STALLED_S", 0.0)
    monkeypatch.setattr(write_queue, "HANGS_S", 0.0)
    monkeypatch.setattr(write_queue, "JOINED_PER_S", 1.0)  # bytes
    [member], _ = job(1, Joins())
    member.save(12, 1)
    assert member.checkpoints.save_vote(2) == 1, "it is still being written"
    was_asked.set()
    wait_until(lambda: member.saved)
    [member], _ = job(1, Joins())
    member.checkpoints.final.end(ViewNumber(1), lambda: snapshot(15))
    member.checkpoints.close()
    assert member.saved
    assert not member.unsaved


def test_a_member_whose_disk_hangs_does_not_block_the_checkpoints_of_other_hosts(job, monkeypatch):
    class Hangs(MemoryStore):
        go_on = threading.Event()

        def put(self, key, data):
            assert self.go_on.wait(HANG_S)

    [member], _ = job(1, Hangs())
    member.save(12, 1)
    assert member.checkpoints.save_vote(2) == 1
    monkeypatch.setattr("orch_runtime.worker.checkpoint.write_queue.HANGS_S", 0.0)
    wait_until(lambda: member.checkpoints.save_vote(2) == 2)
    member.save(13, 2)
    assert [order for order, _ in member.unsaved] == [2]
    assert "its disk has hung since" in member.unsaved[0][1]
    member.hear(order=2)
    Hangs.go_on.set()
    wait_until(lambda: member.checkpoints.save_vote(3) == 3)


def test_a_store_that_cannot_be_opened_is_reported_when_a_checkpoint_is_requested():
    def refuse():
        raise ConfigurationError("there is no such bucket")

    told = []
    checkpoints = CheckpointWriter(refuse, RetentionPolicy(FACTS, Rule()), lambda **news: told.append(news))
    assert checkpoints.open() == 0
    checkpoints.decide(1, ViewNumber(1))
    checkpoints.close()
    assert told == [{"unsaved": (1, "there is no such bucket")}]


@pytest.mark.parametrize("others", [(), WORKERS[1:2]])
def test_a_worker_waits_for_an_unavailable_store_to_resume_unless_other_workers_have_the_training_state(
    job, monkeypatch, others
):
    members, store = job(1)
    save(members, 12, 1)
    wait_until(lambda: members[0].saved)
    [(name, _)] = members[0].saved
    tries = []

    def slow():
        tries.append(1)
        if len(tries) < 4:
            raise OSError("connection refused")
        return store

    monkeypatch.setattr("orch_runtime.worker.checkpoint.reader.AGAIN_S", 0.001)
    monkeypatch.setattr(store_connection, "SETTLED_S", HANG_S)  # only the reader tries again
    late = CheckpointWriter(slow, RetentionPolicy(FACTS, Rule()), news=lambda: News(0, others))
    assert late.open() == 0
    found = late.reader.read([name], {"weight": TENSORS[0], "bias": TENSORS[1]})
    assert (found and found.name, len(tries)) == ((None, 2) if others else (name, 4))
    late.close()


def test_a_manifest_written_by_a_newer_release_is_reported_as_such(job):
    store = MemoryStore()
    store.put("step-1/manifest.json", json.dumps({"format": 9}).encode())
    with pytest.raises(MalformedMessage, match="format 9; this program reads 1"):
        load(store, "step-1")


def test_each_evaluation_triggers_a_checkpoint_and_cleanup_keeps_the_best_and_the_newest(job):
    members, store = job(2, keep=1, best=Metric.of("accuracy"))
    for order, accuracy in enumerate((0.5, 0.9, 0.7, 0.8), start=1):
        wait_until(lambda order=order: all(m.checkpoints.save_vote(0, evaluates=True) == order for m in members))
        for member in members:
            member.checkpoints.measures.evaluate({"accuracy": accuracy})
            member.checkpoints.decide(order, ViewNumber(1), 10 * order, {"accuracy": accuracy})
            member.checkpoints.begin(Step(10 * order), lambda order=order: snapshot(10 * order), None)
        wait_until(lambda order=order: len(members[0].saved) == order)
    wait_until(lambda: [manifests.step_of(name) for name in manifests.found(store)] == [20, 40])


def test_an_evaluation_triggers_no_checkpoint_if_it_lacks_the_metric_that_selects_the_best_checkpoint(job):
    [member], _ = job(1, best=Metric.of("accuracy"))
    assert member.checkpoints.save_vote(0, evaluates=True) == 1, "it cannot know yet"
    member.checkpoints.measures.evaluate({"bleu": 0.5})
    member.checkpoints.decide(1, ViewNumber(1), 10, {"bleu": 0.5})
    assert member.checkpoints.followed == 0
    assert member.checkpoints.save_vote(0) == 0


def test_an_evaluation_result_is_added_to_the_checkpoint_that_was_already_written_for_the_same_step(job):
    [member], store = job(1, best=Metric.of("accuracy"))
    member.save(10, 1)
    wait_until(lambda: member.saved)
    member.checkpoints.measures.evaluate({"accuracy": 0.5})
    member.checkpoints.add_metrics(10)
    name = member.saved[0][0]
    wait_until(lambda: manifests.read(store, name)["measured"] == {"accuracy": 0.5})
    assert load(store, name).snapshot.step == 10
    assert member.checkpoints.save_vote(0) == 1, "there is nothing left to save"


def test_a_keep_best_metric_that_is_never_logged_gets_a_warning(job):
    [member], _ = job(1, best=Metric.of("max:los"))
    member.save(10, 1)
    wait_until(lambda: member.warnings)
    assert member.warnings == (
        "--keep-best los has no effect yet, because the script has not logged los: did you mean loss?",
    )


@pytest.fixture
def large(monkeypatch):
    """Yield five members with a plain mean, of which only the first and the third have a part, and their store."""
    monkeypatch.setattr(part_writers, "PARTS_LIMIT", 2)
    store = MemoryStore()
    members = [Member(place, WORKERS, store) for place in range(5)]
    for member in members:
        member.enter(1, WORKERS, is_mean=True)
    yield members, store
    for member in members:
        member.hear(living=())
        member.checkpoints.close()


def test_a_thousand_members_choose_the_same_64_checkpoint_writers_on_different_hosts():
    workers = tuple(WorkerId(f"w{place}.1") for place in range(1024))
    everybody = [part_writers.Writers(index, workers, ViewNumber(1)).limited() for index in range(1024)]
    assert len({one.workers for one in everybody}) == 1
    assert [one.workers[one.index] for one in everybody] == [*workers]
    assert [(place, one.index) for place, one in enumerate(everybody) if one.has_part] == [
        (16 * i, i) for i in range(64)
    ]


def test_the_worker_in_slot_0_is_chosen_to_write_checkpoints_in_a_large_job_even_after_it_was_replaced():
    workers = (*(WorkerId(f"w{place}.1") for place in range(1, 1024)), WorkerId("w0.2"))
    everybody = [part_writers.Writers(index, workers, ViewNumber(2)).limited() for index in range(1024)]
    assert len({one.workers for one in everybody}) == 1
    assert [one.index for one in everybody if one.has_part] == [*range(64)]
    assert (everybody[0].index, everybody[-1].has_part) == (0, True)


def test_a_checkpoint_needs_only_the_members_chosen_to_write_it(large):
    members, store = large
    save([members[0], members[1], members[2]], 12, 1)
    wait_until(lambda: members[0].saved)
    name = members[0].saved[0][0]
    assert [key for key in store.list(name) if key.endswith("tensors")] == [
        f"{name}/part-{i}-of-2.safetensors" for i in (0, 1)
    ]
    for found, expected in zip(load(store, name).snapshot.state.tensors, snapshot(12).state.tensors, strict=True):
        assert found.equal(expected)


def test_another_member_writes_the_final_checkpoint_if_the_chosen_writers_are_dead(large):
    members, store = large
    for place in (1, 3, 4):
        members[place].hear(living=(WORKERS[1], *WORKERS[3:]))
        members[place].checkpoints.final.end(ViewNumber(1), lambda: snapshot(20))
    for member in members:
        member.checkpoints.close()
    assert [(len(member.saved), member.unsaved) for member in members] == [(0, []), (1, []), (0, []), (0, []), (0, [])]
    assert load(store, members[1].saved[0][0]).snapshot.state.tensors[-1].item() == 20


@pytest.mark.parametrize(("is_mean", "more"), [(False, {}), (True, {"shards": {Shard(0): Blob({"shard": 0})}})])
def test_in_a_large_job_all_members_write_checkpoint_files_if_each_may_have_state_that_the_others_lack(
    large, is_mean, more
):
    members, store = large
    for member in members:
        member.enter(1, WORKERS, is_mean=is_mean)
        member.checkpoints.decide(1, ViewNumber(1))
        member.checkpoints.begin(Step(4), lambda: replace(snapshot(4), **more), None)
    wait_until(lambda: members[0].saved)
    assert len(manifests.read(store, members[0].saved[0][0])["parts"]) == 5


@pytest.mark.parametrize("how", ["end", "stop"])
@pytest.mark.parametrize(("steps", "checkpoints"), [(20, 0), (21, 1)])
def test_after_orch_update_a_final_checkpoint_is_written_only_if_the_new_code_has_trained_a_step(
    job, how, steps, checkpoints
):
    """An evaluation is a barrier without a step. After a step, a local rank may not know yet that the trial is over."""
    (member,), _ = job(1)
    member.news = replace(member.news, rollbacks=(Rollback(1, "0020-0", 20, 0, "updated"),), is_trying_update=True)
    member.checkpoints.decide(0, ViewNumber(1), steps)
    getattr(member.checkpoints.final, how)(ViewNumber(1), lambda: snapshot(steps))
    member.checkpoints.close()
    assert (len(member.saved), member.unsaved) == (checkpoints, [])
