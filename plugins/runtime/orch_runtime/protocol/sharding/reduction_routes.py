"""The work of one member in an all-reduce: what it receives, adds and sends for each chunk of a tensor.

Members send *partial sums*, which are sums over some of the shards. No route changes the order of additions. There are
three cases:

* A large tensor is split into chunks, which follow the sync strategy's trees (`route_trees.py`). The chunks use those
  trees in turn, and the adders of a group take turns too, from chunk to chunk and from one gradient bucket to the next.
  The total returns the way that the partial sums have come.
* A small tensor follows the tree along which members relay messages (`member_tree.py`), whose links exist anyway.
* An *island* is a group of members that first reduce among themselves with a collective operation. Each of them then
  holds one slice of the island's result, and exchanges it with the members that hold that slice on other islands. A
  slice follows the strategy's trees without the members that do not hold it.
"""

import functools
import math
import operator
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import NamedTuple

from orch_runtime.protocol.sharding.member_tree import Sets, member_tree
from orch_runtime.protocol.sharding.route_trees import RouteTrees, Tree
from orch_runtime.protocol.sharding.summation_tree import Addition, Subtree, joined

ALIGNED = 32  # slices and chunks start at multiples of this many elements, which fill whole cache lines
SMALLEST_CHUNK = 4096  # elements; a tensor is not cut into smaller chunks just to give one to every tree
CACHED_BUCKETS = 8192

Sums = tuple[Subtree, ...]
Held = tuple[Sums, ...]  # each member's partial sums
Participants = tuple[Sums | None, ...]  # the same, with None for the members that take no part


class Route(NamedTuple):
    """One member's work in the all-reduce of one chunk of a tensor: what it receives, adds and sends."""

    inputs: tuple[tuple[int, Sums], ...]  # each sender, with the partial sums that it sends here
    additions: tuple[Addition, ...]  # the additions of the inputs and this member's own partial sums
    sums: Sums  # the partial sums that result
    up: int | None = None  # the member that receives `sums` and returns the total; None: the total is computed here
    down: tuple[int, ...] = ()  # the members to which this one sends the total
    beside: tuple[int, ...] = ()  # members that receive this one's partial sums and compute the total themselves


class Chunk(NamedTuple):
    number: int
    start: int  # an offset into this member's part of the tensor
    stop: int
    route: Route


@functools.lru_cache(maxsize=1024)
def along_tree(size: int, held: Held, hosts: Sets, me: int, shards: int) -> tuple[Chunk, ...]:
    """Return the route of member `me` in the all-reduce of a small tensor, which is sent as a single chunk.

    In a small view, every member sends its sums directly to all others, because one network hop is faster than two. In
    a larger view, the sums travel up the tree that relays messages, and one member at its top computes the total.
    """
    tree = member_tree(hosts)
    if len(tree.roots) == len(held):
        others = tree.other_roots(me)
        route = _adding(held[me], [(other, held[other]) for other in others], None, shards)
        return (Chunk(0, 0, size, route._replace(down=(), beside=others)),)
    top = tree.roots[0]
    parent = tree.parents[me]
    below = (*tree.children[me], *(tree.other_roots(me) if me == top else ()))
    inputs = [(member, _sums(held, tree.branch(member), shards)) for member in below]
    up = None if me == top else top if parent is None else parent
    return (Chunk(0, 0, size, _adding(held[me], inputs, up, shards)),)


@functools.lru_cache(maxsize=CACHED_BUCKETS)
def by_trees(
    size: int, most: int, held: Held, routes: RouteTrees, me: int, shards: int, bucket: int
) -> tuple[Chunk, ...]:
    """Return the chunks and routes of member `me` in the all-reduce of a large tensor.

    The tensor of `size` elements is split into chunks of about equal length, with up to `most` elements each. If the
    tensor is large enough, each tree gets the same number of chunks.
    """
    trees = len(routes.trees)
    count = trees * max(1, math.ceil(size / most / trees))
    edges = _edges(0, size, min(most, max(SMALLEST_CHUNK, width(size, count))))
    turns = _turns(routes, held, me, shards)
    return tuple(Chunk(number, *edge, turns.route(bucket * len(edges) + number)) for number, edge in enumerate(edges))


@functools.lru_cache(maxsize=CACHED_BUCKETS)
def by_islands(
    size: int, most: int, held: Held, islands: Sets, me: int, shards: int, routes: RouteTrees, bucket: int
) -> tuple[Chunk, ...]:
    """Return the chunks and routes of member `me` in the part of an all-reduce that runs between islands.

    An island is a group of members that have already reduced the tensor among themselves with a collective operation.
    Each of them now holds one slice of the result.

    Islands of different sizes slice the tensor differently, so a chunk ends wherever a slice of any island ends.
    """
    widths = {len(island): width(size, len(island)) for island in islands}
    own_island = next(island for island in islands if me in island)
    boundaries = sorted({edge for members in widths for edge in slices(size, members)})
    chunks: list[Chunk] = []
    first = 0
    for bounds in pairwise(boundaries):
        edges = _edges(*bounds, most)
        rank, offset = divmod(bounds[0], widths[len(own_island)])
        if own_island[rank] == me:
            ranks = tuple((members, bounds[0] // slice_width) for members, slice_width in widths.items())
            turns = _turns(routes, _slice_holders(held, islands, ranks, shards), me, shards)
            shift = offset - bounds[0]
            chunks += [
                Chunk(number, start + shift, stop + shift, turns.route(bucket * len(edges) + number))
                for number, (start, stop) in enumerate(edges, first)
            ]
        first += len(edges)
    return tuple(chunks)


def width(size: int, members: int) -> int:
    """Return the number of elements per slice if `members` members split a tensor of `size` elements.

    The last slices may be shorter or empty.
    """
    return -(-size // (members * ALIGNED)) * ALIGNED


def slices(size: int, members: int) -> list[int]:
    """Split a tensor of `size` elements into one slice per member, and return the ``members + 1`` boundaries."""
    return [min(size, member * width(size, members)) for member in range(members + 1)]


class _Turns:
    """One member's routes for one assignment of shards. Each chunk has a turn number, which selects its route."""

    def __init__(self, routes: RouteTrees, held: Participants, me: int, shards: int) -> None:
        self._trees = len(routes.trees)
        self._rotation = functools.cache(lambda number: _Rotation(routes.trees[number], held, me, shards))

    def route(self, turn: int) -> Route:
        turn_of_tree, number = divmod(turn, self._trees)
        return self._rotation(number).route(turn_of_tree)


_turns = functools.lru_cache(maxsize=64)(_Turns)


@dataclass(frozen=True, eq=False, slots=True)
class _Node:
    """A member or a group in the tree of an all-reduce, with the partial sums that it passes to its parent."""

    sums: Sums
    member: int = -1  # only for a single member
    parts: tuple[_Node, ...] = ()
    adders: tuple[_Node, ...] = ()
    level: int = -1  # 0 for a group of members, and otherwise one more than its highest part


class _Rotation:
    """One member's routes in one tree, in which the adders of each group take turns so that their load is even.

    A turn number is read as one digit for each level of the tree. The digit selects which adder of a group does the
    adding. All groups of a level use the same digit. So a member mostly talks to the members at the same position in
    neighbouring groups, and needs few links.
    """

    def __init__(self, tree: Tree, held: Participants, me: int, shards: int) -> None:
        nodes = [None if sums is None else _Node(sums, member) for member, sums in enumerate(held)]
        own_part = nodes[me]
        assert own_part is not None
        # Many turns differ only in parts of the tree that do not concern this member.
        self._adding = functools.cache(functools.partial(_adding, own_part.sums, shards=shards))
        self._path: list[tuple[_Node, _Node]] = []  # upwards: each group that contains `me`, and the part that does
        self._bases: list[int] = []  # by level: the largest number of adders in a group
        for branch in tree:
            parts = tuple(filter(None, map(nodes.__getitem__, branch.parts)))
            if not parts:
                nodes.append(None)
                continue
            adders = tuple(filter(None, map(nodes.__getitem__, branch.adders)))
            group = _group(parts, adders, shards, is_root=branch is tree[-1])
            nodes.append(group)
            if group.level == len(self._bases):
                self._bases.append(1)
            self._bases[group.level] = max(self._bases[group.level], len(group.adders))
            if own_part in parts:
                self._path.append((group, own_part))
                own_part = group
        self._place_values = list(accumulate(self._bases, operator.mul, initial=1))

    def route(self, turn: int) -> Route:
        """Follow this member's path upwards for as long as it is the adder, and collect what it receives on the way."""
        inputs: tuple[tuple[int, Sums], ...] = ()
        for group, own_part in self._path:
            if self._chosen(group, turn) is not own_part:
                return self._adding(inputs, self._adding_member(group, turn))
            others = [(self._adding_member(part, turn), part.sums) for part in group.parts if part is not own_part]
            inputs = (*others, *inputs)  # the total goes to the most distant first
        return self._adding(inputs, None)

    def _adding_member(self, node: _Node, turn: int) -> int:
        while node.parts:
            node = self._chosen(node, turn)
        return node.member

    def _chosen(self, group: _Node, turn: int) -> _Node:
        """Return the part of `group` that adds up the sums of all its parts for the chunk numbered `turn`.

        On every level of the tree, the choice changes from one chunk to the next, so that even a few chunks spread the
        load. A group may have fewer adders than others on its level. Its adders then share the extra turns evenly.
        """
        base = self._bases[group.level]
        count = len(group.adders)
        upper, lower = divmod(turn, self._place_values[group.level])
        digit = (upper + lower) % base
        return group.adders[digit if digit < count else (upper // base * (base - count) + digit) % count]


def _group(parts: tuple[_Node, ...], adders: tuple[_Node, ...], shards: int, *, is_root: bool) -> _Node:
    """Return the node of a group. Without `adders`, the parts that have shards add, because they save a transfer."""
    # The root sends its sums nowhere. Computing them would be most of the work for a flat group.
    sums = () if is_root else joined([subtree for part in parts for subtree in part.sums], shards)[1]
    adders = adders or tuple(part for part in parts if part.sums) or parts
    return _Node(sums, parts=parts, adders=adders, level=1 + max(part.level for part in parts))


@functools.lru_cache(maxsize=64)
def _slice_holders(held: Held, islands: Sets, ranks: tuple[tuple[int, int], ...], shards: int) -> Participants:
    """Return the partial sums of the members that hold one particular slice of a tensor, and None for the others.

    Each island splits the tensor among its members, and each member holds its slice of the whole island's sums. Which
    rank gets the slice depends on the size of the island, so `ranks` lists pairs of (island size, rank).
    """
    rank = dict(ranks)
    sums = {island[rank[len(island)]]: _sums(held, island, shards) for island in islands}
    return tuple(sums.get(member) for member in range(len(held)))


def _edges(start: int, stop: int, most: int) -> list[tuple[int, int]]:
    return list(pairwise([*range(start, stop, most), stop]))


def _adding(own: Sums, inputs: Sequence[tuple[int, Sums]], up: int | None, shards: int) -> Route:
    if not inputs:
        return Route((), (), own, up)
    everything = [*own, *(subtree for _, subtrees in inputs for subtree in subtrees)]
    senders = tuple(sender for sender in inputs if sender[1])
    return Route(senders, *joined(everything, shards), up, tuple(member for member, _ in inputs))


def _sums(held: Held, members: Iterable[int], shards: int) -> Sums:
    return joined([subtree for member in members for subtree in held[member]], shards)[1]
