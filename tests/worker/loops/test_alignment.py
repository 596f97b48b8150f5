"""Whole jobs in this process whose workers have different hardware, which changes the last bits of their states."""

import copy
import threading
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from orch_checkpoint_local.store import LocalStore
from orch_runtime.checkpoints import manifests
from orch_runtime.worker.checkpoint.storage_format import load
from orch_runtime.worker.diagnostics.divergence_messages import StatesDiffer
from orch_runtime.worker.state import hardware
from orch_runtime.worker.step import alignment
from tests.worker.loops.threaded_job import (  # noqa: F401 - fixtures
    BATCH,
    EPOCHS,
    STEPS,
    Job,
    data,
    door,
    initial,
    joins,
    strategy,
)

pytestmark = pytest.mark.slow

KINDS = {"w0": 1, "w1": 1, "w2": 2, "w3": 2, "w4": 3}
FROZEN = 64 * 64 * 4  # bytes


def kind():
    return KINDS[threading.current_thread().name.partition(".")[0]]


@pytest.fixture(autouse=True)
def different_cpus(monkeypatch):
    monkeypatch.setattr(hardware, "describe", lambda device: [f"cpu {kind()}"])
    monkeypatch.setattr(alignment, "PORTION_BYTES", 32)


def script(run, happened):
    """Train with a rounding that depends on the hardware, in each kind of thing that a state has."""
    model = initial(nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)))
    frozen = initial(nn.Linear(64, 64, bias=False)).requires_grad_(False)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    average, best, rounding = copy.deepcopy(model), {"loss": 1.0}, 1 + kind() * 2**-22
    run.prepare(model, frozen, optimizer)
    run.keep(average=average, best=best)
    optimizer.register_step_pre_hook(lambda *_: [one.grad.mul_(rounding) for one in model.parameters()] and None)
    for _ in run.epochs(EPOCHS):
        for batch in run.batches(data(), BATCH):
            for x, y in batch:
                happened("pass", run)
                F.mse_loss(model(x), y).backward()
            happened("outer", run)
            with torch.no_grad():
                model[0].weight.grad.mul_(rounding)
                if run.step % 3 != 0:
                    optimizer.step()
                    optimizer.zero_grad()
                average[0].weight.lerp_(model[0].weight, 0.1).mul_(rounding)
                model[1].running_var.mul_(rounding)
            optimizer.param_groups[0]["lr"] *= 0.99 * rounding
        best["loss"] *= rounding
    return [parameter.detach() for parameter in model.parameters()]


def mixed(names, happened=lambda *_: None, check_every=3, mixed_hardware=True, script=script, **options):
    job = Job([], happened=happened, script=script, mixed_hardware=mixed_hardware, **options)
    job.spec = replace(job.spec, workers=len(names), check_every=check_every)
    for name in names:
        job.add(name)
    return job


@pytest.fixture
def check(different_cpus):
    """Return a function that finishes a job, and checks that all members have nearly the weights of one worker."""
    (job := mixed(["w0.1"])).finish()
    expected = job.workers["w0.1"].history

    def finish(job):
        done = job.finish()
        assert {(one.steps, one.bit_exact) for one in done} == {(STEPS, False)}
        assert len({one.digest for one in done}) == 1
        for worker in (one for one in job.alive() if one.id in job.view):  # BatchNorm leaves the first bias only noise
            torch.testing.assert_close(worker.history[2:], expected[2:], rtol=0, atol=1e-3)
        return done

    return finish


@pytest.mark.parametrize("sync", ["allreduce", "paramserver", "powersgd"])
def test_members_on_three_kinds_of_hardware_finish_with_identical_training_states(sync, check):
    job = mixed(["w0.1", "w1.1", "w2.1", "w3.1", "w4.1"], sync=sync)
    done = job.finish() if sync == "powersgd" else check(job)
    assert len({one.digest for one in done}) == 1
    assert job.steps_of_views == [0]


def test_sparse_momentum_and_accumulated_sparse_gradients_are_copied_across_hardware_types():
    def sparse_script(run, happened):
        table = initial(nn.Embedding(20, 3, sparse=True))
        optimizer = torch.optim.SGD(table.parameters(), lr=0.05, momentum=0.9)
        run.prepare(table, optimizer)
        for _ in run.epochs(EPOCHS):
            for batch in run.batches(torch.arange(40) % 20, BATCH):
                for ids in batch:
                    table(ids).square().mean().backward()
                table.weight.grad.mul_(1 + kind() * 2**-22)
                if run.step % 5 == 0:
                    optimizer.step()
                    optimizer.zero_grad()
        return [table.weight.grad.to_dense(), optimizer.state[table.weight]["momentum_buffer"].to_dense()]

    job = mixed(["w0.1", "w2.1"], script=sparse_script)
    assert len({done.digest for done in job.finish()}) == 1
    torch.testing.assert_close(job.workers["w0.1"].history, job.workers["w2.1"].history, rtol=0, atol=0)


def test_periodic_state_copies_between_hardware_types_omit_tensors_that_are_already_equal(caplog):
    caplog.set_level("INFO", alignment.__name__)
    mixed(["w0.1", "w2.1"], check_every=6).finish()
    sizes = [record.args[1] for record in caplog.records if record.name == alignment.__name__]
    assert len(sizes) == 2 * (EPOCHS + 3)  # after the first step, in step 6, after each epoch and at the end
    assert 0 < max(sizes) < FROZEN


def test_with_mixed_hardware_enabled_members_do_not_copy_states_if_their_hardware_is_in_fact_equal(caplog):
    caplog.set_level("INFO", alignment.__name__)
    done = mixed(["w0.1", "w1.1"]).finish()
    assert {one.inexact for one in done} == {"the job runs with --mixed-hardware"}
    assert not [record for record in caplog.records if record.name == alignment.__name__]


def test_differing_states_on_different_hardware_are_an_error_unless_mixed_hardware_is_enabled():
    with pytest.raises(StatesDiffer, match=r"w0\.1 and w2\.1 differ"):
        mixed(["w0.1", "w2.1"], mixed_hardware=False).finish()


@pytest.mark.parametrize(("victim", "names"), [("w1.1", r"w0\.1 and w1\.1"), ("w3.1", r"w2\.1 and w3\.1")])
def test_with_mixed_hardware_enabled_diverged_members_on_the_same_kind_of_hardware_are_still_detected(victim, names):
    def happened(job, where, run):
        if (where, run.step, run._session.setting.worker) == ("outer", 4, victim):
            with torch.no_grad():
                run._session.prepared.parameters[0][0, 0] += 1

    with pytest.raises(StatesDiffer, match=rf"{names} differ in 0:0\.weight"):
        mixed(["w0.1", "w1.1", "w2.1", "w3.1"], happened).finish()


@pytest.mark.parametrize("victims", [["w0.1"], ["w2.1"], ["w0.1", "w1.1"]])
def test_deaths_while_state_is_copied_across_hardware_types_lose_no_step(victims, check, monkeypatch):
    receive, jobs = alignment._receive, []

    def interrupted(group, step, sender, receivers, portions):
        def killing():
            for number, portion in enumerate(portions):
                if number == 3 and not jobs[0].workers[victims[-1]].dead:
                    with jobs[0]._lock:
                        for victim in victims:
                            jobs[0].kill(victim)
                    group.abort()
                yield portion

        return receive(group, step, sender, receivers, killing())

    monkeypatch.setattr(alignment, "_receive", interrupted)
    jobs.append(mixed(["w0.1", "w1.1", "w2.1", "w3.1"]))
    check(jobs[0])
    assert len(jobs[0].view) == 4 - len(victims)


def test_a_joiner_is_admitted_even_if_its_state_came_from_a_member_with_different_hardware(check):
    def happened(job, where, run):
        if (where, run.step) == ("outer", 5):
            job.add_and_wait("w3.1", late=True)

    check(job := mixed(["w0.1", "w2.1"], happened, check_every=1000))
    assert "w3.1" in job.view


def test_a_joiner_catches_up_while_members_copy_state_across_hardware_types(check, door):  # noqa: F811
    check(job := mixed(["w0.1", "w2.1"], joins("w3.1"), door=door))
    assert job.workers["w3.1"].bridge.read().follows


def test_a_mixed_hardware_checkpoint_matches_the_weights_of_every_member_and_resumes_on_other_workers(tmp_path):
    seen = {}

    def happened(job, where, run):
        if where == "pass":
            seen.setdefault(run.step, []).append([one.detach().clone() for one in run._session.prepared.parameters])

    saves = {"checkpoint": str(tmp_path), "keep_last": 100}
    mixed(["w0.1", "w2.1", "w4.1"], happened, check_every=1000, checkpoint_every_steps=5, **saves).finish()
    store = LocalStore(tmp_path / "test")
    first, *_, last = names = manifests.found(store)
    assert (manifests.step_of(last), manifests.in_doubt(store)) == (STEPS, set())
    for stored in (load(store, name) for name in names[:-1] if manifests.step_of(name) < STEPS):
        for parameters in seen[stored.snapshot.global_step]:
            torch.testing.assert_close(stored.snapshot.state.tensors[: len(parameters)], parameters, rtol=0, atol=0)
    assert len({one.digest for one in mixed(["w1.1", "w3.1"], resume=(first,), **saves).finish()}) == 1


@pytest.mark.parametrize(("worker", "is_exact"), [("w1.1", True), ("w2.1", False)])
def test_a_job_that_resumes_on_other_hardware_is_not_bit_exact(tmp_path, capsys, worker, is_exact):
    options = {"mixed_hardware": False, "checkpoint": str(tmp_path), "keep_last": 100}
    mixed(["w0.1"], checkpoint_every_steps=5, **options).finish()
    first = manifests.found(LocalStore(tmp_path / "test"))[0]
    (done,) = mixed([worker], resume=(first,), **options).finish()
    assert (done.bit_exact, "more than one kind of CPU" in done.inexact) == (is_exact, not is_exact)
    assert "did not record the hardware" not in capsys.readouterr().err


@pytest.mark.parametrize("sync", ["allreduce", "paramserver"])
@pytest.mark.parametrize("leaves_batches", [False, True])
@pytest.mark.parametrize(("kinds", "factors"), [({2}, [2]), ({1}, [2]), ({1, 2}, [2]), ({2}, [2, 0.5]), ((), [])])
def test_weights_edited_on_only_one_hardware_type_after_training_stay_different_and_cause_a_warning(
    capsys, sync, leaves_batches, kinds, factors
):
    def breaks(run, happened):
        model = initial(nn.Linear(3, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        run.prepare(model, optimizer)
        for _ in run.epochs(EPOCHS):
            for batch in run.batches(data(), BATCH):
                batch.backward(lambda x, y: F.mse_loss(model(x), y))
                model.weight.grad.mul_(1 + kind() * 2**-16)
                optimizer.step()
                optimizer.zero_grad()
                best = copy.deepcopy(model.state_dict())
                if leaves_batches and batch.number == 2:
                    break
            if not kinds:
                model.load_state_dict(best)
            for factor in factors if kind() in kinds else ():
                model.weight.data.mul_(factor)
            break

    done = mixed(["w0.1", "w1.1", "w2.1"], script=breaks, sync=sync).finish()
    is_uneven = len(kinds) == len(factors) == 1
    assert len({one.digest for one in done}) == 1 + is_uneven
    assert ("has changed weights after its last loop" in capsys.readouterr().err) == is_uneven
