"""Batched operations on hundreds of small tensors, which avoid the overhead of one torch call per tensor.

Most of that overhead comes from autograd's tracking of tensor views, so these functions turn the tracking off. Autograd
therefore treats their results as independent tensors, and scripts may call ``detach_()`` on them.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

untracked = torch._C._AutoDispatchBelowADInplaceOrView


def concatenated(tensors: Sequence[Any]) -> Tensor | None:
    """Flatten and concatenate `tensors` into a new tensor of their common dtype.

    Return None if there are fewer than two, or if they are not all dense tensors on the same device.
    """
    try:
        with untracked():
            return (
                torch._utils._flatten_dense_tensors(tensors) if len(tensors) > 1 else None
            )  # it would not copy a single one
    except RuntimeError, TypeError:
        return None


def split(flat: Tensor, sizes: Sequence[int]) -> tuple[Tensor, ...]:
    """Split the one-dimensional tensor `flat` into parts with the given `sizes`, without copying."""
    with untracked():
        return flat.split_with_sizes(sizes)


def flattened(tensors: Sequence[Tensor], indices: Sequence[int]) -> list[Tensor]:
    """Return a copy of the list `tensors` in which those at `indices` are flattened."""
    pieces = [*tensors]
    with untracked():
        for index in indices:
            pieces[index] = pieces[index].flatten()
    return pieces
