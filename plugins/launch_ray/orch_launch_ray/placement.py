"""The choice of a node for an agent. Ray's own SPREAD strategy does not know which actors belong to one job."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Node:
    """A live node of a Ray cluster, with the resources that are `free` now."""

    id: str
    address: str
    free: Mapping[str, float]
    is_head: bool = False


def choose(nodes: Sequence[Node], reserved: Mapping[str, float], taken: Sequence[str], own: str) -> Node | None:
    """Return the node with room for an agent whose machine has the fewest of them, or None if no node has room.

    `taken` has the address of each of the job's agents. Among equals, the head and the machine at the address `own`
    come last, because their loss costs more than an agent.
    """
    fitting = [node for node in nodes if fits(reserved, node.free)]
    return min(fitting, key=lambda node: (taken.count(node.address), node.address == own, node.is_head), default=None)


def fits(reserved: Mapping[str, float], resources: Mapping[str, float]) -> bool:
    """Return whether `resources` cover all that is `reserved`."""
    return all(resources.get(name, 0) >= number for name, number in reserved.items())
