"""The `orch stop` subcommand, which ends a job after its current step."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import click

from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_runtime.agent import folder
from orch_runtime.cli.job_client import inspect, running, send_command
from orch_runtime.frontend.options.shared import job_option
from orch_runtime.mode_traits import traits_of


@click.command("stop")
@click.option(
    "--finish",
    is_flag=True,
    help="Let the script run its code after the training loop, which may save the partly trained model over an "
    "earlier one.",
)
@job_option
def command(finish: bool, job: str | None) -> None:
    """End a job after its current step. `orch run` then exits with code 0, or with 1 if the last save fails.

    The job saves a checkpoint, and its script ends within the training loop, as it does after Ctrl-C.
    """
    path = running(job)
    uses_protocol = traits_of(folder.read_description(path).spec.mode).uses_protocol
    if finish and not uses_protocol:
        raise ConfigurationError("--finish is for jobs of `orch run`, whose loop orch can end: leave it out")
    try:
        name = send_command(path, "stop", {"finish": "yes"} if finish else {})
    except Unreachable:
        if finish or not _stop_agents(path):
            raise
        click.echo("the job has no leader, so its agents are stopped; hosts that cannot be reached may train on")
    else:
        how = " after its current step" if uses_protocol else ": its script saves first, or else receives SIGTERM"
        click.echo(f"job {name} ends{how}")


def _stop_agents(path: Path) -> bool:
    """Stop a job whose leader cannot be reached, and return whether that was possible from this host.

    If the agent that started the job runs on this host, it is sent SIGINT. Otherwise, a job on remote hosts is
    cancelled through the system that launched it, such as Slurm.
    """
    from orch_runtime.cluster import submit_host_state

    path = folder.submitting_folder(path)
    if path.name == folder.job_of(path) and folder.is_held_here(path):
        with suppress(OSError):
            (path / folder.STOP_REQUEST).touch()
        os.kill(folder.read_description(path).agent_pid, signal.SIGINT)
        return True
    if not folder.is_unattended(path) or folder.read_description(path).spec.cluster is None:
        return False
    try:
        answers = bool(inspect(path))
    except Unreachable:
        answers = False
    submit_host_state.abandon(path, answers=answers)
    return True
