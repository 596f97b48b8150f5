"""The agent: starts workers as the real `children.reconcile` says, reaps them, and reports them."""

from __future__ import annotations

import signal
from copy import replace
from typing import TYPE_CHECKING, Any

from orch_core.contracts.ids import AgentId, GlobalStep, WorkerId
from orch_core.contracts.job import JobStatus
from orch_runtime.agent.report.reporter import ExitRecord, Reporter, first_failure
from orch_runtime.messages.status import Offer
from orch_runtime.protocol.agent import worker_restarts
from orch_runtime.protocol.agent.shutdown import Shutdown
from orch_runtime.protocol.leader.failure_detector import HEARTBEAT_S
from tests.simulator.coordinator import Client
from tests.simulator.worker import Worker
from tests.simulator.world import Connection, Violation

if TYPE_CHECKING:
    from tests.simulator.simulation import Simulation

NAME = AgentId("agent")


class Agent(Client):
    """The only one of its job, or one of several that offers to run some workers."""

    def __init__(self, simulation: Simulation, name: str = NAME, offer: Offer | None = None) -> None:
        super().__init__(simulation, name, name)
        self.reporter = Reporter(name, AgentId(name), offer)
        self.reporter.started_at = self.world.now
        self.processes: dict[WorkerId, worker_restarts.Process] = {}
        self.stop = ""
        self.heard_at: float | None = None
        self.closing = self._begin()
        self._by_pid: dict[int, Worker] = {}
        self._due: float | None = None
        self._outcome: JobStatus | None = None

    def _begin(self) -> Shutdown:
        return Shutdown(self.simulation.spec.grace_s, leaves=self.reporter.offer is not None, led_at=self.world.now)

    @property
    def is_over(self) -> bool:
        """It was told to end, and has."""
        busy = any(process.alive for process in self.processes.values())
        return self.closing.is_asked and self.closing.is_over(self.cluster_state, self.world.now, busy=busy)

    @property
    def outcome(self) -> JobStatus | None:
        """The status with which it has exited for lack of a leader, or None if it still runs."""
        closing, busy = self.closing, any(process.alive for process in self.processes.values())
        if self._outcome is None and closing.is_over(self.cluster_state, self.world.now, busy=busy):
            cluster_state, _ = closing.completed(self.cluster_state, None)
            self._outcome = closing.status(cluster_state, first_failure(cluster_state, closing.failures))
        return self._outcome

    def sigterm(self) -> None:
        """One of several leaves with its workers. The only one ends the job, and is killed after its grace."""
        self.world.say(f"SIGTERM to {self.name}")
        self.closing.interrupt(self.world.now, self.world.now)
        if self.reporter.offer is None:
            self.stop = "interrupted"
            self.world.after(self.simulation.spec.grace_s, self._kill_all)
        else:
            self.reporter.withdraw()
        self.report()
        self._look()

    def come_back(self, offer: Offer | None) -> None:
        """It was killed with all that it had started, and is started again."""
        self._kill_all()
        self.reporter.offer = offer
        self.closing = self._begin()

    def _kill_all(self) -> None:
        for process in self.processes.values():
            self.simulation.kill(self._by_pid[process.pid])

    def start(self) -> None:
        self.find_leader()
        self.later(0.0, self._look)
        self.later(HEARTBEAT_S * self.world.rng.random(), self._heartbeat)

    def receive(self, connection: Connection, payload: Any) -> None:
        self.heard_at = self.world.now
        if self.takes(payload):
            self._kill_the_stuck()
            self._look()

    def reap(self, worker: Worker) -> None:
        """A child has ended: pidfd."""
        process = self.processes[worker.id]
        self.processes[worker.id] = replace(process, exited_at=self.world.now, exit_code=worker.exit_code)
        if worker.exit_report.failure is not None:
            self.closing.fail(worker.exit_report.failure, self.world.now, own=False)
        if (failure := worker.code.failure) is not None:
            self.processes[worker.id] = replace(self.processes[worker.id], failed=True)
            if worker_restarts.may_fail_job(process, self.cluster_state):
                self.closing.fail(failure, self.world.now, own=False)
        record = ExitRecord(failure=failure, saw=worker.member.saw, step=worker.noted_step)
        self.reporter.record_exit(worker.id, replace(record, join_problem=worker.join_problem))
        self.world.say(f"{self.name} reaps {worker.name}, exit code {worker.exit_code}")
        self.report()
        self._look()

    def report(self) -> None:
        pairs = ((process, self._by_pid[process.pid]) for process in self.processes.values())
        processes = [
            replace(p, stopped=worker.is_stopped, is_busy=worker.frozen and worker.busy) for p, worker in pairs
        ]
        self.tell(self.reporter.status(processes, self.cluster_state, None, self.stop))

    def _heartbeat(self) -> None:
        self.report()
        self._look()
        self.later(HEARTBEAT_S, self._heartbeat)

    def _look(self) -> None:
        now = self.world.now
        known = [replace(p, leaderless=self._by_pid[p.pid].exit_report) for p in self.processes.values()]
        seen = worker_restarts.observe(known, self.cluster_state, GlobalStep(0), now, self.reporter.machine)
        self.processes = {p.worker: p for p in seen}
        if self.uplink is not None:
            self.closing.led_at = now
        self.closing.watch_workers(list(self.processes.values()), self.cluster_state, self.simulation.spec, now)
        verdict = worker_restarts.reconcile(
            self.cluster_state,
            self.simulation.spec,
            list(self.processes.values()),
            now,
            self.closing.intent(self.cluster_state, now),
            self.heard_at,
            None if self.reporter.offer is None else self.reporter.agent,
            self.closing.until,
        )
        if verdict.failure is not None:
            raise Violation(verdict.failure.message)
        for action in verdict.actions:
            self._do(action)
        if verdict.actions:
            self.report()
        if verdict.next_look is not None and verdict.next_look != self._due:
            self._due = verdict.next_look
            self.world.at(max(verdict.next_look, now), self, self._look_again, verdict.next_look)

    def _kill_the_stuck(self) -> None:
        """A real agent takes their stacks first, which takes no time here."""
        assert self.cluster_state is not None
        for entry in self.cluster_state.stuck:
            process = self.processes.get(entry.worker)
            if entry.replaced and process is not None and process.alive:
                self.world.say(f"{NAME} kills {entry.worker}, which is stuck")
                self.simulation.kill(self._by_pid[process.pid])

    def _look_again(self, due: float) -> None:
        if due == self._due:
            self._due = None
            self._look()

    def _do(self, action: worker_restarts.Action) -> None:
        match action:
            case worker_restarts.Start(worker):
                self._start(worker)
            case worker_restarts.Signal(pid, signal.SIGTERM):
                process = self._by_pid[pid]
                self.processes[process.id] = replace(self.processes[process.id], asked_at=self.world.now)
                process.later(0.0, process.sigterm)
            case worker_restarts.Kill(pid):
                self.simulation.kill(self._by_pid[pid])

    def _start(self, worker: WorkerId) -> None:
        room = self.reporter.devices.room
        if room is not None and sum(process.alive for process in self.processes.values()) >= room:
            return  # no device is free
        child = self.simulation.spawn(worker, self)
        self._by_pid[child.pid] = child
        self.processes[worker] = worker_restarts.Process(
            worker, child.pid, self.world.now, generation=child.member.generation
        )
