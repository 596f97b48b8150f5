"""The `orch agent` subcommand, which runs this host's workers of a multi-host job.

The agent fetches the job's description from the coordinators. It then uses the same classes and exit codes as `orch
run` does on a single host. The leader assigns slots to its workers, unless `--places` names them.
"""

import socket
from pathlib import Path

import click

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.status import Offer
from orch_runtime.cli.multihost import join_job as joins
from orch_runtime.cli.multihost.network_options import option
from orch_runtime.cli.options.run_checks import at_least, default_workers


def execute(
    join: str,
    workers: int | None,
    places: str | None,
    host: str | None,
    name: str | None,
    token_file: Path | None,
    insecure: bool,
    script: str | None,
    summary: Path | None,
    grace: float | None,
) -> int:
    wanted = joins.joining(
        name or socket.gethostname(),
        _offer(workers, places),
        join=join,
        host=host,
        token_file=token_file,
        insecure=insecure,
        script=script,
        summary=summary,
        grace=grace,
    )
    return joins.run(wanted, fills_host=workers is None and places is None)


def _offer(workers: int | None, places: str | None) -> Offer:
    if places is None:
        return Offer(default_workers() if workers is None else at_least("--workers", workers, 1))
    if workers is not None:
        raise ConfigurationError("--workers and --places exclude each other: give one of them")
    names = [joins.parse_slot("--places", name.strip()) for name in places.split(",") if name.strip()]
    if not names:
        raise ConfigurationError("--places is empty: name workers, such as w0,w1, or use --workers N")
    return Offer(len(set(names)), tuple(dict.fromkeys(names)))


command = click.Command(
    "agent",
    callback=execute,
    params=[
        option(
            "--workers",
            metavar="N",
            type=int,
            help="Number of workers on this host. Default: as many as the GPUs can hold; without GPUs, as the "
            "cores can, up to 4.",
        ),
        option("--places", metavar="w0,w1,...", help="Run the workers with these names, and no others."),
        option("--name", metavar="NAME", help="This host's name in logs and events. Default: its hostname."),
        *joins.shared_options(),
    ],
    help="Run workers of a multi-host job on this host. SCRIPT: path of the script on this host, if the coordinators "
    "were started with another one.",
    context_settings={"help_option_names": ["-h", "--help"]},
)
