"""The plugin entry point that loads each of the runtime's subcommands from its module in `cli/commands`."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    import click


@hookimpl
def orch_make_command(name: str) -> click.Command:
    command: click.Command = import_module(f"orch_runtime.cli.commands.{name}").command
    return command
