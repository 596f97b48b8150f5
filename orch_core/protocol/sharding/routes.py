"""The way of partials to their sum, and of the sum back to all members. No way changes the order of additions.

A value is cut into chunks. The members of one host send their partials of a chunk to one of them, its *adder*. So one
partial leaves each host whose shards are a subtree. One of the adders makes the chunk's sum and sends it to the others,
which hand it on. Adders take turns, chunk by chunk.

An *island* is a set of members that add among themselves by a collective. Each has a slice of the island's partials
then, and exchanges it with those that have the same slice on other islands.
"""

import functools
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from orch_core.protocol.sharding.summation_tree import Addition, Subtree, joined

ALIGNED = 32  # numbers: where slices begin

Held = tuple[tuple[Subtree, ...], ...]  # by member its partials
Sets = tuple[tuple[int, ...], ...]  # of members: hosts, or islands


class Route(NamedTuple):
    """What one member does for one chunk."""

    inputs: tuple[tuple[int, tuple[Subtree, ...]], ...]  # who sends which partials here
    additions: tuple[Addition, ...]  # of these and its own
    sums: tuple[Subtree, ...]  # that it has then
    up: int | None = None  # who gets them, and returns the chunk's sum. None: that is made here
    down: tuple[int, ...] = ()  # who gets the sum from here
    beside: tuple[int, ...] = ()  # who gets its own partials, and adds for itself


class Chunk(NamedTuple):
    number: int
    start: int  # in what this member has of the value
    stop: int
    route: Route


def together(hosts: Sequence[str]) -> Sets:
    """The members of each host. `hosts`: by member."""
    return tuple(tuple(member for member, its in enumerate(hosts) if its == host) for host in dict.fromkeys(hosts))


@functools.lru_cache(maxsize=1024)
def at_once(size: int, held: Held, me: int, shards: int) -> tuple[Chunk, ...]:
    """For a small value one trip is faster than two: all partials go to all members."""
    others = tuple(member for member in range(len(held)) if member != me)
    return (Chunk(0, 0, size, _adding(held[me], [(one, held[one]) for one in others], shards)._replace(beside=others)),)


@functools.lru_cache(maxsize=1024)
def by_hosts(size: int, most: int, held: Held, hosts: Sets, me: int, shards: int) -> tuple[Chunk, ...]:
    """`most`: numbers in a chunk."""
    edges = pairwise(_edges(0, size, most))
    return tuple(Chunk(number, *edge, _route(held, hosts, me, shards, number)) for number, edge in enumerate(edges))


@functools.lru_cache(maxsize=1024)
def by_islands(size: int, most: int, held: Held, islands: Sets, me: int, shards: int) -> tuple[Chunk, ...]:
    """The chunks of this member's slice. Islands of different size have their slices cut at each other's edges."""
    of_islands = {member: _sums(held, island, shards) for island in islands for member in island}
    sums = tuple(of_islands[member] for member in range(len(held)))
    cuts = sorted({edge for island in islands for edge in slices(size, len(island))})
    edges = [edge for cut in pairwise(cuts) for edge in pairwise(_edges(*cut, most))]
    found: list[Chunk] = []
    for number, (start, stop) in enumerate(edges):
        holders = tuple((island[start // width(size, len(island))],) for island in islands)
        if (me,) in holders:
            at = found[-1].stop if found else 0
            found.append(Chunk(number, at, at + stop - start, _route(sums, holders, me, shards, number)))
    return tuple(found)


def width(size: int, members: int) -> int:
    """Of a slice on an island of so many members. The last ones may be shorter, or empty."""
    return -(-size // (members * ALIGNED)) * ALIGNED


def slices(size: int, members: int) -> list[int]:
    """Where each begins, and where the last one ends."""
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
