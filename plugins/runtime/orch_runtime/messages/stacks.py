"""The thread stacks that a host sends in reply to `orch stacks`. The leader forwards them without storing them."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Literal

from orch_core.contracts.ids import WorkerId


class MissingStackReason(StrEnum):
    """The reason why the stack of a process is unknown."""

    FROZEN = "frozen"
    EXITED = "exited"
    NOT_READY = "not-ready"  # the process is starting, or runs a program other than orch's Python
    NO_ANSWER = "no-answer"
    TOO_MANY_THREADS = "too-many-threads"  # Python dumps the newest 100
    HOST_SILENT = "host-silent"
    NO_LEADER = "no-leader"


@dataclass(frozen=True, slots=True)
class Frame:
    """One call in a Python stack."""

    file: str
    line: int | None
    function: str
    owner: Literal["user", "library", "python", "orch"]


@dataclass(frozen=True, slots=True)
class ProcessStacks:
    """The stacks of one process of a worker, or the reason why there are none."""

    worker: WorkerId
    local_rank: int
    pid: int | None
    threads: tuple[tuple[Frame, ...], ...] = ()  # the script's thread first, and in each the innermost call first
    unknown: MissingStackReason | None = None


@dataclass(frozen=True, slots=True)
class HostStacks:
    """The stacks of all workers of one agent."""

    host: str
    processes: tuple[ProcessStacks, ...]
