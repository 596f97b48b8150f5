"""The leader's choice of the host that runs the job's dashboard and sends its alerts.

This applies only to jobs whose coordinators can move between hosts.

The leader prefers the host that submitted the job, as long as that host runs a dashboard and is not leaving. Otherwise
it chooses another agent as a *stand-in*, preferably one that is not leaving. It skips agents that have reported that
they cannot run the dashboard. In a job without `--dashboard`, no agent offers to run one, so none is chosen.
"""

from dataclasses import replace

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.dashboard_messages import DashboardPlacement
from orch_core.contracts.event_kinds import EventKind
from orch_core.contracts.ids import SUBMITTER, AgentId
from orch_runtime.protocol.leader.failure_detector import Observed
from orch_runtime.protocol.leader.slot_assignment import LOST_S, reporting_agents


def choose(cluster_state: ClusterState, observed: Observed, now: float, wall: float) -> ClusterState:
    """Choose the agent that runs the dashboard, and return the cluster state that names it.

    `now` is on the leader's clock and `wall` is Unix time.
    """
    if not cluster_state.job.coordinators_move or cluster_state.is_ending:
        return cluster_state
    current = cluster_state.dashboard or DashboardPlacement(SUBMITTER)
    if current.agent not in observed.agents and now - observed.leading_since <= LOST_S + observed.slack_s:
        return cluster_state  # it may not have found this leader yet
    reporting = reporting_agents(observed, now)
    offers = {agent: status.dashboard for agent, status in reporting.items() if status.dashboard is not None}
    if not offers:
        return cluster_state

    def rank(agent: AgentId) -> tuple[bool, bool, bool, AgentId]:
        return reporting[agent].leaving, agent != SUBMITTER, agent != current.agent, agent

    best = min((agent for agent, offer in offers.items() if not offer.declined), key=rank, default=None)
    settings = offers[SUBMITTER].alert_settings if SUBMITTER in offers else None
    placement = DashboardPlacement(
        best, "" if best is None else offers[best].receiver, current.alert_settings if settings is None else settings
    )
    if placement == cluster_state.dashboard:
        return cluster_state
    cluster_state = replace(cluster_state, dashboard=placement)
    if best == current.agent:
        return cluster_state
    if best is not None:
        text = f"{reporting[best].host} now runs the dashboard and sends the alerts"
    else:
        text = f"no host can run the dashboard ({offers[min(offers)].declined}): to get alerts, run orch attach"
    return cluster_state.with_event(wall, EventKind.DASHBOARD, text)
