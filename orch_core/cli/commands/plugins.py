"""The `orch plugins` subcommand, which lists installed plugins from package metadata without importing them."""

import json

import click

from orch_core import plugins
from orch_core.cli.commands import plugins_check, plugins_new
from orch_core.cli.options.shared import json_option

FIELDS = ("kind", "name", "dist", "version", "value")


@click.group("plugins", invoke_without_command=True)
@json_option
@click.pass_context
def command(ctx: click.Context, as_json: bool) -> None:
    """List the installed plugins, or create and check your own."""
    if ctx.invoked_subcommand is not None:
        return
    rows = [{field: str(getattr(found, field)) for field in FIELDS} for found in plugins.installed().available()]
    if as_json:
        click.echo(json.dumps({"version": 1, "plugins": rows}, indent=2))
    elif rows:
        click.echo(_table([["KIND", "NAME", "PACKAGE", "VERSION", "MODULE"], *(list(row.values()) for row in rows)]))
    else:
        click.echo(plugins.none_installed())


command.add_command(plugins_new.command)
command.add_command(plugins_check.command)


def _table(rows: list[list[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows)
    return "\n".join(lines)
