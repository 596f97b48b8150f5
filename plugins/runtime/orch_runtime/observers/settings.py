"""The settings of a job's observer plugins, which receive its events, for example to send notifications.

The plugins' options may contain secrets. They are therefore kept out of the job's general settings (`JobSpec`), which
workers and plugins can read and checkpoints include. They are stored as JSON in `JobFile.observers` instead. Agents on
other hosts receive them from the leader, in `ClusterState.observers`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

STALL_AFTER_S = 600.0
NOTIFY_VARIABLE = "ORCH_NOTIFY"


@dataclass(frozen=True, slots=True)
class ObserverSettings:
    options: Mapping[str, Mapping[str, str]] = field(repr=False)  # by the plugin's name, with references to secrets
    stall_after_s: float = STALL_AFTER_S
