"""Loops as plain PyTorch scripts have them: each is run here twice, with orch and with DataLoaders, on the same data.

A job of one with one shard reads the same batches as a DataLoader that is given its order, so everything must agree.
"""

import itertools

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)
from torch.utils.data.distributed import DistributedSampler

from orch_core.contracts.errors import ConfigurationError, LoopError


def data(samples=24, seed=5):
    g = torch.Generator().manual_seed(seed)
    return TensorDataset(torch.randn(samples, 3, generator=g).double(), torch.randn(samples, 2, generator=g).double())


def network(seed=0):
    g = torch.Generator().manual_seed(seed)
    model = nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 2)).double()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randn(parameter.shape, generator=g))
    return model


class Plain:
    """The part of the training API that a script below uses, made of PyTorch alone."""

    def __init__(self):
        self.step = 0

    def prepare(self, *objects):
        pass

    def epochs(self, count):
        return range(count)

    def batches(self, dataset, batch_size, **options):
        for data in DataLoader(dataset, batch_size, **options):
            yield Once(self, data)


class Once:
    """One batch: a single pass over all of it, as often as it is asked for."""

    def __init__(self, run, data):
        self._run, self._data = run, data

    def __iter__(self):
        yield self._data
        self._run.step += 1


def passes(model, batch, target=None):
    for x, y in batch:
        F.mse_loss(model(x), y if target is None else target(x)).backward()


def break_by_a_counter(run):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    run.prepare(model, optimizer)
    for _ in run.epochs(3):
        for i, batch in enumerate(run.batches(data(), 4, shuffle=False)):
            if i == 4:
                break
            passes(model, batch)
            optimizer.step()
            optimizer.zero_grad()
    return model


def skip_some_batches(run):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run.prepare(model, optimizer)
    for epoch in run.epochs(4):
        if epoch == 1:
            continue
        for i, batch in enumerate(run.batches(data(), 4, shuffle=False)):
            if i % 3 == epoch % 3:
                continue
            passes(model, batch)
            optimizer.step()
            optimizer.zero_grad()
    return model


def new_data_in_each_epoch(run):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run.prepare(model, optimizer)
    for epoch in run.epochs(4):
        made = data(8 + 5 * epoch, seed=epoch)
        for batch in run.batches(made, 4 + epoch, shuffle=False):
            passes(model, batch)
            optimizer.step()
            optimizer.zero_grad()
    return model


def two_loops_in_an_epoch(run):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run.prepare(model, optimizer)
    for _ in run.epochs(2):
        for dataset in (data(9), data(14, seed=6)):
            for batch in run.batches(dataset, 4, shuffle=False):
                passes(model, batch)
                optimizer.step()
                optimizer.zero_grad()
    return model


def two_networks(run):
    """As in a GAN: the second gradient is taken at what the first one has led to."""
    one, two = network(1), network(2)
    first, second = (torch.optim.Adam(model.parameters(), lr=0.05) for model in (one, two))
    run.prepare(one, two, first, second)
    for _ in run.epochs(2):
        for i, batch in enumerate(run.batches(data(), 8, shuffle=False)):
            first.zero_grad()
            passes(one, batch, target=lambda x: two(x).detach())
            first.step()
            if i % 2 == 0:
                second.zero_grad()
                passes(two, batch, target=lambda x: -one(x))
                second.step()
    return nn.ModuleList([one, two])


def sharpness(run):
    """SAM: a step to where the loss is worse, the gradient there, and back."""
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run.prepare(model, optimizer)
    for _ in run.epochs(2):
        for batch in run.batches(data(), 8, shuffle=False):
            passes(model, batch)
            moved = [0.05 * p.grad / torch.linalg.vector_norm(p.grad) for p in model.parameters()]
            with torch.no_grad():
                for parameter, by in zip(model.parameters(), moved, strict=True):
                    parameter.add_(by)
            optimizer.zero_grad()
            passes(model, batch)
            with torch.no_grad():
                for parameter, by in zip(model.parameters(), moved, strict=True):
                    parameter.sub_(by)
            optimizer.step()
            optimizer.zero_grad()
    return model


def several_passes_over_a_rollout(run):
    """What is learned from depends on what has been learned."""
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    run.prepare(model, optimizer)
    for _ in run.epochs(3):
        with torch.no_grad():
            x = data(12).tensors[0]
            rollout = TensorDataset(x, model(x).flip(0))
        for batch in run.batches(rollout, 12, shuffle=False):
            for _ in range(4):
                passes(model, batch)
                optimizer.step()
                optimizer.zero_grad()
    return model


SCRIPTS = [
    break_by_a_counter,
    skip_some_batches,
    new_data_in_each_epoch,
    two_loops_in_an_epoch,
    two_networks,
    sharpness,
    several_passes_over_a_rollout,
]


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.__name__)
def test_common_training_loops_give_the_same_weights_with_orch_as_with_plain_pytorch(alone, script, shards):
    run, plain = alone(shards=shards), Plain()
    mine, its = script(run), script(plain)
    assert run.step == plain.step > 0
    for one, other in zip(mine.parameters(), its.parameters(), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-9, atol=1e-12)


# ---------------------------------------------------------------- samplers


def read(run, dataset, epochs=2, **options):
    """What was read, by epoch and batch."""
    model = network()
    run.prepare(model)
    seen = []
    for _ in run.epochs(epochs):
        seen.append([])
        for batch in run.batches(dataset, **options):
            seen[-1].append([int(i) for (index,) in batch for i in index])
    return seen


NUMBERS = TensorDataset(torch.arange(20))


def test_a_weighted_sampler_draws_different_samples_in_each_epoch_but_the_same_ones_in_every_run(alone):
    def once(**generator):
        weights = torch.where(torch.arange(20) < 2, 9.0, 1.0)  # two rare samples count as much as all others
        sampler = WeightedRandomSampler(weights, 400, replacement=True, **generator)
        return read(alone(), NUMBERS, batch_size=40, sampler=sampler)

    first = once()
    used = torch.Generator().manual_seed(3)
    torch.rand(5, generator=used)
    assert first == once() == once(generator=torch.Generator())
    assert first != once(generator=used) == once(generator=torch.Generator().manual_seed(3))
    assert first[0] != first[1]
    for epoch in first:
        rare = sum(i < 2 for batch in epoch for i in batch)
        assert 150 < rare < 250


def test_subset_samplers_and_index_lists_select_the_samples(alone):
    subset = read(alone(), NUMBERS, batch_size=3, sampler=SubsetRandomSampler([1, 3, 5, 7]))
    assert [sorted(itertools.chain(*epoch)) for epoch in subset] == [[1, 3, 5, 7]] * 2
    assert [[len(batch) for batch in epoch] for epoch in subset] == [[3, 1]] * 2
    assert read(alone(), NUMBERS, epochs=1, batch_size=2, sampler=[4, 4, 2]) == [[[4, 4], [2]]]


def test_batches_contain_the_samples_that_the_scripts_batch_sampler_groups_together(alone):
    own = [[0, 1, 2], [3], [4, 5, 6, 7, 8]]
    assert read(alone(), NUMBERS, batch_sampler=own) == [own] * 2
    torchs = BatchSampler(SequentialSampler(NUMBERS), 8, drop_last=True)
    assert read(alone(), NUMBERS, epochs=1, batch_sampler=torchs) == [[[*range(8)], [*range(8, 16)]]]
    first, second = read(alone(), NUMBERS, batch_sampler=BatchSampler(RandomSampler(NUMBERS), 8, drop_last=False))
    assert first != second
    assert sorted(itertools.chain(*first)) == list(range(20))


def test_a_sampler_may_yield_string_keys_instead_of_indices(alone):
    class Named(Dataset):
        def __len__(self):
            return 2

        def __getitem__(self, name):
            return (torch.tensor({"a": 1, "b": 2}[name]),)

    assert read(alone(), Named(), epochs=1, batch_size=2, sampler=["b", "a"]) == [[[2, 1]]]


def test_unsupported_samplers_are_refused(alone):
    run = alone()
    with pytest.raises(LoopError, match="DistributedSampler.*global batch size"):
        run.batches(NUMBERS, 4, sampler=DistributedSampler(NUMBERS, 2, 0))
    with pytest.raises(ConfigurationError, match="give only one of them"):
        run.batches(NUMBERS, sampler=[1], batch_sampler=[[1]])
    with pytest.raises(ConfigurationError, match="no batch"):
        read(alone(), NUMBERS, batch_size=2, sampler=[])
    with pytest.raises(ConfigurationError, match="at least one sample"):
        read(alone(), NUMBERS, batch_sampler=[[1], []])


# ---------------------------------------------------------------- the end


def test_training_can_be_limited_to_a_number_of_steps(alone):
    run = alone()
    model = network()
    run.prepare(model)
    epochs = 0
    for epoch in run.epochs(steps=8):
        epochs = epoch + 1
        for batch in run.batches(data(), 8):
            passes(model, batch)
    assert (run.step, epochs) == (8, 3)


def test_a_stop_requested_by_the_script_waits_for_all_training_steps_on_the_current_batch(alone):
    run = alone()
    model = network()
    run.prepare(model)
    for _ in run.epochs(9):
        for batch in run.batches(data(), 8):
            run.stop()
            for _ in range(3):
                passes(model, batch)
                assert all(parameter.grad is not None for parameter in model.parameters())
                model.zero_grad()
    assert run.step == 3


@pytest.mark.parametrize("processes", [0, 2])
def test_loader_processes_see_changes_to_the_dataset_between_epochs(alone, processes):
    class Growing(Dataset):
        size = 1

        def __len__(self):
            return 6

        def __getitem__(self, i):
            return (torch.full((self.size,), i),)

    run, model, growing, sizes = alone(shards=2), network(), Growing(), []
    run.prepare(model)
    for epoch in run.epochs(3):
        growing.size = 1 + epoch
        for batch in run.batches(growing, 6, num_workers=processes):
            sizes.append({x.shape[1] for (x,) in batch})
    assert sizes == [{1}, {2}, {3}]
