"""The agent that runs one host's workers of a job on several hosts, as in `orch agent` and `orch worker`.

On a signal such as SIGTERM, this host's workers leave, and the job continues on the other hosts. The leader may also
choose this agent to launch the agents of other hosts. It connects to the scheduler only while it has that role.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState, Event
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.ids import MAIN, slot_and_incarnation
from orch_core.contracts.job import JobFile
from orch_core.contracts.summary import Summary
from orch_runtime.agent import saved_states
from orch_runtime.agent.agent import Part
from orch_runtime.agent.folder import JobFolder
from orch_runtime.agent.report.display_interface import JobDisplay
from orch_runtime.agent.report.leaderless_report import LeaderlessReport
from orch_runtime.cluster.cluster_agent import RETRY_S, ClusterAgent, Duties
from orch_runtime.cluster.fleet import Fleet
from orch_runtime.cluster.output import report_lines, status_lines
from orch_runtime.cluster.output.curve_sender import CurveSender
from orch_runtime.cluster.output.remote_logs import RemoteLogs
from orch_runtime.cluster.results.sender import ResultSender
from orch_runtime.curves.file_format import run_folder
from orch_runtime.local.priority import reset_priority
from orch_runtime.messages.status import Progress
from orch_runtime.protocol.agent.coordinator_restarts import REVISIONS
from orch_runtime.protocol.agent.quorum_recovery import CONFIRM_S
from orch_runtime.protocol.agent.shutdown import Shutdown
from orch_runtime.protocol.agent.worker_restarts import Process
from orch_runtime.rpc import submit_host_store
from orch_runtime.rpc.tls_mismatch import check_tls_mode

TLS_CHECK_S = 5.0  # while there is no leader, how often to check for a configuration mismatch
FIRST_RETRY_S = 15.0  # a take-over follows a fault, which may also be why it fails; doubles up to RETRY_S
LINGER_S = 0.5  # a coordinator on a worker's host outlives the job by this long, so that all agents learn of the end

logger = logging.getLogger(__name__)


class JoinedAgent(ClusterAgent):
    """An agent that has joined a job on several hosts, and runs some of its workers.

    `is_launched` is true if orch has started this agent, for example through Slurm, and collects its output. The agent
    then also prints logged metrics and the job's status, which the host that submitted the job reads.

    `results` is the object that copies checkpoints and saved files to that host. The agent starts it once no more
    workers will run here.
    """

    def __init__(
        self,
        folder: JobFolder,
        job: JobFile,
        display: JobDisplay,
        part: Part,
        duties: Duties,
        *,
        is_launched: bool,
        results: ResultSender | None = None,
    ) -> None:
        super().__init__(folder, job, display, replace(part, coordinators=(), shows_all_ranks=is_launched), duties)
        self._caller = str(part.agent)
        self._closing.leaves = True
        self._is_launched = is_launched
        if is_launched:
            self._curves.send = CurveSender(run_folder(folder.path, job.started_at), display.offer).send
            self._leaderless.send = self._print
        self._results = results
        self._printed_events = 0
        self._met: set[str] = set()  # the agents that the leader has listed so far
        self._switching: asyncio.Task[None] | None = None  # creates or releases the fleet
        self._retry_s = FIRST_RETRY_S
        self._was_led = False  # when the loop ended

    def close(self, summary: Summary) -> None:
        """Shut down the agent. If the whole job has ended, first print the job's `summary`.

        The host that submitted the job reads this agent's output, and learns the result from it.
        """
        state = self._cluster_state
        if self._is_launched and state is not None and not summary.left:
            if state.status.final:
                self.announce(status_lines.message(state, summary))
            elif not self._was_led and _has_main_completed(self._closing, state, self._workers.processes):
                self.announce(status_lines.message(state, summary))  # no leader commits this end
                ended = replace(state, status=summary.status, revision=state.revision + REVISIONS // 2)
                with contextlib.suppress(OSError):  # a queued agent must not revive the job
                    saved_states.save(self._folder.path, ended)
        super().close(summary)

    def _on_update(self, cluster_state: ClusterState | None, progress: Progress | None) -> None:
        self._met.update(agent.host for agent in (() if progress is None else progress.agents))
        if self._results is not None and progress is not None and progress.results:
            self._results.address = self._worker_variables[submit_host_store.VARIABLE] = progress.results
        super()._on_update(cluster_state, progress)

    def _follow(self, cluster_state: ClusterState) -> None:
        before = self._cluster_state
        has_moved = cluster_state.coordinators != (() if before is None else before.coordinators)
        has_new_hosts = before is not None and before.hosts_in_use != cluster_state.hosts_in_use
        if self._is_launched and (has_moved or (has_new_hosts and self._own_coordinators(cluster_state))):
            self.announce(status_lines.message(cluster_state))
        if self._is_launched and self._own_coordinators(cluster_state):
            for event in cluster_state.numbered_events(self._printed_events):
                self._print(event)
            self._printed_events = cluster_state.events_total
        super()._follow(cluster_state)

    def _record(self, event: Event) -> None:
        super()._record(event)
        if self._is_launched:
            self._print(event)

    def _print(self, value: Event | LeaderlessReport) -> None:
        self.announce(report_lines.message(value, self._job.started_at))

    def _repeats_sigterm(self) -> bool:
        """Return whether this agent may receive SIGTERM twice for a single preemption.

        This override adds the case of an agent that runs in a wrapper command (`--agent-prefix`). A scheduler may
        signal both the agent and the shell script around the wrapper, which forwards its signal to the agent.
        """
        cluster = self._job.spec.cluster
        return super()._repeats_sigterm() or (cluster is not None and bool(cluster.agent_prefix))

    def _begin_to_stop(self) -> str:
        self._reporter.withdraw()
        who = "this worker leaves" if self._job.spec.is_short_form else "the workers of this host leave"
        return f"{who}, and the job continues (orch stop ends it)"

    async def _supervise(self, listener: asyncio.Task[None]) -> None:
        await super()._supervise(listener)
        self._was_led = self._leader_connection.is_led

    async def _listen(self) -> None:
        fits = asyncio.create_task(self._check_fit(), name="check-fit")
        try:
            async with outage_confirmations(
                self.announce, lambda: self._is_launched and not self._leader_connection.is_led
            ):
                await super()._listen()
        finally:
            fits.cancel()
            await asyncio.wait([fits])

    async def _check_fit(self) -> None:
        """Check periodically, while no leader is reachable, whether the coordinators and this agent agree on TLS.

        Remote coordinators can be restarted with different settings while the workers on this host keep training.
        """
        job = self._job
        while True:
            await asyncio.sleep(TLS_CHECK_S)
            if not self._leader_connection.is_led:
                try:
                    await check_tls_mode([c.address for c in job.coordinators], job.token, job.tls_token, self._caller)
                except ConfigurationError as error:
                    self.announce(str(error))
                    return

    def _check_coordinators(self, now: float) -> None:
        """Do nothing, so that a coordinator that keeps failing on this host does not fail the job.

        The leader replaces such a coordinator.
        """

    def _is_over(self, now: float) -> bool:
        closing = self._closing
        state = self._leader_connection.cluster_state
        is_stopped = state is not None and bool(state.stop)
        must_exit = closing.is_asked and (now >= closing.until or closing.is_killed or is_stopped)
        is_over = super()._is_over(now) and (must_exit or not self._is_needed(now))
        is_ending = is_over or closing.is_asked or (state is not None and state.status.final)
        if self._results is not None and is_ending and not self._workers.busy:
            # At once, because a grace period may be running.
            self._results.start(ran_end=_has_main_completed(closing, state, self._workers.processes))
        return is_over

    async def _end_coordinators(self) -> None:
        """Stop managing the other agents, and then stop this host's coordinator.

        The coordinator is stopped last, because the other agents may need it while they shut down.
        """
        state = self._leader_connection.cluster_state
        has_ended = state is not None and state.is_ending
        if self._switching is not None:
            await self._switching
        if self._fleet is not None:
            await asyncio.to_thread(self._fleet.close, lambda _: has_ended)
        await asyncio.sleep(LINGER_S if self._coordinators.alive else 0.0)
        await super()._end_coordinators()

    def _manage_fleet(self, now: float, *, is_manager: bool) -> None:
        """Take over or give up the management of the job's remote agents, as the leader has decided."""
        super()._manage_fleet(now, is_manager=is_manager)
        if self._switching is not None and not self._switching.done():
            return
        if is_manager and self._fleet is None and not self._reporter.cannot_launch:
            self._switching = asyncio.create_task(self._take_over(), name="take-over-fleet")
        elif not is_manager and self._fleet is not None:
            fleet, self._fleet = self._fleet, None
            self._switching = asyncio.create_task(asyncio.to_thread(fleet.detach), name="release-fleet")

    async def _take_over(self) -> None:
        def connect() -> Fleet:
            reset_priority()  # see `Fleet`
            launcher = self._duties.make_launcher()
            try:
                launcher.take_over()
            except BaseException:
                launcher.detach()
                raise
            return self._make_fleet(launcher, RemoteLogs(self._folder.outputs, None, self._job.started_at))

        try:
            fleet = await asyncio.to_thread(connect)
        except Exception as error:  # plugin code
            logger.warning("event=cannot-launch why=%r", str(error), exc_info=not isinstance(error, OrchError))
            self._decline_fleet(str(error), time.monotonic(), self._retry_s)
            self._retry_s = min(2 * self._retry_s, RETRY_S)
        else:
            self._fleet = fleet
            self._retry_s = FIRST_RETRY_S
            fleet.manages = False  # until the next look, because the leader may have changed its mind
            fleet.met = frozenset(self._met)
            fleet.on_update(self._cluster_state, self._leader_connection.progress)
            fleet.start()
        self.changed()


@contextlib.asynccontextmanager
async def outage_confirmations(announce: Callable[[str], None], is_due: Callable[[], bool]) -> AsyncIterator[None]:
    """Report periodically, during an `async with` block, that this agent cannot reach a leader.

    Every `CONFIRM_S` seconds, the callback `is_due` is asked whether a report is needed. If so, `announce` prints it.

    If a job has lost its Raft quorum for good, the host that submitted it stops the remaining agents. That host first
    waits for these reports, which show that it is not the only one that cannot reach a leader.
    """

    async def repeat() -> None:
        while True:
            await asyncio.sleep(CONFIRM_S)
            if is_due():
                with contextlib.suppress(OSError):  # the output's disk is full
                    announce(status_lines.LEADERLESS)

    task = asyncio.create_task(repeat(), name="report-leaderless")
    try:
        yield
    finally:
        task.cancel()


def _has_main_completed(closing: Shutdown, state: ClusterState | None, processes: Sequence[Process]) -> bool:
    """Return whether `processes` include the main worker (slot `w0`), and it has run the script to its end.

    That means that training has finished, and that the worker has exited with code 0.
    """
    completed, _ = closing.completed(state, None)
    mains = (process for process in processes if slot_and_incarnation(process.worker)[0] == MAIN)
    return completed is not None and completed.finished is not None and any(process.exit_code == 0 for process in mains)
