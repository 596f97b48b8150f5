"""A synthetic job with eight workers on each of many hosts, and its checkpoints, for tests and benchmarks.

The workers of node3 are dead, w42 is slow, w50 is often restarted, and w57 is joining.
"""

import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from orch_core.contracts.cluster_state import Cause, ClusterState, IncarnationState, Slot, View, ViewMember
from orch_core.contracts.consensus import ConsensusStatus
from orch_core.contracts.ids import (
    CoordinatorId,
    GlobalStep,
    JobName,
    Shard,
    Term,
    ViewNumber,
    WorkerId,
    slot_and_incarnation,
)
from orch_core.contracts.job import JobFile, JobSpec, JobStatus
from orch_runtime.agent.report.display_interface import JobSnapshot
from orch_runtime.coordinator.status_document import status_json
from orch_runtime.messages.status import AgentProgress, Progress, WorkerProgress
from orch_runtime.status_types import StatusJson
from orch_testing.checkpoint import MemoryStore

PER_HOST, DEAD_HOST, SLOW, RESTARTED, JOINING = 8, 3, 42, 50, 57
STEP, KILLED = GlobalStep(1200), "was killed by signal 9"


def _row(index: int) -> WorkerProgress:
    worker, host = WorkerId(f"w{index}.{4 if index == RESTARTED else 1}"), f"node{index // PER_HOST}"
    if index // PER_HOST == DEAD_HOST:
        return WorkerProgress(worker, None, host, "gone", (), None, KILLED)
    if index == JOINING:
        return WorkerProgress(worker, 4000 + index, host, "starting", (), None, "importing")
    pass_ms = 340.0 if index == SLOW else 200.0 + index % 7
    return WorkerProgress(
        worker, 4000 + index, host, "member", (Shard(index),), GlobalStep(STEP - index % 2), pass_ms=pass_ms
    )


def snapshot(workers: int) -> JobSnapshot:
    """Return what a display knows of the job just after it has lost the host."""
    rows, spec = tuple(map(_row, range(workers))), JobSpec(name=JobName("job"), workers=workers, max_workers=workers)
    members, dead = ([row.id for row in rows if row.state == state] for state in ("member", "gone"))
    reason = "; ".join(f"{worker} {KILLED}" for worker in dead)
    view = View(ViewNumber(2), tuple(ViewMember(worker, "") for worker in members), Cause.DEATH, reason, STEP, 9.0)
    slots = tuple(Slot(slot_and_incarnation(row.id)[0], row.id, IncarnationState(row.state), row.host) for row in rows)
    state = replace(ClusterState(spec, 1.0), status=JobStatus.RUNNING, places=slots, views=(view,), views_total=2)
    state = replace(state, wanted=workers)
    for worker in dead:
        state = state.with_event(10.0, "died", f"{worker} {KILLED}", worker, host=f"node{DEAD_HOST}", cause="SIGKILL")
    state = state.with_event(
        10.0, "view", f"view 2: {', '.join(members)} ({reason})", view=view.number, cause="death", workers=view.workers
    )
    agents = tuple(AgentProgress(host, PER_HOST, PER_HOST) for host in dict.fromkeys(row.host for row in rows))
    progress = Progress(STEP, means={"loss": 1.5}, samples_per_s=65e3, steps_per_s=2.0, workers=rows, agents=agents)
    return JobSnapshot(spec, 1.0, state, progress, Term(1), "c0", (), stopping=False)


def status(seen: JobSnapshot) -> StatusJson:
    """Return the leader's answer to `orch status --json` for a snapshot."""
    leader = ConsensusStatus(CoordinatorId("c0"), "leader", Term(1), leader=CoordinatorId("c0"), quorum=True)
    return status_json(
        JobFile(seen.spec.name, 1, (), "", seen.spec, 1.0), 1, leader, seen.cluster_state, seen.progress, 11.0
    )


class CountingStore(MemoryStore):
    """A store in memory that counts its requests by kind, and answers each after `delay_s`."""

    def __init__(self, delay_s: float = 0.0) -> None:
        super().__init__()
        self.requests, self.delay_s, self._counting = Counter[str](), delay_s, threading.Lock()

    def _count(self, kind: str) -> None:
        with self._counting:
            self.requests[kind] += 1
        time.sleep(self.delay_s)

    def put(self, key: str, data: bytes | Iterator[bytes]) -> None:
        self._count("put")
        super().put(key, data)

    def get(self, key: str, start: int = 0, stop: int | None = None) -> bytes:
        self._count("get")
        return super().get(key, start, stop)

    def list(self, prefix: str) -> Iterator[str]:
        self._count("list")
        return super().list(prefix)

    def delete(self, key: str) -> None:
        self._count("delete")
        super().delete(key)
