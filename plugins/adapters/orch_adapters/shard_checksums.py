"""Checksums of tensors that may be distributed over several ranks, as with FSDP.

A checksum depends on the bits and the position of every element. It does not depend on how the tensor is divided among
the ranks.
"""

from typing import Any

import torch
from torch import Tensor

from orch_runtime.api.training import is_sharded, local, region
from orch_runtime.api.variables import bits_of, is_dense

CHUNK = 1 << 20  # elements at a time, each of which needs 16 bytes on the tensor's device
MIXER = 0x2545F4914F6CDD1D


def shard_checksum(tensor: Any) -> int:
    """Return the checksum of this rank's part of a distributed tensor.

    The sum of the checksums of all parts, modulo 2**64, is the checksum of the whole tensor.
    """
    shard = local(tensor).detach()
    if not is_dense(shard) or not shard.numel():
        return 0
    bits = torch.atleast_1d(bits_of(shard))
    offsets = (*region(tensor).offsets, 0)
    rows = max(1, CHUNK * len(bits) // bits.numel())
    total = torch.zeros((), dtype=torch.int64, device=bits.device)
    for first in range(0, len(bits), rows):
        part = bits[first : first + rows]
        for dimension in reversed(range(part.dim())):
            start = offsets[dimension] + (0 if dimension else first)
            part = (part * _factors(dimension, start, part)).sum(-1)
        total += part
    return int(total)


def checksum_share(tensor: Any, rank: int) -> int:
    """Return this rank's term of the sum over all ranks that gives the checksum of a distributed tensor.

    If several ranks hold the same part of the tensor, that part must count only once. So the first of them returns its
    checksum, and the others return 0.
    """
    if is_sharded(tensor):
        positions = zip(tensor.device_mesh.get_coordinate(), tensor.placements, strict=True)
        rank = sum(position for position, placement in positions if placement.is_replicate())
    return 0 if rank else shard_checksum(tensor)


def _factors(dimension: int, start: int, part: Tensor) -> Tensor:
    """Return the multipliers that make a tensor's checksum depend on the positions of its elements.

    There is one odd pseudo-random integer for each index along the last dimension of the tensor `part`.
    """
    mixed = (torch.arange(start, start + part.shape[-1], device=part.device) + ((dimension + 1) << 48)) * MIXER
    return (mixed ^ (mixed >> 29)) * MIXER | 1
