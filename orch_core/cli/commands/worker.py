"""`orch worker`: runs one worker of a job on several hosts, as a batch scheduler starts one process per slot.

It is an agent that offers one worker, and not the training process itself. So a dead worker can be told from a silent
one and is started again, and its output and failures are stored like those of other workers. Any number of them
may run on one host, and in one folder.
"""

import os
import socket
from pathlib import Path

import click

from orch_core.cli.multihost import join as joins
from orch_core.cli.multihost.addresses import option
from orch_core.contracts.status import Offer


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
    named = () if place is None else (joins.place("--place", place),)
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
