"""The `orch alerts check FILE` subcommand, which validates a file of alert rules."""

from pathlib import Path

import click

from orch_runtime.frontend.options.shared import DASHBOARD_PLUGIN


@click.group("alerts")
def command() -> None:
    """Work with alert rules."""


@command.command("check")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--plugin", metavar="NAME", default=DASHBOARD_PLUGIN, help=f"Dashboard plugin.  [{DASHBOARD_PLUGIN}]")
def check(file: Path, plugin: str) -> None:
    """Validate the alert rules in FILE. Exit with code 2 if they are invalid."""
    from orch_core import plugins

    click.echo(plugins.installed().check_alerts(plugin, file))
