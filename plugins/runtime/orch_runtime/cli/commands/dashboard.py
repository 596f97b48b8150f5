"""The `orch dashboard` subcommand, which serves the web page of a running or ended job until it is interrupted."""

import contextlib
import os
import signal

import click

from orch_core import plugins
from orch_runtime.agent import folder
from orch_runtime.cli import local_job
from orch_runtime.frontend.options import run_checks
from orch_runtime.frontend.options.shared import DASHBOARD_HOST, DASHBOARD_PORT, shown_job_option
from orch_runtime.frontend.output import job_outcome


@click.command("dashboard")
@shown_job_option
@click.option("--plugin", metavar="NAME", help="Plugin that serves the page. Default: that of the job.")
@click.option(
    "--port",
    metavar="PORT",
    type=click.IntRange(0, 65_535),
    default=DASHBOARD_PORT,
    help=f"Port of the page. If it is in use, the next free one. 0: any free port.  [{DASHBOARD_PORT}]",
)
@click.option(
    "--host",
    metavar="ADDRESS",
    default=DASHBOARD_HOST,
    help=f"Address on which the page can be reached, such as 0.0.0.0 for all of this host.  [{DASHBOARD_HOST}]",
)
@click.option(
    "--url",
    metavar="URL",
    help="Where a reverse proxy shows the page: https://cluster.example/jobs/demo/",
)
def command(job: str | None, plugin: str | None, port: int, host: str, url: str | None) -> None:
    """Serve a live web page for a job until Ctrl-C, even if the job has ended.

    A running job begins to send its telemetry, however it was started. If the job already has a dashboard, the default
    plugin only prints the address of that page.
    """
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    from orch_runtime.frontend.dashboard_attachment import attached, receiving_host

    path = local_job.dashboard_folder(folder.home(), job)
    described = folder.read_description(path)
    name = described.spec.dashboard_plugin if plugin is None else plugin
    dashboard = plugins.installed().make_dashboard(
        name, described.spec, path, port, host, run_checks.page_url("--url", url) if url else ""
    )
    if dashboard is None:
        return
    dashboard.show_all_jobs()
    is_running = folder.may_run(path) or folder.living_agents(path.parent, described.job)
    if is_running:
        dashboard.receive_at(receiving_host(described))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        click.echo(f"dashboard of job {described.job}: {dashboard.start()}")
        if dashboard.note:
            click.echo(dashboard.note)
        if not folder.is_living(path):
            click.echo("\n".join(job_outcome.describe(path)))
        telemetry = attached(dashboard, name, path, click.echo) if is_running else contextlib.nullcontext()
        with contextlib.suppress(KeyboardInterrupt), telemetry:
            dashboard.wait()
    finally:
        dashboard.close()
