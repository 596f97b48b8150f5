"""The worker processes of one host: starting them, tracking their state, and reading their crash reports.

:func:`orch_runtime.protocol.agent.worker_restarts.reconcile` decides which workers should run.
"""

import logging
import os
import signal
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, replace
from typing import Any, assert_never

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState, Failure, Stuck
from orch_core.contracts.device_messages import VARIABLE as DEVICE_BRIEF
from orch_core.contracts.device_messages import DeviceState
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import GlobalStep, ViewNumber, WorkerId, worker_and_local_rank
from orch_core.contracts.rollback import VARIABLE as GENERATION
from orch_runtime.agent.device_reports import DeviceReports, check_timeout_s
from orch_runtime.agent.report.curve_keeper import CurveKeeper
from orch_runtime.agent.report.journals import Journals
from orch_runtime.agent.report.reporter import ExitRecord, first_failure, read_failure
from orch_runtime.agent.spawn import orphan_guardian
from orch_runtime.agent.spawn.environment import worker_environment
from orch_runtime.agent.spawn.fork_client import ForkClient
from orch_runtime.agent.stack_collector import StackCollector
from orch_runtime.agent.worker_group import WorkerGroup
from orch_runtime.agent.worker_interface import Host, Situation
from orch_runtime.curves.shared_buffer import VARIABLE as CURVES
from orch_runtime.local.crash_note import last_step, read_join_problem, read_note, read_view
from orch_runtime.local.exit_report import VARIABLE as EXIT_REPORT
from orch_runtime.local.exit_report import ExitReport
from orch_runtime.local.step_journal import VARIABLE as JOURNAL
from orch_runtime.messages.status import Stacks
from orch_runtime.protocol.agent.device_pool import WHY_LIMIT, free_device_for_main
from orch_runtime.protocol.agent.worker_restarts import (
    UNKILLABLE_S,
    Action,
    Kill,
    Process,
    Signal,
    Start,
    may_fail_job,
    observe,
    prune,
    reconcile,
)
from orch_runtime.protocol.worker.leaderless import LeaderlessEnd

SUSPENDED_S = 15.0  # a gap of this length between two heartbeats means that the host was frozen


logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class Workers:
    """The component of an agent that starts, monitors and stops this host's workers.

    `processes` describes the workers that the agent already knows of when it starts. This class implements the
    callbacks of :class:`~orch_runtime.agent.worker_group.GroupOwner`, to learn when a process starts or exits.

    If a worker has several processes, only the output of local rank 0 is displayed, unless `shows_all_ranks` is true.
    Agents launched on other hosts set that flag, because the user's host builds all worker logs from what they print.
    """

    host: Host
    program: Callable[[], Sequence[str]]
    environment: Mapping[str, str]
    fork_server: ForkClient | None
    curves: CurveKeeper
    processes: tuple[Process, ...] = ()
    _: KW_ONLY
    shows_all_ranks: bool = False

    def __post_init__(self) -> None:
        self._groups: dict[WorkerId, WorkerGroup] = {}  # alive or being forked
        self._generations: dict[WorkerId, int] = {}  # of the workers that are being forked
        self._exit_reports: dict[WorkerId, ExitReport] = {}
        self._devices = self.host.reporter.devices
        self._device_reports = DeviceReports()
        self._devices.check_s = check_timeout_s(self.environment)
        self._devices.per_worker = self.host.job.spec.procs_per_worker
        self._cluster_state: ClusterState | None = None
        self._has_failed = False
        self._refreshed_at = float("inf")
        self._stack_collector = StackCollector(
            self.host.folder.path, self._captured, self.host.job.spec.procs_per_worker
        )
        self.journals = Journals(self.host.job.job, self.host.job.started_at)
        self.host.reporter.read_steps = self._read_steps

    @property
    def busy(self) -> bool:
        """Whether any worker is alive or is being forked."""
        return bool(self._groups)

    # ---------------------------------------------------------------- process records

    def refresh(self, now: float) -> None:
        """Check whether any worker is suspended or busy, has survived SIGKILL, or is stuck in the test of its device.

        This also forgets exited workers that no longer matter. Call it once per heartbeat interval of the agent.
        """
        if now - self._refreshed_at >= SUSPENDED_S:  # a killed process has had no time to exit either
            self.processes = tuple(p if p.killed_at is None else replace(p, killed_at=now) for p in self.processes)
        self._refreshed_at = now
        busy = {worker for worker, group in self._groups.items() if group.is_busy(now)}
        self.processes = tuple(replace(p, is_busy=p.worker in busy) for p in self.processes)
        for process in self.processes:
            group = self._groups.get(process.worker)
            stopped = None if group is None else group.follow_stops()
            if group is not None and (stopped is not None) != process.stopped:
                self._change(process, stopped=not process.stopped)
                if group.size > 1 and stopped is not None:
                    self.host.supervisor.announce(f"{process.worker} is frozen, because its local rank {stopped} is")
            self._read_exit_report(process)
            if group is not None and process.killed_at is not None and now - process.killed_at >= UNKILLABLE_S:
                self._give_up(group)
            elif group is not None and stopped is None and process.dying_at is None:
                self._watch_device(group)
        self.processes = prune(self.processes, now)

    def observe(self, cluster_state: ClusterState | None, step: GlobalStep, now: float) -> float | None:
        """Update the agent's information about its workers from the job's newest control state.

        This also requests stack traces from workers that the leader reports as stuck. While such a request is pending,
        return the monotonic time at which to call this again. Otherwise return None.
        """
        children = {child.name: child for group in self._groups.values() for child in group.children.values()}
        due = self._stack_collector.look(cluster_state.stuck if cluster_state is not None else (), children, now)
        self.processes = observe(self.processes, cluster_state, step, now, self.host.reporter.machine)
        self._cluster_state = cluster_state
        if cluster_state is not None:
            self._devices.follow(cluster_state)
        if self.host.reporter.offer is None:
            spec = self.host.job.spec
            self._devices.expect(
                spec.workers + spec.servers if cluster_state is None else len(cluster_state.wanted_slots)
            )
        for rollback in () if cluster_state is None else cluster_state.rollbacks:
            if rollback.damage is not None:
                self._devices.count_damage(rollback.damage.suspects, now)
        for rejection in () if cluster_state is None else cluster_state.rejected:
            if rejection.worker in self._groups and not self._devices.is_blamed(rejection.worker):
                self._devices.retire(rejection.worker, rejection.why)
                self.dies(self._groups[rejection.worker], signal.SIGKILL)
        return due

    def _read_steps(self) -> dict[str, int]:
        """Return a mapping from each live member on this host to the number of the step that it last worked on.

        This reads files, so it may block. Any thread may call it.
        """
        members = (process.worker for process in self.processes if not process.ended and process.joined is not None)
        return {
            worker: step
            for worker in members
            if (step := last_step(self.host.folder.path / "notes" / worker)) is not None
        }

    def _watch_device(self, group: WorkerGroup) -> None:
        """Kill a worker that hangs while it checks whether its device, such as a GPU, works."""
        if self._read_device_report(group.worker) is DeviceState.CHECKING and self._devices.is_blamed(group.worker):
            self.dies(group, signal.SIGKILL)

    def _give_up(self, group: WorkerGroup) -> None:
        """Treat a worker that survives SIGKILL as dead, and take its devices out of service.

        Such a worker runs no code any more, but it still holds its devices.
        """
        for rank, child in group.children.items():
            if child.alive:
                self._devices.retire(
                    group.worker, f"process {child.pid} hangs, and cannot be killed", rank, "unkillable"
                )
        group.close()
        self.ended(group)

    def _read_device_report(self, worker: WorkerId) -> DeviceState | None:
        if (worst := self._device_reports.read(worker)) is None:
            return None
        rank, report = worst
        if report.state is DeviceState.FINE and report.why:
            self._change(self._process(worker), why=report.why[:WHY_LIMIT])
        self._devices.on_report(worker, report, time.monotonic(), rank)
        return report.state

    def _process(self, worker: WorkerId) -> Process:
        return next(process for process in self.processes if process.worker == worker)

    def _change(self, process: Process, **changes: Any) -> None:
        worker = process.worker
        self.processes = tuple(replace(p, **changes) if p.worker == worker else p for p in self.processes)

    # ---------------------------------------------------------------- actions

    def reconcile(self, situation: Situation, now: float) -> float | None:
        """Start, signal and kill this host's workers, so that exactly those run that should.

        `situation` holds the inputs of that decision, such as the cluster state. Return the monotonic time at which to
        call this method again, or None if no timer is needed.
        """
        verdict = reconcile(
            situation.cluster_state,
            self.host.job.spec,
            self.processes,
            now,
            situation.intent,
            situation.heard_at,
            situation.agent,
            situation.until,
        )
        if verdict.failure is not None and not self._has_failed:
            self._has_failed = True
            self.host.supervisor.failed(verdict.failure, own=True)
        self.carry_out(verdict.actions, now)
        return verdict.next_look

    def carry_out(self, actions: Iterable[Action], now: float) -> None:
        for action in actions:
            match action:
                case Start(worker):
                    self._start(worker, now)
                case Signal(pid, number):
                    for process in self._living(pid):
                        self._groups[process.worker].signal(number)
                        self._change(process, asked_at=now)
                case Kill(pid):
                    for process in self._living(pid):
                        self._groups[process.worker].kill()
                        self._change(process, killed_at=process.killed_at or now)
                case _:
                    assert_never(action)

    def _living(self, pid: int) -> list[Process]:
        return [process for process in self.processes if process.pid == pid and process.alive]

    def close(self) -> None:
        """Kill all workers and the fork server, and cancel pending forks."""
        if self.fork_server is not None:
            self.fork_server.close()
        for group in self._groups.values():
            group.kill()
        for worker, group in self._groups.items():
            group.close()
            self._close_reports(worker)
        self.journals.close()

    # ---------------------------------------------------------------- starting a worker

    def _start(self, worker: WorkerId, now: float) -> None:
        if worker in self._groups or (self.fork_server is not None and self.fork_server.is_warming(now)):
            return  # `reconcile` will request this start again
        cluster_state = self._cluster_state
        if self._devices.give(worker) is None:  # the leader removes or moves a slot
            if cluster_state is not None:
                self.carry_out(free_device_for_main(worker, cluster_state, self.processes, now), now)
            return
        program = self.program()
        group = WorkerGroup(worker, program, self._environments(worker), self.host.spawner, self.fork_server, self)
        self._groups[worker] = group
        group.start()

    def _environments(self, worker: WorkerId) -> list[dict[str, str]]:
        """Return the environment variables for each process of a new worker.

        This also creates the in-memory files through which the processes report to the agent. The variables name them.
        """
        shared = worker_environment(self.environment, self.host.job.spec, worker)
        indices = self._devices.indices(worker)
        joins = self._cluster_state is not None and bool(self._cluster_state.living_members)
        self._generations[worker] = 0 if self._cluster_state is None else self._cluster_state.generation
        shared[GENERATION] = str(self._generations[worker])
        environments = []
        for rank, index in enumerate(indices):
            siblings = (*indices[:rank], *indices[rank + 1 :])
            brief = self._devices.brief(self._device_reports.open(worker, rank), joins=joins, siblings=siblings)
            environments.append(shared | {"ORCH_SLOT": str(index), DEVICE_BRIEF: codec.encode(brief).decode()})
        first = environments[0]
        first[CURVES] = self.curves.open(worker)
        if (journal := self.journals.open(worker)) is not None:
            first[JOURNAL] = journal
        try:
            self._exit_reports[worker] = ExitReport()
            first[EXIT_REPORT] = self._exit_reports[worker].path
        except OSError as error:
            logger.warning("event=no-exit-report why=%r", str(error))  # it is needed only without a leader
        return environments

    def cannot_start(self, group: WorkerGroup, error: ConfigurationError) -> None:
        if not group.children:  # otherwise the worker ends when those have been reaped
            self.journals.ended(group.worker)
            self._close_reports(group.worker)
            self._devices.release(group.worker)
            del self._groups[group.worker]
        self.host.supervisor.failed(Failure(group.worker, "configuration", str(error), exit_code=2), own=True)

    def open_log(self, process: str) -> int:
        shown = self.shows_all_ranks or not worker_and_local_rank(process)[1]
        try:
            return self.host.pump.open(process, self.host.folder.log_of(process), shown=shown)
        except OSError as error:
            self.host.supervisor.announce(
                f"the output of {process} is lost: its log cannot be opened ({error.strerror})"
            )
            return os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)

    def started(self, group: WorkerGroup) -> None:
        if len(group.children) == 1:
            process = Process(group.worker, group.pid, time.monotonic(), generation=self._generations.pop(group.worker))
            self.processes = (*self.processes, process)
            logger.info("event=worker-started worker=%s pid=%d", group.worker, group.pid)
        if pids := group.pids:
            self.journals.began(group.worker, pids[0], pids[1:])
            self._change(self._process(group.worker), other_pids=pids[1:])
        self.host.supervisor.changed()

    # ---------------------------------------------------------------- worker exit

    def dies(self, group: WorkerGroup, number: int) -> None:
        """Mark a worker as dead as soon as a signal is killing it, while its memory is still being freed.

        The other workers can thus continue sooner. Only the worker's replacement must wait until the process is reaped.
        """
        group.kill()  # and the processes that it has started
        process, _ = self._read_exit_files(group)
        now = time.monotonic()
        self._change(process, dying_of=number, dying_at=process.dying_at or now, killed_at=process.killed_at or now)
        self.host.supervisor.changed()

    def ended(self, group: WorkerGroup) -> None:
        worker = group.worker
        if worker not in self._groups:
            return  # it could not be killed, and has been recorded as dead already
        process, failure = self._read_exit_files(group)
        failure = self._read_exit_report(process).failure or failure
        self._close_reports(worker)
        self._devices.release(worker)
        code = -signal.SIGKILL if group.exit_code is None else group.exit_code
        if failure is not None and group.exit_code != 0 and may_fail_job(process, self._cluster_state):
            self.host.supervisor.failed(failure, own=False)
        self._change(process, exited_at=time.monotonic(), exit_code=code, failed=failure is not None)
        for name in group.names:
            self.host.pump.ended(name)
        del self._groups[worker]
        self.host.supervisor.in_background(orphan_guardian.sweep, str(self.host.folder.path), worker)
        logger.info("event=worker-ended worker=%s exit_code=%s", worker, group.exit_code)
        self.host.supervisor.changed()

    def _read_exit_files(self, group: WorkerGroup) -> tuple[Process, Failure | None]:
        """Read the files in which a dead worker has recorded what it was computing and why it failed.

        Their content is included in the agent's status messages to the leader. Return a pair: the worker's entry in
        `self.processes`, and the error that the worker has recorded, or None if there is no error to report.
        """
        worker = group.worker
        process = self._process(worker)
        self.journals.ended(worker)
        self._read_device_report(worker)
        self._change(process, device_failed=self._devices.is_blamed(worker), local_rank=group.ended_by)
        notes = self.host.folder.path / "notes"
        file = notes / group.names[group.ended_by or 0]
        last_view = read_view(notes / f"{worker}.view")
        failure = first_failure(None, filter(None, (read_failure(self.host.folder.path, name) for name in group.names)))
        if failure is not None and process.asked_at is not None:
            failure = None  # it was signaled to exit, which can raise an exception anywhere
        record = ExitRecord(
            note=read_note(file),
            failure=failure,
            saw=None if last_view is None else ViewNumber(last_view),
            step=last_step(file),
            join_problem=next(filter(None, (read_join_problem(notes, name) for name in group.names)), ""),
        )
        self.host.reporter.record_exit(worker, record)
        return process, failure

    def _read_exit_report(self, process: Process) -> LeaderlessEnd:
        """Read, store and return a worker's report on how its training has ended while no leader was reachable.

        A worker normally tells the leader instead, and writes no such report. The returned report is then empty.
        """
        end = process.leaderless
        report = self._exit_reports.get(process.worker)
        if report is not None and (data := report.read()):
            with suppress(MalformedMessage):  # the worker is writing, or was killed while it wrote
                end = codec.decode(LeaderlessEnd, data)
            self._change(process, leaderless=end)
        return end

    def _close_reports(self, worker: WorkerId) -> None:
        self._device_reports.close(worker)
        self.curves.ended(worker)
        if (report := self._exit_reports.pop(worker, None)) is not None:
            report.close()

    def _captured(self, entry: Stuck, stacks: Stacks) -> None:
        """Store a hung worker's stack traces for the leader, and kill the worker if the leader wants it replaced.

        `stacks` is empty if the worker did not respond.
        """
        self.host.reporter.captured(entry.worker, stacks)
        if entry.replaced and entry.worker in self._groups:
            self._change(self._process(entry.worker), stuck=True)
            if entry.device:
                self._devices.count_fault(entry.worker, "the device hung", time.monotonic())
            self.dies(self._groups[entry.worker], signal.SIGKILL)  # a hung driver can delay its exit
