"""The board on which the leader publishes, and the streams that read it.

A stream has no queue: it remembers which document and which progress it has passed on, and takes the newest when it is
ready for more. So a slow receiver costs nothing and sees only what is still true.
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
    """Open while this replica leads. What is on it has been committed, progress excepted."""

    def __init__(self) -> None:
        self.term: Term | None = None  # None: closed
        self.cluster_state: ClusterState | None = None
        self.progress: Progress | None = None
        self._bytes: dict[bool, bytes] = {}  # short form? -> the document
        self._progress_bytes = b""
        self._progress_numbers = {False: 0, True: 0}  # of the newest one for each form
        self._changed = asyncio.Event()

    def open(self, term: Term, cluster_state: ClusterState) -> None:
        self.term = term
        self.progress, self._progress_bytes = None, b""
        self.put(cluster_state)

    def put(self, cluster_state: ClusterState) -> None:
        """A newer document is committed. Encoded once for all streams."""
        self.cluster_state = cluster_state
        self._bytes = {False: codec.encode(cluster_state), True: codec.encode(for_workers(cluster_state))}
        self._wake()

    def show(self, progress: Progress, *, to_workers: bool = True) -> None:
        """Workers need none of it: to them it is a sign of life."""
        self.progress = progress
        self._progress_bytes = codec.encode(progress)
        self._progress_numbers[False] += 1
        self._progress_numbers[True] += to_workers
        self._wake()

    def close(self) -> None:
        """This replica leads no more: all streams end."""
        self.term = None
        self._wake()

    async def read(self, *, short: bool) -> AsyncIterator[Update]:
        """What one stream sends: the document at once, then the newest of everything. Ends when the board closes."""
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
                )
            else:
                await changed.wait()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()


def for_workers(cluster_state: ClusterState) -> ClusterState:
    """The part that workers need: no history."""
    return replace(cluster_state, views=cluster_state.views[-1:], events=(), recoveries=(), deaths=())
