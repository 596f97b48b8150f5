"""The description of who sends what to whom in a sum, which :meth:`.GradientSync.routes` returns.

A route is a tree. Its leaves are the job's processes, and each inner node is a :class:`Group`. Partial sums travel up
the tree, and the total returns the same way. The tree decides only *where* values are added. orch decides in which
order, so every valid tree gives the same bits.
"""

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Peer:
    """A process that takes part in a sum, and a leaf of the sum's route.

    Attributes:
        rank: The position in the list of peers, counted from 0. It may change whenever a process joins or leaves.
        host: The IP address or name at which the other processes reach this process's host.
        serves: Whether the process is a dedicated parameter server, which computes no gradients.
    """

    rank: int
    host: str
    serves: bool = False


class Group:
    """Peers or smaller groups, called its parts, that send their partial sums to one of themselves.

    That part is the *adder*. It adds what it can, and passes the result on as the group's. If the adder is itself a
    group, that group's own adder does the work.

    Args:
        parts: At least one peer or group.
        adders: The parts that take turns at adding, from one chunk of a tensor to the next. By default, these are all
            parts that have computed gradients in the current step.

    Attributes:
        parts: The given parts, as a tuple.
        adders: The given adders, as a tuple.

    Example::

        first, second, third = Peer(0, "a"), Peer(1, "a"), Peer(2, "b")
        pair = Group([first, second])                 # they take turns at adding their gradients
        tree = Group([pair, third], adders=[third])   # and send the result to the third peer
    """

    __slots__ = ("_adders", "_parts")

    def __init__(self, parts: Iterable[Peer | Group], adders: Iterable[Peer | Group] = ()) -> None:
        self._parts = tuple(parts)
        self._adders = tuple(adders)

    @property
    def parts(self) -> tuple[Peer | Group, ...]:
        return self._parts

    @property
    def adders(self) -> tuple[Peer | Group, ...]:
        return self._adders

    def __repr__(self) -> str:
        return f"Group({list(self._parts)})"
