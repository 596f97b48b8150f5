"""One member's partial sums in a round: the sums of its maximal subtrees of the canonical summation tree.

Siblings are added as soon as both exist, so contributions from V consecutive shards need O(log V) tensors. They are
always added as left + right, so the result does not depend on the order in which the shards were computed.
"""

from collections.abc import Collection

import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Shard
from orch_core.dataplane.tensors.buffer_pool import empty
from orch_core.dataplane.tensors.multi_tensor_flat_view import Scattered, Value, whole
from orch_core.protocol.sharding.summation_tree import Subtree, joined, leaf, parent


class Partials:
    """A member's partial sums, by subtree. All values are flat, contiguous, and of one kind, size, dtype and device."""

    def __init__(self, shards: int) -> None:
        self._shards = shards
        self._sums: dict[Subtree, Value] = {}
        self._own: set[Subtree] = set()  # sums whose memory nothing else uses, so they can be added to in place

    @property
    def sums(self) -> dict[Subtree, Value]:
        return self._sums

    def add(self, shard: Shard, value: Value, *, given: bool = False) -> bool:
        """Add a shard's contribution, and return whether a stored partial sum now uses the contribution's memory.

        The contribution is kept by reference and is not modified, unless `given` declares that nothing else uses its
        memory.
        """
        subtree, mine, contribution = leaf(shard), given, value
        while (addition := parent(subtree, self._shards)) is not None:
            sibling = addition.right if subtree == addition.left else addition.left
            if sibling not in self._sums:
                break
            other = self._sums.pop(sibling)
            if isinstance(value, Scattered):
                assert isinstance(other, Scattered)
                value = value.add_(other) if subtree == addition.left else other.add_(value)
            else:
                assert isinstance(other, Tensor)
                left, right = (value, other) if subtree == addition.left else (other, value)
                out = other if sibling in self._own else value if mine else empty(value.numel(), value.dtype)
                value = torch.add(left, right, out=out)
            self._own.discard(sibling)
            subtree, mine = addition.subtree, True
        self._sums[subtree] = value
        if mine:
            self._own.add(subtree)
        return value is contribution

    def with_(self, shard: Shard, value: Tensor) -> dict[Subtree, Value]:
        """Return the partial sums that would result from adding one more contribution, without storing it."""
        sums = {**self._sums, leaf(shard): value}
        for left, right, subtree in joined(sums, self._shards)[0]:
            sums[subtree] = whole(sums.pop(left)) + whole(sums.pop(right))
        return sums

    def keep(self, shards: Collection[Shard]) -> None:
        """Discard the partial sums of all shards except `shards`. Raises StrategyError if that would split a sum."""
        for subtree in list(self._sums):
            wanted = sum(shard in shards for shard in range(subtree.lo, subtree.hi))
            if wanted == 0:
                del self._sums[subtree]
                self._own.discard(subtree)
            elif wanted < subtree.hi - subtree.lo:
                raise StrategyError(f"the partial of shards {subtree.lo} to {subtree.hi - 1} was dealt to two members")
