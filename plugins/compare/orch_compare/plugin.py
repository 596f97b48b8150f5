"""The entry point that adds `orch plugins compare`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    import click


@hookimpl
def orch_make_command() -> click.Command:
    from orch_compare.command import command

    return command
