"""Server-held tables in one process: they train like PyTorch's layers, and refuse what they cannot do.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again.
"""

import copy

import pytest
import torch
from torch import nn

import orch_sync_paramserver as servers
from orch_core.contracts.errors import BadStep, ConfigurationError, LoopError
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_runtime.worker.servers import block_checks
from tests.scripts import tables
from tests.worker.conftest import alone

__all__ = ["alone"]  # a fixture

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Sparse invariant checks")]

ROW_OPTIMIZERS = {
    "sgd": lambda parameters: torch.optim.SGD(parameters, lr=0.02),
    "adagrad": lambda parameters: torch.optim.Adagrad(parameters, lr=0.02, eps=1e-4),
    "adam": lambda parameters: torch.optim.SparseAdam(parameters, lr=0.02, eps=1e-4),
}
IDS = torch.tensor([0, 1, 1, 5, 9, 1, 5, 2, 7, 7, 3, 0])


def train_with_pytorch(initial, row_optimizer, steps):
    model = tables.Model(
        nn.Embedding(tables.USERS, 5, padding_idx=3, sparse=True), nn.EmbeddingBag(tables.ITEMS, 13, sparse=True)
    )
    model.load_state_dict(initial)
    optimizers = [
        torch.optim.SGD(model.head.parameters(), lr=0.02, momentum=0.5),
        ROW_OPTIMIZERS[row_optimizer]([model.users.weight, model.items.weight]),
    ]
    schedules = [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99) for optimizer in optimizers]
    data = tables.samples()
    for step in range(steps):
        start = step % tables.BATCHES * tables.BATCH
        users, items, targets = data[start : start + tables.BATCH]
        model.zero_grad()
        (model(users, items) - targets).square().mean().backward()
        norm = torch.cat([parameter.grad.to_dense().flatten() for parameter in model.parameters()]).double().norm()
        for parameter in model.parameters():
            parameter.grad.mul_(min(1.0, 0.3 / (norm.item() + 1e-6)))
        for optimizer, schedule in zip(optimizers, schedules, strict=True):
            if step != tables.OVERFLOWS_AT:
                optimizer.step()
            schedule.step()
    return model.state_dict()


@pytest.mark.parametrize("row_optimizer", ROW_OPTIMIZERS)
def test_a_model_with_two_embedding_tables_closely_matches_plain_pytorch_after_160_steps(alone, row_optimizer):
    run = alone(shards=3)
    model = tables.make_model(row_optimizer)
    initial = copy.deepcopy(servers.dense_state_dict(model)) | tables.whole_tables(model)
    tables.train(run, model, epochs=8)
    trained = servers.dense_state_dict(model) | tables.whole_tables(model)
    del trained["read"]
    torch.testing.assert_close(trained, train_with_pytorch(initial, row_optimizer, 160), rtol=0, atol=1e-5)
    assert all((trained[name] - initial[name]).abs().max() > 1e-3 for name in initial)


def small_table(**options):
    return servers.Embedding(10, 3, optimizer="sgd", **options)


def rows_of(table):
    return table(torch.arange(10)).detach()


def after_sgd(rows, loss_of, steps=1):
    """Return the rows after plain gradient descent at the rate 0.1. `loss_of` gets the rows of all IDS."""
    for _ in range(steps):
        rows = rows - 0.1 * torch.func.grad(lambda weight: loss_of(weight[IDS]))(rows)
    return rows


def train(run, table, *, steps=1, loss_of=None, after=lambda: None, optimizer=None, zeroes=True):
    optimizer = optimizer or torch.optim.SGD(table.parameters(), lr=0.1)
    run.prepare(table, optimizer)
    for _ in run.epochs(steps):
        for batch in run.batches(IDS, len(IDS)):
            for ids in batch:
                (table(ids).square().mean() if loss_of is None else loss_of(ids)).backward()
            after()
            optimizer.step()
            if zeroes:
                optimizer.zero_grad(set_to_none=False)
    return optimizer


def mean_square(rows):
    return rows.square().mean()


@pytest.mark.parametrize("shards", [1, 5])
def test_per_shard_loss_weights_also_apply_to_the_gradients_of_embedding_table_rows(alone, shards):
    def loss_of(ids):
        run.weigh(ids.sum().item())
        return (table(ids).square().sum(1) * ids).sum() / ids.sum()

    run = alone(shards=shards)
    table = small_table()
    expected = after_sgd(rows_of(table), lambda rows: (rows.square().sum(1) * IDS).sum() / IDS.sum(), steps=2)
    train(run, table, steps=2, loss_of=loss_of)
    torch.testing.assert_close(rows_of(table), expected)


def test_gradients_of_embedding_table_rows_accumulate_over_the_micro_batches_of_a_step(alone):
    run = alone(shards=2)
    table = small_table()
    expected = after_sgd(rows_of(table), mean_square, steps=2)
    optimizer = torch.optim.SGD(table.parameters(), lr=0.1)
    run.prepare(table, optimizer)
    for step in run.steps(2, micro_batches=4):
        for index in step:
            (mean_square(table(IDS.chunk(4)[index % 4])) / 4).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(rows_of(table), expected)


def test_a_fused_optimizer_unscales_the_row_gradients_and_skips_an_overflow(alone):
    run = alone(shards=2)
    table = small_table()
    expected = after_sgd(rows_of(table), mean_square, steps=2)
    optimizer = torch.optim.AdamW(table.parameters(), lr=0.1, weight_decay=0, fused=True)
    scaler = torch.amp.GradScaler("cpu")
    run.prepare(table, optimizer, scaler)
    for epoch in run.epochs(3):
        for ids in run.loader(IDS, len(IDS)):
            optimizer.zero_grad()
            scaler.scale(mean_square(table(ids)) * (1e38 if epoch == 1 else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
    torch.testing.assert_close(rows_of(table), expected)


def test_an_optimizer_that_calls_the_step_method_of_its_superclass_updates_table_rows_only_once(alone):
    class Wrapped(torch.optim.SGD):
        def step(self):
            super().step()

    run = alone()
    table = small_table()
    expected = after_sgd(rows_of(table), mean_square)
    torch.optim.SGD(table.parameters())  # PyTorch adds the hooks to a class when it is first instantiated
    train(run, table, optimizer=Wrapped(table.parameters(), lr=0.1))
    torch.testing.assert_close(rows_of(table), expected)


def test_a_skipped_step_does_not_update_the_rows_of_an_embedding_table(alone):
    run = alone(skip_steps="1")
    table = small_table()
    expected = after_sgd(rows_of(table), mean_square, steps=2)
    train(run, table, steps=3)
    torch.testing.assert_close(rows_of(table), expected)


def test_a_compiled_bfloat16_model_keeps_float32_rows(alone):
    run = alone()
    table = small_table()
    expected = after_sgd(rows_of(table), lambda rows: rows.sum() / 256 / 3)
    compiled = torch.compile(table.bfloat16(), backend="eager")
    assert compiled(IDS).dtype == torch.bfloat16
    train(run, table, loss_of=lambda ids: compiled(ids).sum() / 256 / 3)
    torch.testing.assert_close(rows_of(table.float()), expected, rtol=0, atol=1e-6)


def test_a_non_finite_gradient_of_an_embedding_table_row_stops_the_job(alone):
    run = alone(guard="default")
    table = small_table()
    with pytest.raises(BadStep, match="not finite"):
        train(run, table, steps=3, loss_of=lambda ids: (table(ids) * 0).sqrt().sum())


MISUSES = {
    "only be scaled as a whole": lambda table: {"after": lambda: nn.utils.clip_grad_value_(table.parameters(), 0.01)},
    "keep it for one step only": lambda table: {"steps": 2, "zeroes": False},
    "uses its parameter `handle` directly": lambda table: {
        "loss_of": lambda ids: table(ids).mean() + 1e-6 * sum(weight.square().sum() for weight in table.parameters())
    },
    "would never be updated": lambda table: {"optimizer": torch.optim.SGD([{"params": []}])},
}


@pytest.mark.parametrize("message", MISUSES)
def test_a_training_loop_that_uses_an_embedding_table_in_an_unsupported_way_is_refused(alone, message):
    run = alone()
    table = small_table()
    with pytest.raises(LoopError, match=message):
        train(run, table, **MISUSES[message](table))


def test_an_optimizer_step_on_an_embedding_table_after_the_training_loop_has_ended_is_refused(alone):
    run = alone()
    table = small_table()
    optimizer = train(run, table)
    table(IDS).sum().backward()
    with pytest.raises(LoopError, match="one step only"):
        optimizer.step()


def test_a_table_that_is_larger_than_the_memory_is_refused_before_it_is_allocated(alone, monkeypatch):
    monkeypatch.setattr(block_checks.cgroups, "memory_limit", lambda: 8 * 10**9)
    run = alone()
    with pytest.raises(ConfigurationError, match=r"would need 1,024.0 GB for them, but has 8.0 GB"):
        train(run, servers.Embedding(2 * 10**9, 64, optimizer="adagrad"))


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"procs_per_worker": 2}, "--procs-per-worker"),
        ({"mixed_hardware": True}, "--mixed-hardware"),
        ({"recut_after_s": 5.0}, "--recut-after"),
        ({}, "Accelerate"),
    ],
)
def test_a_job_with_a_feature_that_tables_do_not_support_is_refused(options, named):
    with pytest.raises(ConfigurationError, match=named):
        block_checks.check_job(JobSpec(JobName("test"), **options), "items.weight", uses_framework=not options)
