"""The messages with which a dashboard attaches to a job, and a multi-host job chooses its dashboard's host.

The alert settings can contain secrets, such as a webhook's URL. They are replicated with the cluster state, but are
never printed, and are not sent to workers.
"""

from dataclasses import dataclass, field

from orch_core.contracts.ids import AgentId

SETTINGS_LIMIT = 64 * 1024  # characters; every commit contains the alert settings


@dataclass(frozen=True, slots=True)
class DashboardStatus:
    """The part of an agent's status that concerns the dashboard."""

    receiver: str = ""  # `Dashboard.receiver_for_hosts()` of the dashboard that runs on the agent's host, if any
    declined: str = ""  # why the agent cannot run a dashboard
    alert_settings: str | None = field(default=None, repr=False)  # sent by the submitting host until committed


@dataclass(frozen=True, slots=True)
class DashboardPlacement:
    """The part of the cluster state that names the agent which runs the dashboard."""

    agent: AgentId | None  # None if no agent can run the dashboard
    receiver: str = ""  # "" until the dashboard has started
    alert_settings: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class Attachment:
    """A dashboard's request for the telemetry of a running job."""

    plugin: str  # the telemetry plugin that sends it
    receiver: str  # `Dashboard.receiver_to_attach()`
