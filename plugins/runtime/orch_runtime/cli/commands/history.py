"""The `orch history` subcommand, which lists everything that has happened to a job."""

import json

import click

from orch_core.contracts import codec
from orch_runtime.agent import folder
from orch_runtime.cli.job_status import StatusReader
from orch_runtime.frontend.options.shared import json_option, shown_job_option
from orch_runtime.history import story


@click.command("history")
@json_option
@shown_job_option
def command(as_json: bool, job: str | None) -> None:
    """List every incident of a job, over all its runs and hosts, and where its time went.

    --json also has every event, each with the incident that it belongs to.
    """
    status, history = StatusReader(folder.to_show(folder.home(), job)).read()
    if as_json:
        click.echo(json.dumps({"version": 1, "job": status["job"], **history.json()}, allow_nan=False))
        return
    from orch_runtime.frontend.output.status_text import render_history  # Rich is slow to import

    status["story"] = codec.to_json([*story.entries(history, summarizes=False)])
    click.echo(render_history(status), nl=False)
