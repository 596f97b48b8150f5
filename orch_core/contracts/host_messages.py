"""The cluster state's records of hosts on which workers fail. The runtime's `bad_hosts.py` has the rule."""

from dataclasses import dataclass
from typing import Literal

from orch_core.contracts.ids import AgentId, GlobalStep, WorkerId


@dataclass(frozen=True, slots=True)
class HostFailure:
    """A failure that a host may have caused."""

    machine: str  # `AgentStatus.machine`, which outlives an agent
    worker: WorkerId | None  # None for a health check
    cause: str  # a signal's name, "exit", "exception", "collective", "stuck", "device", "unkillable" or "health_check"
    text: str
    at: float  # Unix time, seconds
    signature: str = ""  # tells failures with one cause apart, such as the type of an exception
    step: GlobalStep | None = None


@dataclass(frozen=True, slots=True)
class BadHost:
    """A host that is set aside, or that is back in service: `cleared` of blame, `needed`, or `restored`."""

    machine: str
    standing: Literal["set_aside", "cleared", "needed", "restored"]
    since: float  # this and the other times: Unix time, seconds
    evidence: tuple[HostFailure, ...] = ()
    replaced_at: float | None = None  # when other hosts had taken its workers
    missed_since: float | None = None  # since when workers have had no host, with none on its way


@dataclass(frozen=True, slots=True)
class SilentHost:
    """A host from which the leader receives no status."""

    agent: AgentId
    host: str
    since: float  # Unix time, seconds
