"""Top-k sparsification: each shard sends its largest gradient entries, and adds the rest to its next gradient.

This is error feedback, from Stich, Cordonnier and Jaggi, "Sparsified SGD with Memory" (2018). The threshold is
estimated from a sample, as in Lin, Han, Mao, Wang and Dally, "Deep Gradient Compression" (2017), because sorting
millions of values would take longer than sending them.

An entry costs 4 bytes: 2 for its index (:mod:`orch_sync_topk.packing`) and 2 for its value as bfloat16. The rounding
error is also carried over to the next step.

A non-finite gradient gives a non-finite result and changes no residual: a GradScaler skips such a step, and it must not
affect later ones.
"""

import math

import torch

from orch_core.dataplane import Bucket, Comm, GradientSync, Tensor
from orch_sync_topk.packing import pack, packed_bytes, unpack

SMALL = 1000  # a bucket with at most this many values is sent as fast uncompressed
SEEN_ABOVE = 1000  # sampled entries above the threshold, which gives an error of about 3 %
SMALLEST = torch.finfo(torch.float32).tiny  # zeros are never sent


class TopK(GradientSync):
    """A strategy that sends only the largest entries of each shard's gradient, with error feedback.

    Args:
        ratio: The approximate fraction of its entries that each shard sends.
        warm_up: The number of initial steps that send uncompressed gradients.
    """

    lossy = True  # a death loses the residuals of its shards
    reads_grad_later = False

    def __init__(self, ratio: float, warm_up: int = 0) -> None:
        self.ratio = ratio
        self.warm_up = warm_up

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        if comm.step < self.warm_up or not self.pays(bucket.grad, comm.shards):
            return await comm.mean(bucket.grad)
        rest = bucket.grad + comm.state("residual", like=bucket.grad)
        indices = largest(rest, self.ratio, comm.rng("shard"))
        values = rest[indices].to(torch.bfloat16)
        rest[indices] -= values.to(rest.dtype)
        gathered = await comm.gather(pack(indices, values, rest.numel()))
        total, finite = torch.zeros_like(rest), True
        for packed in gathered:
            indices, values = unpack(packed, rest.numel())
            total[indices] += values.to(total.dtype)
            finite = finite and bool(values.isfinite().all())
        if finite:
            comm.stage("residual", rest)
        return total.div_(comm.shards)

    def pays(self, grad: Tensor, shards: int) -> bool:
        """Return whether sparsifying `grad` sends fewer bytes than all-reduce, assuming one shard per worker.

        Gathered entries go to all other workers, while a sum costs each of n workers 2 (n - 1) / n times its size.
        """
        size = grad.numel()
        return size > SMALL and packed_bytes(math.ceil(self.ratio * size), size) * shards < 2 * grad.nbytes


def largest(grad: Tensor, ratio: float, generator: torch.Generator) -> Tensor:
    """Return the ascending indices of about the largest `ratio` of the entries by magnitude, and of non-finite ones."""
    magnitudes = grad.abs()
    sample, wanted = magnitudes, math.ceil(SEEN_ABOVE / ratio)
    if wanted < len(grad):
        sample = magnitudes[torch.randint(len(grad), (wanted,), generator=generator)]
    threshold = sample.topk(math.ceil(ratio * len(sample))).values[-1]
    return (magnitudes < threshold.clamp(min=SMALLEST)).logical_not_().nonzero().view(-1)  # NaN is not smaller
