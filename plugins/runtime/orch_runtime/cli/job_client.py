"""Helpers that find a running job and send its leader a user's command, such as `orch scale 5`."""

import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import click

from orch_core.contracts.errors import ConfigurationError, OrchError, Unreachable
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobStatus
from orch_core.contracts.launch import AgentState
from orch_runtime.agent import folder, job_host
from orch_runtime.frontend.notices import print_notice
from orch_runtime.status_types import StatusJson

Inspect = Callable[[Sequence[str], str, str], StatusJson]


class OnlyAgents(Unreachable):
    """The error raised if no coordinator answers, but the job's launcher (such as Slurm) still lists its agents."""

    def __init__(self, message: str, agents: Mapping[str, AgentState]) -> None:
        super().__init__(message)
        self.agents = agents


class OnOtherHost(Unreachable):
    """The error raised if a job can be controlled only from another machine, which `host` describes.

    This happens when the job's folder is visible here through a shared file system.
    """

    def __init__(self, path: Path, host: job_host.JobHost) -> None:
        super().__init__(host.advice(path.name, _command_words()))
        self.host = host


def running(job: str | None) -> Path:
    """Return the folder of the running job named `job`, or of the only running job if `job` is None.

    Raises ConfigurationError if the job is not running, or if no name is given and several jobs are running. Raises
    OnOtherHost if the job cannot be reached from here.
    """
    if job is None:
        folder.refuse_several([folder.job_of(path) for path in folder.living(folder.home())])
    path = folder.find(folder.home(), job)
    if not folder.may_run(path):
        raise ConfigurationError(f"job {path.name} is not running")
    if job_host.other(path) is not None:
        inspect(path)  # a container with its own host name may still reach it
    return path


def send_command(path: Path, name: str, args: Mapping[str, str]) -> JobName:
    """Send a command to the leader of the job in the folder `path`, and return the job's name once it is committed."""
    from orch_runtime.frontend.output import resume_command
    from orch_runtime.rpc import client

    if folder.is_unattended(path):
        with suppress(Unreachable):
            inspect(path)  # finds coordinators that have moved
        if not folder.is_unfinished(path):
            raise ConfigurationError(f"job {path.name} is not running")
    described = folder.read_description(path)
    addresses = [c.address for c in described.coordinators]
    try:
        client.command(addresses, described.token, name, args, tls_token=described.tls_token)
    except Unreachable as error:
        if not folder.may_run(path):
            raise ConfigurationError(f"job {path.name} no longer runs on this host: see `orch status`") from error
        if folder.is_unattended(submit_folder := folder.submitting_folder(path)):
            attach_command = resume_command.attaching(folder.read_description(submit_folder))
            raise Unreachable(
                f"job {submit_folder.name} has no leader, but its workers may train on; type: {attach_command}"
            ) from error
        raise
    return described.job


def inspect(path: Path, ask: Inspect | None = None) -> StatusJson:
    """Ask the coordinators of the job in the folder `path` for its status. Raises Unreachable if none answers.

    A job on remote hosts (`orch run --on`) may have moved or ended while no local process was watching it. So if its
    leader does not answer, this asks the system that launched the job, such as Slurm. It then tries the coordinators
    again, or raises Unreachable if the job has ended.

    `ask(addresses, token, tls_token)` is the function that sends the query. It defaults to `client.inspect`.
    """
    from orch_runtime.rpc import client

    def query() -> StatusJson:
        job = folder.read_description(path)
        return (ask or client.inspect)([replica.address for replica in job.coordinators], job.token, job.tls_token)

    agents: Mapping[str, AgentState] = {}
    if folder.is_unattended(path):
        with suppress(Unreachable):
            if not (status := query())["stale"] and not JobStatus(status["status"]).final:
                return status
        try:
            agents = collect(path)
        except OrchError as error:
            print_notice(f"the hosts of job {path.name} cannot be asked: {error}")
        if not folder.is_unfinished(path):
            raise Unreachable(f"job {path.name} has ended")
    try:
        return query()
    except Unreachable as error:
        if agents:
            raise OnlyAgents(str(error), agents) from error
        if (host := job_host.other(path)) is not None:
            raise OnOtherHost(path, host) from error
        raise


def collect(path: Path) -> Mapping[str, AgentState]:
    """Update the local folder `path` of a job that runs on remote hosts, and return the state of each remote agent.

    Normally a background process of `orch run --on` keeps that folder up to date. While that process runs, this
    function does nothing and returns an empty mapping. Otherwise it calls `submit_host_state.collect`.
    """
    if not folder.is_unattended(path):
        return {}
    from orch_runtime.cluster import submit_host_state

    return submit_host_state.collect(path)


def may_run_unseen(path: Path) -> bool:
    """Return whether a remote job (`orch run --on`) that does not answer may still be running on unreachable hosts."""
    if not folder.is_unattended(path):
        return False
    from orch_runtime.cluster import submit_host_state

    return submit_host_state.may_run_unseen(path)


def current_incarnation(path: Path, worker: str) -> str:
    """Resolve a slot such as `w2` to its current worker, such as `w2.3`. Other names are returned unchanged.

    A command such as `orch drain w2` may reach the leader twice. Naming the exact worker keeps the second delivery from
    affecting that worker's replacement.
    """
    names = (row["id"] for row in inspect(path).get("workers", ()))
    return next((name for name in names if name.rpartition(".")[0] == worker), worker)


def coordinators(path: Path) -> list[str]:
    """Ask a running job for its coordinators' IDs.

    The IDs cannot always be read from disk, because a remote agent stores only the coordinators' addresses.
    """
    return [row["id"] for row in inspect(path).get("coordinators", ())]


def _command_words() -> str:
    """Return the arguments of the running `orch` command without `--job NAME`, for use in a suggested command.

    Returns "status" if this process is not running an `orch` command.
    """
    context = click.get_current_context(silent=True)
    words = list((context and context.find_root().obj) or ["status"])
    if "--job" in words:
        del words[words.index("--job") : words.index("--job") + 2]
    return shlex.join(word for word in words if not word.startswith("--job="))
