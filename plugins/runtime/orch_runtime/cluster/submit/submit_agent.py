"""The background agent on the host where the user has typed `orch run --on`. It runs no workers.

The leader may choose another host to launch the job's agents. Even then, this agent keeps its connection to the
scheduler, in order to collect the workers' output and to find the job when no leader answers.

SIGINT ends the whole job. SIGTERM and SIGHUP, which a host sends when it shuts down, end only this agent.
"""

import asyncio
import signal
import socket
import time
from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.ids import SUBMITTER
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import Launcher
from orch_core.contracts.summary import Summary
from orch_runtime.agent import saved_states
from orch_runtime.agent.agent import Outcome, Part
from orch_runtime.agent.folder import JobFolder
from orch_runtime.agent.report.display_interface import JobDisplay
from orch_runtime.cluster import launcher_factory
from orch_runtime.cluster.cluster_agent import ClusterAgent, Duties
from orch_runtime.cluster.fleet import Fleet
from orch_runtime.cluster.output.remote_logs import RemoteLogs
from orch_runtime.cluster.results.host_release import with_final_checkpoint
from orch_runtime.cluster.results.receiver import ResultReceiver
from orch_runtime.cluster.submit.job_search import JobSearch
from orch_runtime.messages.status import Offer
from orch_runtime.protocol.agent.worker_restarts import Intent
from orch_runtime.protocol.job_summary import exit_code


class SubmitAgent(ClusterAgent):
    """The agent on the host that submitted the job. It launches the other agents, and runs no workers.

    This agent can exit while the job continues on the other hosts. Its `run` method then returns None.

    `is_watched` is true if a dashboard runs on this host. The agent then exports the job's events as telemetry.
    """

    _fleet: Fleet
    _job_search: JobSearch
    _outputs: RemoteLogs

    def __init__(
        self,
        folder: JobFolder,
        job: JobFile,
        display: JobDisplay,
        duties: Duties,
        receiver: ResultReceiver,
        *,
        is_watched: bool,
    ) -> None:
        own = [c.id for c in job.coordinators if duties.ports in (None, (c.address, c.peer_address))]
        host = socket.gethostname()
        exports = True if is_watched else None
        part = Part(SUBMITTER, host, Offer(0), coordinators=own, exports=exports, has_workers=False)
        super().__init__(folder, job, display, part, duties)
        self._leave_deadline: float | None = None  # it leaves the job, at the latest at this time
        self._found_end: Summary | None = None  # the job has ended while this agent had no leader
        self._has_ended = True
        self._receiver = receiver
        self._reporter.results = receiver.address

    def _start(self) -> None:
        """Start this agent, and the thread that launches and monitors the agents on other hosts.

        Raises ConfigurationError if the plugin that launches them, for example through Slurm, cannot be set up.
        """
        super()._start()
        folder = self._folder
        spec = self._job.spec
        is_new = not self._folder.is_reattached
        launcher = self._duties.make_launcher()
        outputs = self._outputs = RemoteLogs(folder.outputs, folder.log_of, self._job.started_at)
        self._job_search = JobSearch(folder, self._part.host, self._duties.ports, launcher, outputs, self._report_event)
        self._fleet = self._make_fleet(launcher, outputs, spec.workers + spec.servers if is_new else 0, self._search)
        self._fleet.manages = is_new
        self._fleet.receiver = self._receiver
        self._fleet.start()

    def _on_signal(self, number: int) -> None:
        if number == signal.SIGINT:
            super()._on_signal(number)
        else:  # give the leader time to move this host's duties, and exit without ending the job
            self._leave_deadline = self._leave_deadline or time.monotonic() + self._job.spec.grace_s
            self._reporter.withdraw()
            self.changed()

    def _search(self) -> None:
        """Check whether a job whose leader does not respond has ended or restarted, and notify the event loop.

        This runs on the thread that manages the remote agents.
        """
        self._receiver.follow_host([replica.address for replica in self._moved_job.coordinators])
        self._reporter.results = self._receiver.address
        match self._job_search.look(self._moved_job, self._cluster_state, self._closing.led_at):
            case Summary() as summary:
                self._found_end = summary
                self._loop.call_soon_threadsafe(self.changed)
            case ClusterState() as revived:
                self._loop.call_soon_threadsafe(self._adopt, revived)

    def _state_without_leader(self) -> ClusterState | None:
        """Return the newest known cluster state while no leader is reachable.

        Return None if a leader is reachable, or if this agent is exiting.

        The job may have ended or changed hosts while this host was offline. So the saved states that this agent has
        found while searching for the job are considered too.
        """
        if self._leader_connection.is_led or self._closing.is_asked or self._leave_deadline or self._found_end:
            return None
        known = filter(None, (self._cluster_state, self._job_search.newest))
        return max(known, key=lambda state: state.revision, default=None)

    def _adopt(self, cluster_state: ClusterState) -> None:
        """Handle `cluster_state` as if a leader had sent it, after the job has lost all of its coordinators.

        It is the state from which the new coordinators start.
        """
        self._leader_connection.cluster_state = cluster_state
        self._on_update(cluster_state, None)

    def _look(self, now: float) -> list[float]:
        dues = super()._look(now)
        if self._closing.intent(self._leader_connection.cluster_state, now) in (Intent.END, Intent.KILL):
            self._fleet.stop_agents()
        return dues

    def _is_over(self, now: float) -> bool:
        if self._found_end is not None:
            return True
        if self._leave_deadline is not None and not self._closing.is_asked:
            return now >= self._leave_deadline or not self._is_needed(now)
        busy = self._workers.busy or self._fleet.busy
        return self._closing.is_over(self._leader_connection.cluster_state, now, busy=busy)

    async def _end_coordinators(self) -> None:
        """Stop managing the remote agents, and then stop this host's coordinators.

        The coordinators are stopped last, because the remote agents may need them while they shut down.
        """
        state = self._leader_connection.cluster_state
        is_final = state is not None and state.status.final
        self._has_ended = is_final or self._leave_deadline is None or self._closing.is_asked
        await asyncio.to_thread(self._fleet.close, self._may_end)
        await super()._end_coordinators()

    def _may_end(self, launcher: Launcher) -> bool:
        """Return whether the job has ended, so that its remaining remote agents may be stopped. Blocks.

        This agent may want to end a job without a leader having confirmed the end. The result is then True only if
        `launcher` can reach the job's hosts. Otherwise this host may just be cut off from a job that is still training.
        """
        state = self._cluster_state
        if self._has_ended and self._found_end is None and (state is None or not state.is_ending):
            saved = saved_states.newest(self._folder.path, self._job) or state
            self._has_ended = launcher_factory.reaches(launcher, () if saved is None else saved.hosts_in_use)
            if not self._has_ended:
                self.announce("neither a leader nor the hosts answer, so the job cannot be ended from here")
        return self._has_ended

    def _outcome(self) -> Outcome | None:
        if not self._has_ended:
            return None
        outcome: Outcome | None
        if (ended := self._found_end) is not None:
            outcome = Outcome(ended, ended.failure, exit_code(ended.status, ended.failure), is_own=False)
        elif (outcome := super()._outcome()) is None:
            return None
        summary = self._fleet.undelivered.added_to(with_final_checkpoint(outcome.summary, self._outputs))
        return replace(outcome, summary=replace(summary, warnings=(*summary.warnings, *self._fleet.warnings)))
