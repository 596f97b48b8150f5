"""The `orch agent` subcommand."""

from orch_runtime.cli.multihost import join_commands

command = join_commands.agent
