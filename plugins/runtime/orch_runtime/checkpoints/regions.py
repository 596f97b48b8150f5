"""Index arithmetic for rectangular regions of a tensor, without torch.

It is used when several processes have each saved a slice of a tensor, to join the slices or split them differently.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, product
from math import prod


@dataclass(frozen=True, slots=True)
class Box:
    """A rectangular region of a tensor. Its elements are stored contiguously, in row-major order."""

    offsets: tuple[int, ...]
    shape: tuple[int, ...]

    @classmethod
    def around(cls, shape: Sequence[int]) -> Box:
        """Return the box that is a whole tensor of this shape."""
        return cls((0,) * len(shape), tuple(shape))

    @property
    def elements(self) -> int:
        return prod(self.shape)

    def __and__(self, other: Box) -> Box:
        """Return the intersection, which may have no elements."""
        rows = [*zip(self.offsets, self.shape, other.offsets, other.shape, strict=True)]
        sizes = (max(0, min(a + n, b + m) - max(a, b)) for a, n, b, m in rows)
        return Box(tuple(max(a, b) for a, _, b, _ in rows), tuple(sizes))

    def position(self, index: Sequence[int]) -> int:
        """Convert an `index` into the whole tensor to a flat, row-major position within this box."""
        position = 0
        for at, offset, size in zip(index, self.offsets, self.shape, strict=True):
            position = position * size + at - offset
        return position

    def span(self, inner: Box) -> tuple[int, int]:
        """Return the range of this box's flattened elements that must be read to get the smaller box `inner`.

        The result is (start, stop), as for a slice. `inner` must not be empty.
        """
        last = [offset + size - 1 for offset, size in zip(inner.offsets, inner.shape, strict=True)]
        return self.position(inner.offsets), self.position(last) + 1


def runs(source: Box, target: Box) -> Iterator[tuple[int, int, int]]:
    """Yield the contiguous ranges of elements in which the tensor regions `source` and `target` overlap.

    Each range is a tuple of its flat position in `source`, its flat position in `target`, and its length.
    """
    both = source & target
    if not both.elements:
        return
    sizes = zip(both.shape, source.shape, target.shape, strict=True)
    outer = max((dim for dim, alike in enumerate(sizes) if len({*alike}) > 1), default=0)
    length = prod(both.shape[outer:])
    rest = both.offsets[outer:]
    for first in product(*(range(both.offsets[dim], both.offsets[dim] + both.shape[dim]) for dim in range(outer))):
        yield source.position(first + rest), target.position(first + rest), length


def is_partition(boxes: Sequence[Box], shape: Sequence[int]) -> bool:
    """Return whether the regions `boxes` exactly tile a tensor with the given `shape`.

    They must leave no gap, must not overlap, and must not extend beyond the tensor.
    """
    whole = Box.around(shape)
    return (
        all(len(box.offsets) == len(box.shape) == len(shape) for box in boxes)
        and sum(box.elements for box in boxes) == sum((box & whole).elements for box in boxes) == whole.elements
        and not any((box & other).elements for box, other in combinations(boxes, 2))
    )
