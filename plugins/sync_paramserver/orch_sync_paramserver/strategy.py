"""The parameter-server strategy, which averages gradients as all-reduce does but shards the optimizer state."""

from collections.abc import Collection, Sequence

from orch_core.contracts.sync import Keeper
from orch_core.dataplane import Bucket, Comm, GradientSync, Tensor
from orch_sync_paramserver.placement import Assignment, TablePlacement


class ParameterServer(GradientSync):
    """A strategy that keeps each parameter's optimizer state on only `copies` processes, the parameter's owners.

    Every worker gets the whole gradient, so the script clips, scales and logs as usual. Only a parameter's owners
    update it, all in the same way, and the other processes receive its new value.
    """

    reads_grad_later = False
    is_mean = True

    def __init__(self, copies: int = 2, *, servers: int = 0, move_mb: int = 32) -> None:
        self._placement = TablePlacement(copies, move_mb << 20, servers)

    async def reduce(self, bucket: Bucket, comm: Comm) -> Tensor:
        return await comm.mean(bucket.grad)

    def owners(
        self, sizes: Sequence[int], members: Sequence[Keeper], held: Sequence[Collection[int]]
    ) -> Sequence[Collection[int]]:
        return assign_owners(sizes, members, held, self._placement.copies)

    def block_placement(self) -> TablePlacement:
        return self._placement


def assign_owners(
    sizes: Sequence[int], members: Sequence[Keeper], held: Sequence[Collection[int]], copies: int
) -> list[tuple[int, ...]]:
    """Choose the processes that own each parameter's optimizer state, on different hosts where possible.

    The assignment balances bytes between members and moves as little as possible. Dedicated servers own everything, and
    workers hold only the copies for which there are too few servers. Members that are leaving own nothing, unless all
    are leaving. The largest parameters are assigned first, so that small ones even out the load.

    Args:
        sizes: The size of each parameter in bytes.
        members: The workers and dedicated servers that currently train together.
        held: For each parameter, the indices of the members that hold its optimizer state now.
        copies: The number of owners that each parameter should have.

    Returns:
        For each parameter, the sorted indices of its owners.
    """
    staying = [member for member, keeper in enumerate(members) if not keeper.leaves] or range(len(members))
    servers = {member: members[member].host for member in staying if members[member].serves}
    workers = {member: members[member].host for member in staying if member not in servers}
    if len(servers) >= copies or not workers:
        return [tuple(sorted(owners)) for owners in _spread(sizes, servers, held, copies)]
    worker_copies = copies - len(servers)
    on_other_hosts = {member: host for member, host in workers.items() if host not in servers.values()}
    eligible = on_other_hosts if len(on_other_hosts) >= worker_copies else workers
    return [tuple(sorted({*servers, *owners})) for owners in _spread(sizes, eligible, held, worker_copies)]


def _spread(
    sizes: Sequence[int], hosts: dict[int, str], held: Sequence[Collection[int]], copies: int
) -> list[set[int]]:
    """Choose up to `copies` owners for each parameter among the members in `hosts`, which maps them to their hosts."""
    copies = min(copies, len(hosts))
    assignment = Assignment(sizes, hosts)
    assignment.fill([copies] * len(sizes), held)
    has_lost_copies = any(len(hosts.keys() & holders) < copies for holders in held)
    has_empty_member = bool(set(hosts).difference(*held))
    if has_empty_member or not has_lost_copies:  # after a death, further moves would delay the lost copies
        assignment.balance()
    return assignment.holders
