"""The records of hosts on which workers fail. The runtime's `bad_hosts.py` decides when to stop using a host."""

from dataclasses import dataclass
from typing import Literal

from orch_core.contracts.ids import AgentId, GlobalStep, WorkerId


@dataclass(frozen=True, slots=True)
class HostFailure:
    """A failure of a worker or a health check, which the leader keeps as evidence that the host may be faulty."""

    machine: str  # `AgentStatus.machine`, which outlives an agent
    worker: WorkerId | None  # None for a health check
    cause: str  # a signal's name, "exit", "exception", "collective", "stuck", "device", "unkillable" or "health_check"
    text: str
    at: float  # Unix time, seconds
    signature: str = ""  # tells failures with one cause apart, such as the type of an exception
    step: GlobalStep | None = None


@dataclass(frozen=True, slots=True)
class BadHost:
    """A host that gets no more workers because workers failed on it, or such a host that is in use again.

    A host is used again if it was not at fault ("cleared"), if the job lacks other hosts ("needed"), or after `orch
    restore` ("restored").
    """

    machine: str
    standing: Literal["set_aside", "cleared", "needed", "restored"]
    since: float  # Unix time in seconds, like the times below
    evidence: tuple[HostFailure, ...] = ()
    replaced_at: float | None = None  # when other hosts had taken over this host's workers
    missed_since: float | None = None  # since when workers have lacked a host while no new host was expected


@dataclass(frozen=True, slots=True)
class SilentHost:
    """A host whose agent has stopped sending status reports to the leader."""

    agent: AgentId
    host: str
    since: float  # Unix time, seconds
