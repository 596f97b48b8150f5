"""The implementation of `orch run --on`: coordinators run here, and a launcher backend starts agents on other hosts.

If this command is killed, the workers keep training. When it is run again, it recovers from its coordinators' log and
reconnects to the agents.
"""

import os
import socket
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from orch_core import plugins
from orch_core.cli.multihost.addresses import warn
from orch_core.cli.options.launcher_options import On
from orch_core.cli.options.run_checks import visible_processes
from orch_core.cli.options.run_options import RunOptions
from orch_core.cli.output import resume_command
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobFile
from orch_core.contracts.launch import AgentCommand, Launcher
from orch_core.local.atomic import write_atomically
from orch_core.network.hosts import own_address

if TYPE_CHECKING:
    from orch_core.agent.folder import JobFolder

ANY_PORT = 22  # any port will do for looking up the route to a host
PASSED_ON = ("ORCH_HOME", "ORCH_PROXY", "OTEL_")  # prefixes of the variables that agents inherit


def execute(options: RunOptions, on: On) -> int:
    from orch_core.agent import folder
    from orch_core.agent.fleet import LauncherBackend
    from orch_core.cli.agent_runner import log_to, run_agent
    from orch_core.cli.job_dashboard import ENDPOINT, show_dashboard

    visible_processes()
    root, name = folder.home(), _name(options)
    is_watched = options.dashboard_port is not None and ENDPOINT not in os.environ
    environment = {name: value for name, value in os.environ.items() if name.startswith(PASSED_ON)}
    make = partial(_launcher, on, name, root / name, environment)
    host = on.host or _own_host(make(()))
    if on.dry_run:
        click.echo(_preview(make(_joining([f"{host}:PORT"], insecure=on.insecure)), options, on))
        return 0
    if on.insecure and not _is_unfinished(root / name):
        warn()
    claimed = folder.claim(root, name, is_unfinished=_is_unfinished)
    try:
        if claimed.is_reattached:
            job, words = _reattach(claimed), [f"job {name} continues, with the options that it was started with"]
        else:
            job, words = _describe_new_job(claimed, options, on, host), []
        claimed.outputs.mkdir(mode=0o700, exist_ok=True)
        write_atomically(claimed.token, f"{job.token}\n".encode(), mode=0o600)
        with log_to(claimed.path / "agent.log"), show_dashboard(options, claimed, job) as shown:
            environment |= _watched_by(shown.receiver_for_hosts) if is_watched else {}
            launcher = make(_joining([one.address for one in job.coordinators], insecure=job.insecure))
            workers = job.spec.workers + job.spec.servers
            begins_with = 0 if claimed.is_reattached else workers
            backend = LauncherBackend(str(on), launcher, on.per_host or launcher.room(workers), is_watched, begins_with)
            return run_agent(claimed, job, options.summary, words=[*words, *shown.words], backend=backend)
    finally:
        claimed.close()


def _name(options: RunOptions) -> JobName:
    from orch_core.agent import folder

    if options.job is not None:
        return JobName(options.job)
    if options.asked.resume:
        for path in folder.newest_first(folder.home()):
            described = folder.read_description(path)
            if described.on and described.spec.script == options.asked.script:
                return described.job
        if not options.asked.auto_resume:
            raise ConfigurationError(f"no job of {options.asked.script} was started with --on here: name it with --job")
    return folder.made_up_name(options.asked.script)


def _preview(launcher: Launcher, options: RunOptions, on: On) -> str:
    workers = options.asked.workers + options.asked.servers
    room = on.per_host or launcher.room(workers)
    return launcher.preview(-(-workers // room), room)


def _is_unfinished(path: Path) -> bool:
    """Return whether the folder holds a job that was started with `--on` and has not written its final summary.

    Such a job may still be training, although the command that launched it has exited.
    """
    from orch_core.agent.folder import read_description
    from orch_core.agent.previous_runs import SUMMARY

    try:
        return bool(read_description(path).on) and not (path / SUMMARY).exists()
    except ConfigurationError:
        return False


def _reattach(claimed: "JobFolder") -> JobFile:
    from orch_core.agent.folder import read_description

    job = replace(read_description(claimed.path), agent_pid=os.getpid())
    claimed.reserve(job)
    claimed.write(job)
    return job


def _describe_new_job(claimed: "JobFolder", options: RunOptions, on: On, host: str) -> JobFile:
    """Reserve ports and write `job.json` for a new job. `host` is the address at which other hosts reach this one."""
    spec = options.spec(claimed.path.name)
    typed = resume_command.resumed("run", options, spec.name)
    return claimed.describe(spec, options.coordinators, typed, os.getcwd(), host=host, insecure=on.insecure, on=str(on))


def _joining(coordinators: Sequence[str], *, insecure: bool) -> Sequence[str]:
    """Return the `orch agent` options with which an agent joins the given coordinators."""
    return ["--join", ",".join(coordinators), *(["--insecure"] if insecure else [])]


def _watched_by(receiver: str) -> dict[str, str]:
    """Return the environment variables that make remote agents send telemetry to the dashboard on this host.

    `receiver` is the dashboard's address for remote hosts. If it is empty, the variables disable telemetry.
    """
    from orch_core.cli.multihost.remote_dashboard import RECEIVER

    return {RECEIVER: receiver} if receiver else {"OTEL_SDK_DISABLED": "true"}


def _launcher(on: On, job: JobName, folder: Path, environment: Mapping[str, str], options: Sequence[str]) -> Launcher:
    """Create the launcher that `--on` names, for agents with the given environment and options.

    Raises ConfigurationError.
    """
    from orch_core.agent.folder import OUTPUTS, TOKEN

    command = AgentCommand(
        job, sys.executable, tuple(options), os.getcwd(), folder / TOKEN, folder / OUTPUTS, environment
    )
    return plugins.installed().make_launcher(on.backend, on.target, on.options, command)


def _own_host(launcher: Launcher) -> str:
    """Return the address at which remote agents can reach this host."""
    neighbour = launcher.neighbour()
    try:
        return own_address(neighbour, ANY_PORT) if neighbour else socket.gethostname()
    except (OSError, ConfigurationError):  # the backend's name for that host may not resolve here
        return socket.gethostname()
