"""Buffers whose shape the passes change."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from orch_checkpoint_local.store import LocalStore
from orch_core.contracts.errors import LoopError
from orch_runtime.checkpoints import manifests
from orch_runtime.worker.checkpoint.reader import CheckpointReader
from tests.worker.loops.threaded_job import BATCH, EPOCHS, STEPS, Job, alone, data, door, initial, joins, same, strategy

pytestmark = pytest.mark.slow

__all__ = ["door", "strategy"]  # fixtures


class Growing(nn.Linear):
    """A model with a cache, and with two queues on which the result depends."""

    def __init__(self):
        super().__init__(3, 2)
        self.register_buffer("table", torch.arange(3.0), persistent=False)
        self.register_buffer("saved", torch.empty(0, 3))
        self.register_buffer("unsaved", torch.empty(0, 3), persistent=False)

    def forward(self, x):
        length = 1 + int(4 * x.abs().max())
        if length > len(self.table):
            self.table = torch.arange(float(length))
        self.saved, self.unsaved = torch.cat([self.saved, x[:1]]), torch.cat([self.unsaved, x[x[:, 0] > 0]])
        return super().forward(x + self.saved.mean(0) + self.unsaved.sum(0) / 10) + self.table[length - 1]


class Remembering(Growing):
    def __init__(self):
        super().__init__()
        self.cached = len(self.table)

    def forward(self, x):
        result = super().forward(x)
        self.cached = len(self.table)
        return result


def script(run, happened, kind=Growing):
    model = initial(kind())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run.prepare(model, optimizer)
    for _ in run.epochs(EPOCHS, loss_per_shard=True):
        for batch in run.batches(data(), BATCH):
            for x, y in batch:
                happened("pass", run)
                F.mse_loss(model(x), y).backward()
            happened("outer", run)
            optimizer.step()
            optimizer.zero_grad()
        for x, y in run.evaluate(data(), BATCH):
            run.log(loss=F.mse_loss(model(2 * x), y))
    return len(model.saved)


def test_a_buffer_that_grows_in_every_pass_grows_only_once_per_step():
    assert alone(script=script)[1] == STEPS


def test_a_model_that_resizes_a_buffer_and_caches_its_length_in_an_attribute_is_refused():
    with pytest.raises(LoopError, match=r"in self\.cached, .* use self\.table\.shape\[0\]"):
        alone(script=lambda run, happened: script(run, happened, Remembering))


def test_a_join_and_a_death_do_not_change_the_result_of_a_model_with_resized_buffers(door):
    happened = joins("w4.1", kills="w2.1", at=(8, "pass"))
    same(Job(["w0.1", "w1.1", "w2.1"], happened=happened, script=script, door=door).finish(), alone(script=script))


@pytest.mark.parametrize("is_other_run", [False, True])
def test_a_checkpoint_restores_the_shapes_of_resized_buffers(tmp_path, monkeypatch, is_other_run):
    monkeypatch.setattr(CheckpointReader, "is_of_other_code", lambda *_: is_other_run)
    options = {"script": script, "checkpoint": str(tmp_path), "keep_last": 100}
    Job(["w0.1", "w1.1"], checkpoint_every_steps=5, **options).finish()
    first = manifests.found(LocalStore(tmp_path / "test"))[0]
    assert 0 < manifests.step_of(first) < STEPS
    same(Job(["w0.1", "w1.1"], resume=(first,), **options).finish(), alone(script=script))
