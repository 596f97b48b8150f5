"""Three real coordinators that serve up to 1,024 stand-in workers and their agents, while workers die and rejoin.

    python benchmarks/scale_stand_ins.py [--workers 1024] [--seconds 60] [--deaths 6] [--kill-leader] [--json]

A stand-in has its own stream to the leader, and sends the statuses of a real process at the real rates, but trains
nothing. All stand-ins share one process, which decodes each cluster state once. Everything is on loopback, so without
TLS. Seconds include the time that this one process needs for all of its streams.
"""

import argparse
import asyncio
import contextlib
import gc
import json
import os
import random
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any

from scale_decide import PER_HOST, decide_timings, status_of

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import Cause, ClusterState, View
from orch_core.contracts.ids import AgentId, CoordinatorId, JobName, WorkerId, worker_id
from orch_core.contracts.job import CoordinatorAddress, JobFile, JobSpec
from orch_core.network import links
from orch_runtime.local.priority import lower_priority
from orch_runtime.local.resource_limits import raise_file_limit
from orch_runtime.messages.status import AgentStatus, Offer, Phase, ProcessReport, ProcessState, Status
from orch_runtime.protocol.leader.failure_detector import HEARTBEAT_S
from orch_runtime.rpc.leader_stream import LeaderStream

__all__ = ["decide_timings", "serve_stand_ins"]

PATIENCE_S = 90.0  # for each thing that must happen
LOOK_S = 0.02
CALM_S = 4.0
CONNECTING = 64  # stand-ins at a time: they share one process, whereas real ones start on many hosts


class StandIn:
    """A client of the leader that sends its status with each heartbeat, and when it calls `send`."""

    def __init__(self, crowd: Crowd, name: str) -> None:
        self.crowd = crowd
        self.name = name
        self.sequence = 0
        self.stream = LeaderStream([row.address for row in crowd.job.coordinators], crowd.job.token, name)
        self.task = crowd.tasks.create_task(self._run())

    def status(self) -> Status:
        raise NotImplementedError

    def see(self, state: ClusterState) -> None:
        raise NotImplementedError

    def send(self) -> None:
        self.sequence += 1
        self.stream.send(self.status())

    async def _run(self) -> None:
        await self.crowd.connecting.acquire()
        async with self.stream, asyncio.TaskGroup() as group:
            group.create_task(self._listen())
            self.send()
            await self.crowd.until("a connection", lambda: self.stream.leader is not None)
            self.crowd.connecting.release()
            await asyncio.sleep(random.random() * HEARTBEAT_S)
            while True:
                self.send()
                await asyncio.sleep(HEARTBEAT_S)

    async def _listen(self) -> None:
        crowd = self.crowd
        async for update in self.stream.updates():
            crowd.received += len(update.cluster_state or b"") + len(update.progress or b"")
            crowd.terms.add(update.term)
            if update.cluster_state is not None:
                if update.revision not in crowd.states:
                    crowd.states[update.revision] = codec.decode(ClusterState, update.cluster_state)
                    for old in sorted(crowd.states)[:-16]:
                        del crowd.states[old]
                self.see(crowd.states.get(update.revision) or crowd.state)


class Worker(StandIn):
    view: View | None = None  # the newest one of which it is a member
    known: ClusterState | None = None
    broken: Mapping[str, Any] = MappingProxyType({})  # the fields that report its last broken link

    def status(self) -> Status:
        me = WorkerId(self.name)
        view = self.view
        if view is None:
            reached = tuple(self.known.slot_of) if self.known is not None and self.known.view is not None else ()
            return status_of(me, Phase.READY, sequence=self.sequence, reached=reached)
        step, within = divmod(time.time() - self.crowd.job.started_at, 1.0)
        position = {"applied": int(step) - 1, "entered": int(step), "computing": 0 if within < 0.7 else None}
        rest = {"view": view.number, "opened": view.number, **self.broken, "means": {"loss": within}}
        return status_of(me, Phase.TRAINING, sequence=self.sequence, steps_per_s=1.0, **position, **rest)

    def see(self, state: ClusterState) -> None:
        self.known = state
        view = state.view
        if view is not None and self.name in view.worker_set and (self.view is None or self.view.number < view.number):
            self.view = view
            self.send()


class Agent(StandIn):
    def __init__(self, crowd: Crowd, name: str) -> None:
        super().__init__(crowd, name)
        self.processes: dict[str, ProcessReport] = {}  # by slot

    def status(self) -> Status:
        processes = tuple(self.processes.values())
        return AgentStatus(AgentId(self.name), self.sequence, self.name, processes, offer=Offer(PER_HOST))

    def see(self, state: ClusterState) -> None:
        for assignment in state.assignments:
            if assignment.agent == self.name:
                worker = worker_id(assignment.place, assignment.life)
                last = self.processes.get(assignment.place)
                if last is None or (last.worker != worker and last.state is ProcessState.EXITED):
                    self.processes[assignment.place] = ProcessReport(worker, 1, ProcessState.RUNNING)
                    self.crowd.workers[worker] = Worker(self.crowd, worker)
                    self.send()


class Crowd:
    """All stand-ins of a job, and what they have received."""

    def __init__(self, job: JobFile, tasks: asyncio.TaskGroup) -> None:
        self.job = job
        self.tasks = tasks
        self.states = {0: ClusterState(job.spec, job.started_at)}  # the newest ones, by revision
        self.connecting = asyncio.Semaphore(CONNECTING)
        self.received = 0  # bytes
        self.terms: set[int] = set()
        self.workers: dict[str, Worker] = {}
        self.agents = [Agent(self, f"a{host:03}") for host in range(job.spec.workers // PER_HOST)]

    @property
    def state(self) -> ClusterState:
        return self.states[max(self.states)]

    def is_complete(self) -> bool:
        """Return whether all slots are in a formed view."""
        view = self.state.view
        is_formed = view is not None and self.state.formed == view.number
        return is_formed and view is not None and len(view.worker_set & self.workers.keys()) == self.job.spec.workers

    async def until(self, what: str, has_happened: Callable[[], bool]) -> float:
        """Wait for something, and return the seconds that it took."""
        began = time.monotonic()
        while not has_happened():
            if time.monotonic() - began > PATIENCE_S:
                raise TimeoutError(f"{what} has not happened within {PATIENCE_S:.0f} s")
            await asyncio.sleep(LOOK_S)
        return round(time.monotonic() - began, 3)

    async def kill_one(self) -> float:
        """Kill a worker, and return the seconds until the last of the others has a view without it."""
        agent = random.choice(self.agents)
        slot, report = random.choice([*agent.processes.items()])
        self.workers.pop(report.worker).task.cancel()
        agent.processes[slot] = ProcessReport(report.worker, 1, ProcessState.EXITED, -9)
        agent.send()
        others = [*self.workers.values()]
        began = time.monotonic()
        for worker in others:  # their links break
            worker.broken = {"broken": worker.view and worker.view.number, "broken_peers": (report.worker,)}
            worker.send()
        await self.until("a new view", lambda: all(w.view and report.worker not in w.view.worker_set for w in others))
        return round(time.monotonic() - began, 3)


def serve_stand_ins(
    workers: int = 1024, seconds: float = 60.0, deaths: int = 6, *, kill_leader: bool = False
) -> dict[str, Any]:
    """Serve `workers` stand-ins, a multiple of 8, for at least `seconds`, and return what was measured.

    `elections` counts those after the first. With `kill_leader` the leader is killed afterwards, which is reported
    separately. Raises CalledProcessError if the job does not start or recover.
    """
    command = [sys.executable, __file__, "--json", f"--workers={workers}", f"--seconds={seconds}", f"--deaths={deaths}"]
    return dict(json.loads(subprocess.check_output([*command, *["--kill-leader"] * kill_leader])))


def _serve(workers: int, seconds: float, deaths: int, *, kill_leader: bool) -> dict[str, Any]:
    raise_file_limit()
    lower_priority()  # ahead of ordinary programs, as real control threads are, but behind the coordinators
    gc.disable()  # a collection would stop all stand-ins at once
    with tempfile.TemporaryDirectory() as folder, _coordinators(Path(folder), workers) as (job, processes):
        return asyncio.run(_measure(job, processes, seconds, deaths, kill_leader=kill_leader))


async def _measure(
    job: JobFile, processes: Sequence[subprocess.Popen[bytes]], seconds: float, deaths: int, *, kill_leader: bool
) -> dict[str, Any]:
    async with _crowd(job) as crowd:
        found: dict[str, Any] = {"workers": job.spec.workers, "agents": len(crowd.agents)}
        found["start_s"] = await crowd.until("the start", crowd.is_complete)
        await crowd.until("the first view", lambda: all(w.known and w.known.formed for w in crowd.workers.values()))
        address = crowd.agents[0].stream.leader
        leader = next(p for p, row in zip(processes, job.coordinators, strict=True) if row.address == address)
        began = time.monotonic()
        received = crowd.received
        cpu_s = _cpu_s(leader.pid)
        own_s = time.process_time()
        await asyncio.sleep(min(CALM_S, seconds))
        calm_s = time.monotonic() - began
        found["calm_bytes_per_worker_and_s"] = round((crowd.received - received) / calm_s / job.spec.workers)
        found["calm_leader_busy_percent"] = round(100 * (_cpu_s(leader.pid) - cpu_s) / calm_s)
        found["death_to_view_everywhere_s"] = []
        for death in range(1, deaths + 1):
            found["death_to_view_everywhere_s"].append(await crowd.kill_one())
            await crowd.until("the join", crowd.is_complete)
            await asyncio.sleep(began + seconds * death / deaths - time.monotonic())
        await asyncio.sleep(began + seconds - time.monotonic())
        took_s = time.monotonic() - began
        found |= {
            "seconds": round(took_s, 1),
            "deaths": deaths,
            "elections": len(crowd.terms) - 1,
            "evictions": _evictions(crowd.state),
            "views": crowd.state.views_total,
            "leader_busy_percent": round(100 * (_cpu_s(leader.pid) - cpu_s) / took_s),
            "stand_ins_busy_percent": round(100 * (time.process_time() - own_s) / took_s),
        }
        if kill_leader:
            print(json.dumps(found), file=sys.stderr)  # in case the failover times out
            leader.kill()
            clients = [*crowd.agents, *crowd.workers.values()]
            found_s = await crowd.until(
                "a failover", lambda: all(c.stream.leader not in (None, address) for c in clients)
            )
            await crowd.kill_one()
            found["failover"] = {"all_reconnected_s": found_s, "evictions": _evictions(crowd.state)}
        return found


def _evictions(state: ClusterState) -> int:
    """Count the views that removed a living worker."""
    return sum(view.cause in (Cause.SILENCE, Cause.UNREACHABLE) or "silent" in view.reason for view in state.history)


def _cpu_s(pid: int) -> float:
    return time.clock_gettime((~pid << 3) | 2)  # the clock that clock_getcpuclockid(3) returns


@contextlib.asynccontextmanager
async def _crowd(job: JobFile) -> AsyncIterator[Crowd]:
    async with asyncio.TaskGroup() as tasks:
        crowd = Crowd(job, tasks)
        yield crowd
        for client in (*crowd.agents, *crowd.workers.values()):
            client.task.cancel()


@contextlib.contextmanager
def _coordinators(folder: Path, workers: int) -> Iterator[tuple[JobFile, list[subprocess.Popen[bytes]]]]:
    with contextlib.ExitStack() as stack:

        def address() -> str:
            return f"127.0.0.1:{stack.enter_context(links.reserve('127.0.0.1:0')).getsockname()[1]}"

        rows = tuple(CoordinatorAddress(CoordinatorId(f"c{index}"), address(), address()) for index in range(3))
        spec = JobSpec(JobName("scale"), shards=workers, workers=workers, min_workers=1, max_workers=workers)
        job = JobFile(spec.name, os.getpid(), rows, secrets.token_hex(32), spec, time.time())
        (folder / "job.json").write_bytes(codec.encode(job))
        processes = []
        for row in rows:
            command = [sys.executable, "-m", "orch_runtime.coordinator.main", "--job-file", f"{folder}/job.json"]
            log = stack.enter_context((folder / f"{row.id}.log").open("wb"))
            processes.append(stack.enter_context(subprocess.Popen([*command, "--id", row.id], stderr=log)))
            stack.callback(processes[-1].kill)
        yield job, processes


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=1024, help="a multiple of 8")
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--deaths", type=int, default=6)
    parser.add_argument("--kill-leader", action="store_true", help="afterwards, to measure the failover")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.workers < PER_HOST or options.workers % PER_HOST:
        parser.error(f"give a multiple of {PER_HOST} workers")
    result = _serve(options.workers, options.seconds, options.deaths, kill_leader=options.kill_leader)
    print(json.dumps(result, indent=None if options.json else 2))
