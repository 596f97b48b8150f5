"""The leader's choice of the *fleet manager*: the agent that starts and stops hosts through Slurm, ssh or the like.

The leader prefers the host that submitted the job, because it has the user's keys and environment. It chooses another
agent if that host stops reporting, is leaving, or cannot start hosts (for example because its credentials have
expired). It skips every agent that has reported that it cannot start hosts. If no agent is left, the submitting host
keeps trying.

Slurm and ssh know nothing of Raft terms, so they cannot reject requests from a former manager. Instead, an agent acts
as the manager only while a leader keeps confirming its role. An old and a new manager therefore overlap for at most one
request. If that starts too many hosts, the new manager finds and releases them.
"""

from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import SUBMITTER, AgentId
from orch_runtime.protocol.leader.failure_detector import Observed
from orch_runtime.protocol.leader.slot_assignment import LOST_S, reporting_agents


def choose(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Choose the agent that starts and replaces the job's hosts, and return the cluster state that names it.

    `now` is on the leader's clock and `wall` is Unix time.
    """
    current = cluster_state.manager
    if not cluster_state.job.coordinators_move or cluster_state.status.final:
        return cluster_state
    if current not in observed.agents and now - observed.leading_since <= LOST_S + observed.slack_s:
        return cluster_state  # it may not have found this leader yet
    reporting = reporting_agents(observed, now)
    coordinating = {replica.agent for replica in cluster_state.coordinators}

    def rank(agent: AgentId) -> tuple[bool, bool, bool, bool, AgentId]:
        leaves = reporting[agent].leaving  # of those that leave, the one with the last coordinator stays longest
        return leaves, leaves and agent not in coordinating, agent != SUBMITTER, agent != current, agent

    able = [agent for agent, status in reporting.items() if status.ports is not None and not status.cannot_launch]
    stays = SUBMITTER in reporting and not reporting[SUBMITTER].leaving
    best = min(able, key=rank, default=SUBMITTER if stays else None)
    if best == current:
        return cluster_state
    cluster_state = replace(cluster_state, manager=best)
    if best is not None:
        text = f"{reporting[best].host} now starts and replaces the job's hosts"
        is_news = SUBMITTER in (current, best)
        return cluster_state.with_event(wall, EventKind.MANAGER, text) if is_news else cluster_state
    why = next((f" ({status.cannot_launch})" for status in reporting.values() if status.cannot_launch), "")
    text = f"no host can use {cluster_state.job.cluster}{why}: to replace lost hosts, run orch attach where it can"
    return cluster_state.with_event(wall, EventKind.MANAGER, text)
