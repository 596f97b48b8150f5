"""The `orch scale` subcommand, which changes the number of workers of a running job."""

import re

import click

from orch_runtime.cli.job_client import running, send_command
from orch_runtime.frontend.options.run_checks import refuse
from orch_runtime.frontend.options.shared import job_option


class Scale(click.Command):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, reporting a negative number as an invalid worker count instead of an unknown option."""
        for arg in args:
            if re.fullmatch(r"-\d+", arg):
                refuse(f"scale to at least 1 worker, not to {arg}")
        return super().parse_args(ctx, args)


@click.command("scale", cls=Scale)
@click.argument("workers", metavar="N", type=int)
@job_option
def command(workers: int, job: str | None) -> None:
    """Change the number of workers to N, within --min-workers and --max-workers of `orch run`.

    Training continues meanwhile. New workers join as soon as they are ready. If there are too many workers, those with
    the highest numbers leave. The command returns at once; `orch status` shows the progress.
    """
    path = running(job)
    name = send_command(path, "scale", {"workers": str(workers)})
    click.echo(f"job {name} is scaled to {workers} worker{'' if workers == 1 else 's'}")
