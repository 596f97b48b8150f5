"""Any batch size on any number of shards gives plain PyTorch's mean over the batch's samples."""

import pytest
import torch
import torch.nn.functional as F
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from orch_core.contracts.errors import LoopError
from orch_runtime.dataplane.tensors.bucket_layout import LARGE, Layout


def data(samples):
    g = torch.Generator().manual_seed(samples)
    return TensorDataset(torch.randn(samples, 3, generator=g).double(), torch.randn(samples, 2, generator=g).double())


@pytest.mark.slow
@settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.integers(1, 300), st.integers(1, 700), st.sampled_from([1, 2, 3, 5, 12, 16]))
def test_gradients_and_logged_means_are_those_of_the_whole_batch(alone, batch_size, samples, shards):
    run, model = alone(shards=shards), nn.Linear(3, 2).double()
    run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    sizes = []
    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(data(samples), batch_size):
            passes = []
            for x, y in batch:
                loss = F.mse_loss(model(x), y)
                loss.backward()
                run.log(loss=loss)
                passes.append((x, y))
            plain = nn.Linear(3, 2).double()
            plain.load_state_dict(model.state_dict())
            x, y = (torch.cat(parts) for parts in zip(*passes, strict=True))
            loss = F.mse_loss(plain(x), y)
            loss.backward()
            sizes.append(len(x))
            assert batch.means["loss"] == pytest.approx(loss.item(), rel=1e-6)
            for mine, its in zip(model.parameters(), plain.parameters(), strict=True):
                assert torch.allclose(mine.grad, its.grad, rtol=1e-6, atol=1e-12)
            model.zero_grad()
    assert sizes == [len(x) for x, _ in DataLoader(data(samples), batch_size)]


def test_large_gradients_are_summed_in_place(alone, monkeypatch):
    pieces, where = Layout.pieces, []

    def looked_at(self, bucket, grads):
        left = {grad.data_ptr() for grad in grads}
        made = pieces(self, bucket, grads)
        where.append(left <= {piece.data_ptr() for piece in made})
        return made

    monkeypatch.setattr(Layout, "pieces", looked_at)
    run, model = alone(shards=5), nn.Linear(3, LARGE)
    run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    numbers = TensorDataset(torch.randn(50, 3))
    for _ in run.epochs(2, loss_per_shard=True):
        for batch in run.batches(numbers, 50, shuffle=False):
            for (x,) in batch:
                model(x).square().mean().backward()
            plain = nn.Linear(3, LARGE)
            plain.load_state_dict(model.state_dict())
            plain(numbers.tensors[0]).square().mean().backward()
            for mine, its in zip(model.parameters(), plain.parameters(), strict=True):
                torch.testing.assert_close(mine.grad, its.grad)
            model.zero_grad()
    assert where == [True] * 10


def test_a_one_cycle_schedule_ends_exactly_with_the_last_epoch(alone):
    run, model = alone(shards=3), nn.Linear(3, 2).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run.prepare(model, optimizer)
    numbers = data(100)
    steps = len(run.batches(numbers, 8))
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.5, epochs=3, steps_per_epoch=steps)
    run.prepare(scheduler)
    for _ in run.epochs(3, loss_per_shard=True):
        for batch in run.batches(numbers, 8):
            for x, y in batch:
                F.mse_loss(model(x), y).backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    assert scheduler.last_epoch == 3 * 13
    with pytest.raises(ValueError, match="Tried to step"):
        scheduler.step()


def test_a_short_last_batch_is_split_into_fewer_shards_so_that_batch_norm_never_gets_a_single_sample(alone):
    run, model = alone(shards=4), nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 2)).double()
    run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    sizes = []
    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(data(21), 16):
            for x, _ in batch:
                model(x).sum().backward()
                sizes.append(len(x))
            model.zero_grad()
    assert sizes == [4, 4, 4, 4, 2, 3]


@settings(max_examples=20, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.integers(0, 9), min_size=1, max_size=40), st.sampled_from([1, 2, 3, 5]))
def test_a_loss_weighted_by_token_count_equals_the_mean_over_the_whole_batchs_tokens(alone, lengths, shards):
    """Also if some sequences, or some shards, have no token that counts."""
    g = torch.Generator().manual_seed(len(lengths))
    mask = torch.arange(9) < torch.tensor(lengths).unsqueeze(1)
    dataset = TensorDataset(torch.randn(len(lengths), 9, 3, generator=g).double(), mask)
    run, model = alone(shards=shards), nn.Linear(3, 1).double()
    run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(dataset, len(lengths), shuffle=False):
            for x, counts in batch:
                loss = model(x[counts]).square().mean()  # NaN without a token
                loss.backward()
                run.weigh(counts.sum())
                run.log(loss=loss)
            if not any(lengths):
                assert all(parameter.grad is None for parameter in model.parameters())
                continue
            plain = nn.Linear(3, 1).double()
            plain.load_state_dict(model.state_dict())
            loss = plain(dataset.tensors[0][mask]).square().mean()
            loss.backward()
            assert batch.means["loss"] == pytest.approx(loss.item(), rel=1e-6)
            for mine, its in zip(model.parameters(), plain.parameters(), strict=True):
                assert torch.allclose(mine.grad, its.grad, rtol=1e-6, atol=1e-12)


def test_values_with_zero_weight_are_excluded_from_epoch_and_evaluation_means(alone):
    run, model = alone(shards=2), nn.Linear(1, 1)
    run.prepare(model)
    values = torch.tensor([0.0, 0.0, 0.0, 3.0, 5.0, 0.0])

    def log(x):
        run.weigh((x > 0).sum())
        run.log(positive=x[x > 0].mean())

    for _ in run.epochs(1, loss_per_shard=True):
        for batch in run.batches(values, 2, shuffle=False):
            for x in batch:
                model(x).sum().backward()
                log(x)
        assert run.means["positive"] == 4
        for x in (evaluation := run.evaluate(values, 1)):
            log(x)
        assert evaluation.means["positive"] == 4


@pytest.mark.parametrize("weight", [-1, float("nan"), float("inf")])
def test_run_weigh_refuses_an_invalid_weight(alone, weight):
    run, model = alone(), nn.Linear(3, 2).double()
    run.prepare(model)
    with pytest.raises(LoopError, match=r"run\.weigh\(.*0 or more"):
        for _ in run.epochs(1):
            for batch in run.batches(data(8), 8):
                for _ in batch:
                    run.weigh(weight)


def test_run_weigh_is_refused_outside_a_pass(alone):
    run, model = alone(), nn.Linear(3, 2).double()
    run.prepare(model)
    with pytest.raises(LoopError, match="outside a pass"):
        run.weigh(3)
