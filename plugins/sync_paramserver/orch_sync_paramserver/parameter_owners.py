"""The assignment of parameters to owners, which balances bytes between members and moves as little as possible."""

from collections.abc import Collection, Sequence

from orch_core.contracts.sync import Keeper

SLACK = 1.1  # a member keeps its parameters up to this multiple of an even share


def assign_owners(
    sizes: Sequence[int], members: Sequence[Keeper], held: Sequence[Collection[int]], copies: int
) -> list[tuple[int, ...]]:
    """Choose the owners of each parameter, on different hosts where possible.

    Dedicated servers own everything, and workers hold only the copies for which there are too few servers. Members that
    are leaving own nothing, unless all are leaving. The largest parameters are assigned first, so that small ones even
    out the load.

    Args:
        sizes: The size of each parameter in bytes.
        members: The members of the view.
        held: For each parameter, the indices of the members that hold its optimizer state now.
        copies: The number of owners that each parameter should have.

    Returns:
        For each parameter, the sorted indices of its owners.
    """
    load = [0] * len(members)
    staying = [member for member, keeper in enumerate(members) if not keeper.leaves] or range(len(members))
    servers = [member for member in staying if members[member].serves]
    most = SLACK * copies * sum(sizes) / len(staying)
    owners: list[tuple[int, ...]] = [()] * len(sizes)
    for index in sorted(range(len(sizes)), key=lambda index: (-sizes[index], index)):
        size, chosen = sizes[index], list[int]()
        while len(chosen) < min(copies, len(staying)):
            hosts = {members[member].host for member in chosen}
            free = [member for member in servers or staying if member not in chosen]
            chosen.append(
                min(
                    free or (member for member in staying if member not in chosen),
                    key=lambda member: (
                        members[member].host in hosts,
                        member not in held[index] or load[member] + size > most,
                        load[member],
                        member,
                    ),
                )
            )
        for member in chosen:
            load[member] += size
        owners[index] = tuple(sorted(chosen))
    return owners
