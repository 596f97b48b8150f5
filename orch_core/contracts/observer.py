"""The interface of observer plugins, and the events that they receive."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TypeAlias

from orch_core.contracts.cluster_state import Event as Event
from orch_core.contracts.job import JobSpec
from orch_core.contracts.summary import Summary


@dataclass(frozen=True, slots=True)
class JobStalled:
    """The event for a job that has made no step for `--stall-after` seconds. It is sent once for each stall."""

    step: int
    idle_s: float
    cause: str
    command: str  # the shell command that the user should run next


@dataclass(frozen=True, slots=True)
class JobEnded:
    """The last event of a run. `summary.status` is finished, failed, stopped or interrupted."""

    summary: Summary
    cause: str  # "" if the job has finished
    command: str  # the shell command that the user should run next


JobEvent: TypeAlias = Event | JobStalled | JobEnded  # later releases may add classes


class Observer(ABC):
    """A plugin object that receives a job's events in a process of its own, for which training never waits."""

    @abstractmethod
    def observe(self, job: JobSpec, event: JobEvent) -> None:
        """Handle one event. This may block. An exception is shown to the user, and later events still arrive."""
