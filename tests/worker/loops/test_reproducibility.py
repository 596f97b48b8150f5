"""Tests that leftovers of an earlier pass are reported, and harmless ones are not. Steps 1 and 2 are watched."""

import sys

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

from orch_core.contracts.errors import LoopError
from orch_runtime.worker.diagnostics.reproducibility import is_watched

WIDTH, BATCH = 4, 6


@pytest.fixture(autouse=True)
def _nothing_is_compiled():
    """Nothing is watched in a process that has compiled something."""
    if compiler := sys.modules.get("torch._dynamo"):
        compiler.reset()


def train(run, body, *, steps=4, outer=lambda: None, model=None):
    """`body` makes a pass's loss of its samples and a trained weight. Returns what was found."""
    weight = nn.Parameter(torch.eye(WIDTH))
    run.prepare(weight, *([] if model is None else [model]), torch.optim.SGD([weight], lr=0.1))
    for _ in run.epochs(steps=steps):
        for batch in run.batches(TensorDataset(torch.randn(2 * BATCH, WIDTH)), BATCH):
            for (x,) in batch:
                body(x, weight).backward()
            outer()
    return run._session.steps.ending.finished().inexact


class Recurrent:
    """Keeps something from pass to pass, each subclass in another place."""

    def __init__(self):
        self.state = torch.zeros(BATCH, WIDTH)

    def __call__(self, x, weight):
        hidden = torch.tanh(x @ weight + self.state.detach())
        self.state = hidden
        return hidden.pow(2).mean()


class InATuple(Recurrent):
    def __call__(self, x, weight):
        hidden = torch.tanh(x @ weight + (self.pair[0] if hasattr(self, "pair") else 0))
        self.pair = (hidden.detach(), None)
        return hidden.pow(2).mean()


class InAnArray(Recurrent):
    def __call__(self, x, weight):
        hidden = torch.tanh(x @ weight + torch.from_numpy(self.state))
        self.state = hidden.detach().numpy()
        return hidden.pow(2).mean()

    def __init__(self):
        self.state = torch.zeros(BATCH, WIDTH).numpy()


class InAQueue(Recurrent):
    """Rows of older passes stay when new ones are written."""

    def __init__(self):
        self.rows, self.next = torch.ones(5 * BATCH, WIDTH), 0

    def __call__(self, x, weight):
        keys = x @ weight
        self.rows[self.next : self.next + BATCH] = keys.detach()
        self.next = (self.next + BATCH) % len(self.rows)
        return (keys @ self.rows.T).logsumexp(1).mean()


class FirstNoise(Recurrent):
    """It is drawn in one pass and used in all later ones."""

    def __call__(self, x, weight):
        self.passes = getattr(self, "passes", 0) + 1
        if self.passes == 2:
            self.noise = torch.randn(WIDTH)
        return (x @ weight * getattr(self, "noise", 1)).pow(2).mean()


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (Recurrent, "self.state"),
        (InATuple, "self.pair"),
        (InAnArray, "a float32 tensor"),
        (InAQueue, "self.rows"),
        (FirstNoise, "self.noise"),
    ],
)
def test_a_tensor_reused_from_an_earlier_pass_is_reported_with_its_source_location(alone, capfd, kind, name):
    found = train(alone(shards=1), kind())
    assert found.startswith(f"gradients were computed from {name}")
    assert "of test_reproducibility.py)" in found
    said = capfd.readouterr().err
    assert said.count("Let run.carry() hold it") == 1


def test_a_hidden_state_reused_across_passes_is_reported_even_if_it_is_detached_in_between(alone):
    body = Recurrent()

    def detach():
        body.state = body.state.detach()

    assert "self.state" in train(alone(shards=1), body, outer=detach)


def test_a_tensor_reused_from_another_shard_of_the_same_step_ends_the_job(alone):
    body = Recurrent()
    body.state = torch.zeros(WIDTH)
    with pytest.raises(LoopError, match=r'body\.state hands values of each sample .* run\.carry\("state"\)'):
        train(alone(shards=2), body, steps=2)


class Harmless:
    """What scripts keep without any effect on a gradient, or with the same effect everywhere."""

    def __init__(self):
        self.total, self.mask, self.room = torch.zeros(()), None, torch.zeros(3 * BATCH, WIDTH)
        self.counts = torch.zeros(WIDTH)
        self.frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.prompt = None

    def logged(self, x, weight):
        loss = (x @ weight).pow(2).mean()
        self.total += loss.detach()
        self.last = loss.item() + self.total
        return loss

    def constant(self, x, weight):
        if self.mask is None or len(self.mask) != len(x):
            self.mask = torch.ones_like(x).tril() * torch.arange(WIDTH).cos()
        return (x @ weight * self.mask).pow(2).mean()

    def overwritten_in_parts(self, x, weight):
        half = len(x) // 2
        self.room[:half].copy_(x[:half])
        self.room[half : len(x)] = x[half:]
        return (self.room[: len(x)] @ weight).pow(2).mean()

    def counted_anew(self, x, weight):
        self.counts += (x > 0).sum(0)
        return (x @ weight / (1 + self.counts)).pow(2).mean()

    def of_frozen_weights(self, x, weight):
        if self.prompt is None:
            self.prompt = self.frozen(torch.ones(WIDTH))
        return (x @ weight + self.prompt).pow(2).mean()

    def outer(self):
        self.counts.zero_()


@pytest.mark.parametrize("what", ["logged", "constant", "overwritten_in_parts", "counted_anew", "of_frozen_weights"])
def test_the_check_for_tensors_reused_across_passes_does_not_warn_about_harmless_reuse(alone, capfd, what):
    keeps = Harmless()
    assert train(alone(shards=1), getattr(keeps, what), outer=keeps.outer) == ""
    assert capfd.readouterr().err == ""


def test_the_warning_about_tensors_reused_across_passes_exempts_buffers_and_registered_per_shard_state(alone):
    run = alone(shards=2)
    carried = run.carry(state=None)
    norm = nn.BatchNorm1d(WIDTH, momentum=0.5)

    def body(x, weight):
        before = 0 if carried.state is None else carried.state
        hidden = torch.tanh(norm(x) @ weight + before + F.batch_norm(x, norm.running_mean, norm.running_var))
        carried.state = hidden.mean(0)
        return hidden.pow(2).mean()

    assert train(run, body, model=norm) == ""


class Doubled(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return 2 * x

    @staticmethod
    def backward(ctx, grad):
        return 2 * grad


def test_checking_a_pass_for_reused_tensors_does_not_change_its_result(alone):
    """Attention, recurrence, dropout, checkpointing and a function with its own backward."""
    rnn, attention = nn.LSTM(WIDTH, WIDTH, 2, dropout=0.5), nn.MultiheadAttention(WIDTH, 2, dropout=0.1)
    seen = []

    def body(x, weight):
        torch.manual_seed(2)
        hidden, _ = rnn(Doubled.apply(x @ weight)[:, None])
        hidden = hidden + checkpoint(lambda h: attention(h, h, h)[0], hidden, use_reentrant=False)
        loss = F.scaled_dot_product_attention(hidden, hidden, hidden).pow(2).mean()
        seen.append(torch.autograd.grad(loss, weight, retain_graph=True)[0])
        return loss * 0

    run = alone(shards=1)
    weight = nn.Parameter(torch.eye(WIDTH))
    run.prepare(weight, rnn, attention)
    x = torch.randn(BATCH, WIDTH)
    for _ in run.epochs(steps=4):
        for batch in run.batches(TensorDataset(x), BATCH, shuffle=False):
            for (x,) in batch:
                body(x, weight).backward()
    assert len(seen) == 4
    assert all(torch.equal(one, seen[0]) for one in seen)


@pytest.mark.filterwarnings("ignore")  # of torch's compiler
def test_the_check_for_tensors_reused_across_passes_neither_recompiles_nor_bypasses_a_compiled_function(alone):
    compiled, ran = [], []

    def backend(graph, inputs):
        compiled.append(graph)

        def run(*args):
            ran.append(len(args))
            return graph(*args)

        return run

    layer = torch.compile(lambda x, weight: torch.tanh(x @ weight), backend=backend)
    train(alone(shards=1), lambda x, weight: layer(x, weight).pow(2).mean())
    assert (len(compiled), len(ran)) == (1, 4)


def test_the_check_for_reused_tensors_runs_on_two_steps_in_a_row_at_exponentially_growing_intervals():
    assert [step for step in range(2000) if is_watched(step)] == [1, 2, 10, 11, 100, 101, 1000, 1001]
