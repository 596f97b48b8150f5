"""What starts agents on other hosts, for `orch run --on ENGINE`.

A launcher starts copies of one command, says which of them there are, and ends one. How many there should be is decided
by :mod:`orch_core.protocol.agent.fleet`, so a lost host, a time limit and `orch scale` are nothing to it.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from orch_core.contracts.ids import JobName


@dataclass(frozen=True, slots=True)
class AgentCommand:
    """What should run on each host: `orch agent`."""

    job: JobName
    python: str  # the interpreter's path, the same on every host
    options: tuple[str, ...]  # of `orch agent`, but for those of :meth:`argv`
    directory: str  # in which it is started, the same on every host
    token_file: Path  # here, mode 0600: the token must not stand in any argument
    outputs: Path  # a folder here: what the agent NAME prints goes to the end of its file NAME.out
    environment: Mapping[str, str] = field(default_factory=dict)  # variables that it needs

    def argv(self, name: str, workers: int) -> Sequence[str]:
        """`name`: by which the leader, people and the launcher know this agent. `workers`: that it may run."""
        own = ("--name", name, "--workers", str(workers))
        return (self.python, "-m", "orch_core.cli.main", "agent", *own, *self.options)


class AgentState(StrEnum):
    PENDING = "pending"  # the engine has no host for it yet
    RUNNING = "running"


class Launcher(ABC):
    """An engine, for one job. All methods are called in one thread, which may wait for some seconds."""

    @abstractmethod
    def room(self, workers: int) -> int:
        """How many workers each agent runs, of so many in all, if the user does not say it."""

    @abstractmethod
    def start(self, count: int, workers: int) -> None:
        """Ask for `count` agents more, with so many workers each, and do not wait for them. It may have room for fewer.

        Raises ConfigurationError if the user must change something.
        """

    @abstractmethod
    def agents(self) -> Mapping[str, AgentState]:
        """Those of this job that wait or run, by name, also if an earlier process has started them. Raises OSError if
        that is not known now."""

    @abstractmethod
    def stop(self, name: str) -> None:
        """Ask an agent to leave, as SIGTERM does. It may have ended."""

    @abstractmethod
    def preview(self, count: int, workers: int) -> str:
        """What :meth:`start` would do, for people to read."""

    def neighbour(self) -> str:
        """A host on which agents will run, if that is known. This one is reached at the address that it has on the way
        there."""
        return ""

    def attempts(self) -> int:
        """How many agents in a row may come to nothing before a job that has never had one fails."""
        return 1

    def is_dead(self, name: str) -> bool:
        """Whether this agent, which :meth:`agents` does not name, has ended for certain, and its workers with it. Then
        training goes on without them, from a checkpoint if nobody else has the state."""
        return False

    def why_pending(self) -> str:
        """Why agents wait for a host, if the engine knows that. One sentence without a full stop."""
        return ""

    def follow(self, name: str) -> None:
        """This agent runs, but :meth:`agents` does not name it: see to its output again."""

    def close(self) -> None:
        """The job is over. Ends what still waits or runs."""
