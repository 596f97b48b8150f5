"""The `orch logs` subcommand, which prints or follows the workers' output during or after a job."""

import os
import re
import time
from collections.abc import Sequence
from pathlib import Path

import click

from orch_core.contracts.errors import ConfigurationError, OrchError
from orch_core.contracts.ids import worker_and_local_rank, worker_order
from orch_runtime.agent import folder
from orch_runtime.cli.job_client import collect
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options.shared import shown_job_option
from orch_runtime.frontend.output.log_tail import LogTail, worker_logs

FOLLOW_S = 0.2
COLLECT_S = 3.0  # between two requests to a launcher backend


@click.command("logs")
@click.argument("worker", required=False)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until the job ends.")
@shown_job_option
def command(worker: str | None, follow: bool, job: str | None) -> None:
    """Show what workers have printed.

    WORKER: w1, or w1.2 for the second incarnation of w1, or a coordinator such as c0. Default: all workers. With
    --procs-per-worker that is the output of local rank 0, and w1:3 or w1.2:3 is that of local rank 3.
    """

    def show(name: str, text: str) -> None:
        click.echo(text if worker else "".join(f"{name} | {line}\n" for line in text.split("\n")[:-1]), nl=False)

    shown = folder.submitting_folder(folder.to_show(folder.home(), job))
    path = folder.coordinator_of(shown) or folder.with_logs(shown)
    tail = LogTail(show)
    _collect(path)
    if worker is not None and not _paths(path, worker):
        known = ", ".join(log.stem for log in _worker_logs(path, all_ranks=True)) or "none yet"
        raise ConfigurationError(f"there is no log of {worker!r} in {path}; there are: {known}")
    tail.read(_paths(path, worker))
    while follow and folder.may_run(path):
        time.sleep(COLLECT_S if folder.is_unattended(path) else FOLLOW_S)
        _collect(path)
        tail.read(_paths(path, worker))
    if follow:
        tail.read(_paths(path, worker))  # output written between the last read and the end of the job
    tail.end()
    for line in _about(shown, job):
        print_notice(line)


def _collect(path: Path) -> None:
    try:
        collect(path)
    except OrchError as error:
        print_notice(f"newer output cannot be fetched: {error}")


def _about(path: Path, job: str | None) -> list[str]:
    """Return the notes to print after the logs: how the job ended, or which other jobs are running too."""
    if not folder.may_run(path):
        from orch_runtime.frontend.output import job_outcome

        return job_outcome.describe(path)
    others = [folder.job_of(running) for running in folder.living(path.parent)] if job is None else []
    name = folder.job_of(path)
    others = [other for other in others if other != name]
    return [f"these are the logs of {name}; also running: {', '.join(others)} (--job NAME shows one)"] if others else []


def _paths(path: Path, which: str | None) -> Sequence[Path]:
    """Return the paths of the log files that `orch logs` should print for the job in the folder `path`.

    `which` names one worker or coordinator, such as "w1" or "c0". The result is then its newest log, or an empty list
    if it has none. If `which` is None, the result has the logs of all workers.
    """
    if which is None:
        return _worker_logs(path)
    if (path / f"coordinator-{which}" / "log").is_file() and os.sep not in which:
        return [path / f"coordinator-{which}" / "log"]
    logs = _worker_logs(path, all_ranks=True)
    which = which.removesuffix(":0")
    return [log for log in logs if which in (log.stem, re.sub(r"\.\d+", "", log.stem))][-1:]


def _worker_logs(path: Path, *, all_ranks: bool = False) -> list[Path]:
    """Return the paths of a job's worker logs, including those in the folders of local `orch worker` commands."""
    if folder.coordinator_of(path) is None:
        return worker_logs(path, all_ranks=all_ranks)
    parts = folder.agent_folders(path.parent, folder.job_of(path))
    logs = [log for part in parts for log in worker_logs(part, all_ranks=all_ranks)]
    return sorted(logs, key=lambda log: worker_order(worker_and_local_rank(log.stem)[0]))
