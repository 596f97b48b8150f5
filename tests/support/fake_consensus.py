"""An in-memory consensus backend whose replicas share one committed document and whose leader the test chooses.

A test can hold commits back, to inspect what is visible before they complete.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence

from orch_core.contracts.consensus import Committed, Consensus, ConsensusStatus, Leadership
from orch_core.contracts.errors import ConfigurationError, LeadershipLost
from orch_core.contracts.ids import CoordinatorId, Term


class FakeCluster:
    """The shared state of one job's fake consensus replicas, which all run on one event loop."""

    def __init__(self, ids: Sequence[CoordinatorId]) -> None:
        self.committed: Committed | None = None
        self.history: list[Committed] = []
        self.term = Term(0)
        self.leader: CoordinatorId | None = None
        self.quorum = True
        self.unheard: tuple[CoordinatorId, ...] = ()
        self.refused: tuple[CoordinatorId, ...] = ()
        self.commits_pass = asyncio.Event()  # commits wait while this is cleared
        self.commits_pass.set()
        self.waiting = 0  # the number of waiting commits
        self.changed = asyncio.Condition()
        self.replicas = {name: FakeConsensus(self, name) for name in ids}

    async def elect(self, leader: CoordinatorId | None) -> None:
        """End the current leadership and make `leader` the leader of a new term, or leave no leader if it is None."""
        async with self.changed:
            self.leader = leader
            if leader is not None:
                self.term = Term(self.term + 1)
            self.changed.notify_all()

    async def commit(self, term: Term, document: bytes) -> None:
        self.waiting += 1
        try:
            await self.commits_pass.wait()
        finally:
            self.waiting -= 1
        if term != self.term or self.leader is None:
            raise LeadershipLost(f"the leadership of term {term} is over")
        async with self.changed:
            self.committed = Committed(document, term, len(self.history) + 1)
            self.history.append(self.committed)
            self.changed.notify_all()


class FakeConsensus(Consensus):
    def __init__(self, cluster: FakeCluster, me: CoordinatorId) -> None:
        self._cluster = cluster
        self._me = me

    async def start(self) -> None:
        pass

    async def close(self) -> None:
        pass

    async def lead(self) -> Leadership:
        cluster = self._cluster
        async with cluster.changed:
            await cluster.changed.wait_for(lambda: cluster.leader == self._me)
            return FakeLeadership(cluster, cluster.term)

    async def watch(self) -> AsyncIterator[Committed]:
        cluster = self._cluster
        seen = 0
        while True:
            async with cluster.changed:
                while len(cluster.history) == seen:
                    await cluster.changed.wait()
                newest = cluster.history[-1]
            seen = newest.index
            yield newest

    def status(self) -> ConsensusStatus:
        cluster = self._cluster
        role = "leader" if cluster.leader == self._me else "follower"
        written = len(cluster.history)
        return ConsensusStatus(
            self._me,
            role,
            cluster.term,
            cluster.leader,
            cluster.quorum,
            written,
            unheard=cluster.unheard,
            refused=cluster.refused,
        )


class FakeLeadership(Leadership):
    def __init__(self, cluster: FakeCluster, term: Term) -> None:
        self._cluster = cluster
        self.term = term
        self.document = cluster.committed.document if cluster.committed else None

    async def commit(self, document: bytes) -> None:
        await self._cluster.commit(self.term, document)

    async def replace(self, replica: CoordinatorId) -> None:
        if replica not in self._cluster.refused:
            raise ConfigurationError(f"{replica} answers")
        self._cluster.refused = tuple(other for other in self._cluster.refused if other != replica)

    async def resign(self) -> None:
        if self._cluster.term == self.term:
            await self._cluster.elect(None)

    async def lost(self) -> None:
        cluster = self._cluster
        async with cluster.changed:
            await cluster.changed.wait_for(lambda: cluster.leader is None or cluster.term != self.term)
