"""`run.loader` reads the samples of a DataLoader equally often, or refuses the DataLoader.

PYTEST_DONT_REWRITE: the loops' bodies are compiled from this file again.
"""

import copy
import pickle
import random

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from orch_core.contracts.errors import ConfigurationError, LoopError


class NamedLoader(DataLoader):
    name = "train"


class RepeatedBatches(BatchSampler):
    def __iter__(self):
        return iter([*super().__iter__()] * 2)

    def __len__(self):
        return 2 * super().__len__()


def yielding(base, indices):
    """Return a subclass of the sampler class `base` that yields `indices`."""
    return type("Balanced", (base,), {"__iter__": lambda self: iter(indices), "__len__": lambda self: len(indices)})


def random_arguments(rng, data):
    """Return arguments for a DataLoader whose samples do not depend on the seed, apart from their order."""
    part = range(rng.randint(4, len(data)))
    indices = rng.choices(data, k=rng.choice([len(data), 5, 30]))
    ordered = [
        SequentialSampler(data),
        SequentialSampler(part),
        yielding(SequentialSampler, indices)(data),
        yielding(RandomSampler, indices)(data),
        RandomSampler(range(1), replacement=True, num_samples=7),
        indices,
        np.array(indices),
        torch.tensor(indices),
    ]
    shuffled = [
        RandomSampler(data, generator=torch.Generator()),
        RandomSampler(part),
        RandomSampler(data, num_samples=2 * len(data)),
        SubsetRandomSampler(indices),
        WeightedRandomSampler([index in part for index in data], len(part), replacement=False),
    ]
    drop_last = rng.random() < 0.3
    sampler = rng.choice(ordered if drop_last else ordered + shuffled)
    size = rng.randint(1, 4)
    batchings = [
        {"sampler": sampler, "batch_size": size, "drop_last": drop_last},
        {"batch_sampler": rng.choice([BatchSampler, RepeatedBatches])(sampler, size, drop_last)},
        {"batch_sampler": rng.choice([[indices[:1], indices[1:]], np.array([indices, indices])])},
        {"shuffle": not drop_last, "batch_size": size, "drop_last": drop_last},
    ]
    [batching] = rng.choices(batchings, weights=[6, 3, 1, 1])
    return batching | {"collate_fn": rng.choice([None, lambda samples: -torch.tensor(samples)])}


def read(loader):
    with torch.no_grad():
        return [batch.tolist() for batch in loader]


def contents(batches):
    return [*map(len, batches)], sorted(sample for batch in batches for sample in batch)


def trained(model, loader):
    batches = []
    for batch in loader:
        model(batch.float()[:, None]).mean().backward()
        model.zero_grad()
        batches.append(batch.tolist())
    return batches


def test_orchs_loader_yields_each_sample_as_often_as_a_plain_dataloader_in_training_and_evaluation(alone):
    run = alone(shards=1)
    run.prepare(model := torch.nn.Linear(1, 1))
    for seed in run.epochs(120):
        rng = random.Random(seed)
        data = [*range(rng.randint(8, 12))]
        arguments = random_arguments(rng, data)
        plain = rng.choice([DataLoader, NamedLoader])(data, **arguments)
        expected = contents(read(plain))
        for loader in (run.loader(data, **arguments), run.loader(plain)):
            assert len(loader) == len(plain), seed
            assert contents(read(loader)) == expected, seed
        assert contents(trained(model, loader)) == expected, seed


@pytest.mark.parametrize("shuffle", [False, True])
def test_pytorch_samplers_that_cover_the_whole_dataset_are_replaced_by_the_jobs_sample_order(alone, shuffle):
    run = alone()
    data = range(12)
    plain = RandomSampler(data) if shuffle else SequentialSampler(data)
    for sampler in (plain, DistributedSampler(data, 2, 1, shuffle=shuffle)):
        assert read(run.loader(DataLoader(data, 4, sampler=sampler))) == read(run.loader(data, 4, shuffle=shuffle))


def test_orchs_loader_respects_changes_made_to_a_dataloaders_batch_sampler_after_construction(alone):
    plain = DataLoader(range(12), 4)
    plain.batch_sampler.sampler = [3, 3, 5]
    plain.batch_sampler.batch_size = 2
    assert read(alone().loader(plain)) == read(plain) == [[3, 3], [5]]


@pytest.mark.parametrize("arguments", [{"batch_size": 4}, {"batch_sampler": [[3, 1], [2]]}, {"sampler": [5, 0]}])
def test_a_pickled_or_deep_copied_loader_is_a_dataloader_with_the_same_batches(alone, arguments):
    loader = alone().loader(range(6), **arguments)
    for duplicate in (pickle.loads(pickle.dumps(loader)), copy.deepcopy(loader)):
        assert type(duplicate) is DataLoader
        assert read(duplicate) == read(loader)
    assert type(copy.copy(loader)) is type(loader)


def test_samples_that_are_added_between_two_epochs_are_read(alone):
    run = alone(shards=1)
    run.prepare(model := torch.nn.Linear(1, 1))
    data = [0, 1]
    loader = run.loader(DataLoader(data, 8))
    for _ in run.epochs(2):
        assert trained(model, loader) == [data]
        data.append(2)


@pytest.mark.parametrize(
    "sampler", [yielding(DistributedSampler, [0, 0])(range(12), 2, 0), DistributedSampler(range(8), 2, 0)]
)
def test_a_distributed_sampler_that_customizes_which_samples_it_yields_is_refused(alone, sampler):
    with pytest.raises(LoopError, match="samples of all ranks"):
        alone().loader(DataLoader(range(12), 4, sampler=sampler))


@pytest.mark.parametrize("method", ["__iter__", "_get_iterator"])
def test_a_dataloader_that_makes_its_own_batches_is_refused(alone, method):
    kind = type("Mixing", (DataLoader,), {method: lambda self: iter([])})
    with pytest.raises(ConfigurationError, match=f"Mixing, whose own {method}"):
        alone().loader(kind(range(12), 4))


def test_an_empty_sampler_is_refused(alone):
    with pytest.raises(ConfigurationError, match="gives 0 samples"):
        read(alone().loader(range(12), 4, sampler=[]))
