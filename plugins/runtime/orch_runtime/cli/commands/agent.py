"""The `orch agent` subcommand."""

from orch_runtime.cluster.commands import join

command = join.agent
