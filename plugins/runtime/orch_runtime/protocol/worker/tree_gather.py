"""An all-gather in which the members relay their values along a tree. It performs no I/O.

It is used for progress reports, barriers, votes and other small values. The tree can have several roots, which all talk
to each other.

1. A member waits for its own value and for a message from each child. Then it sends all of those values *up* to its
   parent. A root sends them to the other roots instead.
2. Once the member has also heard from its parent, or from all other roots, it has every member's value. Only then does
   it send the values *down* to its children.

So a member that has finished knows that every member has given its value, as if each had sent it directly.
"""

from collections.abc import Sequence

from orch_runtime.protocol.sharding.member_tree import MemberTree


def above(tree: MemberTree, member: int) -> tuple[int, ...]:
    """Return the members to which `member` sends the values of its branch of the tree in an all-gather.

    That is its parent. The tree can have several roots, and a root sends to all other roots.
    """
    parent = tree.parents[member]
    return tree.other_roots(member) if parent is None else (parent,)


class TreeGather[T]:
    """One member's state in an all-gather in which the members relay their values along a tree.

    After each :meth:`give` and :meth:`receive`, send the messages that :meth:`due` returns.

    Exactly one message travels in each direction between two neighbours.
    """

    def __init__(self, tree: MemberTree, me: int) -> None:
        self.above = above(tree, me)
        self.below = tree.children[me]
        self._is_root = tree.parents[me] is None
        self._branch: list[T] = []  # its own value, and those from below
        self._outside: list[T] = []  # the values from above
        self._missing_below = {me, *self.below}
        self._missing_above = {*self.above}
        self._me = me
        self._has_sent_down = False
        self.has_sent_up = False

    @property
    def neighbours(self) -> tuple[int, ...]:
        return self.below + self.above

    @property
    def is_complete(self) -> bool:
        """Whether the all-gather has finished on this member, which then has the value of every member."""
        return not self._missing_below and not self._missing_above

    @property
    def values(self) -> list[T]:
        """The values of all members, in no particular order, once the gather is complete."""
        return self._branch + self._outside if self._is_root else self._outside

    def give(self, value: T) -> None:
        """Contribute this member's own value to the all-gather."""
        self.receive(self._me, (value,))

    def receive(self, neighbour: int, values: Sequence[T]) -> None:
        """Add the values that a neighbour in the tree has sent.

        The call is ignored if the sender is not a neighbour, or if its values have already arrived.
        """
        if neighbour in self._missing_below:
            self._missing_below.remove(neighbour)
            self._branch += values
        elif neighbour in self._missing_above:
            self._missing_above.remove(neighbour)
            self._outside += values

    def due(self) -> list[tuple[tuple[int, ...], list[T]]]:
        """Return the messages that this member must send now to advance the all-gather.

        Each message is a pair (indices of the recipients, values), and is returned only once.
        """
        messages = []
        if not self.has_sent_up and not self._missing_below:
            self.has_sent_up = True
            if self.above:
                messages.append((self.above, self._branch))
        if self.below and not self._has_sent_down and self.is_complete:
            self._has_sent_down = True
            messages.append((self.below, self.values))
        return messages
