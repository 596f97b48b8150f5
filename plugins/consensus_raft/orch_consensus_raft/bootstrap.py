"""Cluster bootstrap: how the replicas agree on the first configuration before any of them may lead.

Raft assumes that the first configuration is given (section 6 of the paper). Here a configuration contains disk ids,
which are drawn at random when a replica first starts, so the replicas have to exchange them. A replica with an empty
disk cannot tell whether it is new or has lost its data. The rule is therefore strict: **a replica without a log may
campaign only if all others, not just a majority, have persisted its disk id**. As long as one of them keeps that
record, another disk under the same replica id is refused.

1. A new replica introduces itself to all others. Once it has introductions from all of them, it persists their disk
   ids, permanently: a configuration that lacks only itself.
2. It introduces itself again, with the configuration that it has persisted. Once all others have sent a matching
   configuration, it adds itself and may campaign.

A replica that misses the end of this exchange learns the configuration from the first leader's first entry.

A majority would not be enough. Suppose c0 and c1 start a job without c2, and c1 loses its disk. If c0 is then
unreachable, c1 and c2 see what c0 and c1 saw before: two replicas without data. They would start the job from scratch.
"""

import hashlib
from collections.abc import Sequence

from orch_consensus_raft.messages import NO_DISK, Configuration, DiskId, Disks
from orch_core.contracts.ids import CoordinatorId


def first_configuration(voters: Disks) -> Configuration:
    """Return the configuration of a new group, with a group id that all founders derive from their disk ids."""
    digest = hashlib.sha256(repr(sorted(voters.items())).encode()).digest()
    return Configuration(voters, group=int.from_bytes(digest[:8]))


class Founding:
    """The bootstrap state of a replica that is not in the configuration yet: the introductions it has received."""

    def __init__(self, me: CoordinatorId, disk: DiskId, others: Sequence[CoordinatorId]) -> None:
        self._me, self._disk, self._others = me, disk, others
        self._heard: dict[CoordinatorId, tuple[DiskId, Disks]] = {}

    @property
    def missing(self) -> tuple[CoordinatorId, ...]:
        """The peers that have not introduced themselves yet. The bootstrap needs all peers."""
        return tuple(peer for peer in self._others if peer not in self._heard)

    @property
    def is_refused(self) -> bool:
        """Whether some peer's configuration lists this replica with a different disk."""
        known = [configuration.get(self._me, NO_DISK) for _, configuration in self._heard.values()]
        return any(disk not in (NO_DISK, self._disk) for disk in known)

    def hear(self, peer: CoordinatorId, disk: DiskId, voters: Disks) -> None:
        """Record the disk id and the persisted voters from an introduction, if `peer` is a founder."""
        if peer in self._others:
            self._heard[peer] = disk, voters

    def lose(self, peer: CoordinatorId) -> None:
        """Forget the introduction of a disconnected `peer`, because it may return with another disk."""
        self._heard.pop(peer, None)

    def next(self, written: Disks) -> Disks | None:
        """Return the next voters to persist after `written`, or None if the bootstrap is blocked or done."""
        if self.missing or self._me in written:
            return None
        others = {peer: disk for peer, (disk, _) in self._heard.items()}
        whole = {**others, self._me: self._disk}
        if others and not written:
            return others if all(self._agrees(peer, whole) for peer in others) else None
        return whole if all(self._has_written(peer, {**written, self._me: self._disk}) for peer in others) else None

    def _agrees(self, peer: CoordinatorId, whole: Disks) -> bool:
        """Return whether everything that `peer` has persisted so far is consistent with the configuration `whole`."""
        return self._heard[peer][1].items() <= whole.items()

    def _has_written(self, peer: CoordinatorId, whole: Disks) -> bool:
        """Return whether `peer` has persisted the configuration `whole`, apart from its own entry."""
        disk, written = self._heard[peer]
        return {**written, peer: disk} == whole
