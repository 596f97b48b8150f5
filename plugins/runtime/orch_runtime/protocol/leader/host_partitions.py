"""The rules for how long the leader collects evidence of a network partition between hosts before it removes members.

Few links of the member tree cross such a cut, and the first report of one does not show which side is cut off. Judging
it at once would remove one member per view, and often a healthy one. So in a view that has several hosts and is not
fully connected, the leader waits until it can remove the smaller side in one view.
"""

from collections.abc import Mapping

from orch_core.contracts.cluster_state import Cause, View
from orch_core.contracts.ids import WorkerId
from orch_runtime.protocol.leader.failure_detector import MISSED_S, BrokenLinks, Observed
from orch_runtime.protocol.sharding.member_tree import RADIX

REPORTS_S = 0.5  # from the first report of an unreachable member until the others have arrived, too


def silence_judged_at(view: View, silent_from: Mapping[WorkerId, float], now: float) -> float | None:
    """Return the time until which silent members stay, because others on their hosts are about to be silent too.

    `silent_from` has the time at which each living member counts as silent. Returns None if there is no reason to wait.
    """
    first = min(silent_from.values(), default=now + 1)
    if now < first or not (host_of := _hosts(view)):
        return None
    affected = {host_of[worker] for worker, at in silent_from.items() if at <= now}
    return min(
        (at for w, at in silent_from.items() if host_of[w] in affected and now < at <= first + MISSED_S), default=None
    )


def conclusive(links: BrokenLinks, view: View, observed: Observed, now: float) -> tuple[BrokenLinks, float | None]:
    """Return the broken links if the leader may judge them now, and otherwise none, with the time to check again.

    Members test witnesses only while a view forms. So if links between hosts break later, a view with the same members
    comes first. If that breaks as well, witnesses have shown nothing, and the links themselves are judged.
    """
    host_of = _hosts(view) if links else {}
    if not host_of or all(host_of[one] == host_of[other] for one in links for other in links[one]):
        return links, None
    reports = [heard for worker in links if (heard := observed.workers.get(worker)) and heard.status.unreachable]
    reports = [heard for heard in reports if heard.status.view == view.number]
    if view.cause is not Cause.BROKEN and all(heard.status.broken == view.number for heard in reports):
        return {}, None
    due = min(heard.accuses_since or 0.0 for heard in reports) + REPORTS_S
    return (links, None) if now >= due else ({}, due)


def larger_sides(links: BrokenLinks, view: View) -> set[WorkerId]:
    """Return the members on the larger side of each cut between hosts; of equal sides, the one with the senior member.

    The known broken links are sparse, so removing whoever has the most of them would alternate between the sides.
    Connected broken links that do not all run between two sides are no cut, and have no larger side.
    """
    larger: set[WorkerId] = set()
    seen: set[WorkerId] = set()
    for senior in _hosts(view) if links else ():
        if senior in seen or senior not in links:
            continue
        side, other, layer = set[WorkerId](), set[WorkerId](), {senior}
        while layer:
            seen |= layer
            side, other = other, side | layer
            layer = set[WorkerId]().union(*(links[worker] for worker in layer)) - seen
        if all(links[worker].isdisjoint(one) for one in (side, other) for worker in one):
            larger |= max(side, other, key=lambda one: (len(one), senior in one))
    return larger


def _hosts(view: View) -> Mapping[WorkerId, str]:
    """Return the host of each member, or nothing if the view has one host or is fully connected."""
    hosts = view.hosts if len(view.members) > RADIX else ()
    return dict(zip(view.workers, hosts, strict=True)) if len({*hosts}) > 1 else {}
