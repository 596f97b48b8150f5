"""The `orch stop` subcommand, which ends a job after its current step."""

import click

from orch_core.cli.job_client import running, send_command
from orch_core.cli.options.shared import job_option


@click.command("stop")
@job_option
def command(job: str | None) -> None:
    """End a job after its current step. `orch run` then exits with code 0 and the status "stopped"."""
    path = running(job)
    name = send_command(path, "stop", {})
    click.echo(f"job {name} ends after its current step")
