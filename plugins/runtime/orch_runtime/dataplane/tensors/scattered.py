"""Flat values that consist of several tensors, so that gradients can be summed where backward left them, uncopied."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from orch_runtime.dataplane.tensors.buffer_pool import empty


class Scattered:
    """A flat value that is stored as a sequence of tensors.

    The `pieces` must be flat, contiguous, on the CPU and of one dtype. They may be overwritten.
    """

    def __init__(self, pieces: Sequence[Tensor]) -> None:
        self._pieces = list(pieces)
        self._ends = list(accumulate(piece.numel() for piece in pieces))

    def add_(self, right: Scattered) -> Scattered:
        """Add `right`, which must have the same layout, to this value in place, and return this value."""
        torch._foreach_add_(self._pieces, right._pieces)
        return self

    def within(self, part: slice) -> list[Tensor]:
        """Return the elements in the index range `part`, as a list of slices of the underlying tensors."""
        views = []
        at = part.start
        index = bisect_right(self._ends, at)
        while at < part.stop:
            end = self._ends[index]
            first = at - end + self._pieces[index].numel()
            stop = min(end, part.stop)
            views.append(flat_slice(self._pieces[index], first, first + stop - at))
            at = stop
            index = index + 1
        return views


type Value = Tensor | Scattered


def whole(value: Value) -> Tensor:
    """Return `value` as one tensor, concatenating its pieces if it is scattered."""
    return torch.cat(value._pieces) if isinstance(value, Scattered) else value


def pieces_of(value: Value) -> list[Tensor]:
    """Return the flat tensors of which `value` consists."""
    return value._pieces if isinstance(value, Scattered) else [value]


def empty_on(device: torch.device, size: int, dtype: torch.dtype) -> Tensor:
    """Return an uninitialized flat tensor on `device`. On the CPU, it may reuse the memory of freed tensors."""
    return empty(size, dtype) if device.type == "cpu" else torch.empty(size, dtype=dtype, device=device)


def within(value: Value, part: slice) -> list[Tensor]:
    return value.within(part) if isinstance(value, Scattered) else [flat_slice(value, part.start, part.stop)]


def flat_slice(flat: Tensor, start: int, stop: int) -> Tensor:
    """Return ``flat[start:stop]``, or `flat` itself if the slice covers the whole tensor.

    Skipping the slicing is worthwhile, because one torch call takes longer than adding a thousand numbers.
    """
    return flat if stop - start == flat.numel() else flat[start:stop]


def add(left: Sequence[Tensor], right: Sequence[Tensor], out: Tensor) -> None:
    """Write `left` + `right` to `out`. Each operand is one flat tensor or a sequence of pieces."""
    if len(left) == len(right) == 1:
        torch.add(left[0], right[0], out=out)
        return
    sizes = [piece.numel() for piece in max(left, right, key=len)]
    first, second = (pieces if len(pieces) > 1 else pieces[0].split_with_sizes(sizes) for pieces in (left, right))
    for left_piece, right_piece, target in zip(first, second, out.split_with_sizes(sizes), strict=True):
        torch.add(left_piece, right_piece, out=target)
