"""The search for the samples behind a spike or a NaN."""

import math
import statistics

import pytest

from orch_replay.messages import PassResult
from orch_replay.probe.culprit_search import search, suspects


def shards(*losses):
    return [PassResult(number, (), loss, 1.0) for number, loss in enumerate(losses)]


def culprits(losses, others=(1.0, 1.1)):
    """Return the positions that are found in a shard whose samples have these losses, and the number of trials."""
    (suspect,) = suspects([PassResult(0, (), sum(losses) / len(losses), None), *shards(0, *others)[1:]])

    def compute(trial):
        assert len(trial) == len(losses)
        yield trial
        return statistics.fmean(losses[position] for position in trial)

    trials, running = 0, search(suspect, len(losses), compute)
    try:
        while next(running):
            trials += 1
    except StopIteration as end:
        return end.value[0], trials


@pytest.mark.parametrize("bad", [1e6, math.nan, math.inf])
@pytest.mark.parametrize("count", [1, 2, 7, 40])
def test_one_bad_sample_is_found_at_any_position_in_few_trials(bad, count):
    for position in range(count):
        found, trials = culprits([bad if at == position else 1.0 for at in range(count)])
        assert found == [position]
        assert trials <= 2 * math.ceil(math.log2(count)) + 1


@pytest.mark.parametrize("bad", [1e6, math.nan])
def test_several_bad_samples_are_all_found(bad):
    assert culprits([bad if at in (3, 4, 31) else 1.0 for at in range(40)])[0] == [3, 4, 31]


@pytest.mark.parametrize("bad", [50.0, math.nan])
def test_no_sample_is_blamed_if_all_are_alike(bad):
    assert culprits([bad] * 40)[0] == []


def test_a_step_with_one_shard_has_its_sample_found():
    assert culprits([1.0] * 30 + [1e6, 1.0], others=())[0] == [30]


def test_similar_shards_and_those_without_weight_are_not_suspect():
    assert suspects([*shards(1.0, 1.3, 0.8), PassResult(3, (), math.nan, math.nan, counts=False)]) == []
