"""The entry point that adds `orch torchrun`, and gives coordinators and agents their parts of its jobs."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from orch_core.hookspecs import hookimpl
from orch_torchrun import error_file

if TYPE_CHECKING:
    import click

    from orch_core.contracts.summary import Summary
    from orch_runtime.api.agent import Host, LocalWorkers
    from orch_runtime.api.rules import Rules


@hookimpl
def orch_make_command() -> click.Command:
    from orch_torchrun.cli.command import command

    return command


@hookimpl
def orch_make_leader_rules() -> Rules:
    from orch_runtime.api.rules import Rules
    from orch_torchrun.leader import commands, generations, progress

    return Rules(generations.decide, commands.command, progress.progress)


@hookimpl
def orch_make_workers(host: Host) -> LocalWorkers:
    from orch_torchrun.agent.local_ranks import LocalRanks

    return LocalRanks(host)


@hookimpl
def orch_run_ended(summary: Summary) -> None:
    """Write a failed job's root cause to the command's own error file, if it was given one, as torchrun does."""
    if (path := os.environ.get("TORCHELASTIC_ERROR_FILE")) and (failure := summary.failure) is not None:
        error_file.write(path, failure.message, failure.traceback, failure.at)
