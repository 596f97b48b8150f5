"""The interface through which the agent shows a job to people: a terminal, for example."""

from dataclasses import dataclass
from typing import Protocol

from orch_core.contracts.cluster_state import ClusterState
from orch_core.contracts.ids import Term
from orch_core.contracts.job import JobSpec
from orch_core.contracts.status import Progress
from orch_core.protocol.agent.children import Process


@dataclass(frozen=True, slots=True)
class Picture:
    """Everything that can be shown of a job at one moment."""

    spec: JobSpec
    started_at: float  # Unix time, seconds
    cluster_state: ClusterState | None
    progress: Progress | None
    term: Term
    leader: str | None  # a coordinator's id
    processes: tuple[Process, ...]
    stopping: bool
    importing: bool = False  # workers wait for the process that they are forked from


class JobDisplay(Protocol):
    """Shows a job. No method may block; `output` is called in another thread."""

    def output(self, worker: str, text: str) -> None: ...

    def show(self, picture: Picture) -> None: ...

    def say(self, sentence: str) -> None: ...
