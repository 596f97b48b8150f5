"""The interface of launcher plugins, which start agents on other hosts for `orch run --on`.

A launcher starts copies of one command, lists them and stops them. :mod:`orch_core.protocol.agent.fleet` decides how
many there should be, so a launcher needs no logic for lost hosts, time limits or `orch scale`.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from orch_core.contracts.ids import JobName


@dataclass(frozen=True, slots=True)
class AgentCommand:
    """The `orch agent` command that a launcher runs on each host, with its directory and environment."""

    job: JobName
    python: str  # the interpreter's path, the same on every host
    options: tuple[str, ...]  # options of `orch agent`, except those that :meth:`argv` adds
    directory: str  # the working directory, the same on every host
    token_file: Path  # a local file, mode 0600; the token must not appear in any command line
    outputs: Path  # a local folder; append the output of agent NAME to NAME.out in it
    environment: Mapping[str, str] = field(default_factory=dict)  # variables that the agent needs

    def argv(self, name: str, workers: int) -> Sequence[str]:
        """Return the command line of one agent.

        Args:
            name: The name that identifies the agent to the leader, the launcher and the user.
            workers: The number of workers that the agent may run.
        """
        own = ("--name", name, "--workers", str(workers))
        return (self.python, "-m", "orch_core.cli.main", "agent", *own, *self.options)


class AgentState(StrEnum):
    """The state of an agent as its launcher backend reports it."""

    PENDING = "pending"  # waiting for the backend to allocate a host
    RUNNING = "running"


class Launcher(ABC):
    """A backend, such as Slurm or ssh, that starts the agents of one job on other hosts.

    All methods are called from one thread and may block for a few seconds.
    """

    @abstractmethod
    def room(self, workers: int) -> int:
        """Return the number of workers per agent to use if the user has not chosen one.

        Args:
            workers: The job's total number of workers.
        """

    @abstractmethod
    def start(self, count: int, workers: int) -> None:
        """Request more agents, without waiting for them to start. A backend that lacks capacity may start fewer.

        Args:
            count: The number of additional agents.
            workers: The number of workers that each of them may run.

        Raises:
            ConfigurationError: The request cannot succeed until the user changes something.
        """

    @abstractmethod
    def agents(self) -> Mapping[str, AgentState]:
        """List this job's pending and running agents, including those that an earlier process started.

        Returns:
            The state of each agent, by name.

        Raises:
            OSError: The backend cannot provide the list right now.
        """

    @abstractmethod
    def stop(self, name: str) -> None:
        """Ask the agent `name` to shut down gracefully, as SIGTERM does. The agent may already have exited."""

    @abstractmethod
    def preview(self, count: int, workers: int) -> str:
        """Return a human-readable description of what :meth:`start` would do with the same arguments."""

    def neighbour(self) -> str:
        """Return a host on which agents will run, or "" if none is known.

        The local address on the route to that host is the address that agents are given for this host.
        """
        return ""

    def attempts(self) -> int:
        """Return how many agents in a row may fail to connect before a job that never had an agent fails."""
        return 1

    def is_dead(self, name: str) -> bool:
        """Return whether an agent that :meth:`agents` no longer lists has certainly exited, along with its workers.

        If so, training continues without those workers, from a checkpoint if no other worker holds the state.
        """
        return False

    def why_pending(self) -> str:
        """Return why agents are waiting for a host, as one sentence without a full stop, or "" if that is unknown."""
        return ""

    def follow(self, name: str) -> None:
        """Resume collecting the output of the agent `name`, which is running although :meth:`agents` omits it."""

    def close(self) -> None:
        """Stop all agents that are still pending or running. Called when the job has ended."""
