"""The binary tree that fixes the order in which the shards' values are added.

The leaves are the shards 0 .. V-1, and a :class:`Subtree` covers the shards [lo, hi). A subtree with several leaves
splits at lo plus the largest power of two smaller than (hi - lo), and its sum is left + right. The order depends only
on the number of leaves, so the sum is bitwise identical whichever member holds which leaf. A member sends one partial
sum for each *maximal* subtree whose leaves it all holds. (This is the tree of RFC 6962, section 2.1, which needs the
same property for hashes.)
"""

import functools
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple


class Subtree(NamedTuple):
    """A node of the summation tree, covering the shards from `lo` up to but excluding `hi`."""

    lo: int
    hi: int


class Addition(NamedTuple):
    """One addition in the summation tree: the sum of `subtree` is that of `left` plus that of `right`."""

    left: Subtree
    right: Subtree
    subtree: Subtree


@functools.cache
def leaf(index: int) -> Subtree:
    return Subtree(index, index + 1)


@functools.cache
def root(leaves: int) -> Subtree:
    return Subtree(0, leaves)


@functools.cache
def split(subtree: Subtree) -> tuple[Subtree, Subtree]:
    """Return the two children of a subtree. Raises ValueError for a leaf."""
    size = subtree.hi - subtree.lo
    if size < 2:
        raise ValueError(f"{subtree} cannot be split")
    middle = subtree.lo + (1 << ((size - 1).bit_length() - 1))
    return Subtree(subtree.lo, middle), Subtree(middle, subtree.hi)


@functools.cache
def parent(subtree: Subtree, leaves: int) -> Addition | None:
    """Return the addition that has `subtree` as an operand, or None for the root.

    Raises ValueError if the tree has no such subtree.
    """
    lo, hi = subtree
    span = 1 << (hi - lo - 1).bit_length()  # its size in a tree whose last leaves are not missing
    if not 0 <= lo < hi or lo % span or hi != min(lo + span, leaves):
        raise ValueError(f"{subtree} is no subtree of a tree of {leaves} leaves")
    if hi < leaves and not lo & span:
        above = Subtree(lo, min(hi + span, leaves))
        return Addition(subtree, Subtree(hi, above.hi), above)
    if not lo:
        return None
    first = lo & (lo - 1)  # a right operand begins after a whole subtree, as large as the lowest bit of `lo`
    return Addition(Subtree(first, lo), subtree, Subtree(first, hi))


def maximal(held: Iterable[int], leaves: int) -> tuple[Subtree, ...]:
    """Return the largest subtrees whose leaves are all in `held`, from left to right."""
    indices = frozenset(held)
    if invalid := [index for index in indices if not 0 <= index < leaves]:
        raise ValueError(f"{min(invalid)} is no leaf of a tree of {leaves}")
    return joined([leaf(index) for index in indices], leaves)[1]


def joined(held: Collection[Subtree], leaves: int) -> tuple[tuple[Addition, ...], tuple[Subtree, ...]]:
    """Plan how to add up the sums in `held` as far as possible, following the binary tree that fixes the order.

    Each item of `held` is a subtree whose sum is known, and two siblings can be added to give their parent. Return the
    additions in order, and the subtrees that remain. If `held` covers all shards, only the root remains.
    """
    additions: list[Addition] = []
    remaining: list[Subtree] = []
    for subtree in sorted(held):
        remaining.append(subtree)
        while len(remaining) > 1 and (addition := parent(remaining[-1], leaves)) and addition.left == remaining[-2]:
            additions.append(addition)
            remaining[-2:] = [addition.subtree]
    return tuple(additions), tuple(remaining)


def combine[V](values: Mapping[Subtree, V], leaves: int, add: Callable[[V, V], V]) -> V | None:
    """Return the sum of `values`, added in a fixed order so that every member gets the same bits.

    `values` maps ranges of shards to their sums, and `leaves` is the total number of shards. Shards without a value are
    skipped. Return None if `values` is empty.
    """
    return _total(root(leaves), values, add)


def _total[V](subtree: Subtree, values: Mapping[Subtree, V], add: Callable[[V, V], V]) -> V | None:
    if subtree in values:
        return values[subtree]
    if subtree.hi - subtree.lo == 1:
        return None
    first, second = split(subtree)
    left = _total(first, values, add)
    right = _total(second, values, add)
    if left is None or right is None:
        return right if left is None else left
    return add(left, right)
