"""A compact encoding of selected entries of a long tensor as one int16 tensor.

The encoding has the number of entries in each block of 32,767, then the entries' offsets within their blocks, then
their values. Counts and offsets both fit into an int16, so an index takes 2 bytes instead of 4.
"""

import torch
from torch import Tensor

BLOCK = torch.iinfo(torch.int16).max


def pack(indices: Tensor, values: Tensor, size: int) -> Tensor:
    """Encode the bfloat16 `values` at the ascending indices `indices` of a tensor with `size` entries."""
    counts = torch.bincount(indices // BLOCK, minlength=_blocks(size))
    return torch.cat([counts.to(torch.int16), (indices % BLOCK).to(torch.int16), values.view(torch.int16)])


def unpack(packed: Tensor, size: int) -> tuple[Tensor, Tensor]:
    """Decode the result of :func:`pack` into indices and bfloat16 values. `size` is the original tensor's length."""
    counts, entries = packed.tensor_split([_blocks(size)])
    offsets, values = entries.tensor_split(2)
    starts = torch.arange(0, size, BLOCK).repeat_interleave(counts.long())
    return starts + offsets, values.view(torch.bfloat16)


def packed_bytes(entries: int, size: int) -> int:
    return 2 * _blocks(size) + 4 * entries


def _blocks(size: int) -> int:
    return -(-size // BLOCK)
