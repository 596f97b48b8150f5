"""The agent's main loop, which starts and stops processes until this host runs the ones that the job needs.

An event, such as a worker's death, a message from the leader or a signal, only wakes the loop.
:func:`orch_runtime.protocol.agent.worker_restarts.reconcile` then decides what to do. Logging, event reporting, plugin
hooks and the display run on other threads, so that a slow disk, terminal or plugin does not delay the loop.

A job on one host has one agent, which runs all workers and coordinators. A job on several hosts uses subclasses of
:class:`Agent` (:mod:`orch_runtime.cluster.cluster_agent`). A :class:`Part` tells each of them which processes to run.
"""

import asyncio
import logging
import os
import signal
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from orch_core import plugins, telemetry
from orch_core.contracts.cluster_state import ClusterState, Event, Failure
from orch_core.contracts.ids import AgentId, CoordinatorId, GlobalStep, WorkerId
from orch_core.contracts.job import JobFile, JobSpec, JobStatus
from orch_core.contracts.launch import MACHINE
from orch_core.contracts.summary import Summary
from orch_runtime.agent import health_check, saved_states, scaled_workers, slurm_job_end
from orch_runtime.agent.code_keeper import CodeKeeper
from orch_runtime.agent.coordinators import Coordinators, coordinator_program
from orch_runtime.agent.coordinators import Program as CoordinatorProgram
from orch_runtime.agent.folder import HOST, STOP_REQUEST, JobFolder
from orch_runtime.agent.folder_upkeep import FolderUpkeep
from orch_runtime.agent.leader_connection import Connect, LeaderConnection
from orch_runtime.agent.report import leaderless_report
from orch_runtime.agent.report.curve_keeper import CurveKeeper
from orch_runtime.agent.report.display_interface import JobDisplay, JobSnapshot
from orch_runtime.agent.report.event_reporter import EventReporter
from orch_runtime.agent.report.leaderless_report import LeaderlessWatch
from orch_runtime.agent.report.reporter import EventLog, Reporter, first_failure, stamped
from orch_runtime.agent.spawn.environment import (
    fork_server_environment,
    worker_program,
)
from orch_runtime.agent.spawn.log_pump import LogPump
from orch_runtime.agent.spawn.spawning import Spawning
from orch_runtime.agent.stack_collector import StackSender
from orch_runtime.agent.warning_signals import WarningSignals
from orch_runtime.agent.worker_interface import Host, LocalWorkers, Situation
from orch_runtime.agent.workers import Workers
from orch_runtime.curves.file_format import run_folder
from orch_runtime.local import network_interfaces, setup_files, slurm_allocation, user_signals
from orch_runtime.local.attached_dashboards import AttachedDashboards
from orch_runtime.local.kept_files import KeptFiles, outputs_folder, remove_links
from orch_runtime.local.priority import raise_priority
from orch_runtime.local.subprocess_backups import SubprocessBackups
from orch_runtime.local.unfinished_save import UnfinishedSave
from orch_runtime.messages.status import Offer, Progress
from orch_runtime.mode_traits import traits_of
from orch_runtime.protocol import step_costs
from orch_runtime.protocol.agent.shutdown import Shutdown
from orch_runtime.protocol.agent.worker_restarts import Intent, Process, inherited
from orch_runtime.protocol.job_summary import exit_code, reported_checkpoint, summarize
from orch_runtime.protocol.leader.checkpoint_schedule import has_failed_last
from orch_runtime.protocol.leader.failure_detector import HEARTBEAT_S
from orch_runtime.protocol.leader.full_disks import disk_event
from orch_runtime.protocol.leader.worker_lifecycle import exit_event
from orch_runtime.rpc.leader_stream import LeaderStream, Whereabouts
from orch_runtime.rpc.wire import MAIN_AGENT

COORDINATORS_S = 2.0  # from SIGTERM to SIGKILL

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Part:
    """The settings that say which of a job's processes one agent runs, and how its host is named and reached.

    The defaults describe the only agent of a job on one host, which runs all processes.
    """

    agent: AgentId | None = None  # unique
    host: str = ""  # the host's display name
    offer: Offer | None = None
    address: str = ""  # the address at which other hosts reach its workers
    cluster_state: ClusterState | None = None  # the state from before this agent offered any workers
    coordinators: Sequence[CoordinatorId] | None = None  # the coordinators that the agent starts with; None means all
    exports: bool | None = None  # see `EventReporter`
    has_workers: bool = True  # if false, the leader never assigns it a slot
    shows_all_ranks: bool = False  # see `Workers`


WHOLE_JOB = Part()


@dataclass(frozen=True, slots=True)
class Outcome:
    summary: Summary
    failure: Failure | None
    exit_code: int
    is_own: bool = True  # false if it was read from another agent's output
    has_failed_to_save: bool = False  # a worker has reported that the newest checkpoint could not be written


class Agent:
    """The supervisor of one job's processes on this host. Await `run` once, in the main thread.

    It delegates to these components:

    * `LeaderConnection` sends this agent's status to the leader, and receives the job's control state.
    * `Workers` and `Coordinators` manage the child processes.
    * `HealthCheck` runs the user's command that tests the host before the first worker starts.
    * `CodeKeeper` provides the user's code and script arguments for new workers.
    * `FolderUpkeep` deletes old files from the job's folder, and notices a full disk.
    * `Shutdown` decides when and how the job ends on this host.
    * `WarningSignals` handles SIGUSR1 and SIGUSR2, with which a scheduler warns of a time limit.
    * `EventReporter` passes events to the event log, telemetry and plugins.
    """

    def __init__(
        self,
        folder: JobFolder,
        job: JobFile,
        display: JobDisplay,
        part: Part = WHOLE_JOB,
        *,
        worker: Callable[[JobSpec], Sequence[str]] = worker_program,
        coordinator: CoordinatorProgram = coordinator_program,
        connect: Connect = LeaderStream,
        spawning: Spawning | None = None,
    ) -> None:
        """Set up the agent without starting a process. The fork server of a given `spawning` may run already."""
        self._folder = folder
        self._job = job
        self._display = display
        self._part = part
        self._connect = connect
        self._caller = MAIN_AGENT  # its name on the stream to the leader
        self._whereabouts: Whereabouts = job.whereabouts
        if spawning is None:
            network = network_interfaces.worker_variables(job, part.host, part.address) if part.address else {}
            pump = LogPump(display.output, display.announce)
            spawning = Spawning(folder, job, pump, network, may_fork=part.has_workers and worker is worker_program)
        self._spawning = spawning
        leaders = {c.address: str(c.id) for c in job.coordinators}
        ids = [c.id for c in job.coordinators] if part.coordinators is None else part.coordinators
        self._spawner = spawning.spawner
        self._upkeep = FolderUpkeep(folder.path, self.in_background)
        self._disk_was_full = False
        self._pump = spawning.pump
        self._pump.on_full = self._upkeep.found_full
        self._reporter = Reporter(part.host, part.agent, part.offer, os.environ.get(MACHINE, ""))
        check = (job.spec.health_check or os.environ.get(health_check.VARIABLE, "")) if part.has_workers else ""
        self._health_check = health_check.HealthCheck(check, os.environ, self._spawner, self.changed)
        self._reporter.health = self._health_check.result
        self._coordinators = Coordinators(folder, ids, self._spawner, coordinator, spawning.shared, self.changed)
        is_launched = part.has_workers and job.spec.cluster is not None and bool(job.spec.cluster.backend)
        self._code = CodeKeeper(
            folder.path, job, self.changed, self._report_event, self.in_background, watches=not is_launched
        )
        self._worker_variables = spawning.worker_variables
        self._fork_server = spawning.fork_server
        if self._fork_server is not None:
            self._fork_server.changed = self.changed
        uses_protocol = traits_of(job.spec.mode).uses_protocol
        self._leader_connection = LeaderConnection(self._reporter, leaders, part.cluster_state)
        self._host = part.host or socket.gethostname()
        self._stack_sender = StackSender(job, self._host)
        self._dashboards = AttachedDashboards(job, part.agent or "agent", "agent")
        self._curves = CurveKeeper(run_folder(folder.path, job.started_at))
        self._workers: LocalWorkers
        host = Host(folder, job, part.address or HOST, self._spawner, self._pump, self._reporter, self)
        if part.has_workers and not uses_protocol:
            self._workers = plugins.installed().call_mode(job.spec.mode, "orch_make_workers", host=host)
        else:
            state = part.cluster_state
            self._workers = Workers(
                host,
                lambda: worker(self._code.spec),
                self._worker_variables,
                self._fork_server,
                self._curves,
                () if state is None else inherited(state, self._reporter.agent, time.monotonic()),
                shows_all_ranks=part.shows_all_ranks,
            )
        self._closing = Shutdown(job.spec.grace_s, leaders.values(), led_at=time.monotonic())
        events = EventLog(folder.path / "events.jsonl", display.announce, self._upkeep.found_full)
        self._event_reporter = EventReporter(job, events, part.agent, part.exports)
        self._coordinators.report = self._report_event
        self._leaderless = LeaderlessWatch(
            folder.path, self._host, lambda: self._reporter.read_steps(), self.in_background
        )
        self._warnings = WarningSignals(
            self._current_job,
            lambda: self._leader_connection.cluster_state,
            lambda: self._workers.processes,
            self._spawner.signals_to_children,
            self.announce,
        )
        self.identity = part.agent, self._host
        self.viewers: list[Callable[[JobSnapshot], None]] = [display.show]  # none of them may block
        self._reported_deaths: set[WorkerId] = set()
        self._wakeup = asyncio.Event()
        self._wanted = job.spec.workers
        self._profiled: Progress | None = None  # the newest progress with the profiles of all workers, for the summary
        self._refreshed_at = float("-inf")

    async def run(self) -> Outcome | None:
        """Supervise this host's processes until the job ends or this host leaves the job.

        Return the outcome, which includes the job's summary and exit code. A subclass may return None if its agent
        exits while the job continues on other hosts.
        """
        loop = asyncio.get_running_loop()
        hangup = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN  # nohup ignores SIGHUP
        numbers = (signal.SIGINT, signal.SIGTERM, *([signal.SIGHUP] if hangup else []))
        for number in numbers:
            loop.add_signal_handler(number, self._on_signal, number)
        for number in user_signals.NUMBERS:
            loop.add_signal_handler(number, self._warnings.receive, number)
        try:
            self._start()
            telemetry.add_source(self._workers.journals.drain)
            priority = raise_priority(inherit=True)
            logger.info("event=started job=%s pid=%d priority=%s", self._job.job, os.getpid(), priority)
            self._event_reporter.call_hooks("orch_run_started", job=self._job.spec, folder=self._folder.path)
            job = self._job
            addresses = [c.address for c in self._job.coordinators]
            async with self._connect(addresses, job.token, self._caller, job.tls_token, self._whereabouts) as stream:
                self._leader_connection.line = stream
                listener = asyncio.create_task(self._listen(), name="listen-to-leader")
                try:
                    await self._supervise(listener)
                finally:
                    listener.cancel()
                    await asyncio.wait([listener])
                    await self._code.close()
                    await self._stack_sender.close()
            await self._end_coordinators()
        finally:
            self._clean_up()
            for number in (*numbers, *user_signals.NUMBERS):
                loop.remove_signal_handler(number)
                signal.signal(number, signal.SIG_IGN)  # only the summary is left to print
        return self._outcome()

    def close(self, summary: Summary) -> None:
        """Pass the summary of the ended job to the plugins' `orch_run_ended` hook.

        Under Slurm, one agent of the job then also deals with the allocation. It requeues the Slurm job if training has
        stopped in order to continue later. It cancels the Slurm job if nothing else would release the nodes.
        """
        self._event_reporter.end(summary)
        if not summary.left and slurm_job_end.is_responsible(self._part.agent, self._leader_connection.cluster_state):
            wants_requeue = self._warnings.wants_requeue
            slurm_job_end.requeue_or_cancel(self._job.spec, summary, self.announce, wants_requeue=wants_requeue)

    # ---------------------------------------------------------------- event handlers

    def changed(self) -> None:
        """Wake the agent's main loop, so that it checks at once whether processes must be started or stopped."""
        self._wakeup.set()

    def failed(self, failure: Failure, *, own: bool) -> None:
        """Record an error that makes the job fail.

        `own` is true if no worker can report the error to the leader, so that the agent must report it.
        """
        self._closing.fail(stamped(failure, time.time()), time.monotonic(), own=own)

    def announce(self, sentence: str) -> None:
        self._display.announce(sentence)

    def in_background(self, task: Callable[..., object], *arguments: object) -> None:
        """Queue a call on a background thread that is allowed to block on the disk."""
        self._event_reporter.tasks.do(task, *arguments)

    def _current_job(self) -> JobFile:
        """Return the contents of ``job.json``, updated with the coordinator addresses in the newest cluster state."""
        state = self._leader_connection.cluster_state
        return self._job if state is None else saved_states.moved(self._job, state.coordinators, state.revision)

    async def _listen(self) -> None:
        await self._leader_connection.listen(self._on_update)

    def _on_update(self, cluster_state: ClusterState | None, progress: Progress | None) -> None:
        """Handle a new cluster state or progress report from the leader."""
        if cluster_state is not None:
            self._event_reporter.on_update(cluster_state, self._workers.processes)
            self._curves.wake()  # a host that joins now lacks the earlier steps, and may outlive this one
            lacks_devices = cluster_state.wanted < self._wanted and cluster_state.out_of_service
            if cluster_state.wanted != self._wanted and not lacks_devices:
                self._wanted = cluster_state.wanted
                self.in_background(scaled_workers.write, self._folder.path, self._wanted)
        if progress is not None:
            self._warnings.raise_relayed(progress.warning)
            self._dashboards.renew(progress.dashboards, time.monotonic())
            state = self._leader_connection.cluster_state
            if state is not None and not state.is_ending and step_costs.is_measured(state, progress):
                self._profiled = progress
            self._event_reporter.measure(state, progress)
            if progress.stack_requests and (stream := self._leader_connection.line) is not None:
                self._stack_sender.answer(progress.stack_requests, stream.leader, self._workers.processes)
        self.changed()

    def _on_signal(self, number: int) -> None:
        if number == signal.SIGTERM and self._closing.is_asked and self._repeats_sigterm():
            return
        is_stop = number == signal.SIGINT and self._take_stop_request()
        if self._closing.interrupt(time.monotonic(), time.time(), is_stop=is_stop):
            is_closed_terminal = number == signal.SIGHUP and self._job.spec.is_short_form
            if is_closed_terminal or (number == signal.SIGINT and not is_stop):
                self._reporter.asked_by = signal.Signals(number).name
            self.announce(
                f"{self._closing.how}: {self._begin_to_stop()}; press Ctrl-C again to kill everything at once"
            )
        self.changed()

    def _repeats_sigterm(self) -> bool:
        """Return whether this agent may receive SIGTERM twice for a single request to stop.

        Slurm sends a second SIGTERM when its `GraceTime` has passed. The agent must ignore that signal, although a
        second signal normally means that the user wants all processes killed at once.
        """
        return slurm_allocation.current() is not None

    def _take_stop_request(self) -> bool:
        """Return whether the SIGINT that has just arrived came from `orch stop`, and not from Ctrl-C.

        `orch stop` creates a marker file before it sends the signal. This method deletes that file.
        """
        with suppress(OSError):
            (self._folder.path / STOP_REQUEST).unlink()
            return True
        return False

    def _begin_to_stop(self) -> str:
        """Return the phrase that tells the user how the job will stop, after a first signal such as Ctrl-C.

        Subclasses may override this method to act on the signal, too.
        """
        uses_protocol = traits_of(self._job.spec.mode).uses_protocol
        return "the job ends after this step" if uses_protocol else "the script is asked to end"

    def _report_event(self, event: Event) -> None:
        """Print and record an event that only this agent has observed. Any thread may call this."""
        step = self._leader_connection.step if event.step is None else event.step
        self.announce(event.text)
        self._record(replace(event, step=step, host=event.host or self._host))

    def _record(self, event: Event) -> None:
        self._event_reporter.add(event)

    # ---------------------------------------------------------------- the loop

    def _start(self) -> None:
        self._pump.start()
        self._event_reporter.start()
        self._curves.start()
        self._spawner.start()

    async def _supervise(self, listener: asyncio.Task[None]) -> None:
        while True:
            self._wakeup.clear()
            if listener.done() and not listener.cancelled() and (error := listener.exception()) is not None:
                raise error
            now = time.monotonic()
            due_times = self._look(now)
            if self._is_over(now):
                self._report(now)
                return
            await self._wait(min(due_times) - now)

    async def _wait(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, timeout_s)):
                await self._wakeup.wait()

    def _is_over(self, now: float) -> bool:
        return self._closing.is_over(self._leader_connection.cluster_state, now, busy=self._workers.busy)

    def _look(self, now: float) -> list[float]:
        """Run one iteration of the agent's main loop: start or stop processes as needed, and report to the leader.

        Return the deadlines of the agent's components, as monotonic times. The loop must run again by the earliest one.
        """
        shutdown = self._closing
        workers = self._workers
        cluster_state = self._leader_connection.cluster_state
        if now - self._refreshed_at >= HEARTBEAT_S:
            self._refreshed_at = now
            workers.refresh(now)
        if self._leader_connection.is_led:
            shutdown.led_at = now
        self._leader_connection.look(now, self._report_event)
        self._report_without_leader(now)
        self._check_disk(now)
        if cluster_state is not None:
            self._follow_code(cluster_state)
        due_times = [
            now + HEARTBEAT_S,
            None if self._fork_server is None else self._fork_server.reconcile(now),
            self._coordinators.reconcile(now),
            workers.observe(cluster_state, self._leader_connection.step or GlobalStep(0), now),
        ]
        if self._part.has_workers:  # otherwise it learns of an end without a leader from the other agents
            shutdown.watch_workers(workers.processes, cluster_state, self._job.spec, now)
        self._check_coordinators(now)
        self._check_health(now)
        intent = shutdown.intent(cluster_state, now)
        situation = Situation(cluster_state, intent, self._leader_connection.heard_at, self._part.agent, shutdown.until)
        if (self._code.is_ready and self._reporter.health == "") or intent is not Intent.RUN:
            due_times.append(workers.reconcile(situation, now))
        self._report(now)
        for show in self.viewers:
            show(self._snapshot())
        return [due for due in due_times if due is not None]

    def _report_without_leader(self, now: float) -> None:
        """Report the progress and deaths of this host's workers while there is no leader to report them."""
        connection = self._leader_connection
        processes = self._workers.processes
        self._leaderless.look(now, processes, connection.progress, is_led=connection.is_led)
        state = connection.cluster_state
        if not connection.is_missed or state is None or traits_of(state.job.mode).restarts_all:
            return
        dead = {
            process.worker: process for process in processes if process.cause and process.worker in state.living_members
        }
        for worker in sorted(dead.keys() - self._reported_deaths):
            self._report_event(exit_event(self._reporter.report_on(dead[worker]), state, time.time()))
        self._reported_deaths = {*dead}

    def _check_disk(self, now: float) -> None:
        """Report an event if this host's disk has become full, or has free space again.

        In a job on several hosts, the agent normally just tells the leader, which creates the event. The agent creates
        the event itself if the job has only one host or currently has no leader.
        """
        self._upkeep.look(now)
        if (is_full := self._upkeep.disk_is_full) == self._disk_was_full:
            return
        self._disk_was_full = is_full
        is_alone = self._part.agent is None
        self._reporter.disk_is_full = is_full and not is_alone
        if is_alone or not self._leader_connection.is_led:
            self._report_event(disk_event(self._host, time.time(), is_full=is_full))

    def _check_health(self, now: float) -> None:
        """Start the user's health check command when it is due, and report if it has failed.

        A failed check ends a single-host job. In a job with several hosts, this host merely gets no workers until the
        check passes.
        """
        self._health_check.reconcile(now)
        before = self._reporter.health
        result = self._health_check.result
        self._reporter.health = result
        if result and not before and self._part.offer is None:
            self.failed(Failure(WorkerId("agent"), "host", f"{result}; repair this host, or use another"), own=True)
        elif result and not before:
            self.announce(f"{result}; this host gets no workers until it passes")

    def _follow_code(self, cluster_state: ClusterState) -> None:
        """Make new workers run the job's current version of the user's code, once this host has downloaded it."""
        self._code.follow(cluster_state)
        variables = self._code.variables
        before = self._worker_variables.get(setup_files.VARIABLE)
        if not self._code.is_ready:
            return
        self._spawning.spec = self._code.spec
        self._worker_variables.update(variables)
        if self._fork_server is not None and variables.get(setup_files.VARIABLE) != before:
            # Every update changes that variable. The server has run its imports for another script or other arguments.
            self._fork_server.restart(fork_server_environment(self._worker_variables, self._job.spec))

    def _check_coordinators(self, now: float) -> None:
        cluster_state = self._leader_connection.cluster_state
        if cluster_state is not None and len(cluster_state.coordinators) > 1:
            return  # the leader replaces a coordinator that cannot run
        failure = self._coordinators.failure(begun=cluster_state is not None)
        is_news, fails = self._closing.judge_coordinators(failure, cluster_state, now)
        if failure is not None and is_news:
            self.announce(f"{failure.message}; without a leader, training stands still if a worker is lost")
        if failure is not None and fails:
            self.failed(failure, own=True)

    def _report(self, now: float, elsewhere: Sequence[Process] = ()) -> None:
        """Send this agent's status, which lists this host's workers, to the leader.

        `elsewhere` lists workers of other hosts to include in the status, because this agent knows that they are dead.
        """
        stop = self._closing.how.value if self._closing.is_asked and not self._closing.leaves else ""
        stop = stop or (JobStatus.INTERRUPTED.value if self._must_stop_job() else "")
        self._reporter.warning = self._warnings.report
        self._leader_connection.report((*self._workers.processes, *elsewhere), self._closing.reported, stop, now)

    def _must_stop_job(self) -> bool:
        """Return whether this agent should ask the leader to stop the job after the current step.

        This is the case, for example, when the job is to be requeued in Slurm. Such a stop has no time limit.
        """
        return self._warnings.wants_requeue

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
            await self._wait(until - time.monotonic())

    def _clean_up(self) -> None:
        self._coordinators.signal(signal.SIGKILL)
        self._workers.close()
        self._tidy_outputs()
        self._health_check.close()
        self._spawner.close()
        self._pump.close()
        self._curves.close()
        self._event_reporter.close()
        self._dashboards.close()

    def _tidy_outputs(self) -> None:
        """Clean up the training script's output files when the agent exits.

        A new worker runs the script from the top, and the code before the training loop may remove existing output
        files. orch keeps these files in order to put them back. If a worker was interrupted before they were put back,
        this method restores them, and likewise a model whose next version was cut off. If the job has ended, it also
        deletes the symlinks that orch has created for outputs.
        """
        folder = outputs_folder(self._folder.path, self._code.spec.name)
        cluster_state = self._leader_connection.cluster_state
        save = UnfinishedSave(folder, self._folder.path)
        if (path := save.path(of_any_host=False)) and (text := save.repair(path)):
            self.announce(text)
        kept = KeptFiles(folder)
        if cluster_state is None or cluster_state.status.final:  # otherwise a set-up on another host may be running
            SubprocessBackups(folder).hand_over(kept, owner=f"{self._folder.path}/")
        for returned in kept.put_back(kept.abandoned(f"{self._folder.path}/")):
            if returned.difference:
                self.announce(returned.difference)
        if cluster_state is not None and cluster_state.status.final:
            remove_links(folder)

    def _outcome(self) -> Outcome | None:
        shutdown = self._closing
        connection = self._leader_connection
        cluster_state, progress = shutdown.completed(connection.cluster_state, connection.progress)
        if cluster_state is not None and progress is not None and cluster_state.finished is None:
            progress = leaderless_report.completed(progress, self._folder.path, cluster_state)
        failure = first_failure(cluster_state, shutdown.failures)
        status = shutdown.status(cluster_state, failure)
        job_continues = cluster_state is not None and not cluster_state.status.final
        summary = summarize(
            self._code.spec,
            cluster_state,
            progress,
            status,
            self._job.started_at,
            time.time(),
            failure=failure if status is JobStatus.FAILED else None,
            left=shutdown.leaves and shutdown.is_asked and job_continues,
        )
        reported = reported_checkpoint(cluster_state, summary.steps, str(self._folder.path.parent))
        insights = () if cluster_state is None else tuple(step_costs.insights(cluster_state, self._profiled))
        return Outcome(
            replace(summary, final_checkpoint=reported, insights=insights),
            summary.failure,
            exit_code(status, failure),
            has_failed_to_save=cluster_state is not None and has_failed_last(cluster_state),
        )
