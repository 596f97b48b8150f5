"""Coordinators in the test's event loop, with real gRPC on loopback, the real `Leader`, and fake consensus.

::

    async with ControlPlane() as plane:
        await plane.elect("c0")
        async with LeaderStream(plane.addresses, plane.token, "w0.1") as stream: ...
"""

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from orch_core.contracts.address import joined
from orch_core.contracts.ids import CoordinatorId, JobName, WorkerId
from orch_core.contracts.job import CoordinatorAddress, JobFile, JobSpec
from orch_core.network import links
from orch_runtime.coordinator.election_monitor import ElectionMonitor
from orch_runtime.coordinator.leader_loop import Leader
from orch_runtime.coordinator.main import start_server
from orch_runtime.coordinator.publisher import Publisher
from orch_runtime.coordinator.service import Service
from orch_runtime.messages.status import Phase, WorkerStatus
from orch_runtime.protocol.leader import next_cluster_state
from orch_runtime.protocol.leader.leader_state import Decide
from orch_runtime.protocol.leader.pluggable_rules import Rules
from orch_runtime.rpc import wire
from orch_testing.polling import await_until, hang_limit
from tests.support.fake_consensus import FakeCluster

HANG_S = hang_limit(30.0)
TOKEN = "a secret of 32 bytes, or nearly so"


@dataclass(frozen=True, slots=True)
class Coordinator:
    """The parts of one running coordinator that a test may inspect."""

    board: Publisher
    leader: Leader
    service: Service
    stack: contextlib.AsyncExitStack


class ControlPlane:
    """The coordinators of one test job, which have no leader until :meth:`elect` is called."""

    def __init__(
        self,
        replicas: int = 3,
        *,
        workers: int = 1,
        min_workers: int = 1,
        decide: Decide = next_cluster_state.decide,
        folder: Path | None = None,
        host: str = "127.0.0.1",
        insecure: bool = False,
    ) -> None:
        self.token = TOKEN
        ids = [CoordinatorId(f"c{i}") for i in range(replicas)]
        self._reserved = [links.reserve(joined(host, 0)) for _ in ids]
        rows = tuple(CoordinatorAddress(i, joined(*s.getsockname())) for i, s in zip(ids, self._reserved, strict=True))
        spec = JobSpec(JobName("test"), workers=workers, min_workers=min_workers, max_workers=workers)
        self.job = JobFile(JobName("test"), 0, rows, TOKEN, spec, started_at=1000.0, insecure=insecure)
        self.consensus = FakeCluster(ids)
        self.coordinators: dict[str, Coordinator] = {}
        self._decide = decide
        self._folder = folder  # which gets a job folder for each coordinator
        self._tasks: dict[str, list[asyncio.Task[None]]] = {}

    @property
    def addresses(self) -> Sequence[str]:
        return [row.address for row in self.job.coordinators]

    def address(self, coordinator: str) -> str:
        return next(row.address for row in self.job.coordinators if row.id == coordinator)

    async def __aenter__(self) -> Self:
        for row in self.job.coordinators:
            await self.start(row.id)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for name in list(self.coordinators):
            await self.stop(name)
        for reserved in self._reserved:
            reserved.close()

    async def start(self, name: str) -> None:
        me, board = CoordinatorId(name), Publisher()
        consensus = self.consensus.replicas[me]
        leader = Leader(
            consensus,
            self.job.spec,
            board,
            ElectionMonitor(consensus),
            started_at=self.job.started_at,
            rules=Rules(decide=self._decide),
        )
        if (folder := self._folder and self._folder / name) is not None:
            folder.mkdir(exist_ok=True)
        service = Service(
            self.job, consensus, board, leader, folder, wire.link_mode(self.address(name), self.job.tls_token)
        )
        stack = contextlib.AsyncExitStack()
        await start_server(service, self.address(name), stack, TOKEN)
        self.coordinators[name] = Coordinator(board, leader, service, stack)
        self._tasks[name] = [asyncio.create_task(leader.run()), asyncio.create_task(service.follow())]

    async def stop(self, name: str) -> None:
        """Stop one coordinator without triggering an election."""
        coordinator = self.coordinators.pop(name)
        tasks = self._tasks.pop(name)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await coordinator.stack.aclose()
        for task in tasks:
            if not task.cancelled():
                task.result()

    async def elect(self, name: str | None) -> None:
        """Make `name` the leader and wait for its first commit. With None, wait until there is no leader."""
        await self.consensus.elect(None if name is None else CoordinatorId(name))
        term = self.consensus.term
        await await_until(
            lambda: all(
                (c.board.term == term) if n == name else c.board.term is None for n, c in self.coordinators.items()
            )
        )


def worker_status(worker: str, sequence: int = 1, phase: Phase = Phase.STARTING, doing: str = "") -> WorkerStatus:
    """Return a minimal worker status."""
    return WorkerStatus(WorkerId(worker), sequence, 4711, "here", "127.0.0.1:1", phase, doing)
