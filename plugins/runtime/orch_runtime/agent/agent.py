"""The agent's main loop, which reconciles the processes that should run on this host with those that do.

Events such as a death, an update from the leader or a signal only wake the loop;
:func:`orch_runtime.protocol.agent.worker_restarts.reconcile` decides what it does. Logs, events, hooks and the
display have their own threads, so that a slow disk, terminal or plugin does not hold up the loop through them.

`orch run` has one agent, which fills all slots and also runs the coordinators. `orch agent` runs a :class:`Part` of a
job, and `orch worker` runs a part that is a single worker. The agent that `orch run --on` leaves on the submitting
host runs no workers. In such a job, the leader also gives agents :class:`ClusterDuties`.
"""

import asyncio
import logging
import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from orch_core import plugins, telemetry
from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import MAIN, SUBMITTER, AgentId, GlobalStep, slot_and_incarnation
from orch_core.contracts.job import JobFile, JobStatus
from orch_core.contracts.status import Offer, Progress
from orch_core.contracts.summary import Summary
from orch_core.curves.file_format import run_folder
from orch_runtime.agent.cluster.cluster_duties import ClusterDuties, ClusterHost
from orch_runtime.agent.cluster.fleet import Fleet
from orch_runtime.agent.coordinators import Coordinators, coordinator_program
from orch_runtime.agent.coordinators import Program as CoordinatorProgram
from orch_runtime.agent.folder import HOST, JobFolder
from orch_runtime.agent.leader_connection import Connect, LeaderConnection
from orch_runtime.agent.report.curve_keeper import CurveKeeper
from orch_runtime.agent.report.display_interface import JobDisplay, JobSnapshot
from orch_runtime.agent.report.event_reporter import EventReporter
from orch_runtime.agent.report.reporter import EventLog, Reporter, first_failure, stamped
from orch_runtime.agent.spawn.environment import (
    COLD_START,
    environment,
    fork_server_environment,
    fork_server_program,
    worker_program,
)
from orch_runtime.agent.spawn.fork_client import ForkClient
from orch_runtime.agent.spawn.log_pump import LogPump
from orch_runtime.agent.spawn.process import Spawner
from orch_runtime.agent.worker_interface import Host, LocalWorkers, Situation
from orch_runtime.agent.workers import WorkerProgram, Workers
from orch_runtime.local.priority import raise_priority
from orch_runtime.protocol.agent.shutdown import Shutdown
from orch_runtime.protocol.agent.worker_restarts import Intent, inherited
from orch_runtime.protocol.job_summary import exit_code, summarize
from orch_runtime.protocol.leader.failure_detector import HEARTBEAT_S
from orch_runtime.rpc.leader_stream import LeaderStream
from orch_runtime.rpc.tls_mismatch import check_tls_mode
from orch_runtime.rpc.wire import MAIN_AGENT

FIT_S = 5.0  # while there is no leader, how often to check for a configuration mismatch
COORDINATORS_S = 2.0  # from SIGTERM to SIGKILL
LINGER_S = 0.5  # a coordinator on a worker's host outlives the job by this long, so that all agents learn of the end

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Part:
    """The share of a multi-host job's workers that runs on one host."""

    agent: AgentId  # unique
    host: str  # the host's display name
    offer: Offer
    address: str  # the address at which other hosts reach its workers
    cluster_state: ClusterState  # the state from before this agent offered any workers
    is_watched: bool = False  # the launching host runs a dashboard and exports the job's events itself


@dataclass(frozen=True, slots=True)
class Outcome:
    summary: Summary
    failure: Failure | None
    exit_code: int


class Agent:
    """The supervisor of one job's processes on this host. Await `run` once, in the main thread.

    It delegates to these components:

    * `LeaderConnection` exchanges statuses and cluster states with the leader.
    * `Workers` and `Coordinators` manage the child processes.
    * `ClusterDuties` runs a coordinator that can move, and the `Fleet` of agents on other hosts.
    * `Shutdown` decides when and how the job ends on this host.
    * `EventReporter` passes events to the event log, telemetry and plugins.
    """

    def __init__(
        self,
        folder: JobFolder,
        job: JobFile,
        display: JobDisplay,
        *,
        worker: WorkerProgram = worker_program,
        coordinator: CoordinatorProgram = coordinator_program,
        connect: Connect = LeaderStream,
        part: Part | None = None,
        cluster: ClusterHost | None = None,
    ) -> None:
        """Set up the agent without starting a process. `cluster` is given in a job of `orch run --on`."""
        self._submits = cluster is not None and cluster.agent == SUBMITTER
        self._folder, self._job, self._display, self._part, self._connect = folder, job, display, part, connect
        shared = environment(os.environ, job, folder)
        if part is not None:
            shared["ORCH_WORKER_HOST"] = part.address
        leaders = {c.address: str(c.id) for c in job.coordinators}
        ids = [c.id for c in job.coordinators] if part is None else []
        if cluster is not None and cluster.ports is not None and part is None:
            ids = [c.id for c in job.coordinators if (c.address, c.peer_address) == cluster.ports]
        self._spawner = Spawner(folder.path)
        self._pump = LogPump(display.output, display.announce)
        if part is not None:
            self._reporter = Reporter(part.host, part.agent, part.offer)
        else:
            self._reporter = Reporter() if cluster is None else Reporter(cluster.name, cluster.agent, Offer(0))
        self._reporter.ports = None if cluster is None else cluster.ports
        self._id = None if part is None and cluster is None else self._reporter.agent  # None if there is no other agent
        self._coordinators = Coordinators(folder, ids, self._spawner, coordinator, shared, self.changed)
        self._fork_server: ForkClient | None = None
        # The fork server can start only orch's own worker program.
        if not (self._submits or job.spec.mode) and worker is worker_program and COLD_START not in shared:
            self._fork_server = ForkClient(
                self._spawner,
                self._pump,
                folder.log_of("nursery"),
                lambda agent, control: fork_server_program(job.spec, agent, control),
                fork_server_environment(shared, job.spec),
                self.changed,
            )
        self._leader_connection = LeaderConnection(
            self._reporter, leaders, None if part is None else part.cluster_state
        )
        sends = display.offer if cluster is not None and cluster.prints_records else None
        self._curves = CurveKeeper(run_folder(folder.path, job.started_at), sends)
        self._workers: LocalWorkers
        if job.spec.mode and not self._submits:
            address = HOST if part is None else part.address
            host = Host(folder, job, address, self._spawner, self._pump, self._reporter, self)
            self._workers = plugins.installed().call_mode(job.spec.mode, "orch_make_workers", host=host)
        else:  # in a job with a mode, the submitting host's `Workers` are never assigned a slot
            self._workers = Workers(
                folder,
                job,
                worker,
                shared,
                self._spawner,
                self._pump,
                self._fork_server,
                self._reporter,
                self._curves,
                self,
                () if part is None else inherited(part.cluster_state, self._reporter.agent, time.monotonic()),
                shows_all_ranks=sends is not None,
            )
        self._closing = Shutdown(job.spec.grace_s, leaders.values(), part is not None, time.monotonic())
        events = EventLog(folder.path / "events.jsonl", display.announce)
        is_watched = (part is not None and part.is_watched) or (cluster is not None and cluster.is_watched)
        self._event_reporter = EventReporter(job, events, self._id, self._submits if is_watched else None)
        self._duties = None if cluster is None else ClusterDuties(folder, job, cluster, self._coordinators, self)
        self._retires_until: float | None = None  # the submitting host leaves the job, at the latest at this time
        self._was_led = False  # when the loop ended
        self._wakeup = asyncio.Event()
        self._refreshed_at = float("-inf")

    @property
    def _fleet(self) -> Fleet | None:
        return None if self._duties is None else self._duties.fleet

    async def run(self) -> Outcome | None:
        """Supervise the job until it ends or this host leaves it. Returns None if the submitting host has left it."""
        loop, has_ended = asyncio.get_running_loop(), True
        hangup = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN  # nohup ignores SIGHUP
        numbers = (signal.SIGINT, signal.SIGTERM, *([signal.SIGHUP] if hangup else []))
        for number in numbers:
            leaves = self._submits and number != signal.SIGINT  # its host shuts down
            loop.add_signal_handler(number, self._retire if leaves else self._interrupt)
        try:
            self._pump.start()
            self._event_reporter.start()
            self._curves.start()
            self._spawner.start()
            if self._duties is not None:
                self._duties.start()
                self._duties.on_update(self._leader_connection.cluster_state, None)
            telemetry.add_source(self._workers.journals.drain)
            priority = raise_priority(inherit=True)
            logger.info("event=started job=%s pid=%d priority=%s", self._job.job, os.getpid(), priority)
            self._event_reporter.call_hooks("orch_run_started", job=self._job.spec, folder=self._folder.path)
            addresses = [c.address for c in self._job.coordinators]
            who = MAIN_AGENT if self._part is None else str(self._part.agent)
            job = self._job
            look = job.whereabouts or (self._duties.addresses if self._duties is not None else "")
            async with self._connect(addresses, job.token, who, job.tls_token, look) as line:
                self._leader_connection.line = line
                listener = asyncio.create_task(self._leader_connection.listen(self._on_update), name="listen-to-leader")
                fits = asyncio.create_task(self._check_fit(addresses, who), name="check-fit")
                try:
                    await self._supervise(listener)
                finally:
                    for task in (listener, fits):
                        task.cancel()
                    await asyncio.wait([listener, fits])
            if self._duties is not None:
                has_ended = await self._duties.close(leaves=self._leaves)  # while agents can still ask the coordinators
                await asyncio.sleep(LINGER_S if self._coordinators.alive and not self._submits else 0.0)
            await self._end_coordinators()
        finally:
            self._clean_up()
            for number in numbers:
                loop.remove_signal_handler(number)
                signal.signal(number, signal.SIG_IGN)  # only the summary is left to print
        return None if self._submits and not has_ended else self._outcome()

    @property
    def _leaves(self) -> bool:
        """Whether the job continues, or may continue, after this agent has exited."""
        cluster_state = self._leader_connection.cluster_state
        if cluster_state is not None and cluster_state.status.final:
            return False
        if self._submits:
            return self._retires_until is not None and not self._closing.is_asked
        return cluster_state is None or not cluster_state.is_ending

    def close(self, summary: Summary) -> None:
        """Pass the job's summary to the submitting host, and to the plugins' `orch_run_ended` hook."""
        if self._duties is not None:
            ran_main = any(
                slot_and_incarnation(p.worker)[0] == MAIN and p.exit_code == 0 for p in self._workers.processes
            )
            self._duties.report_end(summary, is_final=ran_main and not self._was_led)
        self._event_reporter.end(summary)

    # ---------------------------------------------------------------- event handlers

    def changed(self) -> None:
        """Wake the main loop so that it reconciles immediately."""
        self._wakeup.set()

    def failed(self, failure: Failure, *, own: bool) -> None:
        """Record a failure of the job. `own` is true if only the agent can report it, because no worker can."""
        self._closing.fail(stamped(failure, time.time()), time.monotonic(), own=own)

    def announce(self, sentence: str) -> None:
        self._display.announce(sentence)

    def in_background(self, task: Callable[..., object], *arguments: object) -> None:
        """Queue a call on a background thread that is allowed to block on the disk."""
        self._event_reporter.tasks.do(task, *arguments)

    def adopt(self, cluster_state: ClusterState) -> None:
        """Use a cluster state that no leader has sent, because the job has been revived from it."""
        self._leader_connection.cluster_state = cluster_state
        self._on_update(cluster_state, None)

    def _on_update(self, cluster_state: ClusterState | None, progress: Progress | None) -> None:
        """Handle a new cluster state or progress report from the leader."""
        if cluster_state is not None:
            self._event_reporter.on_update(cluster_state, self._workers.processes)
            self._curves.wake()  # a host that joins now lacks the earlier steps, and may outlive this one
        if progress is not None:
            self._event_reporter.measure(self._leader_connection.cluster_state, progress)
        if self._duties is not None:
            self._duties.on_update(cluster_state, progress)
        self.changed()

    def _retire(self) -> None:
        """Give the leader time to move the submitting host's duties, and exit without ending the job."""
        self._retires_until = self._retires_until or time.monotonic() + self._job.spec.grace_s
        self._reporter.withdraw()
        self.changed()

    def _interrupt(self) -> None:
        if self._closing.interrupt(time.monotonic(), time.time()):
            how = "the script receives SIGTERM" if self._job.spec.mode else "the job ends after this step"
            if self._part is not None:
                self._reporter.withdraw()
                how = "the workers of this host leave, and the job continues (orch stop ends it)"
            self.announce(f"interrupted: {how}; press Ctrl-C again to kill everything at once")
        self.changed()

    async def _check_fit(self, addresses: Sequence[str], who: str) -> None:
        """Check periodically, while no leader is reachable, whether the coordinators and this agent agree on TLS.

        Remote coordinators can be restarted with different settings while the workers on this host keep training.
        """
        while self._part is not None:
            await asyncio.sleep(FIT_S)
            if not self._leader_connection.is_led:
                try:
                    await check_tls_mode(addresses, self._job.token, self._job.tls_token, who)
                except ConfigurationError as error:
                    self.announce(str(error))
                    return

    def _report_event(self, kind: str, text: str, took_s: float | None) -> None:
        """Print and record an event that only this agent has observed."""
        self.announce(text)
        self._event_reporter.report_local(kind, text, self._leader_connection.step, took_s)

    # ---------------------------------------------------------------- the loop

    async def _supervise(self, listener: asyncio.Task[None]) -> None:
        while True:
            self._wakeup.clear()
            if listener.done() and not listener.cancelled() and (error := listener.exception()) is not None:
                raise error
            now = time.monotonic()
            looks = self._look(now)
            if self._is_over(now):
                self._report(now)
                self._was_led = self._leader_connection.is_led
                return
            try:
                async with asyncio.timeout(max(0.0, min(looks) - now)):
                    await self._wakeup.wait()
            except TimeoutError:
                pass

    def _is_over(self, now: float) -> bool:
        closing, duties = self._closing, self._duties
        if duties is not None and duties.ended is not None:
            return True
        if duties is not None and self._retires_until is not None and not closing.is_asked:
            return now >= self._retires_until or not duties.is_needed(now)
        busy = self._workers.busy or (self._submits and self._fleet is not None and self._fleet.busy)
        cluster_state = self._leader_connection.cluster_state
        is_over = closing.is_over(cluster_state, now, busy=busy)
        if duties is None or self._submits or cluster_state is None:
            return is_over
        must_exit = closing.is_asked and (now >= closing.until or closing.is_killed or bool(cluster_state.stop))
        return is_over and (must_exit or not duties.is_needed(now))

    def _look(self, now: float) -> list[float]:
        """Run one round of reconciliation, and return the monotonic times at which another round is due."""
        closing, workers, cluster_state = self._closing, self._workers, self._leader_connection.cluster_state
        if now - self._refreshed_at >= HEARTBEAT_S:
            self._refreshed_at = now
            workers.refresh(now)
        if self._leader_connection.is_led:
            closing.led_at = now
        self._leader_connection.look(now, self._report_event)
        if self._duties is not None:
            self._duties.look(now, is_led=self._leader_connection.is_led)
        dues = [
            now + HEARTBEAT_S,
            None if self._fork_server is None else self._fork_server.reconcile(now),
            self._coordinators.reconcile(now),
            workers.observe(cluster_state, self._leader_connection.step or GlobalStep(0), now),
        ]
        if not self._submits:  # it has no workers, and learns of an end without a leader from the other agents
            closing.watch_workers(workers.processes, cluster_state, self._job.spec, now)
        self._judge_coordinators(now)
        intent = closing.intent(cluster_state, now)
        if self._submits and self._fleet is not None and intent in (Intent.END, Intent.KILL):
            self._fleet.stop_agents()
        situation = Situation(cluster_state, intent, self._leader_connection.heard_at, self._id, closing.until)
        dues.append(workers.reconcile(situation, now))
        self._report(now)
        self._display.show(self._snapshot())
        return [due for due in dues if due is not None]

    def _judge_coordinators(self, now: float) -> None:
        cluster_state = self._leader_connection.cluster_state
        if self._part is not None or (cluster_state is not None and len(cluster_state.coordinators) > 1):
            return  # the leader replaces a coordinator that cannot run
        failure = self._coordinators.failure(begun=cluster_state is not None)
        is_news, fails = self._closing.judge_coordinators(failure, cluster_state, now)
        if failure is not None and is_news:
            self.announce(f"{failure.message}; training continues, but dead workers cannot be replaced")
        if failure is not None and fails:
            self.failed(failure, own=True)

    def _report(self, now: float) -> None:
        stop = "interrupted" if self._closing.is_asked and self._part is None else ""
        elsewhere = () if self._fleet is None else self._fleet.dead
        self._reporter.coming = 0 if self._fleet is None else self._fleet.coming
        self._reporter.cannot_launch = "" if self._duties is None else self._duties.cannot_launch
        self._reporter.dashboard = None if self._duties is None else self._duties.dashboard_status
        self._leader_connection.report((*self._workers.processes, *elsewhere), self._closing.reported, stop, now)

    def _snapshot(self) -> JobSnapshot:
        return JobSnapshot(
            spec=self._job.spec,
            started_at=self._job.started_at,
            cluster_state=self._leader_connection.cluster_state,
            progress=self._leader_connection.progress,
            term=self._leader_connection.term,
            leader=self._leader_connection.leader,
            processes=self._workers.processes,
            stopping=self._closing.is_asked,
            importing=self._fork_server is not None and self._fork_server.is_warming(time.monotonic()),
        )

    # ---------------------------------------------------------------- shutdown

    async def _end_coordinators(self) -> None:
        self._coordinators.signal(signal.SIGINT if self._job.spec.coordinators_move else signal.SIGTERM)
        until = time.monotonic() + COORDINATORS_S
        while self._coordinators.alive and time.monotonic() < until and not self._closing.is_killed:
            self._wakeup.clear()
            try:
                async with asyncio.timeout(max(0.0, until - time.monotonic())):
                    await self._wakeup.wait()
            except TimeoutError:
                break

    def _clean_up(self) -> None:
        self._coordinators.signal(signal.SIGKILL)
        self._workers.close()
        self._spawner.close()
        self._pump.close()
        self._curves.close()
        self._event_reporter.close()

    def _outcome(self) -> Outcome:
        if self._duties is not None and (ended := self._duties.ended) is not None:
            return Outcome(ended, ended.failure, exit_code(ended.status, ended.failure))
        closing, connection = self._closing, self._leader_connection
        cluster_state, progress = closing.completed(connection.cluster_state, connection.progress)
        failure = first_failure(cluster_state, closing.failures)
        status = closing.status(cluster_state, failure)
        job_continues = cluster_state is not None and not cluster_state.status.final
        summary = summarize(
            self._job.spec,
            cluster_state,
            progress,
            status,
            self._job.started_at,
            time.time(),
            failure=failure if status is JobStatus.FAILED else None,
            left=self._part is not None and closing.is_asked and job_continues,
        )
        return Outcome(summary, failure if status is JobStatus.FAILED else None, exit_code(status, failure))
