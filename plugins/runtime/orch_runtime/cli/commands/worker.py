"""The `orch worker` subcommand."""

from orch_runtime.cli.multihost import join_commands

command = join_commands.worker
