"""Helpers that find a running job and send its leader a user's command, such as `orch scale 5`."""

from collections.abc import Mapping
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_core.contracts.ids import JobName


def running(job: str | None) -> Path:
    """Return the folder of the running job named `job`, or of the only running job if `job` is None.

    Raises ConfigurationError if the job is not running, or if no name is given and several jobs are running.
    """
    from orch_core.agent import folder

    if job is None and len(names := [folder.job_of(path) for path in folder.living(folder.home())]) > 1:
        raise ConfigurationError(
            f"{len(names)} jobs are running: say which one you mean, with --job {' or '.join(names)}"
        )
    path = folder.find(folder.home(), job)
    if not folder.is_living(path):
        _check_launcher(path)
        raise ConfigurationError(f"job {path.name} is not running")
    return path


def send_command(path: Path, name: str, args: Mapping[str, str]) -> JobName:
    """Send a command to the leader of the job in the folder `path`, and return the job's name once it is committed."""
    from orch_core.agent import folder
    from orch_core.rpc import client

    described = folder.read_description(path)
    addresses = [c.address for c in described.coordinators]
    try:
        client.command(addresses, described.token, name, args, tls_token=described.tls_token)
    except Unreachable:
        _check_launcher(path)
        raise
    return described.job


def _check_launcher(path: Path) -> None:
    """Raise ConfigurationError if the `orch run --on` process that launched this job was killed."""
    from orch_core.agent import folder
    from orch_core.cli.output import job_outcome, resume_command

    if (launcher := job_outcome.ended_launcher(path)) is not None and job_outcome.read_summary(launcher) is None:
        raise ConfigurationError(
            f"the command that runs job {launcher.name} was killed, but its workers may train on; start it again "
            f"first: {resume_command.typed(folder.read_description(launcher))}"
        )


def current_incarnation(path: Path, worker: str) -> str:
    """Resolve a slot such as `w2` to its current incarnation, such as `w2.3`. Other names are returned unchanged.

    A command that is delivered twice then refers to the same process both times.
    """
    return next((name for name in _ids(path, "workers") if name.rpartition(".")[0] == worker), worker)


def coordinators(path: Path) -> list[str]:
    """Ask a running job for its coordinators' IDs. The folder of a remote agent records only their addresses."""
    return _ids(path, "coordinators")


def _ids(path: Path, kind: str) -> list[str]:
    from orch_core.agent import folder
    from orch_core.rpc import client

    described = folder.read_description(path)
    status = client.inspect([c.address for c in described.coordinators], described.token, described.tls_token)
    return [str(row["id"]) for row in status.get(kind, ())]
