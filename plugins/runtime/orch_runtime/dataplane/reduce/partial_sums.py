"""The sums that one member computes over the tensors of its own shards.

A binary tree with one leaf per shard fixes the order of additions. Two siblings in that tree are added as soon as both
exist, so n consecutive shards need only O(log n) stored tensors. Siblings are always added as left + right, so the
result does not depend on the order in which the shards were computed.
"""

from collections.abc import Collection

import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.reduce.widening import is_single, widened
from orch_runtime.dataplane.tensors.buffer_pool import empty
from orch_runtime.dataplane.tensors.scattered import Scattered, Value, pieces_of, whole
from orch_runtime.protocol.sharding.summation_tree import Subtree, joined, leaf, parent


class PartialSums:
    """The sums of the tensors that one member's shards have produced so far.

    Each sum belongs to a subtree of the binary tree that fixes the order of additions. All values are flat, contiguous
    and of one size.

    `factors` maps shards with 16-bit gradients to their weights in the mean. Such a gradient is stored as it is. It is
    converted to float32 and multiplied by its weight only when it is added to another (see `widening.py`).
    """

    def __init__(self, shards: int) -> None:
        self._shards = shards
        self.sums: dict[Subtree, Value] = {}
        self._own: set[Subtree] = set()  # sums whose memory nothing else uses, so they can be added to in place
        self.factors: dict[int, float] = {}

    def add(self, shard: Shard, value: Value, *, given: bool = False) -> bool:
        """Add the tensor `value` of `shard` to this member's sums. Return whether its memory is still in use here.

        `value` may be stored without being copied. If `given` is true, the caller gives it up, and it may be
        overwritten. Otherwise a plain tensor is only read.
        """
        subtree = leaf(shard)
        owns_memory = given
        contribution = value
        while (addition := parent(subtree, self._shards)) is not None:
            sibling = addition.right if subtree == addition.left else addition.left
            if sibling not in self.sums:
                break
            value, other = self._operands(subtree, value, sibling, self.sums.pop(sibling))
            if isinstance(value, Scattered):
                assert isinstance(other, Scattered)
                value = value.add_(other) if subtree == addition.left else other.add_(value)
            else:
                assert isinstance(other, Tensor)
                left, right = (value, other) if subtree == addition.left else (other, value)
                out = other if sibling in self._own else value if owns_memory else empty(value.numel(), value.dtype)
                value = torch.add(left, right, out=out)
            self._own.discard(sibling)
            subtree = addition.subtree
            owns_memory = True
        self.sums[subtree] = value
        if owns_memory:
            self._own.add(subtree)
        return value is contribution

    def with_(self, shard: Shard, value: Tensor) -> dict[Subtree, Value]:
        """Return this member's sums as they would be after adding `value` for `shard`, without storing them."""
        sums = {**self.sums, leaf(shard): value}
        for left, right, subtree in joined(sums, self._shards)[0]:
            first, second = (
                whole(self._addable(operand, sums.pop(operand))).to(value.device) for operand in (left, right)
            )
            sums[subtree] = first + second
        return sums

    def offload(self) -> None:
        """Move all partial sums but the newest from their device to the host. They move back when needed."""
        for subtree, value in [*self.sums.items()][:-1]:
            self.sums[subtree] = whole(value).cpu()

    def _operands(self, subtree: Subtree, value: Value, sibling: Subtree, other: Value) -> tuple[Value, Value]:
        """Return the gradient sums `value` and `other`, converted so that they can be added to each other.

        `other` is moved to the device of `value`. `subtree` says which shards `value` covers, and `sibling` says which
        shards `other` covers.
        """
        if isinstance(value, Tensor) and isinstance(other, Tensor) and other.device != value.device:
            other = other.to(value.device)
        return self._addable(subtree, value), self._addable(sibling, other)

    def _addable(self, subtree: Subtree, value: Value) -> Value:
        if self.factors and is_single(subtree):
            return widened(pieces_of(value), self.factors[subtree.lo])
        return value

    def keep(self, shards: Collection[Shard]) -> None:
        """Discard the partial sums of all shards except `shards`.

        Raises StrategyError if the tensor of a shard to keep has already been added to that of a shard to discard.
        """
        for subtree in list(self.sums):
            wanted = sum(shard in shards for shard in range(subtree.lo, subtree.hi))
            if wanted == 0:
                del self.sums[subtree]
                self._own.discard(subtree)
            elif wanted < subtree.hi - subtree.lo:
                raise StrategyError(f"the partial of shards {subtree.lo} to {subtree.hi - 1} was dealt to two members")
