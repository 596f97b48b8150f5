"""A flat value in several pieces of memory: a shard's gradients where backward has left them.

What is only summed need not be copied into one tensor first.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import TypeAlias

import torch
from torch import Tensor


class Scattered:
    """`pieces`: flat, contiguous, on the CPU, and of one dtype. Nobody else needs their memory."""

    def __init__(self, pieces: Sequence[Tensor]) -> None:
        self._pieces = list(pieces)
        self._ends = list(accumulate(piece.numel() for piece in pieces))

    def add_(self, right: "Scattered") -> "Scattered":
        """This value, to which another one of the same layout has been added."""
        torch._foreach_add_(self._pieces, right._pieces)
        return self

    def within(self, part: slice) -> list[Tensor]:
        """The tensors that make up a part of it."""
        found, at = [], part.start
        index = bisect_right(self._ends, at)
        while at < part.stop:
            end = self._ends[index]
            first, stop = at - end + self._pieces[index].numel(), min(end, part.stop)
            found.append(cut_out(self._pieces[index], first, first + stop - at))
            at, index = stop, index + 1
        return found


Value: TypeAlias = Tensor | Scattered


def whole(value: Value) -> Tensor:
    """In one piece: a copy, if it is in several."""
    return torch.cat(value._pieces) if isinstance(value, Scattered) else value


def within(value: Value, part: slice) -> list[Tensor]:
    return value.within(part) if isinstance(value, Scattered) else [cut_out(value, part.start, part.stop)]


def cut_out(flat: Tensor, start: int, stop: int) -> Tensor:
    """Itself, if that is all of it: a call of torch costs more than adding a thousand numbers."""
    return flat if stop - start == flat.numel() else flat[start:stop]


def add(left: Sequence[Tensor], right: Sequence[Tensor], out: Tensor) -> None:
    """left + right, each in one piece or in several."""
    if len(left) == len(right) == 1:
        torch.add(left[0], right[0], out=out)
        return
    sizes = [piece.numel() for piece in max(left, right, key=len)]
    first, second = (pieces if len(pieces) > 1 else pieces[0].split_with_sizes(sizes) for pieces in (left, right))
    for one, other, target in zip(first, second, out.split_with_sizes(sizes), strict=True):
        torch.add(one, other, out=target)
