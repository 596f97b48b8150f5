"""Gradient quantization to 8 bits per value, with one scale per block and unbiased stochastic rounding.

The rounding is from Alistarh, Grubic, Li, Tomioka and Vojnovic, "QSGD: Communication-Efficient SGD via Gradient
Quantization and Encoding" (2017): a value between two levels is rounded up with the probability that makes its
expectation exact. No state is kept between steps, so a worker's death loses nothing.

**The integers are summed in transit**, like the floats of other strategies. So the traffic does not grow with the
number of shards (micro-batches per step), as it would if every worker received every shard's values. For this all
shards use one scale, and their sum must fit into 8 bits. The scale is the sum of all shards' largest magnitudes in the
block, so the sum cannot overflow.

The price is that the spacing of the quantization levels grows with the number of shards. The rounding error grows no
faster than that spacing, and is averaged over the shards. Up to MAX_INT8_SHARDS shards, the error stays below the
sampling noise of the gradient.
"""

import torch
import torch.nn.functional as F

from orch_core.dataplane import Bucket, Comm, GradientSync, Tensor

BLOCK = 256  # values with one scale
MAX_INT8_SHARDS = 32  # with more shards, values have 16 bits


class Quantized(GradientSync):
    """A strategy that sums gradients as stochastically rounded 8-bit integers.

    If a step has more than `MAX_INT8_SHARDS` shards (micro-batches), the integers have 16 bits.
    """

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        size = bucket.grad.numel()
        if size < BLOCK:
            return await comm.mean(bucket.grad)
        blocks = F.pad(bucket.grad, (0, -size % BLOCK)).view(-1, BLOCK)
        magnitude_bound = await comm.sum(blocks.abs().amax(1, keepdim=True))
        dtype = torch.int8 if comm.shards <= MAX_INT8_SHARDS else torch.int16
        step = magnitude_bound / (torch.iinfo(dtype).max - comm.shards)  # each shard may round up by one
        total = await comm.sum(round_stochastically(blocks, step, comm.rng("shard")).to(dtype))
        return (total * (step / comm.shards)).view(-1)[:size]


def round_stochastically(values: Tensor, step: Tensor, generator: torch.Generator) -> Tensor:
    """Return `values` divided by `step` and stochastically rounded to whole numbers, without bias."""
    per_step = torch.where(step > torch.finfo(step.dtype).tiny, 1 / step, 0)  # an all-zero block stays zero
    return torch.rand(values.shape, generator=generator, dtype=values.dtype).addcmul_(values, per_step).floor_()
