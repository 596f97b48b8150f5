"""The `orch plugins` subcommand, which lists installed plugins from package metadata without importing them."""

import json
import textwrap

import click

from orch_core import plugins
from orch_core.extras import EXTRAS

FIELDS = ("kind", "name", "dist", "version", "value")


def make_command(group_class: type[click.Group]) -> click.Group:
    """Return `orch plugins` as an instance of `group_class`, which finds subcommands such as `orch plugins new`."""
    as_json = click.Option(["--json", "as_json"], is_flag=True, help="Print JSON.")
    summary = "List the installed plugins, or create and check your own."
    group = group_class("plugins", callback=_list_plugins, params=[as_json], help=summary, invoke_without_command=True)
    group.add_command(
        click.Command("list", callback=_list_plugins, params=[as_json], help="List the installed plugins.")
    )
    return group


@click.pass_context
def _list_plugins(ctx: click.Context, as_json: bool) -> None:
    if ctx.invoked_subcommand is not None:
        return
    rows = [{field: str(getattr(found, field)) for field in FIELDS} for found in plugins.installed().available()]
    if as_json:
        click.echo(json.dumps({"version": 1, "plugins": rows}, indent=2))
    elif plugins.installed().is_bare:
        click.echo(plugins.none_installed())
    else:
        own_commands = [row for row in rows if row["kind"] == "command" and ("command", row["name"]) in EXTRAS]
        shown = [list(row.values()) for row in rows if row not in own_commands]
        click.echo(_table([["KIND", "NAME", "PACKAGE", "VERSION", "MODULE"], *shown]))
        if own_commands:
            packages = ", ".join(sorted({f"{row['dist']} {row['version']}" for row in own_commands}))
            click.echo(
                "\n"
                + textwrap.fill(f"The commands in `orch --help` come from {packages}.", 100, break_on_hyphens=False)
            )


def _table(rows: list[list[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows)
    return "\n".join(lines)
