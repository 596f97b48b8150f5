"""The working copy that one call of `generations.decide` edits, with the agents' reports sorted for its rules."""

from dataclasses import replace
from enum import Enum, auto
from typing import Any

from orch_core.contracts import codec
from orch_core.contracts.cluster_state import ClusterState, Failure
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import AgentId, ViewNumber, WorkerId
from orch_runtime.api.rules import LOST_S, SILENCE_S, Observed, ProcessState
from orch_torchrun.reports import HostReport, RankReport, decode_report
from orch_torchrun.settings import settings_of
from orch_torchrun.state import Generation, Member, state_of

WARNINGS_KEPT = 20


class Presence(Enum):
    """The leader's knowledge of whether a member's agent is still there."""

    PRESENT = auto()
    LEAVING = auto()  # it has received a signal, and ends its processes
    SILENT = auto()  # its processes may be running behind a network partition
    DEAD = auto()  # another agent has its id, or a launcher or the user has confirmed its end


class Draft:
    """The next cluster state while it is being computed. `now` is on the leader's clock, and `wall` is Unix time."""

    def __init__(self, cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> None:
        self.cluster = cluster_state
        self.state = state_of(cluster_state)
        self.observed = observed
        self.now = now
        self.wall = wall
        self.settings = settings_of(cluster_state.job)
        texts = {agent: heard.status.mode_report for agent, heard in observed.agents.items()}
        reports = {agent: decode_report(text) for agent, text in texts.items() if text}
        # An agent of an earlier job with the same endpoint has another script.
        self.reports = {agent: one for agent, one in reports.items() if one.job_started_at >= cluster_state.started_at}

    @property
    def generation(self) -> Generation:
        """The newest generation, which must exist."""
        assert self.state.generation is not None
        return self.state.generation

    def change(self, **fields: Any) -> None:
        """Replace fields of the plugin's state."""
        self.state = replace(self.state, **fields)

    def change_generation(self, **fields: Any) -> None:
        """Replace fields of the newest generation."""
        self.change(generation=replace(self.generation, **fields))

    def change_cluster(self, **fields: Any) -> None:
        """Replace fields of the core's cluster state."""
        self.cluster = replace(self.cluster, **fields)

    def tell(self, kind: EventKind, text: str, worker: WorkerId | None = None, **fields: Any) -> None:
        """Append an event about the newest generation. The arguments are fields of `Event`."""
        view = None if self.state.generation is None else ViewNumber(self.generation.number)
        self.cluster = self.cluster.with_event(self.wall, kind, text, worker, view, **fields)

    def warn(self, text: str) -> None:
        """Add a warning about the job's result to its events and its summary."""
        self.tell(EventKind.CHECKPOINT_WARNING, f"WARNING: {text}")
        if text not in self.cluster.warnings:
            self.change_cluster(warnings=(*self.cluster.warnings, text)[-WARNINGS_KEPT:])

    def fail(self, kind: str, message: str, *, exit_code: int) -> None:
        """Fail the job in the name of rank 0, unless it has failed already."""
        failure = Failure(self.generation.worker(0), kind, message, exit_code=exit_code, at=self.wall)
        self.change_cluster(failure=self.cluster.failure or failure)

    def result(self) -> ClusterState:
        """Return the cluster state with all changes."""
        if self.state == state_of(self.cluster):
            return self.cluster
        return replace(self.cluster, mode_state=codec.encode(self.state).decode())

    def report_of(self, member: Member) -> HostReport | None:
        """Return a member's newest report on the current generation, or None if this leader has none."""
        report = self.reports.get(member.agent)
        is_current = report is not None and report.boot == member.boot and report.generation == self.generation.number
        return report if is_current else None

    def ranks(self) -> list[RankReport]:
        """Return the newest reports on the current generation's processes, in the order of their ranks."""
        reports = [self.report_of(member) for member in self.generation.members]
        return [rank for report in reports if report is not None for rank in report.ranks]

    def is_silent(self, agent: AgentId) -> bool:
        """Return whether an agent has not reported for LOST_S of this leader's term.

        SILENCE_S is enough if a coordinator on its host does not answer either, because then it is not just the agent
        that is busy. A silent agent gets no new processes, and `silence` decides about those that it has.
        """
        is_confirmed = any(one.agent == agent and one.id in self.observed.unheard for one in self.cluster.coordinators)
        return self.silent_s(agent) > (SILENCE_S if is_confirmed else LOST_S) + self.observed.slack_s

    def silent_s(self, agent: AgentId) -> float:
        """Return for how long an agent has not reported during this leader's term."""
        heard = self.observed.agents.get(agent)
        since = self.observed.leading_since
        return self.now - (since if heard is None else max(heard.at, since))

    def presence(self, member: Member) -> Presence:
        """Return whether the agent of a member of the current generation is still there."""
        report = self.reports.get(member.agent)
        workers = {self.generation.worker(rank) for rank in member.ranks}
        confirmed = (  # the agent that manages the fleet reports the workers of dead agents
            process.worker
            for process, heard in self.observed.reports()
            if heard.status.agent != member.agent and process.state is ProcessState.EXITED
        )
        if (report is not None and report.boot != member.boot) or workers & {*self.cluster.dead, *confirmed}:
            return Presence.DEAD
        if (heard := self.observed.agents.get(member.agent)) is not None and heard.status.leaving:
            return Presence.LEAVING
        return Presence.SILENT if self.is_silent(member.agent) else Presence.PRESENT
