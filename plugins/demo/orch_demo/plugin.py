"""The entry point that adds `orch demo`, and the self-test of `orch doctor --train`."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from orch_core.hookspecs import hookimpl

if TYPE_CHECKING:
    import click


@hookimpl
def orch_make_command(name: str) -> click.Command:
    module = "orch_demo.self_test.command" if name == "doctor.train" else "orch_demo.command"
    command: click.Command = import_module(module).command
    return command
