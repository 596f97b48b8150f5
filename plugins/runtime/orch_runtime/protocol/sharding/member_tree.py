"""The tree along which the members of a view relay small messages, so that each needs only a few links.

The tree carries barrier messages, small values, and the progress reports that members exchange when a view begins.

The tree has up to `RADIX` *roots*, which all talk to each other. A value for everybody travels up from the leaves,
across between the roots, and down again. In a view of at most `RADIX` members everybody is a root, so a value takes one
hop. In larger views it takes O(log N) hops, and a member has about two neighbours on average.

On each host, all members are descendants of the host's first member, and only that member talks to other hosts. Each
branch covers consecutive hosts or members, and their number is a power of `RADIX`. Shards are assigned in the same
order, so the values of a branch's shards can usually be added up and sent as a single sum.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass

RADIX = 4

Sets = tuple[tuple[int, ...], ...]  # groups of members: hosts or islands


@dataclass(frozen=True, slots=True)
class MemberTree:
    """A tree over a view's members, which are identified by their indices in the view."""

    roots: tuple[int, ...]
    parents: tuple[int | None, ...]  # by member; None for a root
    children: tuple[tuple[int, ...], ...]  # by member, smallest branch first

    def other_roots(self, member: int) -> tuple[int, ...]:
        """Return the other top-level members (roots) of the tree if `member` is a root, or else an empty tuple."""
        return tuple([root for root in self.roots if root != member]) if self.parents[member] is None else ()

    def neighbours(self, member: int) -> tuple[int, ...]:
        """Return the members with which `member` exchanges messages directly."""
        parent = self.parents[member]
        return (*(self.other_roots(member) if parent is None else (parent,)), *self.children[member])

    def branch(self, member: int) -> tuple[int, ...]:
        """Return the subtree of `member`: its own index, followed by the indices of all its descendants."""
        return (member, *(below for child in self.children[member] for below in self.branch(child)))


def together(hosts: Sequence[str]) -> Sets:
    """Group member indices by host, given the host of each member."""
    members: dict[str, list[int]] = {}
    for member, host in enumerate(hosts):
        members.setdefault(host, []).append(member)
    return tuple(map(tuple, members.values()))


@functools.lru_cache(maxsize=16)
def member_tree(hosts: Sets, radix: int = RADIX) -> MemberTree:
    """Build the tree along which members relay messages. `hosts` has one tuple of member indices for each host."""
    count = sum(map(len, hosts))
    parents: list[int | None] = [None] * count
    children: list[tuple[int, ...]] = [()] * count

    def heads(groups: Sets) -> tuple[int, ...]:
        if len(groups) == 1:
            groups = tuple((member,) for member in groups[0])
        size = 1
        while size * radix < len(groups):
            size *= radix
        return tuple(head(groups[at : at + size]) for at in range(0, len(groups), size))

    def head(groups: Sets) -> int:
        if len(groups) == 1 and len(groups[0]) == 1:
            return groups[0][0]
        first, *others = heads(groups)
        children[first] += tuple(others)
        for other in others:
            parents[other] = first
        return first

    roots = tuple(range(count)) if count <= radix else heads(hosts)
    return MemberTree(roots, tuple(parents), tuple(children))
