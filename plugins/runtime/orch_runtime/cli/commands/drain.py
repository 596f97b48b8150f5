"""The `orch drain` subcommand, which removes one worker from a running job without pausing the others."""

import click

from orch_core.contracts.ids import MAIN
from orch_runtime.cli.job_client import current_incarnation, running, send_command
from orch_runtime.frontend.options.shared import job_option


@click.command("drain")
@click.argument("worker")
@click.option("--replace", "replaced", is_flag=True, help="Start a new worker in its place.")
@job_option
def command(worker: str, replaced: bool, job: str | None) -> None:
    """Remove WORKER, such as w1, from a running job. The others continue without a pause.

    The job then has one worker less, until `orch scale` asks for more. With --replace a new worker takes its place.
    """
    path = running(job)
    which = current_incarnation(path, worker)
    name = send_command(path, "drain", {"worker": which, "replace": "yes" if replaced else "no"})
    instead = "; as the main worker it is replaced, and the last worker is removed instead"
    then = " and is replaced" if replaced else instead if which.partition(".")[0] == MAIN else ""
    click.echo(f"{which} leaves job {name}{then}")
