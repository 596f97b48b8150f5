"""A training state has the previous step's gradients only if the script uses them."""

import copy
import weakref
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from orch_checkpoint_local.store import LocalStore
from orch_core.contracts.errors import LoopError
from orch_runtime.checkpoints import manifests
from orch_runtime.worker.state.capture import Start, capture, install
from orch_runtime.worker.state.leftover_gradients import CLEARED, MISSED, USED
from orch_runtime.worker.state.prepared import Prepared
from tests.worker.loops.threaded_job import BATCH, EPOCHS, Job, alone, data, door, initial, joins, same, strategy

__all__ = ["door", "strategy"]  # fixtures


def clears(model, optimizer, step):
    optimizer.zero_grad()


def clears_by_hand(model, optimizer, step):
    model.weight.grad = model.bias.grad = None


def accumulates(model, optimizer, step):
    if step % 3 == 0:
        optimizer.zero_grad()


def reads(model, optimizer, step):
    if model.bias.grad is not None:
        optimizer.param_groups[0]["lr"] = 0.05 / (1 + model.bias.grad.norm().item())
    optimizer.zero_grad()


def starts_to_accumulate(model, optimizer, step):
    if step < 5:
        optimizer.zero_grad()


def training(begin, run, happened):
    """Return for each step whether a state has gradients, and whether the old ones exist during the passes."""
    model = initial(nn.Linear(3, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    run.prepare(model, optimizer)
    seen, old = [], lambda: None
    for _ in run.epochs(EPOCHS):
        for batch in run.batches(data(), BATCH):
            is_stored = any(run._session.steps.snapshot().state.header["grads"])
            begin(model, optimizer, run.step)
            for x, y in batch:
                happened("pass", run)
                F.mse_loss(model(x), y).backward()
            seen.append((is_stored, old() is not None))
            happened("outer", run)
            optimizer.step()
            old = weakref.ref(model.weight.grad)
    return seen


@pytest.mark.parametrize("begin", [clears, clears_by_hand])
def test_gradients_that_the_script_clears_are_freed_and_left_out_of_later_checkpoints(begin):
    _, seen = alone(script=partial(training, begin))
    assert seen == [(False, False), (True, False)] + [(False, False)] * 10


@pytest.mark.parametrize("begin", [accumulates, reads])
def test_the_training_state_includes_the_previous_steps_gradients_if_the_script_uses_them(begin):
    _, seen = alone(script=partial(training, begin))
    assert [is_stored for is_stored, _ in seen] == [False] + [True] * 11


@pytest.mark.slow
@pytest.mark.parametrize("begin", [clears, accumulates, reads])
def test_a_joiner_gets_the_previous_steps_gradients_if_the_script_uses_them(door, begin):
    script = partial(training, begin)
    same(Job(["w0.1", "w1.1"], script=script, happened=joins("w2.1"), door=door).finish(), alone(script=script))


def test_a_joiner_exits_if_the_script_starts_to_use_previous_step_gradients_that_the_joiner_never_received(door):
    def happened(job, where, run):
        if where == "outer" and run.step == 4 and run._session.setting.worker == "w0.1":
            job.add_and_wait("w1.1", late=True)

    script = partial(training, starts_to_accumulate)
    job = Job(["w0.1"], script=script, happened=happened, door=door)
    [done] = job.finish()
    assert job.workers["w1.1"].dead
    assert done.weights_sha256 == alone(script=script)[0].weights_sha256


def test_a_resumed_job_stops_if_its_first_step_uses_gradients_that_the_checkpoint_lacks(tmp_path):
    def trained_and_resumed(step):
        folder = tmp_path / str(step)
        options = {"script": partial(training, starts_to_accumulate), "checkpoint": str(folder), "keep_last": 100}
        [whole] = Job(["w0.1"], checkpoint_every_steps=step, **options).finish()
        first = manifests.found(LocalStore(folder / "test"))[0]
        assert manifests.step_of(first) == step
        return whole, *Job(["w0.1"], resume=(first,), **options).finish()

    with pytest.raises(LoopError, match="give --resume-from an earlier checkpoint"):
        trained_and_resumed(5)
    whole, resumed = trained_and_resumed(4)
    assert resumed.weights_sha256 == whole.weights_sha256


def prepared_with_gradients():
    prepared = Prepared()
    prepared.add(nn.Linear(2, 2))
    prepared.close()
    prepared.parameters[0].grad = torch.ones(2, 2)
    return prepared


@pytest.mark.parametrize(
    "use",
    [torch.clone, copy.deepcopy, lambda g: 2 * g, lambda g: g.data, lambda g: torch.stack([g, g]), lambda g: g.numpy()],
)
def test_any_use_of_the_previous_steps_gradient_is_detected_and_behaves_as_on_a_plain_tensor(use):
    prepared = prepared_with_gradients()
    prepared.leftovers.watch()
    found, grad = use(prepared.parameters[0].grad), prepared.parameters[0].grad
    prepared.parameters[0].grad = None
    assert prepared.leftovers.settle([grad, None]) == []
    assert prepared.leftovers.report == USED
    assert type(grad) is torch.Tensor
    assert type(found) is type(use(torch.ones(2, 2)))


def test_the_previous_steps_gradient_counts_as_used_if_the_script_keeps_a_reference_to_it():
    prepared = prepared_with_gradients()
    prepared.leftovers.watch()
    old, prepared.parameters[0].grad = prepared.parameters[0].grad, None
    assert prepared.leftovers.settle(kept := [old, None]) == []
    assert kept[0] is old
    assert prepared.leftovers.report == USED


def test_a_resumed_script_gets_a_warning_if_it_reads_gradients_that_were_left_out_of_the_checkpoint(capsys):
    saved, resumed = prepared_with_gradients(), prepared_with_gradients()
    saved.leftovers.apply([CLEARED])
    saved.leftovers.watch()
    install(resumed, capture(saved, Start.of(saved)).blob())
    assert not resumed.leftovers.has_missed
    assert resumed.parameters[1].grad is None
    assert resumed.parameters[0].grad.sum() == 0
    assert resumed.leftovers.has_missed
    assert MISSED in capsys.readouterr().err
