"""`orch run --on ENGINE`: coordinators run here, and the engine starts agents with the workers on other hosts.

If this command is killed, the workers train on. When it is started again, it takes up its coordinators' log and finds
the agents again.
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

ANY_PORT = 22  # does to find the way to a host
PASSED_ON = ("ORCH_HOME", "ORCH_PROXY", "OTEL_")  # with which the names of variables for agents begin


def execute(options: RunOptions, on: On) -> int:
    from orch_core.agent import folder
    from orch_core.agent.fleet import Engine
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
    if on.insecure and not _goes_on(root / name):
        warn()
    claimed = folder.claim(root, name, goes_on=_goes_on)
    try:
        if claimed.goes_on:
            job, words = _taken_up(claimed), [f"job {name} goes on: its options are those with which it began"]
        else:
            job, words = _begun(claimed, options, on, host), []
        claimed.outputs.mkdir(mode=0o700, exist_ok=True)
        write_atomically(claimed.token, f"{job.token}\n".encode(), mode=0o600)
        with log_to(claimed.path / "agent.log"), show_dashboard(options, claimed, job) as shown:
            environment |= _watched_by(shown.receiver_for_hosts) if is_watched else {}
            launcher = make(_joining([one.address for one in job.coordinators], insecure=job.insecure))
            workers = job.spec.workers + job.spec.servers
            begins_with = 0 if claimed.goes_on else workers
            engine = Engine(str(on), launcher, on.per_host or launcher.room(workers), is_watched, begins_with)
            return run_agent(claimed, job, options.summary, words=[*words, *shown.words], engine=engine)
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


def _goes_on(path: Path) -> bool:
    """The job in this folder has not ended: only the command that had started it has."""
    from orch_core.agent.folder import read_description
    from orch_core.agent.previous_runs import SUMMARY

    try:
        return bool(read_description(path).on) and not (path / SUMMARY).exists()
    except ConfigurationError:
        return False


def _taken_up(claimed: "JobFolder") -> JobFile:
    from orch_core.agent.folder import read_description

    job = replace(read_description(claimed.path), agent_pid=os.getpid())
    claimed.reserve(job)
    claimed.write(job)
    return job


def _begun(claimed: "JobFolder", options: RunOptions, on: On, host: str) -> JobFile:
    """`host`: the address of this one, for the others."""
    spec = options.spec(claimed.path.name)
    typed = resume_command.resumed("run", options, spec.name)
    return claimed.describe(spec, options.coordinators, typed, os.getcwd(), host=host, insecure=on.insecure, on=str(on))


def _joining(coordinators: Sequence[str], *, insecure: bool) -> Sequence[str]:
    """Options of `orch agent`."""
    return ["--join", ",".join(coordinators), *(["--insecure"] if insecure else [])]


def _watched_by(receiver: str) -> dict[str, str]:
    """Variables of agents whose job has a dashboard here. `receiver`: of it, for them; "": it has none."""
    from orch_core.cli.multihost.remote_dashboard import RECEIVER

    return {RECEIVER: receiver} if receiver else {"OTEL_SDK_DISABLED": "true"}


def _launcher(on: On, job: JobName, folder: Path, environment: Mapping[str, str], options: Sequence[str]) -> Launcher:
    """`environment`, `options`: of the agents. Raises ConfigurationError."""
    from orch_core.agent.folder import OUTPUTS, TOKEN

    command = AgentCommand(
        job, sys.executable, tuple(options), os.getcwd(), folder / TOKEN, folder / OUTPUTS, environment
    )
    return plugins.installed().make_launcher(on.engine, on.target, on.options, command)


def _own_host(launcher: Launcher) -> str:
    """The address at which agents reach this host."""
    neighbour = launcher.neighbour()
    try:
        return own_address(neighbour, ANY_PORT) if neighbour else socket.gethostname()
    except (OSError, ConfigurationError):  # the engine may know it by a name of its own
        return socket.gethostname()
