"""The routes along which partial sums travel to be added, and along which the total returns to all members.

No route changes the order of additions. A tensor is split into chunks. The members on one host send their partial sums
of a chunk to one of them, the host's *adder*, so a host whose shards form a subtree sends only one partial sum. One
adder computes the chunk's total and sends it to the other adders, which forward it. The roles rotate from chunk to
chunk.

An *island* is a set of members that add among themselves with a collective operation. Each then holds one slice of the
island's partial sums, and exchanges it with the holders of that slice on other islands.
"""

import functools
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from orch_core.protocol.sharding.member_tree import Sets
from orch_core.protocol.sharding.summation_tree import Addition, Subtree, joined

ALIGNED = 32  # slices start at multiples of this many elements

Held = tuple[tuple[Subtree, ...], ...]  # each member's partial sums


class Route(NamedTuple):
    """One member's part in summing one chunk: what it receives, adds and sends."""

    inputs: tuple[tuple[int, tuple[Subtree, ...]], ...]  # each sender, with the partial sums that it sends here
    additions: tuple[Addition, ...]  # the additions of the inputs and this member's own partial sums
    sums: tuple[Subtree, ...]  # the partial sums that result
    up: int | None = None  # the member that receives `sums` and returns the total; None: the total is computed here
    down: tuple[int, ...] = ()  # the members to which this one sends the total
    beside: tuple[int, ...] = ()  # members that receive this one's partial sums and compute the total themselves


class Chunk(NamedTuple):
    number: int
    start: int  # an offset into this member's part of the tensor
    stop: int
    route: Route


@functools.lru_cache(maxsize=1024)
def at_once(size: int, held: Held, me: int, shards: int) -> tuple[Chunk, ...]:
    """Return a single chunk in which every member sends its partial sums to all others.

    For a small tensor, one network hop is faster than two.
    """
    others = tuple(member for member in range(len(held)) if member != me)
    return (Chunk(0, 0, size, _adding(held[me], [(one, held[one]) for one in others], shards)._replace(beside=others)),)


@functools.lru_cache(maxsize=1024)
def by_hosts(size: int, most: int, held: Held, hosts: Sets, me: int, shards: int) -> tuple[Chunk, ...]:
    """Split a tensor into chunks of at most `most` elements, each routed through one adder per host."""
    edges = pairwise(_edges(0, size, most))
    return tuple(Chunk(number, *edge, _route(held, hosts, me, shards, number)) for number, edge in enumerate(edges))


@functools.lru_cache(maxsize=1024)
def by_islands(size: int, most: int, held: Held, islands: Sets, me: int, shards: int, hosts: Sets) -> tuple[Chunk, ...]:
    """Return the chunks of this member's slice, routed between the holders of that slice on all islands.

    If islands differ in size, chunks are split at the slice boundaries of all of them. Islands that share one of
    `hosts` add among themselves first.
    """
    of_islands = {member: _sums(held, island, shards) for island in islands for member in island}
    sums = tuple(of_islands[member] for member in range(len(held)))
    cuts = sorted({edge for island in islands for edge in slices(size, len(island))})
    edges = [edge for cut in pairwise(cuts) for edge in pairwise(_edges(*cut, most))]
    found: list[Chunk] = []
    for number, (start, stop) in enumerate(edges):
        holders = {island[start // width(size, len(island))] for island in islands}
        if me in holders:
            by_host = tuple(here for host in hosts if (here := tuple(one for one in host if one in holders)))
            at = found[-1].stop if found else 0
            found.append(Chunk(number, at, at + stop - start, _route(sums, by_host, me, shards, number)))
    return tuple(found)


def width(size: int, members: int) -> int:
    """Return the number of elements per slice on an island of `members`. The last slices may be shorter or empty."""
    return -(-size // (members * ALIGNED)) * ALIGNED


def slices(size: int, members: int) -> list[int]:
    """Return the start offset of each member's slice, followed by the end of the last slice."""
    return [min(size, member * width(size, members)) for member in range(members + 1)]


def _edges(start: int, stop: int, most: int) -> list[int]:
    return [*range(start, stop, most), stop]


def _route(held: Held, hosts: Sets, me: int, shards: int, number: int) -> Route:
    carrying = [host for host in hosts if any(held[member] for member in host)]
    turn, first = divmod(number, len(carrying))
    adders = {}
    for host in hosts:
        able = [member for member in host if held[member]] or host
        adders[host] = able[turn % len(able)]
    here, last = next(host for host in hosts if me in host), adders[carrying[first]]
    if me != adders[here]:
        return Route((), (), held[me], up=adders[here])
    inputs = [(member, held[member]) for member in here if member != me]
    if me == last:
        inputs = [(adders[host], _sums(held, host, shards)) for host in hosts if host != here] + inputs
    down = tuple(member for member, _ in inputs)
    return _adding(held[me], inputs, shards)._replace(up=None if me == last else last, down=down)


def _adding(own: Iterable[Subtree], inputs: Sequence[tuple[int, tuple[Subtree, ...]]], shards: int) -> Route:
    everything = [*own, *(subtree for _, subtrees in inputs for subtree in subtrees)]
    return Route(tuple(one for one in inputs if one[1]), *joined(everything, shards))


def _sums(held: Held, members: Iterable[int], shards: int) -> tuple[Subtree, ...]:
    return joined([subtree for member in members for subtree in held[member]], shards)[1]
