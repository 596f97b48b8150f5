import math
from collections.abc import Sequence

import pytest
import torch
from torch import Tensor

from orch_core.plugins import Plugins
from orch_core.testing.sync import Cluster, SyncSuite
from orch_sync_quantized.strategy import BLOCK, MAX_INT8_SHARDS, Quantized


@pytest.mark.slow
class TestQuantized(SyncSuite):
    most_sent = 0.26  # a byte for each value, and 4 for each block of 256

    def make(self) -> Quantized:
        return Quantized()

    def test_the_strategy_has_no_state_that_a_death_could_lose(self) -> None:
        cluster = self.cluster(1)
        cluster.train([range(6)])
        assert not cluster.engines[0].has_shard_state
        assert not cluster.engines[0].export_state().tensors


@pytest.mark.slow
class TestQuantizedWithMoreShardsThanFitIntoAByte(SyncSuite):
    shards = MAX_INT8_SHARDS + 1
    steps = 2

    def make(self) -> Quantized:
        return Quantized()


def reduce(grads: Sequence[Tensor], *, steps: int = 1) -> list[Tensor]:
    """Reduce the same gradients, one for each shard, in `steps` steps, and return the result of each step."""
    shards = len(grads)
    job = Cluster(
        Quantized,
        1,
        shards=shards,
        parameters=[("weight", torch.zeros_like(grads[0]))],
        gradients=lambda step, shard: [grads[shard].clone()],
    )
    return [job.train([range(shards)])[0] for _ in range(steps)]


def normal(shards: int, size: int, dtype: torch.dtype = torch.float32) -> list[Tensor]:
    return list(torch.randn(shards, size, generator=torch.Generator().manual_seed(shards), dtype=dtype))


@pytest.mark.parametrize("shards", [1, 2, MAX_INT8_SHARDS, MAX_INT8_SHARDS + 1])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_the_error_is_at_most_one_quantization_step(shards: int, dtype: torch.dtype) -> None:
    grads = normal(shards, 10 * BLOCK + 3, dtype)
    grads[0][:BLOCK] *= 1000  # the shards' scales differ
    [mean] = reduce(grads)
    magnitude_bound = torch.stack(
        [torch.stack([part.abs().max() for part in grad.split(BLOCK)]) for grad in grads]
    ).sum(0)
    levels = 127 - shards if shards <= MAX_INT8_SHARDS else 32767 - shards
    step = (magnitude_bound / levels).repeat_interleave(BLOCK)[: len(mean)]
    assert mean.dtype == dtype
    assert bool(((mean - torch.stack(grads).mean(0)).abs() <= step * 1.001).all())


@pytest.mark.thorough
@pytest.mark.slow
def test_the_result_is_an_unbiased_estimate_of_the_mean() -> None:
    grads, steps = normal(3, BLOCK), 2000
    seen = torch.stack(reduce(grads, steps=steps))
    off = (seen.mean(0) - torch.stack(grads).mean(0)) / (seen.std(0) / math.sqrt(steps))
    assert off.abs().max() < 5  # standard errors, for 256 values


def test_the_largest_values_of_all_shards_do_not_overflow() -> None:
    for shards in (1, 7, MAX_INT8_SHARDS):
        for sign in (1.0, -1.0):
            [mean] = reduce([torch.full((BLOCK,), sign)] * shards)
            torch.testing.assert_close(mean, torch.full((BLOCK,), sign), rtol=0, atol=shards / (127 - shards))


@pytest.mark.parametrize("bad", [math.inf, -math.inf, math.nan])
def test_a_non_finite_value_makes_only_its_own_block_non_finite(bad: float) -> None:
    grads = normal(2, 3 * BLOCK)
    grads[1][BLOCK + 5] = bad
    [mean] = reduce(grads)
    assert not mean[BLOCK : 2 * BLOCK].isfinite().any()
    assert mean[:BLOCK].isfinite().all()
    assert mean[2 * BLOCK :].isfinite().all()


@pytest.mark.parametrize("value", [0.0, 1e-45, 1e-38, 1e-30, 1e30])
def test_tiny_and_huge_values_are_preserved(value: float) -> None:
    [mean] = reduce([torch.full((BLOCK,), value)] * 2)
    torch.testing.assert_close(mean, torch.full((BLOCK,), value), rtol=0.02, atol=1e-36)


@pytest.mark.parametrize("size", [0, 1, BLOCK - 1])
def test_less_than_a_block_is_sent_whole(size: int) -> None:
    grads = normal(2, size)
    assert torch.equal(reduce(grads)[0], (grads[0] + grads[1]) * 0.5)


def test_the_strategy_is_found_by_its_name() -> None:
    assert isinstance(Plugins.installed().make_sync("quantized", {}), Quantized)
