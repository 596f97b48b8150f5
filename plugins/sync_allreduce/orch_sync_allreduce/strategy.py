"""The all-reduce strategy, which averages each gradient bucket over all shards (micro-batches) in one exchange."""

from orch_core.dataplane import Bucket, Comm, GradientSync, Tensor


class AllReduce(GradientSync):
    """A strategy that averages gradients as DistributedDataParallel does, but in a fixed order of additions.

    Floating-point sums depend on that order, so fixing it makes the result reproducible.
    """

    reads_grad_later = False
    is_mean = True

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await comm.mean(bucket.grad)
