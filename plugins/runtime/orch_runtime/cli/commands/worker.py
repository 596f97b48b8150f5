"""The `orch worker` subcommand."""

from orch_runtime.cli.commands import agent

command = agent.worker
