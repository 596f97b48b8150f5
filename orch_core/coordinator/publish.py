"""The leader's published cluster state and progress, and the client streams that read them.

A stream has no queue. It remembers which revision and which progress it sent last, and takes the newest when it is
ready for more. A slow receiver therefore costs no memory and sees only current values.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.ids import Term
from orch_core.contracts.status import Progress
from orch_core.rpc.wire import Update


class Board:
    """The newest committed cluster state and the newest progress, as published by the leader.

    The board is open while this replica leads. Progress is not committed to consensus.
    """

    def __init__(self) -> None:
        self.term: Term | None = None  # None: closed
        self.cluster_state: ClusterState | None = None
        self.progress: Progress | None = None
        self._bytes: dict[bool, bytes] = {}  # is it the short form for workers? -> encoded cluster state
        self._progress_bytes = b""
        self._progress_numbers = {False: 0, True: 0}  # short form? -> sequence number of the newest progress
        self._changed = asyncio.Event()

    def open(self, term: Term, cluster_state: ClusterState) -> None:
        """Start publishing for a new leader term, beginning with `cluster_state`."""
        self.term = term
        self.progress, self._progress_bytes = None, b""
        self.put(cluster_state)

    def put(self, cluster_state: ClusterState) -> None:
        """Publish a newly committed cluster state, encoding it once for all streams."""
        self.cluster_state = cluster_state
        self._bytes = {False: codec.encode(cluster_state), True: codec.encode(for_workers(cluster_state))}
        self._wake()

    def show(self, progress: Progress, *, to_workers: bool = True) -> None:
        """Publish new progress to agents, and to workers if `to_workers` is set. Workers use it only as a heartbeat."""
        self.progress = progress
        self._progress_bytes = codec.encode(progress)
        self._progress_numbers[False] += 1
        self._progress_numbers[True] += to_workers
        self._wake()

    def close(self) -> None:
        """End all streams, because this replica is no longer the leader."""
        self.term = None
        self._wake()

    async def read(self, *, short: bool) -> AsyncIterator[Update]:
        """Yield the current cluster state, then the newest state and progress as they change, until the board closes.

        With `short`, the cluster state is in the short form for workers.
        """
        term, revision, number = self.term, -1, -1
        while self.term is not None and self.term == term:
            changed = self._changed
            cluster_state = self.cluster_state
            assert cluster_state is not None
            new_document, new_progress = cluster_state.revision != revision, self._progress_numbers[short] != number
            revision, number = cluster_state.revision, self._progress_numbers[short]
            if new_document or new_progress:
                yield Update(
                    self._bytes[short] if new_document else None,
                    self._progress_bytes if new_progress else None,
                    term,
                    revision if new_document else 0,
                    cluster_state.lineage if new_document else (),
                    tuple(replica.address for replica in cluster_state.coordinators) if new_document else (),
                )
            else:
                await changed.wait()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


def for_workers(cluster_state: ClusterState) -> ClusterState:
    """Return the short form of the cluster state that workers receive, which omits history and alert settings."""
    return replace(cluster_state, views=cluster_state.views[-1:], events=(), recoveries=(), deaths=(), dashboard=None)
