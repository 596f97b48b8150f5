"""The `orch attach` subcommand, which shows a job that runs in the background."""

import os

import click

from orch_core.contracts.errors import ConfigurationError
from orch_runtime.agent import folder
from orch_runtime.cluster.submit import attached_terminal, submit_host_daemon
from orch_runtime.cluster.submit_host_state import MESSAGES
from orch_runtime.frontend.options.shared import shown_job_option
from orch_runtime.frontend.output import job_outcome, resume_command


@click.command("attach")
@click.option("--detach", is_flag=True, help="Only restart this host's background process, and return.")
@click.option("--restart-run", type=float, hidden=True)  # for `QuorumWatch`: the time at which its run has started
@shown_job_option
def command(detach: bool, restart_run: float | None, job: str | None) -> int:
    """Show the progress, output and dashboard of a job that was started with --detach or --on. Ctrl-C detaches.

    If the background process of a job with --on is gone, as after a reboot, this starts it again. If the job has ended,
    this fetches its logs and prints its summary. The exit code is then that of `orch run`.
    """
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    path = folder.submitting_folder(folder.to_show(folder.home(), job))
    described = folder.read_description(path)
    if described.spec.cluster is None:
        if folder.is_unfinished(path):  # submitted by an earlier release
            raise ConfigurationError(f"to attach to job {described.job}, type: {resume_command.typed(described)}")
        if not (path / MESSAGES).exists():
            raise ConfigurationError(
                f"job {described.job} was not started with --on or --detach: use orch status --watch, or logs -f"
            )
    is_restarted = submit_host_daemon.restart(path, restart_run)
    if restart_run is not None:
        click.echo("started\n" if is_restarted else "", nl=False)
        return 0
    if not folder.is_living(path) and job_outcome.read_summary(path) is not None:
        return attached_terminal.show_ended(path)
    return attached_terminal.attach(path, owns=False, detaches=detach)
