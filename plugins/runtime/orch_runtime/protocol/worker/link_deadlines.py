"""The rule for when a member reports a peer as unreachable because their link is missing. It performs no I/O.

A slow peer must not be mistaken for a dead one. So:

* All timeouts start again whenever any of the member's links makes progress.
* A peer whose operating system has accepted a TCP connection is never unreachable, because it may be busy in a long
  call. After a while the member reports it as *late*, and the leader decides: only the leader knows who is busy.
* The member measures time by counting its periodic checks. So if it is paused itself, the pause does not count against
  its peers.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from orch_core.contracts.ids import WorkerId, worker_order
from orch_core.timeouts import scaled

FORMING_DEADLINE_S = 1.0  # for a link to a neighbour, when a view starts
ON_DEMAND_DEADLINE_S = 2.0  # for any other link: as long as an existing link may be silent
SLOW_PEER_S = scaled(30.0)  # a peer whose kernel has accepted is late after this long
CHECK_S = 0.25  # between two checks


@dataclass(slots=True)
class LinkDeadlines:
    """The links that one member waits for in one view, and the time at which to check them next."""

    patience_s: float = FORMING_DEADLINE_S
    due_at: float | None = None
    _incoming: set[WorkerId] = field(default_factory=set)
    _outgoing: set[WorkerId] = field(default_factory=set)
    _accepted: set[WorkerId] = field(default_factory=set)
    _witnesses: set[WorkerId] = field(default_factory=set)
    _waited_s: float = 0.0  # since the last progress

    @property
    def late(self) -> tuple[WorkerId, ...]:
        """The peers whose kernels have accepted a connection, but whose links have been missing for SLOW_PEER_S."""
        if self._waited_s < SLOW_PEER_S:
            return ()
        return tuple(sorted((self._incoming | self._outgoing) & self._accepted, key=worker_order))

    def lacks(self, peer: WorkerId) -> bool:
        """Return whether a link to or from `peer` is still missing."""
        return peer in self._incoming or peer in self._outgoing or peer in self._witnesses

    def wait_for(self, peers: Iterable[WorkerId], now: float, *, both_ways: bool) -> None:
        """Start the timeout for this member's connections to `peers`.

        If `both_ways` is true, each peer must also connect to this member in time.
        """
        self._outgoing.update(peers)
        if both_ways:
            self._incoming.update(self._outgoing)
        self._progress(now)

    def wait_for_kernels(self, witnesses: Iterable[WorkerId], now: float) -> None:
        """Start the timeout for test connections to the members `witnesses`, which show whether the network works.

        It is enough that a member's operating system accepts the TCP connection.
        """
        self._witnesses.update(witnesses)
        self._progress(now)

    def accepted(self, peer: WorkerId, now: float) -> None:
        """Record that the peer's kernel has accepted a connection."""
        if peer not in self._accepted:
            self._accepted.add(peer)
            self._witnesses.discard(peer)
            self._progress(now)

    def unanswered(self, peer: WorkerId) -> None:
        """Record that TCP connections to `peer`, which succeeded earlier, now get no answer.

        Unless that changes, the peer counts as unreachable `patience_s` seconds from now.
        """
        if peer in self._accepted:
            self._accepted.remove(peer)
            self._waited_s = 0.0

    def linked_to(self, peer: WorkerId, now: float) -> None:
        self._accepted.add(peer)
        self._outgoing.discard(peer)
        self._progress(now)

    def linked_from(self, peer: WorkerId, now: float) -> None:
        self._incoming.discard(peer)
        self._progress(now)

    def overdue(self, now: float) -> tuple[WorkerId, ...]:
        """Return the peers whose links have been missing for too long, and set the time of the next check."""
        if self.due_at is None or now < self.due_at:
            return ()
        self.due_at = now + CHECK_S
        self._waited_s = self._waited_s + CHECK_S
        if self._waited_s < self.patience_s:
            return ()
        missing = (self._incoming | self._outgoing | self._witnesses) - self._accepted
        return tuple(sorted(missing, key=worker_order))

    def _progress(self, now: float) -> None:
        self._waited_s = 0.0
        self.due_at = now + CHECK_S if self._incoming or self._outgoing or self._witnesses else None
