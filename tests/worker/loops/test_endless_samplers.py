"""The refusal of samplers whose indices would not fit into memory."""

import itertools

import pytest
from torch.utils.data import BatchSampler, RandomSampler

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.worker.data import sampling
from orch_runtime.worker.data.sampling import Sampling


class Endless:
    def __init__(self, item=0):
        self.item = item

    def __iter__(self):
        return itertools.repeat(self.item)


class EndlessWithLength(Endless):
    def __len__(self):
        return 10


HUGE = RandomSampler(range(10), replacement=True, num_samples=10**13)


@pytest.mark.parametrize(
    "given",
    [
        {"sampler": HUGE},
        {"batch_sampler": BatchSampler(HUGE, 10**5, drop_last=False)},
        {"sampler": Endless()},
        {"sampler": EndlessWithLength()},
        {"batch_sampler": Endless([0] * 8)},
    ],
    ids=["long", "long batches", "endless", "wrong length", "endless batches"],
)
def test_a_sampler_that_cannot_be_listed_is_refused_by_name_with_a_remedy(given):
    name = type(*given.values()).__name__
    with pytest.raises(ConfigurationError, match=rf"the sampler {name} has .*run.epochs\(steps=N\)"):
        Sampling(10, 2, **given).order(0, 0)


def test_a_sampler_that_states_its_length_may_exceed_the_limit_for_endless_ones(monkeypatch):
    monkeypatch.setattr(sampling, "ENDLESS_SAMPLES", 100)
    sampler = RandomSampler(range(10), replacement=True, num_samples=1000)
    assert len(Sampling(10, 2, sampler=sampler).order(0, 0)) == 500
