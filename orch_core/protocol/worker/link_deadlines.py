"""The rule for when a member reports a peer as unreachable because their link is missing. It performs no I/O.

Slowness is not death. All deadlines run from the last progress on any of the member's links, and a peer whose kernel
has accepted a connection gets much longer: the network works, so the peer is only slow, and if it is stopped the leader
notices its silence. A member that was itself held up when a deadline passed starts that deadline again.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from orch_core.contracts.ids import WorkerId, worker_order

FORMING_DEADLINE_S = 1.0  # for a link to a neighbour, when a view starts
ON_DEMAND_DEADLINE_S = 2.0  # for any other link: as long as an existing link may be silent
SLOW_PEER_S = 30.0  # for a peer whose kernel has accepted: as long as the leader lets a running process be silent
LATE_S = 0.25  # a deadline that is checked this late shows that the member itself was held up


@dataclass(slots=True)
class LinkDeadlines:
    """The links that one member waits for in one view, and the time at which to check them next."""

    patience_s: float = FORMING_DEADLINE_S
    due_at: float | None = None
    _incoming: set[WorkerId] = field(default_factory=set)
    _outgoing: set[WorkerId] = field(default_factory=set)
    _accepted: set[WorkerId] = field(default_factory=set)
    _progress_at: float = 0.0
    _was_late: bool = False

    def lacks(self, peer: WorkerId) -> bool:
        """Return whether a link to or from `peer` is still missing."""
        return peer in self._incoming or peer in self._outgoing

    def wait_for(self, peers: Iterable[WorkerId], now: float, *, both_ways: bool) -> None:
        """Start waiting for the links to `peers` and, with `both_ways`, for those from them."""
        self._outgoing.update(peers)
        if both_ways:
            self._incoming.update(self._outgoing)
        self._progress(now)

    def accepted(self, peer: WorkerId, now: float) -> None:
        """Record that the peer's kernel has accepted a connection."""
        if peer not in self._accepted:
            self._accepted.add(peer)
            self._progress(now)

    def linked_to(self, peer: WorkerId, now: float) -> None:
        self._accepted.add(peer)
        self._outgoing.discard(peer)
        self._progress(now)

    def linked_from(self, peer: WorkerId, now: float) -> None:
        self._incoming.discard(peer)
        self._progress(now)

    def overdue(self, now: float) -> tuple[WorkerId, ...]:
        """Return the peers whose links have been missing for too long, and set the next deadline."""
        if self.due_at is None or now < self.due_at:
            return ()
        self._was_late = now > self.due_at + LATE_S and not self._was_late
        self.due_at = now + self.patience_s
        if self._was_late:
            return ()
        missing = self._incoming | self._outgoing
        if now < self._progress_at + SLOW_PEER_S:
            missing -= self._accepted
        return tuple(sorted(missing, key=worker_order))

    def _progress(self, now: float) -> None:
        self._progress_at = now
        self.due_at = now + self.patience_s if self._incoming or self._outgoing else None
