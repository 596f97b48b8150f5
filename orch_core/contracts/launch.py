"""The interface of launcher plugins, which start agents on other hosts for `orch run --on`."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from orch_core.contracts.device_messages import too_few_devices
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import JobName

#: The environment variable in which a launcher may give an agent the backend's name for the agent's machine.
MACHINE = "ORCH_MACHINE"


@dataclass(frozen=True, slots=True)
class AgentCommand:
    """The `orch agent` command that a launcher runs on each host, with its directory and environment.

    Attributes:
        job: The job's name.
        python: The path of the Python interpreter, which is the same on every host.
        options: The options of `orch agent`, except for the options that :meth:`argv` adds.
        directory: The working directory, which is the same on every host.
        token_file: A local file (mode 0600) with the job's secret token. Never put the token on a command line.
        outputs: A local folder. Append the output of the agent NAME to the file ``NAME.out`` in this folder.
        environment: The variables that the agent needs. They may be secrets: never print them, or put them in `argv`.
        grace_s: The seconds that an agent needs between SIGTERM and SIGKILL, or None for the backend's default.
        spares: The number of agents that wait without workers, ready to replace a lost host.
        job_folder: The job's folder on the submitting host. All launchers of a job receive the same path.
        sends_script: Whether orch sends the script to the agents. If so, `directory` need not exist on their hosts.
        coordinators: A function that returns the coordinators' current addresses, if coordinators can change hosts.
        procs_per_worker: The number of processes per worker. Each process needs a CPU, and a GPU if the host has GPUs.
        prefix: The words that precede `python` in :meth:`argv`, for `--agent-prefix`. They forward signals.
        is_python_chosen: Whether `python` comes from `--agent-python`. Otherwise it is the submitting host's.
        threads: The number of threads with which each process computes.
        secret_names: The variables of this process whose values hold a secret. Never store their values.
    """

    job: JobName
    python: str
    options: tuple[str, ...]
    directory: str
    token_file: Path
    outputs: Path
    environment: Mapping[str, str] = field(default_factory=dict)
    grace_s: float | None = None
    spares: int = 0
    job_folder: Path | None = None
    sends_script: bool = False
    coordinators: Callable[[], Sequence[str]] = tuple
    procs_per_worker: int = 1
    prefix: tuple[str, ...] = ()
    is_python_chosen: bool = False
    threads: int = 1
    secret_names: tuple[str, ...] = ()

    def cpus_for(self, workers: int) -> int:
        """Return the number of CPUs that `workers` workers need: one for each thread of each process."""
        return workers * self.procs_per_worker * self.threads

    def workers_on(self, gpus: int) -> int:
        """Return how many workers fit on a host with `gpus` GPUs, or 1 if the host has no GPU.

        Raises:
            ConfigurationError: The host has GPUs, but too few for one worker.
        """
        if 0 < gpus < self.procs_per_worker:
            raise ConfigurationError(too_few_devices(self.procs_per_worker, gpus))
        return max(1, gpus // self.procs_per_worker)

    def with_variables(self, names: str, source: Mapping[str, str]) -> AgentCommand:
        """Return this command with more environment variables, for ``--on-opt env=NAMES``.

        Args:
            names: A comma-separated list of names, or of patterns such as ``AWS_*``.
            source: The variables to choose from.
        """
        chosen = {name: value for name, value in source.items() if any(map(partial(fnmatch, name), names.split(",")))}
        return replace(self, environment={**chosen, **self.environment})

    def argv(self, name: str, workers: int) -> Sequence[str]:
        """Return the command line of one agent.

        Args:
            name: The name that identifies the agent to the leader, the launcher and the user.
            workers: The number of workers that the agent may run.
        """
        own = ("--name", name, "--workers", str(workers))  # launchers may count the words of a command without a prefix
        options = [*self.options, *([f"--relayed={','.join(self.environment)}"] if self.prefix else [])]
        if addresses := self.coordinators():
            options[options.index("--join") + 1] = ",".join(addresses)
        return (*self.prefix, self.python, "-Pm", "orch_core.cli.main", "agent", *own, *options)


class AgentState(StrEnum):
    """The state of an agent as its launcher backend reports it.

    Attributes:
        PENDING: The agent is waiting for the backend to allocate a host.
        RUNNING: The agent has been started on a host.
    """

    PENDING = "pending"
    RUNNING = "running"


class Launcher(ABC):
    """The base class of launchers, which start a job's agents on other hosts through a backend such as Slurm or ssh.

    An *agent* is the process that supervises the workers of one host. A launcher starts, lists and stops agents. orch
    decides how many agents the job needs, so a launcher needs no logic for lost hosts, time limits or `orch scale`.

    A job may have several launcher objects, but only the launcher on the *submitting host*, where the user has typed
    `orch run`, requests agents. If that host is lost, an agent creates a launcher and calls :meth:`take_over`. All
    methods are called from one thread and may block for a few seconds.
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
        """Return a text for `--dry-run` that describes what :meth:`start` would do with `count` and `workers`."""

    def neighbour(self) -> str:
        """Return a host on which agents will run, or "" if none is known.

        orch uses the network route to that host to choose the local address to which agents connect.
        """
        return ""

    def resolved_target(self) -> str:
        """Return a form of TARGET in `orch run --on NAME:TARGET` that needs no local file, for use on other hosts.

        Return "" if the user's TARGET does not name a local file.
        """
        return ""

    def warnings(self) -> Sequence[str]:
        """Return warnings to show when the job is submitted, as sentences without a full stop."""
        return ()

    def gpu_warnings(self, workers: int) -> Sequence[str]:
        """Return further :meth:`warnings` if the hosts' GPUs do not fit agents with `workers` workers each."""
        return ()

    def attempts(self) -> int:
        """Return how many agents may fail to connect before orch gives up starting a new job."""
        return 1

    def is_dead(self, name: str) -> bool:
        """Return whether the agent `name`, which :meth:`agents` no longer lists, is surely dead with all its workers.

        If so, training continues without those workers, from a checkpoint if no other worker holds the state.
        """
        return False

    def why_pending(self) -> str:
        """Return why agents are waiting for a host, as one sentence without a full stop, or "" if that is unknown."""
        return ""

    def exclude(self, machines: Collection[str]) -> None:
        """Avoid `machines` in future requests for agents. Each call replaces the previous list of machines.

        A machine's name is the value of an agent's :data:`MACHINE` variable, or else the agent's name. orch calls this
        method often, so only store the names. Do not stop running agents.
        """

    def keeps_hosts(self) -> bool:
        """Return whether an agent's name always refers to the same host and disk, which :meth:`restart` requires."""
        return False

    def lasting_folders(self) -> Sequence[str] | None:
        """Return the folders that outlive an agent's host, such as mounted volumes, or None if all of its files stay.

        orch copies a job's results from all other folders to the submitting host before it calls :meth:`close`.
        """
        return None

    def restart(self, names: Sequence[str], workers: int) -> Collection[str]:
        """Restart the agents `names` on their previous hosts, each with room for `workers` workers.

        While a job has no leader, several agents may call this method at once, without :meth:`take_over`. Never start a
        second agent on a host, or any agent after :meth:`close`. Skip hosts that do not respond.

        Returns:
            The names of the agents that were started.
        """
        return ()

    def restart_submitter(self, name: str, address: str, argv: Sequence[str]) -> bool:
        """Run `argv` on the host where the user started the job, and return whether the command printed any output.

        `name` and `address` identify that host. The command needs an agent's working directory and environment, but no
        token. As with :meth:`restart`, several agents may call this method at once.
        """
        return False

    def is_submitter_replaced(self) -> bool:
        """Return whether the backend has sent `orch run` SIGTERM to restart it elsewhere. If so, training continues."""
        return False

    def follow(self, name: str) -> None:
        """Resume collecting the output of the agent `name`, which is running although :meth:`agents` omits it."""

    def default_grace_s(self) -> float | None:
        """Return the seconds from SIGTERM to SIGKILL that the backend gives an agent unless `--grace` is set.

        None means that the backend has no such time, so that orch's own default applies.
        """
        return None

    def take_over(self) -> None:
        """Prepare to start and stop agents from this host, because the host where the user started the job is lost.

        Raises:
            ConfigurationError: The backend cannot be used from this host. The default always raises this.
        """
        raise ConfigurationError("this launcher plugin works only on the submitting host")

    def coordinators_moved(self, addresses: Sequence[str]) -> None:
        """Pass the coordinators' new `addresses` to pending agents, whose command lines have the old ones.

        A backend whose hosts share the job's folder need not do anything, because agents read the addresses there.
        """

    def collect(self) -> None:
        """Fetch the agents' latest output into the folder `AgentCommand.outputs`, without starting or stopping agents.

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
    """A launcher whose backend supports gang scheduling: either all requested agents get a host, or none does.

    orch requests a group when a job needs at least two more agents before it can train.
    """

    @abstractmethod
    def start_group(self, count: int, workers: int) -> None:
        """Request `count` agents for `workers` workers each, such that either all agents get a host or none does.

        Each agent is still listed and stopped separately. Stopping a pending agent may cancel its whole group.
        """

    @abstractmethod
    def preview_group(self, count: int, workers: int) -> str:
        """Return a text for `--dry-run` that describes what :meth:`start_group` would do with `count` and `workers`."""
