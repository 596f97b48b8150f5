"""The duties that the leader of an `orch run --on` job can give to any agent: a coordinator, and the fleet.

The submitting host's agent has both at first. It also keeps its launcher when another agent manages the fleet, to
collect the workers' output, and to find the job through the backend when no leader answers.
"""

import asyncio
import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.dashboard_messages import DashboardStatus
from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.ids import SUBMITTER, AgentId, CoordinatorId
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import Launcher
from orch_core.contracts.status import Progress
from orch_core.contracts.summary import Summary
from orch_runtime.agent import saved_states
from orch_runtime.agent.cluster import launcher_factory
from orch_runtime.agent.cluster.dashboard_duty import DashboardDuty
from orch_runtime.agent.cluster.fleet import Fleet, LauncherBackend
from orch_runtime.agent.cluster.job_search import JobSearch
from orch_runtime.agent.coordinators import Coordinators
from orch_runtime.agent.folder import JobFolder, read_description
from orch_runtime.agent.report import status_lines
from orch_runtime.agent.report.remote_logs import RemoteLogs
from orch_runtime.local.priority import carry_data
from orch_runtime.protocol.agent import coordinator_restarts

RETRY_S = 300.0  # an agent that could not use the backend offers to try again after this time
HANDOVER_S = 3.0  # a leaving agent waits this long for a leader that could move its coordinator

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ClusterHost:
    """The identity, ports and launcher with which an agent serves an `orch run --on` job."""

    agent: AgentId
    name: str
    ports: tuple[str, str] | None  # reserved for a coordinator; None if the job's coordinators do not move
    make_launcher: Callable[[], Launcher]  # may block
    is_new: bool = False  # on the submitting host: the job has no agents yet
    is_watched: bool = False  # a dashboard runs on the submitting host, whose agent therefore exports the events
    prints_records: bool = False  # a launcher collects this agent's output
    dashboard: DashboardDuty | None = None  # if the job has a dashboard that can move


class Owner(Protocol):
    """The methods of the agent that `ClusterDuties` calls."""

    def changed(self) -> None: ...

    def failed(self, failure: Failure, *, own: bool) -> None: ...

    def announce(self, sentence: str) -> None: ...

    def in_background(self, task: Callable[..., object], *arguments: object) -> None: ...

    def adopt(self, cluster_state: ClusterState) -> None: ...


class ClusterDuties:
    """The component of an agent that runs the coordinator and the fleet which the cluster state assigns to it.

    Call its methods on the agent's event loop. Disks and the launcher backend are used from other threads.
    """

    def __init__(
        self, folder: JobFolder, job: JobFile, host: ClusterHost, coordinators: Coordinators, owner: Owner
    ) -> None:
        self._folder, self._job, self._host, self._coordinators, self._owner = folder, job, host, coordinators, owner
        self.fleet: Fleet | None = None
        self.cannot_launch = ""  # see `AgentStatus`
        self.ended: Summary | None = None  # the job has ended while this agent had no leader
        self._cluster_state: ClusterState | None = None
        self._progress: Progress | None = None
        self._met: set[str] = set()  # the agents that the leader has listed so far
        self._unsaved: tuple[ClusterState, JobFile] | None = None
        self._switching: asyncio.Task[None] | None = None  # creates or releases the fleet
        self._led_at = time.monotonic()
        self._retry_at = math.inf
        self._lock = threading.Lock()  # of `_unsaved`

    @property
    def is_submitter(self) -> bool:
        return self._host.agent == SUBMITTER

    @property
    def dashboard_status(self) -> DashboardStatus | None:
        return None if self._host.dashboard is None else self._host.dashboard.status

    def start(self) -> None:
        """Start the submitting host's fleet. Raises ConfigurationError if its launcher cannot be created."""
        self._loop = asyncio.get_running_loop()
        if self.is_submitter:
            self.fleet = self._make_fleet(self._host.make_launcher())
            self.fleet.manages = self._host.is_new
            self.fleet.start()

    def addresses(self) -> Sequence[str]:
        """Return the coordinators' newest addresses that the job's folders hold. Blocks."""
        return [one.address for one in read_description(self._folder.path).coordinators]

    def on_update(self, cluster_state: ClusterState | None, progress: Progress | None) -> None:
        """Handle a new cluster state, new progress, or both."""
        self._progress = progress or self._progress
        self._met.update(agent.host for agent in (() if progress is None else progress.agents))
        if cluster_state is not None:
            before, self._cluster_state = self._cluster_state, cluster_state
            if self._host.dashboard is not None:
                self._host.dashboard.placement = cluster_state.dashboard
            has_moved = cluster_state.coordinators != (() if before is None else before.coordinators)
            has_new_hosts = before is not None and before.hosts_in_use != cluster_state.hosts_in_use
            if self._host.prints_records and (has_moved or (has_new_hosts and self._own_coordinators())):
                self._owner.announce(status_lines.message(cluster_state))
            if has_moved or self._own_coordinators() or (self.is_submitter and cluster_state.coordinators):
                self._job = saved_states.moved(self._job, cluster_state.coordinators, cluster_state.revision)
                with self._lock:
                    self._unsaved = cluster_state, self._job
                self._owner.in_background(self._save)
        if self.fleet is not None:
            self.fleet.on_update(self._cluster_state, progress)

    def look(self, now: float, *, is_led: bool) -> None:
        """Take over or give up the fleet, as the leader has decided."""
        self._led_at = now if is_led else self._led_at
        if now >= self._retry_at:
            self.cannot_launch, self._retry_at = "", math.inf
        if self._cluster_state is None:
            return
        is_manager = self._cluster_state.manager == self._host.agent
        if self.fleet is not None:
            self.fleet.manages = is_manager and is_led
            if trouble := self.fleet.trouble:  # for example, the user's credentials have expired
                self.cannot_launch, self.fleet.trouble = f"{self._host.name}: {trouble}", ""
                self._retry_at = now + RETRY_S
        if self.is_submitter or (self._switching is not None and not self._switching.done()):
            return
        if is_manager and self.fleet is None and not self.cannot_launch:
            self._switching = asyncio.create_task(self._take_over(), name="take-over-fleet")
        elif not is_manager and self.fleet is not None:
            fleet, self.fleet = self.fleet, None
            self._switching = asyncio.create_task(asyncio.to_thread(fleet.detach), name="release-fleet")

    def is_needed(self, now: float) -> bool:
        """Return whether this agent has a duty in a job that has a leader, so that it should not exit yet."""
        state = self._cluster_state
        if state is None or state.status.final or now - self._led_at >= HANDOVER_S:
            return False
        return bool(self._own_coordinators()) or (bool(state.coordinators) and state.manager == self._host.agent)

    async def close(self, *, leaves: bool) -> bool:
        """Release the fleet. Unless this agent only `leaves` the job, also end what remains of the job's agents.

        Returns whether the job has ended. It has not if no leader knows of the end and the agents cannot be reached.
        """
        has_ended = not leaves

        def may_end(launcher: Launcher) -> bool:
            nonlocal has_ended
            state = self._cluster_state
            if has_ended and self.is_submitter and self.ended is None and (state is None or not state.is_ending):
                saved = saved_states.newest(self._folder.path, self._job) or state
                has_ended = launcher_factory.reaches(launcher, () if saved is None else saved.hosts_in_use)
                if not has_ended:
                    self._owner.announce("neither a leader nor the hosts answer, so the job cannot be ended from here")
            return has_ended

        if self._switching is not None:
            await self._switching
        if self.fleet is not None:
            await asyncio.to_thread(self.fleet.close, may_end)
        return has_ended

    def report_end(self, summary: Summary, *, is_final: bool) -> None:
        """Print the job's summary for the submitting host, unless the job may continue on other hosts.

        `is_final` is true if the main worker has completed its script here, and no leader can commit the end.
        """
        state = self._cluster_state
        if state is None or summary.left or not self._host.prints_records:
            return
        if state.status.final or (is_final and summary.weights_sha256 is not None):
            self._owner.announce(status_lines.message(state, summary))
            ended = replace(state, status=summary.status, revision=state.revision + coordinator_restarts.REVISIONS // 2)
            with contextlib.suppress(OSError):  # a queued agent must not revive the job
                if not state.status.final:
                    saved_states.save(self._folder.path, ended)

    # ---------------------------------------------------------------- the coordinator

    def _own_coordinators(self, cluster_state: ClusterState | None = None) -> list[CoordinatorId]:
        """Return the coordinator that is listed for this agent's ports, if any. An earlier agent had other ports."""
        state, ports = cluster_state or self._cluster_state, self._host.ports
        listed = () if state is None else state.coordinators
        return [one.id for one in listed if one.agent == self._host.agent and (one.address, one.peer_address) == ports]

    def _save(self) -> None:
        """Save the newest cluster state and the coordinators' addresses, and only then start a new coordinator."""
        with self._lock:
            unsaved, self._unsaved = self._unsaved, None
        if unsaved is None:
            return
        cluster_state, job = unsaved
        own = self._own_coordinators(cluster_state)
        try:
            saved_states.save(self._folder.path, cluster_state)
            self._folder.write(job)
        except (OSError, ConfigurationError) as error:
            logger.warning("event=state-unsaved why=%r", str(error))
            own = [one for one in own if one in self._coordinators.ids]
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._coordinators.keep, own)

    # ---------------------------------------------------------------- the fleet

    def _make_fleet(self, launcher: Launcher) -> Fleet:
        spec, folder = self._job.spec, self._folder
        assert spec.cluster is not None
        begins_with = spec.workers + spec.servers if self._host.is_new else 0
        cluster = spec.cluster
        backend = LauncherBackend(str(cluster), launcher, cluster.per_host, begins_with, cluster.spares)
        outputs = RemoteLogs(folder.outputs, folder.log_of if self.is_submitter else None, self._job.started_at)

        def fail(failure: Failure) -> None:
            self._loop.call_soon_threadsafe(lambda: self._owner.failed(failure, own=True))

        search = partial(self._search, JobSearch(folder, self._host.name, self._host.ports, launcher, outputs))
        return Fleet(backend, outputs, self._owner.announce, fail, search if self.is_submitter else None)

    async def _take_over(self) -> None:
        def connect() -> Fleet:
            carry_data()  # see `Fleet`
            launcher = self._host.make_launcher()
            try:
                launcher.take_over()
            except BaseException:
                launcher.detach()
                raise
            return self._make_fleet(launcher)

        try:
            fleet = await asyncio.to_thread(connect)
        except Exception as error:  # plugin code
            logger.warning("event=cannot-launch why=%r", str(error), exc_info=not isinstance(error, OrchError))
            self.cannot_launch, self._retry_at = f"{self._host.name}: {error}", time.monotonic() + RETRY_S
        else:
            self.fleet = fleet
            fleet.manages = False  # until the next look, because the leader may have changed its mind
            fleet.met = frozenset(self._met)
            fleet.on_update(self._cluster_state, self._progress)
            fleet.start()
        self._owner.changed()

    def _search(self, search: JobSearch) -> None:
        """Look for a job without a leader, and pass what is found to the event loop. Runs on the fleet's thread."""
        match search.look(self._job, self._cluster_state, self._led_at):
            case Summary() as summary:
                self.ended = summary
                self._loop.call_soon_threadsafe(self._owner.changed)
            case ClusterState() as revived:
                self._loop.call_soon_threadsafe(self._owner.adopt, revived)
