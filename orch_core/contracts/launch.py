"""The interface of launcher plugins, which start agents on other hosts for `orch run --on`.

A launcher starts copies of one command, lists them and stops them. The runtime's `protocol/agent/fleet_size.py`
decides how many there should be, so a launcher needs no logic for lost hosts, time limits or `orch scale`.

Several launcher objects may exist for one job, on different hosts or one after the other, but only one at a time starts
agents. That is the submitting host's. If that host is lost, an agent creates a launcher and calls
:meth:`Launcher.take_over`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from orch_core.contracts.device_messages import too_few_devices
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import JobName

MACHINE = "ORCH_MACHINE"  # a variable that a launcher may set for an agent: the backend's name for the agent's machine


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
    grace_s: float | None = None  # the time that an agent needs from SIGTERM to SIGKILL; None: the backend's default
    spares: int = 0  # how many of the job's agents are kept without workers
    job_folder: Path | None = None  # the job's folder on the submitting host, the same for all launchers of the job
    sends_script: bool = False  # agents receive the script from orch, so `directory` need not exist on their hosts
    coordinators: Callable[[], Sequence[str]] = tuple  # returns their current addresses, if they can move
    procs_per_worker: int = 1  # each of these processes needs a CPU, and a GPU if the host has any

    def workers_on(self, gpus: int) -> int:
        """Return the number of workers for a host with this many GPUs: as many as fit, or 1 if it has none.

        Raises:
            ConfigurationError: The host has GPUs, but too few for one worker.
        """
        if 0 < gpus < self.procs_per_worker:
            raise ConfigurationError(too_few_devices(self.procs_per_worker, gpus))
        return max(1, gpus // self.procs_per_worker)

    def argv(self, name: str, workers: int) -> Sequence[str]:
        """Return the command line of one agent.

        Args:
            name: The name that identifies the agent to the leader, the launcher and the user.
            workers: The number of workers that the agent may run.
        """
        own = ("--name", name, "--workers", str(workers))
        options = [*self.options]
        if addresses := self.coordinators():
            options[options.index("--join") + 1] = ",".join(addresses)
        return (self.python, "-Pm", "orch_core.cli.main", "agent", *own, *options)  # launchers may count the words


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

    def resolved_target(self) -> str:
        """Return the target for the job's later launchers if the given one names a local file, and otherwise ""."""
        return ""

    def warnings(self) -> Sequence[str]:
        """Return what the user should know when a job is submitted, as sentences without a full stop."""
        return ()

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

    def exclude(self, machines: Collection[str]) -> None:
        """Keep the agents that are requested from now on off `machines`, which replace those of earlier calls.

        A machine is named by the `MACHINE` variable of an agent that ran there, or else by that agent's name. This
        method is called often, so it should only store the names. It does not stop running agents.
        """

    def keeps_hosts(self) -> bool:
        """Return whether an agent's name stands for one host and its files, so that :meth:`restart` works."""
        return False

    def restart(self, names: Sequence[str], workers: int) -> Collection[str]:
        """Start earlier agents again, each on its host, and return the names of those that were started.

        Any agents of a job without a leader may call this at the same time, without :meth:`take_over`. It must never
        give a host a second agent, nor start one after :meth:`close`. It skips hosts that do not answer.
        """
        return ()

    def restart_submitter(self, name: str, address: str, argv: Sequence[str]) -> bool:
        """Run `argv` on the submitting host, which has this host name and address, and return whether it has printed.

        The command needs an agent's directory and variables, but no token. The callers are those of :meth:`restart`.
        """
        return False

    def follow(self, name: str) -> None:
        """Resume collecting the output of the agent `name`, which is running although :meth:`agents` omits it."""

    def default_grace_s(self) -> float | None:
        """Return the seconds from SIGTERM to SIGKILL that the backend gives an agent unless `--grace` is set.

        None means that the backend has no such time, so that orch's own default applies.
        """
        return None

    def take_over(self) -> None:
        """Prepare to start and stop agents from this host, which runs an agent and is not the submitting host.

        Raises:
            ConfigurationError: The backend cannot be used from here. This is the default.
        """
        raise ConfigurationError("this launcher plugin works only on the submitting host")

    def coordinators_moved(self, addresses: Sequence[str]) -> None:
        """Pass the coordinators' new addresses to pending agents, whose command lines have the old ones.

        A backend whose hosts share the job's folder need not do anything, because agents look there.
        """

    def collect(self) -> None:
        """Bring the files in `AgentCommand.outputs` up to date, once, without starting or stopping anything.

        This covers all agents of the job, also those that other launchers have started and those that have ended.
        Commands such as `orch status` call it on the submitting host to find the coordinators, the logs and the
        summary. It should skip hosts that do not answer within a few seconds.
        """

    def detach(self) -> None:
        """Release this object's connections and threads, and leave the agents and their output as they are."""

    def close(self) -> None:
        """Stop all agents that are still pending or running, and delete what the backend keeps of the job.

        Called on the submitting host after the agents' output has been collected: when the job has ended, or to end a
        job that has no leader.
        """


class GroupLauncher(Launcher):
    """A launcher whose backend can give hosts to several agents at once, or else to none of them.

    orch requests a group when a job lacks two or more of the agents without which it cannot train.
    """

    @abstractmethod
    def start_group(self, count: int, workers: int) -> None:
        """Request agents as :meth:`start` does, but all or nothing.

        Each agent is listed, stopped and lost by itself. Stopping one that is still pending may cancel the others.
        """

    @abstractmethod
    def preview_group(self, count: int, workers: int) -> str:
        """Return a human-readable description of what :meth:`start_group` would do with the same arguments."""
