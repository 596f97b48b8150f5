"""The choice of a node for an agent. Ray's own SPREAD strategy does not know which actors belong to one job."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

ENDS_PER_AGENT = 3  # so many agents that have ended on a machine count like one that runs there


@dataclass(frozen=True, slots=True)
class Node:
    """A live node of a Ray cluster, with the resources that are `free` now."""

    id: str
    address: str
    free: Mapping[str, float]
    is_head: bool = False


def choose(
    nodes: Sequence[Node], reserved: Mapping[str, float], taken: Sequence[str], own: str, ended: Sequence[str] = ()
) -> Node | None:
    """Return the node with room for an agent whose machine has the fewest of them, or None if no node has room.

    `taken` has the address of each of the job's agents. Among equals, the head and the machine at the address `own`
    come last, because their loss costs more than an agent. `ended` has the addresses of the agents that have ended
    lately, so that a machine on which none can start, as with a full disk, is not chosen for ever.
    """

    def cost(node: Node) -> tuple[int, bool, bool]:
        agents = taken.count(node.address) + ended.count(node.address) // ENDS_PER_AGENT
        return agents, node.address == own, node.is_head

    fitting = [node for node in nodes if fits(reserved, node.free)]
    return min(fitting, key=cost, default=None)


def fits(reserved: Mapping[str, float], resources: Mapping[str, float]) -> bool:
    """Return whether `resources` cover all that is `reserved`."""
    return all(resources.get(name, 0) >= number for name, number in reserved.items())
