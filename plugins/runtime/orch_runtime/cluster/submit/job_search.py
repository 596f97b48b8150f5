"""The submitting host's search for a job whose leader does not answer.

The job may have ended, its coordinators may have moved, or most or all of its hosts may be gone. The launcher backend
and the saved cluster states tell which.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from orch_core.contracts.cluster_state import ClusterState, Event
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import SUBMITTER
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import AgentState, Launcher
from orch_core.contracts.summary import Summary
from orch_runtime.agent import saved_states
from orch_runtime.agent.folder import JobFolder
from orch_runtime.cluster import launcher_factory
from orch_runtime.cluster.output.remote_logs import RemoteLogs
from orch_runtime.protocol.agent import coordinator_restarts, quorum_recovery

PATIENCE_S = 3.0  # without a leader, before the backend is asked
AGAIN_S = 10.0  # between two requests to the backend


@dataclass(eq=False, repr=False)
class JobSearch:
    """A blocking search for a job whose leader does not respond, run by the submitting host's agent.

    `host` is the agent's name, and `ports` are the addresses reserved for its coordinator.
    """

    folder: JobFolder
    host: str
    ports: tuple[str, str] | None
    launcher: Launcher
    outputs: RemoteLogs
    report: Callable[[Event], None]

    def __post_init__(self) -> None:
        self.newest: ClusterState | None = None  # as far as the last search without a leader has found out
        self._due_at = 0.0
        self._stranded_since: tuple[int, float] | None = None  # the revision, and when it was first seen so

    def look(self, job: JobFile, own: ClusterState | None, led_at: float) -> Summary | ClusterState | None:
        """Find out what has happened to a job whose leader does not respond.

        If the job has ended, return its summary. If its coordinators are being restarted, return their initial cluster
        state, which the calling agent must adopt. Return None in all other cases, and if the last search was too
        recent.

        `own` is the calling agent's current cluster state. `led_at` is the monotonic time of its last contact with a
        leader.
        """
        now = time.monotonic()
        if now < self._due_at:
            return None
        self._due_at = now + PATIENCE_S
        saved = saved_states.newest(self.folder.path, job, saved_states.RECENT)
        if own is not None and saved is not None and _group(saved) > _group(own):
            return saved  # another host has revived the job, while this one's coordinator may have been suspended
        if now < led_at + PATIENCE_S:
            return None
        self._due_at = now + AGAIN_S
        self.launcher.collect()
        self.outputs.read_all()
        record = self.outputs.record
        return self._revive(job, own, led_at) if record is None or record.summary is None else record.summary

    def _revive(self, job: JobFile, own: ClusterState | None, led_at: float) -> ClusterState | None:
        """Return the cluster state from which to restart the coordinators, if all of the job's hosts are dead.

        Return None if a host may be alive, or if another process has restarted the coordinators first.
        """
        known = [state for state in (saved_states.newest(self.folder.path, job), own) if state is not None]
        if not known or self.ports is None:
            return None
        state = max(known, key=lambda candidate: candidate.revision)
        record = self.outputs.record
        hosts = state.hosts_in_use
        if record is not None and record.revision > state.revision:  # the rest of the newer state is unknown
            hosts |= {*record.hosts}
            moved = {name: getattr(record, name) for name in ("revision", "coordinators", "coordinators_total")}
            state = replace(state, **moved)
            self.folder.write(saved_states.moved(job, state.coordinators, state.revision))
        is_dead = launcher_factory.dead_agents(self.launcher)
        self.newest = state
        if AgentState.RUNNING in self.launcher.agents().values():
            self._end_if_stranded(state, is_dead, led_at)
            return None
        if not all(map(is_dead, hosts)):
            return None
        runs = any((replica.address, replica.peer_address) == self.ports for replica in state.coordinators)
        if not coordinator_restarts.is_abandoned(state, is_dead, time.monotonic() - led_at, submitter_runs=runs):
            return None
        self.launcher.collect()  # a host may have handed over its coordinator, or ended the job, before it died
        self.outputs.read_all()
        last = saved_states.newest(self.folder.path, job)
        if self.outputs.record != record or (last is not None and last.revision > state.revision):
            return None
        revived = coordinator_restarts.revived(state, SUBMITTER, self.host, self.ports, time.time())
        return revived if saved_states.claim_revival(self.folder.path, revived) else None

    def _end_if_stranded(self, state: ClusterState, is_dead: Callable[[str], bool], led_at: float) -> None:
        """Stop a job's remaining agents if most of its coordinators are permanently gone.

        Such a job can never elect a leader again. Once its agents have stopped, it can be restarted from its newest
        checkpoint.
        """
        now = time.monotonic()
        since = self._stranded_since
        if not quorum_recovery.is_stranded(state, is_dead):
            self._stranded_since = None
        elif since is None or since[0] != state.revision:
            self._stranded_since = state.revision, now
        elif now - (began := max(since[1], led_at)) >= quorum_recovery.STRANDED_S:
            running = [name for name, agent in self.launcher.agents().items() if agent is AgentState.RUNNING]
            recently = max(began, self._due_at - AGAIN_S - quorum_recovery.STRANDED_S)  # a search can take long
            leaderless = {name for name, at in self.outputs.leaderless_at.items() if at > recently}
            if not quorum_recovery.is_confirmed(running, leaderless):
                return
            text = "most coordinators are gone with their hosts: the other agents are stopped, and the job continues"
            self.report(Event(time.time(), EventKind.QUORUM_ABANDONED, f"{text} from its newest checkpoint"))
            for name in running:
                self.launcher.stop(name)
            self._stranded_since = state.revision, math.inf  # a second signal would kill workers that are saving


def _group(cluster_state: ClusterState) -> int:
    """Return the number of the Raft group that has written `cluster_state`.

    The number increases whenever a job has lost its coordinators and is restarted with new ones.
    """
    return cluster_state.revision // coordinator_restarts.REVISIONS
