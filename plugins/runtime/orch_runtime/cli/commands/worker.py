"""The `orch worker` subcommand, which runs one worker of a multi-host job, for schedulers that start one task per slot.

The command is an agent that offers one worker, not the training process itself. It can therefore distinguish a dead
worker from an unresponsive one, restart the worker, and store its output and failures as any agent does. Any number of
these commands can run on one host and in one directory.
"""

import os
import socket
from pathlib import Path

import click

from orch_core.contracts.status import Offer
from orch_runtime.cli.multihost import join_job as joins
from orch_runtime.cli.multihost.network_options import option


def execute(
    join: str,
    place: str | None,
    host: str | None,
    token_file: Path | None,
    insecure: bool,
    script: str | None,
    summary: Path | None,
    grace: float | None,
) -> int:
    named = () if place is None else (joins.parse_slot("--place", place),)
    wanted = joins.joining(
        f"{socket.gethostname()}-{named[0] if named else os.getpid()}",
        Offer(1, named),
        join=join,
        host=host,
        token_file=token_file,
        insecure=insecure,
        script=script,
        summary=summary,
        grace=grace,
    )
    return joins.run(wanted)


command = click.Command(
    "worker",
    callback=execute,
    params=[
        option("--place", metavar="w0", help="Run the worker with this name, and no other."),
        *joins.shared_options(),
    ],
    help="Run a single worker of a multi-host job. SCRIPT: path of the script on this host, if the coordinators were "
    "started with another one.",
    context_settings={"help_option_names": ["-h", "--help"]},
)
