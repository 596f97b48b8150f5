"""An ordinary loop, in a job of one with several shards and in jobs of threads: the bits of the explicit loops.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again, and have to be what they are there.
"""

import copy
import gc
import itertools

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, RandomSampler, SequentialSampler, TensorDataset, WeightedRandomSampler

from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_runtime.worker.loops import epoch_loop
from tests.worker.loops import threaded_job
from tests.worker.loops.threaded_job import (
    BATCH,
    EPOCHS,
    SHARDS,
    STEPS,
    Job,
    data,
    door,
    initial,
    joins,
    same,
    strategy,
)

pytestmark = pytest.mark.slow

__all__ = ["door", "strategy"]  # fixtures


def made():
    model = initial(nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    return model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)


def ordinary(run, happened=lambda what, run: None):
    """What every worker runs."""
    model, optimizer, scheduler = made()
    run.prepare(model, optimizer, scheduler)
    counts = []
    for _ in run.epochs(EPOCHS):
        for i, (x, y) in enumerate(run.loader(data(), BATCH, shuffle=True)):
            happened("pass", run)
            loss = F.mse_loss(model(x), y)
            loss.backward()
            happened("outer", run)
            if i % 3 != 2:
                optimizer.step()
                optimizer.zero_grad()
            scheduler.step()
            counts.append(i)
    return counts


def explicit(run, happened):
    model, optimizer, scheduler = made()
    run.prepare(model, optimizer, scheduler)
    for _ in run.epochs(EPOCHS):
        for i, batch in enumerate(run.batches(data(), BATCH)):
            for x, y in batch:
                loss = F.mse_loss(model(x), y)
                loss.backward()
                run.log(loss=loss)
            if i % 3 != 2:
                optimizer.step()
                optimizer.zero_grad()
            scheduler.step()


@pytest.fixture(scope="module")
def reference():
    return threaded_job.alone(script=explicit)


def test_a_single_loop_over_orchs_loader_trains_the_same_as_nested_loops_over_batches_and_shards(reference):
    done, counts = threaded_job.alone(script=ordinary)
    same([done], reference)
    assert counts == [*range(STEPS // EPOCHS)] * EPOCHS
    assert done.final["loss"] == reference[0].final["loss"]


def test_the_script_sees_one_loop_iteration_per_step_however_many_shards_its_worker_computes(reference):
    job = Job(["w0.1", "w1.1"], script=ordinary)
    same(job.finish(), reference)
    assert [worker.history for worker in job.workers.values()] == [[*range(STEPS // EPOCHS)] * EPOCHS] * 2


def test_a_worker_without_a_shard_still_applies_the_mean_gradient(reference):
    names = [f"w{number}.1" for number in range(SHARDS + 2)]
    same(Job(names, script=ordinary).finish(), reference)


@pytest.mark.parametrize(("where", "step"), [*itertools.product(["pass", "outer"], [1, 4, STEPS - 1])])
def test_a_death_in_a_loader_loop_does_not_change_the_result(reference, where, step):
    def dies(job, what, run):
        if (what, run.step) == (where, step) and run._session.setting.worker == "w1.1":
            job.kill("w1.1")

    same(Job(["w0.1", "w1.1", "w2.1"], script=ordinary, happened=dies).finish(), reference)


def test_a_mid_epoch_joiner_has_the_same_batch_index_as_the_members(reference, door):
    job = Job(["w0.1", "w1.1"], script=ordinary, happened=joins("w2.1"), door=door)
    same(job.finish(), reference)
    counts = job.workers["w2.1"].history
    assert counts[-1] == STEPS // EPOCHS - 1
    assert all(later - before in (1, 1 - STEPS // EPOCHS) for before, later in itertools.pairwise(counts))


def test_a_shard_that_the_script_skips_with_continue_contributes_a_zero_gradient():
    """Its worker left the trip by `continue`, and makes another one for the optimizer's step."""

    def skips(run, happened):
        model, optimizer, _ = made()
        run.prepare(model, optimizer)
        steps = 0
        for _ in run.epochs(1):
            for i, (x, y) in enumerate(run.loader(data(), BATCH)):
                if bool((x == data()[11][0]).all(1).any()):
                    continue
                optimizer.zero_grad()
                F.mse_loss(model(x), y).backward()
                optimizer.step()
                steps += 1
            assert i == 3
        return steps

    expected, steps = threaded_job.alone(script=skips)
    assert steps == 4
    done = Job(["w0.1", "w1.1"], script=skips).finish()
    assert {one.weights_sha256 for one in done} == {expected.weights_sha256}


# ---------------------------------------------------------------- as people write it


def test_training_with_orchs_loader_and_one_shard_gives_the_same_weights_as_plain_pytorch(alone):
    run = alone(shards=1)
    model, optimizer, scheduler = made()
    plain = copy.deepcopy(model)
    other = torch.optim.AdamW(plain.parameters(), lr=0.05)
    run.prepare(model, optimizer, scheduler)
    loader = run.loader(data(), batch_size=BATCH)
    for _ in run.epochs(3):
        for (x, y), (a, b) in zip(loader, DataLoader(data(), batch_size=BATCH), strict=True):
            assert torch.equal(x, a)
            for net, step, ins, outs in ((model, optimizer, x, y), (plain, other, a, b)):
                step.zero_grad()
                F.mse_loss(net(ins), outs).backward()
                nn.utils.clip_grad_norm_(net.parameters(), 0.1)
                step.step()
    assert all(map(torch.equal, model.state_dict().values(), plain.state_dict().values()))


@pytest.mark.parametrize("clears", ["optimizer", "model", "by hand", "to zero"])
def test_any_way_of_clearing_gradients_at_the_top_of_the_loop_works(alone, clears):
    def train(shards):
        run = alone(shards=shards)
        model = initial(nn.Linear(3, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        run.prepare(model, optimizer)
        for _ in run.epochs(2):
            for x, y in run.loader(data(), batch_size=BATCH):
                if clears == "optimizer":
                    optimizer.zero_grad()
                elif clears == "model":
                    model.zero_grad()
                elif clears == "to zero":
                    optimizer.zero_grad(set_to_none=False)
                else:
                    for parameter in model.parameters():
                        parameter.grad = None
                F.mse_loss(model(x), y).backward()
                optimizer.step()
        return model.weight.detach()

    assert torch.allclose(train(1), train(5), atol=1e-6)


def test_gradients_are_accumulated_over_batches(alone):
    run = alone(shards=2)
    model = initial(nn.Linear(3, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run.prepare(model, optimizer)
    whole = copy.deepcopy(model)
    for _ in run.epochs(1):
        for i, (x, y) in enumerate(run.loader(data(), batch_size=BATCH)):
            (F.mse_loss(model(x), y) / 4).backward()
            if (i + 1) % 4 == 0:
                optimizer.step()
                optimizer.zero_grad()
    F.mse_loss(whole(data().tensors[0]), data().tensors[1]).backward()
    assert torch.allclose(model.weight, whole.weight - 0.1 * whole.weight.grad, atol=1e-6)


def test_after_backward_the_loader_reports_the_mean_loss_over_all_shards_of_the_batch(alone):
    run = alone(shards=2)
    model = initial(nn.Linear(3, 2))
    run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    for _ in run.epochs(1):
        loader = run.loader(data(), batch_size=BATCH)
        for i, (x, y) in enumerate(loader):
            F.mse_loss(model(x), y).backward()
            inputs, targets = data()[i * BATCH : (i + 1) * BATCH]
            assert loader.means["loss"] == pytest.approx(float(F.mse_loss(model(inputs), targets).detach()))


def test_a_loop_body_that_changes_variables_and_the_learning_rate_trains_alike_with_one_or_five_shards(alone):
    """Whatever the body does before and after its backward pass."""

    class Twice(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return x * 2

        @staticmethod
        def backward(ctx, gradient):
            with torch.enable_grad():
                one = torch.ones(1, requires_grad=True)
                (2 * one).backward()
            return gradient * one.grad

    def train(shards):
        run = alone(shards=shards)
        model = initial(nn.Linear(3, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
        run.prepare(model, optimizer, scheduler)
        scale = torch.ones(1)
        optimizer.step()  # or the scheduler warns
        for _ in run.epochs(2):
            for x, y in run.loader(data(), batch_size=BATCH):
                scheduler.step()
                scale *= 0.9
                try:
                    Twice.apply(scale * F.mse_loss(model(x), y)).backward()
                    optimizer.step()
                finally:
                    optimizer.zero_grad()
        return model.weight.detach()

    assert torch.allclose(train(1), train(5), atol=1e-6)


@pytest.mark.parametrize("at", ["top", "bottom"])
def test_a_break_before_or_after_the_backward_pass_ends_a_loop_over_orchs_loader(alone, at):
    run = alone(shards=2)
    model, optimizer, _ = made()
    run.prepare(model, optimizer)
    for _ in run.epochs(2):
        for i, (x, y) in enumerate(run.loader(data(), batch_size=BATCH)):
            if at == "top" and i == 2:
                break
            F.mse_loss(model(x), y).backward()
            optimizer.step()
            if at == "bottom" and i == 1:
                break
        assert i == (2 if at == "top" else 1)
    assert run.step == 4


def test_orchs_loader_yields_the_whole_dataset_on_each_worker_when_gradients_are_disabled(alone):
    run = alone(shards=4)
    model, optimizer, _ = made()
    run.prepare(model, optimizer)
    test_set = run.loader(data(), batch_size=16)
    for _ in run.epochs(1):
        for x, y in run.loader(data(), batch_size=BATCH):
            F.mse_loss(model(x), y).backward()
            optimizer.step()
            with torch.no_grad():
                assert torch.equal(torch.cat([x for x, _ in test_set]), data().tensors[0])
    with torch.no_grad():
        assert len([*test_set]) == len(test_set) == 3


def test_local_variables_can_be_registered_by_name_as_training_state_or_as_per_shard_state(alone):
    run = alone(shards=2)
    model, optimizer, _ = made()
    run.prepare(model, optimizer)
    run.keep("count")
    run.carry("seen")
    count = seen = 0
    for _ in run.epochs(1):
        for x, y in run.loader(TensorDataset(torch.arange(8.0), torch.zeros(8)), batch_size=4):
            seen = seen + float(x.sum())
            (model(torch.ones(2, 3)).sum() * 0 + y.sum()).backward()
            count += 1
    assert count == 2
    assert seen == 0 + 1 + 4 + 5  # of the first shard
    assert run._session.carried.state_dict() == {"shards": [{"seen": 10.0}, {"seen": 18.0}]}


def test_changing_a_variable_registered_as_per_shard_state_after_the_backward_pass_is_refused(alone):
    run = alone(shards=2)
    model, optimizer, _ = made()
    run.prepare(model, optimizer)
    run.carry("seen")
    seen = 0
    with pytest.raises(LoopError, match="seen was changed after loss.backward"):
        for _ in run.epochs(1):
            for x, y in run.loader(data(), batch_size=BATCH):
                F.mse_loss(model(x), y).backward()
                seen += 1


# ---------------------------------------------------------------- what cannot work


def test_a_second_backward_pass_in_one_loader_iteration_raises_an_error_that_suggests_the_batches_method(alone):
    run = alone(shards=2)
    model, optimizer, _ = made()
    run.prepare(model, optimizer)
    with pytest.raises(LoopError, match="a second backward pass has reached 2.bias.* run.batches"):
        for _ in run.epochs(1):
            for x, y in run.loader(data(), batch_size=BATCH):
                F.mse_loss(model(x), y).backward()
                F.mse_loss(model(x), y).backward()


def test_torch_autograd_backward_also_ends_a_pass(alone):
    def train(backward):
        run = alone(shards=2)
        model, optimizer, _ = made()
        run.prepare(model, optimizer)
        for _ in run.epochs(1):
            for x, y in run.loader(data(), batch_size=BATCH):
                optimizer.zero_grad()
                backward(F.mse_loss(model(x), y), model(x).square().mean())
                optimizer.step()
        return model[0].weight.detach()

    expected = train(lambda one, other: (one + other).backward())
    assert torch.allclose(train(lambda *losses: torch.autograd.backward(losses)), expected, atol=1e-6)


@pytest.mark.parametrize("way", ["before", "closure"])
def test_an_optimizer_step_before_the_backward_pass_is_refused(alone, way):
    run = alone(shards=2)
    model, optimizer, _ = made()
    run.prepare(model, optimizer)
    with pytest.raises(LoopError, match="an optimizer was stepped before loss.backward"):
        for _ in run.epochs(1):
            for x, y in run.loader(data(), batch_size=BATCH):
                if way == "before":
                    optimizer.step()
                loss = F.mse_loss(model(x), y)
                if way == "closure":
                    optimizer.step(loss.backward)
                else:
                    loss.backward()


def train_after_own_epochs(run, own_epochs):
    model, optimizer, _ = made()
    run.prepare(model, optimizer)
    for epoch in run.epochs(4):
        for x, y in (DataLoader if epoch < own_epochs else run.loader)(data(), batch_size=BATCH):
            optimizer.zero_grad()
            F.mse_loss(model(x), y).backward()
            optimizer.step()


def test_training_on_a_plain_dataloader_is_refused_after_the_first_epoch(alone, monkeypatch):
    monkeypatch.setattr(epoch_loop, "may_mention", lambda pattern: pattern.search("loader = data.DataLoader(rows)"))
    with pytest.raises(LoopError, match="epoch 0 has trained without orch"):
        train_after_own_epochs(alone(shards=1), 4)


def test_training_on_a_plain_dataloader_before_orchs_loop_begins_causes_one_warning(alone, capsys):
    run = alone(shards=1)
    train_after_own_epochs(run, 3)
    assert run.step > 0
    assert capsys.readouterr().err.count("has trained without orch") == 1


def test_an_evaluation_with_gradients_enabled_raises_an_error_that_suggests_no_grad(alone):
    run = alone(shards=2)
    model, optimizer, _ = made()
    run.prepare(model, optimizer)
    with pytest.raises(LoopError, match="torch.no_grad"):
        for _ in run.epochs(1):
            model.eval()
            for x, _ in run.loader(data(), batch_size=BATCH):
                model(x)


# ---------------------------------------------------------------- in place of a DataLoader


class Squares(Dataset):
    def __len__(self):
        return 10

    def __getitem__(self, index):
        return index**2


def test_orchs_loader_copies_the_settings_of_a_pytorch_dataloader_that_is_passed_to_it(alone):
    run = alone()
    squares = Squares()
    loader = run.loader(DataLoader(squares, 4, shuffle=True, drop_last=True))
    assert loader.dataset is squares
    assert (len(loader), loader.batch_size, loader.drop_last, loader.num_workers) == (2, 4, True, 0)
    assert isinstance(loader.sampler, RandomSampler)
    assert isinstance(run.loader(DataLoader(squares, 4)).sampler, SequentialSampler)
    weighted = WeightedRandomSampler([1.0] * 10, 6)
    assert run.loader(DataLoader(squares, 4, sampler=weighted)).sampler is weighted
    with pytest.raises(ConfigurationError, match="batch_size=None"):
        run.loader(DataLoader(squares, None))


def test_orchs_loader_has_the_same_default_batch_size_and_order_as_a_pytorch_dataloader(alone):
    loader = alone().loader(Squares())
    assert (loader.batch_size, len(loader)) == (1, 10)
    with torch.no_grad():
        assert [int(x) for x in loader] == [index**2 for index in range(10)]


@pytest.mark.filterwarnings("ignore")  # of torch's compiler
def test_torch_compile_does_not_trace_orchs_code_when_the_compiled_function_calls_backward(alone):
    def train(run, compile):
        model, forward_passes = initial(nn.Linear(3, 2)), itertools.count()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

        def backend(graph, inputs):
            return lambda *args: (next(forward_passes), graph(*args))[1]

        def learn(x, y):
            F.mse_loss(model(x), y).backward()

        step = torch.compile(learn, backend=backend) if compile else learn
        run.prepare(model, optimizer)
        for _ in run.epochs(1):
            for samples in run.loader(data(), BATCH):
                step(*samples)
                optimizer.step()
                optimizer.zero_grad()
        return model.weight, next(forward_passes)

    torch.compiler.reset()
    try:
        weight, compiled_passes = train(alone(shards=2), compile=True)
        traced = [code() for code in torch._dynamo.convert_frame.input_codes.seen]
    finally:
        torch.compiler.reset()
    assert [code.co_name for code in traced if code is not None and "/orch_core/" in code.co_filename] == []
    assert compiled_passes == 2 * STEPS // EPOCHS
    assert torch.equal(weight, train(alone(shards=2), compile=False)[0])


def test_breaking_out_of_an_enumerated_loader_closes_its_loop_even_with_the_garbage_collector_disabled():
    def script(run, happened):
        model = initial(nn.Linear(3, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        run.prepare(model, optimizer)
        for _ in run.epochs(2):
            for number, (x, y) in enumerate(run.loader(data(), BATCH)):
                optimizer.zero_grad()
                F.mse_loss(model(x), y).backward()
                optimizer.step()
                if number == 1:
                    break

    gc.disable()
    try:
        done, _ = threaded_job.alone(script=script)
    finally:
        gc.enable()
    assert done.steps == 4
