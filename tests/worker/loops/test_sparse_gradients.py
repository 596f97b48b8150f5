"""Whole jobs with sparse gradients, compared with plain PyTorch and with a job of one worker."""

import functools
import math
import threading
from dataclasses import dataclass

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

from orch_checkpoint_local.store import LocalStore
from orch_core import failpoints, plugins
from orch_runtime.checkpoints import manifests
from orch_runtime.worker.checkpoint.reader import CheckpointReader
from tests.worker.loops.threaded_job import (
    BATCH,
    EPOCHS,
    SAMPLES,
    STEPS,
    Job,
    alone,
    door,
    initial,
    joins,
    same,
    strategy,
)

__all__ = ["door", "strategy"]
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Sparse invariant checks")]  # PyTorch's optimizers

IDS = torch.randint(30, (SAMPLES, 3), generator=torch.Generator().manual_seed(3))
DATA = TensorDataset(IDS, torch.arange(SAMPLES))
WORKERS = ["w0.1", "w1.1", "w2.1"]
SKIPPING = {"guard": "default", "guard_options": {"non-finite": "skip", "spikes": "skip"}}
OPTIMIZERS = {
    "sgd": lambda tables: torch.optim.SGD(tables, 0.05),
    "momentum": lambda tables: torch.optim.SGD(tables, 0.02, momentum=0.9),
    "adagrad": lambda tables: torch.optim.Adagrad(tables, 0.05, eps=1e-3),
    "adam": lambda tables: torch.optim.SparseAdam(tables, 0.05, eps=1e-3),
}


@pytest.fixture(scope="module", autouse=True)
def loaded_plugins():
    plugins.installed().load("sync", "paramserver")


@dataclass(frozen=True)
class Recipe:
    """A training with two tables and a dense layer."""

    optimizer: str = "momentum"
    rows: int = 30
    is_declared: bool = True  # the first table's layer has sparse=True
    sparse_samples: range = range(SAMPLES)  # those that read the tables
    dense_samples: range = range(0)  # those that also use the first table as an output layer
    every: int = 1  # steps per update
    set_to_none: bool = True
    weighs: bool = False
    scales: bool = False
    bad_step: int = -1  # only the first table's gradient is infinite in it

    def build(self):
        tables = [nn.Embedding(self.rows, 3, sparse=self.is_declared), nn.EmbeddingBag(self.rows, 3, sparse=True)]
        model = initial(nn.ModuleList([*tables, nn.Linear(3, 1)]))
        optimizers = [
            OPTIMIZERS[self.optimizer]([*model[:2].parameters()]),
            torch.optim.SGD(model[2].parameters(), 0.01),
        ]
        return model, optimizers, torch.amp.GradScaler("cpu", enabled=self.scales)

    def counted(self, numbers):
        return [number for number in numbers.tolist() if not self.weighs or number % 7 > 2]

    def loss(self, model, numbers, step):
        total = 0 * model[2].bias.sum()
        for number in numbers:
            hidden = torch.ones(3)
            if number in self.sparse_samples:
                rows = F.embedding(IDS[number], model[0].weight, sparse=True)
                if step == self.bad_step:
                    rows.register_hook(lambda gradient: gradient * math.inf)
                hidden = (rows.sum(0) + model[1](IDS[number, None])[0]).tanh()
            if number in self.dense_samples:
                total = total + F.linear(hidden, model[0].weight).logsumexp(0)
            total = total + (model[2](hidden).sum() - number % 2).square()
        return total / max(1, len(numbers))

    def update(self, model, optimizers, scaler, step):
        layouts = [None if parameter.grad is None else parameter.grad.layout for parameter in model.parameters()]
        if (step + 1) % self.every == 0:
            for optimizer in optimizers:
                scaler.step(optimizer)
            scaler.update()
            model.zero_grad(self.set_to_none)
        return layouts

    def plain(self, skipped=None):
        model, optimizers, scaler = self.build()
        layouts = []
        for step, numbers in enumerate(torch.arange(SAMPLES).split(BATCH) * EPOCHS):
            if step != skipped:
                scaler.scale(self.loss(model, self.counted(numbers), step)).backward()
            layouts.append(self.update(model, optimizers, scaler, step))
        return model.state_dict(), layouts

    def script(self, run, happened):
        model, optimizers, scaler = self.build()
        layouts = []
        run.prepare(model, *optimizers, scaler)
        for _ in run.epochs(EPOCHS):
            for batch in run.batches(DATA, BATCH, shuffle=False):
                for _, numbers in batch:
                    happened("pass", run)
                    if self.weighs:
                        run.weigh(len(self.counted(numbers)))
                    scaler.scale(self.loss(model, self.counted(numbers), batch.step)).backward()
                happened("outer", run)
                layouts.append(self.update(model, optimizers, scaler, batch.step))
        return model.state_dict(), layouts


RECIPES = {
    **{name: Recipe(name) for name in OPTIMIZERS},
    "undeclared": Recipe(is_declared=False),
    "undeclared sgd": Recipe("sgd", is_declared=False),
    "accumulated": Recipe(every=4),
    "zeroed": Recipe("adam", set_to_none=False),
    "weighed": Recipe(weighs=True),
    "overflow": Recipe("adagrad", scales=True, bad_step=5),
    "rarely read": Recipe("adam", sparse_samples=range(23, 26)),
    "tied": Recipe("adagrad", dense_samples=range(SAMPLES)),
    "tied in one shard": Recipe("adagrad", dense_samples=range(12, 13), every=3),
}


@functools.cache
def undisturbed(recipe):
    return alone(script=recipe.script)


def same_weights(done, recipe):
    expected, _ = undisturbed(recipe)
    assert {(end.weights_sha256, end.steps, end.bit_exact) for end in done} == {(expected.weights_sha256, STEPS, True)}


@pytest.mark.parametrize("name", RECIPES)
def test_training_with_sparse_gradients_gives_the_same_weights_and_gradient_layouts_as_plain_pytorch(name):
    _, (weights, layouts) = undisturbed(RECIPES[name])
    plain_weights, plain_layouts = RECIPES[name].plain()
    torch.testing.assert_close(weights, plain_weights)
    assert layouts == plain_layouts


@pytest.mark.parametrize(
    ("name", "sync"),
    [
        *((name, "allreduce") for name in ("accumulated", "zeroed", "weighed", "rarely read")),
        *((name, "paramserver") for name in ("undeclared", "undeclared sgd", "overflow", "tied in one shard")),
    ],
)
def test_with_sparse_gradients_a_join_and_a_worker_death_leave_the_weights_bit_identical(door, name, sync):
    happened = joins("w3.1", kills="w1.1", at=(9, "pass"))
    job = Job(WORKERS, script=RECIPES[name].script, happened=happened, door=door, sync=sync)
    same_weights(job.finish(), RECIPES[name])


@pytest.mark.parametrize("barriers", [1, 2, 3], ids=["before the first round", "after the first round", "later"])
def test_with_sparse_gradients_a_worker_death_at_the_end_of_a_step_leaves_the_weights_bit_identical(
    monkeypatch, barriers
):
    reached = []

    def reach(point, step):
        if point == "barrier-sent" and threading.current_thread().name == "w1.1":
            reached.append(step)
            if len(reached) == barriers:
                job.kill("w1.1")

    monkeypatch.setattr(failpoints, "reach", reach)
    job = Job(WORKERS, script=Recipe().script)
    same(job.finish(), undisturbed(Recipe()))
    assert len(job.view) == 2


def test_members_without_shards_also_receive_the_mean_of_sparse_gradients():
    same(Job([f"w{slot}.1" for slot in range(7)], script=Recipe().script).finish(), undisturbed(Recipe()))


@pytest.mark.parametrize("name", ["undeclared", "tied in one shard"])
def test_sending_gradients_during_backward_does_not_change_the_weights_of_a_model_with_sparse_gradients(name):
    same_weights(Job(WORKERS, script=RECIPES[name].script, overlap="on", bucket_bytes=8).finish(), RECIPES[name])


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize(
    ("name", "sync"), [("accumulated", "allreduce"), ("zeroed", "allreduce"), ("undeclared", "paramserver")]
)
def test_a_checkpoint_restores_sparse_gradients_and_momentum(tmp_path, monkeypatch, name, sync, is_edited):
    monkeypatch.setattr(CheckpointReader, "is_of_other_code", lambda *_: is_edited)
    options = {"script": RECIPES[name].script, "checkpoint": str(tmp_path), "keep_last": 100, "sync": sync}
    Job(WORKERS, checkpoint_every_steps=6, **options).finish()
    first = manifests.found(LocalStore(tmp_path / "test"))[0]
    assert manifests.step_of(first) == 6
    same_weights(Job(WORKERS[:2], resume=(first,), **options).finish(), RECIPES[name])


@pytest.mark.parametrize("every", [1, 3])
def test_skipping_non_finite_steps_also_covers_a_step_in_which_only_a_sparse_gradient_is_infinite(every):
    recipe = Recipe(bad_step=5, every=every)
    _, (weights, layouts) = alone(script=recipe.script, **SKIPPING)
    torch.testing.assert_close(weights, recipe.plain(skipped=5)[0])
    assert layouts[5] == layouts[4]


@pytest.mark.parametrize(
    ("optimizer", "sync"), [("adam", "allreduce"), ("momentum", "paramserver"), ("adagrad", "paramserver")]
)
def test_a_job_with_sparse_gradients_sends_fewer_bytes_in_total_than_the_size_of_its_embedding_table(optimizer, sync):
    recipe = Recipe(optimizer, rows=20_000)
    job = Job(WORKERS, script=recipe.script, sync=sync)
    job.finish()
    assert 0 < sum(group.bytes_sent for group in job._groups) < recipe.rows * 3 * 4


def test_a_parameter_is_removed_from_the_dense_buckets_once_its_gradient_turns_out_to_be_sparse():
    covered = {}

    def happened(where, run):
        if where == "pass":
            covered[run.step] = run._session.steps._state.reducer.layout.covered

    alone(script=RECIPES["undeclared"].script, happened=happened)
    assert [*covered.values()] == [0b1101] + [0b1100] * (STEPS - 1)
