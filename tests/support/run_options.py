"""Parsing of a command line of `orch run`, for tests that start no job."""

from collections.abc import Sequence

from orch_runtime.frontend.options.run_command import RunCommand
from orch_runtime.frontend.options.run_options import RunOptions


def parse_run(argv: Sequence[str]) -> RunOptions:
    """Validate the arguments that follow `orch run`. Raises click.UsageError, PluginError, or Exit for `--help`."""
    command = RunCommand(lambda _: 0)
    with command.make_context("orch run", list(argv)) as ctx:
        return command.checked(ctx)
