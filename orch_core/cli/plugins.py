"""The `orch plugins` subcommand, which lists installed plugins from package metadata without importing them."""

import json

import click

from orch_core import plugins

FIELDS = ("kind", "name", "dist", "version", "value")


def make_command(group_class: type[click.Group]) -> click.Group:
    """Return `orch plugins` as an instance of `group_class`, which finds subcommands such as `orch plugins new`."""
    as_json = click.Option(["--json", "as_json"], is_flag=True, help="Print JSON.")
    summary = "List the installed plugins, or create and check your own."
    return group_class("plugins", callback=_list_plugins, params=[as_json], help=summary, invoke_without_command=True)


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
        click.echo(_table([["KIND", "NAME", "PACKAGE", "VERSION", "MODULE"], *(list(row.values()) for row in rows)]))


def _table(rows: list[list[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows)
    return "\n".join(lines)
