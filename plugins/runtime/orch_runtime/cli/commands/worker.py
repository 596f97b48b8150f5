"""The `orch worker` subcommand."""

from orch_runtime.cluster.commands import join

command = join.worker
