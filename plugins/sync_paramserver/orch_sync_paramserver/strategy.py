"""The parameter-server strategy: gradients are averaged as in all-reduce, but only owners hold optimizer state."""

from collections.abc import Collection, Sequence

from orch_core.contracts.sync import Keeper
from orch_core.dataplane import Bucket, Comm, GradientSync, Tensor
from orch_sync_paramserver.parameter_owners import assign_owners


class ParameterServer(GradientSync):
    """A strategy that shards the optimizer state, giving each parameter `copies` owners.

    Every worker gets the whole gradient, so the script clips, scales and logs as usual. Only a parameter's owners
    update it, all in the same way, and the other members receive its new value.
    """

    reads_grad_later = False
    is_mean = True

    def __init__(self, copies: int = 2) -> None:
        self._copies = copies

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await comm.mean(bucket.grad)

    def owners(
        self, sizes: Sequence[int], members: Sequence[Keeper], held: Sequence[Collection[int]]
    ) -> Sequence[Collection[int]]:
        return assign_owners(sizes, members, held, self._copies)
