"""Tests of telling a new seed from further draws, and of the progress of a loader's own generator."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler

from orch_adapters.batch_order import EpochOrder
from orch_adapters.order_generators import has_same_seed, record
from orch_adapters.own_generators import OwnGenerators

KINDS = {
    "torch": (lambda seed: torch.Generator().manual_seed(seed), lambda one: torch.rand(2000, generator=one)),
    "random": (random.Random, lambda one: one.randbytes(9001)),
    "RandomState": (np.random.RandomState, lambda one: one.randn(600_001)),
    "Generator": (np.random.default_rng, lambda one: one.random(2000)),
}


@pytest.mark.parametrize("kind", KINDS)
def test_further_draws_keep_a_generators_seed_and_another_seed_is_noticed(kind):
    make, draw = KINDS[kind]
    draw(used := make(1))
    assert has_same_seed(record(make(1)), record(used))
    assert has_same_seed(record(used), record(make(1)))
    assert not has_same_seed(record(make(2)), record(used))


def loader(seed=0):
    generator = torch.Generator().manual_seed(seed)
    own = OwnGenerators({"generator": generator})
    sampler = BatchSampler(RandomSampler(range(20), generator=generator), 5, drop_last=False)
    return generator, own, EpochOrder(sampler, generator=generator, own_generators=own)


@pytest.mark.parametrize("joins_in", [2, 3], ids=["within an epoch", "between epochs"])
def test_a_new_worker_gets_the_order_of_a_generator_that_the_script_uses_too(joins_in):
    generator, own, order = loader()
    for epoch in range(3):
        order.of(epoch)
        torch.rand(epoch + 1, generator=generator)
    _, new_own, new_order = loader()
    new_own.load(own.state())
    for epoch in range(joins_in, 5):
        assert new_order.of(epoch) == order.of(epoch)


def test_a_checkpoint_does_not_undo_the_new_seed_of_a_loaders_generator():
    _, own, order = loader()
    order.of(1)
    _, edited_own, edited = loader(seed=1)
    edited_own.load(own.state())
    assert edited.of(2) == loader(seed=1)[2].of(2)


@pytest.mark.parametrize("is_persistent", [False, True])
def test_every_epoch_has_the_order_of_a_loader_with_worker_processes(is_persistent):
    plain = DataLoader(
        range(20), 5, shuffle=True, num_workers=1, persistent_workers=is_persistent, multiprocessing_context="fork"
    )
    order = EpochOrder(plain.batch_sampler, keeps_workers=is_persistent)
    expected = [[batch.tolist() for batch in plain] for _ in range(3)]
    assert [order.of(epoch) for epoch in range(3)] == expected
