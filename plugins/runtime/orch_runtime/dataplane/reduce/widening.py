"""The mean of 16-bit gradients, which is computed in float32 although they are kept and sent in 16 bits.

A shard's gradient stays unchanged until it is added to another. The member that adds it first converts it to float32
and multiplies it by the shard's weight in the mean. Sums of several shards stay in float32. The final mean is rounded
to 16 bits before it is sent, because storing it in `.grad` would round it anyway. The result is bit-identical to that
of an exchange done entirely in float32.

A member may have to add any shard's gradient, so it needs the weights of all shards. The members exchange the weights
in each step, before the first 16-bit all-reduce.
"""

import math
import struct
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import msgspec
import torch
from torch import Tensor

from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.tensors.scattered import Scattered, add, empty_on
from orch_runtime.protocol.sharding.summation_tree import Addition, Subtree

WIDE = torch.float32
BLOCK = 1 << 17  # elements: the two float32 operands of an addition fit into the cache of one core
_SHARD = struct.Struct("<Id?")


class Weight(msgspec.Struct, frozen=True):
    """The weight of one shard in the mean gradient. `is_explicit` means that the script set it with ``run.weigh``."""

    factor: float
    is_explicit: bool = False


UNWEIGHTED = Weight(1.0)


def correction(weights: Mapping[Shard, Weight], shards: int) -> float:
    """Return the factor that normalizes the mean gradient when the script has weighted shards with ``run.weigh``.

    The all-reduce divides by the number of shards, but a weighted mean must be divided by the total weight. So the
    factor is `shards` over the total weight, or 0 if that total is 0. It is 1 if the script has set no weight.
    """
    if not any(weight.is_explicit for weight in weights.values()):
        return 1.0
    total = sum(weights[shard].factor for shard in sorted(weights))
    return shards / total if total else 0.0


def is_single(subtree: Subtree) -> bool:
    """Return whether the range of shards `subtree` contains exactly one shard."""
    return subtree.hi - subtree.lo == 1


def widened(pieces: Sequence[Tensor], factor: float) -> Tensor:
    """Concatenate the 16-bit tensors `pieces` into a new float32 tensor, multiply it by `factor` and return it."""
    sizes = [piece.numel() for piece in pieces]
    wide = empty_on(pieces[0].device, sum(sizes), WIDE)
    if len(pieces) == 1:
        wide.copy_(pieces[0])
    else:
        torch._foreach_copy_(wide.split_with_sizes(sizes), [*pieces])
    return wide if factor == 1.0 else wide.mul_(factor)


class ShardWeights(msgspec.Struct):
    """The factor with which each shard's gradient counts in one step's mean gradient.

    16-bit gradients are sent unscaled, and the member that adds them applies the factors. So their all-reduce can start
    only when the factors of all shards have arrived.
    """

    shards: int
    _weights: dict[Shard, Weight] = {}
    _correction: float = 1.0
    _waiting: list[Callable[[], None]] = []

    @staticmethod
    def pack(own: Mapping[Shard, Weight]) -> bytes:
        """Return a member's message with the weights of its shards."""
        return b"".join(_SHARD.pack(shard, weight.factor, weight.is_explicit) for shard, weight in own.items())

    def receive(self, messages: Sequence[bytes | bytearray]) -> None:
        """Read the shard weights from all members' messages, and start the all-reduces that were waiting for them."""
        self._weights = {shard: Weight(*rest) for message in messages for shard, *rest in _SHARD.iter_unpack(message)}
        self._correction = correction(self._weights, self.shards)
        waiting, self._waiting = self._waiting, []
        for start in waiting:
            start()

    def deferred(self, start: Callable[[], None]) -> Callable[[], None]:
        """Wrap the callback `start`, so that it is delayed until every shard's weight in the mean is known."""
        return partial(self._when_known, start)

    def abandon(self) -> None:
        """Drop the all-reduces that are still waiting for the shard weights, because their view has ended."""
        self._waiting.clear()

    def _when_known(self, start: Callable[[], None]) -> None:
        if self._weights:
            start()
        else:
            self._waiting.append(start)

    def widened(self, subtree: Subtree, pieces: Sequence[Tensor]) -> Tensor:
        """Convert one shard's 16-bit gradient to float32, multiply it by the shard's weight, and return it.

        `subtree` is a range that contains only that shard. `pieces` are the consecutive parts of the gradient.
        """
        return widened(pieces, self._weights[Shard(subtree.lo)].factor)

    def write_mean(
        self, values: Mapping[Subtree, Sequence[Tensor]], additions: Sequence[Addition], out: Tensor
    ) -> None:
        """Compute the weighted mean of all shards' gradients on the CPU, and write it to the 16-bit tensor `out`.

        `values` maps ranges of shards to their sums, each given as a list of consecutive pieces. `additions` gives the
        order in which to add them. The work is done in small blocks, so that float32 intermediates stay in the cache.
        """
        operands = {subtree: Scattered(pieces) for subtree, pieces in values.items()}
        factors = {
            operand: self._weights[Shard(operand.lo)].factor if is_single(operand) else 1.0 for operand in values
        }
        if self.shards == 2 and {*factors.values(), self._correction} == {1.0} and _halve_sum(values, out):
            return
        for start in range(0, len(out), BLOCK):
            block = slice(start, min(start + BLOCK, len(out)))
            sums: dict[Subtree, Tensor] = {}
            for *pair, subtree in additions:
                left, right = (
                    sums.pop(operand) if operand in sums else widened(operands[operand].within(block), factors[operand])
                    for operand in pair
                )
                sums[subtree] = left.add_(right)
            left.mul_(1.0 / self.shards)
            out[block] = left if self._correction == 1.0 else left.mul_(self._correction)
            del left, right  # the next block gets the same memory

    def conclude(self, total: Tensor, out: Tensor) -> None:
        """Turn `total`, the sum of all shards' gradients, into their weighted mean in the 16-bit tensor `out`.

        `total` is not modified.
        """
        if self.shards == 1:
            total = self.widened(Subtree(0, 1), [total])
        if self._correction == 1.0:
            torch.mul(total, 1.0 / self.shards, out=out)
        else:
            mean = torch.mul(total, 1.0 / self.shards, out=empty_on(total.device, len(total), WIDE))
            torch.mul(mean, self._correction, out=out)


def _halve_sum(values: Mapping[Subtree, Sequence[Tensor]], out: Tensor) -> bool:
    """Write the mean of two 16-bit tensors to `out` without making float32 copies, and return True.

    If their sum is not finite, return False and leave `out` unchanged.

    The result is bit-identical to a float32 mean that is rounded to 16 bits. Torch adds in float32 internally, and
    rounding before halving gives the same bits as rounding afterwards. Only tiny sums could break that rule, and those
    are exact without rounding.
    """
    (left, right) = values.values()
    total = torch.empty_like(out)
    add(left, right, total)
    if is_finite := math.isfinite(total.sum().item()):
        torch.mul(total, 0.5, out=out)
    return is_finite
