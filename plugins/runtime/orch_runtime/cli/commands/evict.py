"""The `orch evict --dead` subcommand, with which an operator confirms that a worker or a coordinator's log is lost."""

import click

from orch_runtime.cli.job_client import coordinators, current_incarnation, running, send_command
from orch_runtime.frontend.options.shared import job_option


@click.command("evict")
@click.argument("which", metavar="WORKER|COORDINATOR")
@click.option("--dead", is_flag=True, help="Confirm that it is dead, and that its state is lost.")
@job_option
def command(which: str, dead: bool, job: str | None) -> None:
    """Declare a worker dead, such as w1, if its host is gone and nothing can report the death.

    The others continue without it. If it was the last worker that had the state, they continue from the newest state
    that is left. If the worker turns out to be alive, it is killed. To remove a healthy worker, use `orch drain`.

    If a coordinator, such as c1, has lost its disk for good, this command lets a new one replace it: start c1 again
    with an empty folder, before or after this command.
    """
    if not dead:
        raise click.UsageError(f"confirm with --dead that {which} is dead; to remove a living worker use orch drain")
    path = running(job)
    if which in coordinators(path):
        send_command(path, "evict", {"coordinator": which})
        click.echo(
            f"{which} is replaced by the next coordinator that starts as {which} with an empty folder, or by one that "
            f"has already started"
        )
        return
    worker = current_incarnation(path, which)
    name = send_command(path, "evict", {"worker": worker})
    click.echo(f"job {name} continues without {worker}")
