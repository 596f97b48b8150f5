"""The entry point that adds `orch plugins new` and `orch plugins check`."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    import click


@hookimpl
def orch_make_command(name: str) -> click.Command:
    command: click.Command = import_module(f"orch_testing.{name.removeprefix('plugins.')}_command").command
    return command
