"""Finds a running job, and sends its leader what a user has typed, such as `orch scale 5`."""

from collections.abc import Mapping
from pathlib import Path

from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_core.contracts.ids import JobName


def running(job: str | None) -> Path:
    """The folder of the job `--job`, or of the only one that runs. Raises ConfigurationError if it does not run, or if
    it is not clear which one is meant."""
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
    """Returns the job's name when it is part of the committed document."""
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
    """Raise ConfigurationError if the job lacks the command that has started it on other hosts."""
    from orch_core.agent import folder
    from orch_core.cli.output import job_outcome, resume_command

    if (launcher := job_outcome.ended_launcher(path)) is not None and job_outcome.read_summary(launcher) is None:
        raise ConfigurationError(
            f"the command that runs job {launcher.name} was killed, but its workers may train on; start it again "
            f"first: {resume_command.typed(folder.read_description(launcher))}"
        )


def life(path: Path, worker: str) -> str:
    """The present life of a place: `w2` is `w2.3`, so that a command that arrives twice means the same one."""
    return next((name for name in _ids(path, "workers") if name.rpartition(".")[0] == worker), worker)


def coordinators(path: Path) -> list[str]:
    """By their own word: the folder of an agent on another host knows only their addresses."""
    return _ids(path, "coordinators")


def _ids(path: Path, kind: str) -> list[str]:
    from orch_core.agent import folder
    from orch_core.rpc import client

    described = folder.read_description(path)
    status = client.inspect([c.address for c in described.coordinators], described.token, described.tls_token)
    return [str(row["id"]) for row in status.get(kind, ())]
