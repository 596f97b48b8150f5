"""The interface of observer plugins, and the events that they receive."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TypeAlias

from orch_core.contracts.cluster_state import Event as Event
from orch_core.contracts.job import JobSpec
from orch_core.contracts.summary import Summary


@dataclass(frozen=True, slots=True)
class JobStalled:
    """The event for a job that has made no step for `--stall-after` seconds. It is sent once for each stall.

    Attributes:
        step: The step that the job has reached.
        idle_s: The number of seconds since the job last made a step.
        cause: The probable cause of the stall, as text for the user.
        command: The shell command that the user should run next.
    """

    step: int
    idle_s: float
    cause: str
    command: str


@dataclass(frozen=True, slots=True)
class JobEnded:
    """The event for a job that has ended. It is the last event that an observer receives.

    Attributes:
        summary: The job's outcome and statistics.
        cause: Why the job has ended early, or "" if it has finished training.
        command: The shell command that the user should run next.
    """

    summary: Summary
    cause: str
    command: str


#: An :class:`Event`, :class:`JobStalled` or :class:`JobEnded`. Later releases may add classes, so ignore unknown ones.
JobEvent: TypeAlias = Event | JobStalled | JobEnded


class Observer(ABC):
    """The base class of observers, which receive a job's events in a separate process and never delay training."""

    @abstractmethod
    def observe(self, job: JobSpec, event: JobEvent) -> None:
        """Handle one `event` of `job`. The method may block. If it raises, orch shows the error and continues."""
