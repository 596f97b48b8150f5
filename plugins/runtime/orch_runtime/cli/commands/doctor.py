"""The `orch doctor` subcommand, which prints what a job would find on this host, with a remedy for each problem."""

import itertools
import json
from dataclasses import asdict

import click

from orch_runtime.agent.spawn.log_pump import clean
from orch_runtime.cli.doctor import declared_patches, device_checks, host_checks
from orch_runtime.cli.doctor.finding import Level
from orch_runtime.frontend.options import run_checks
from orch_runtime.frontend.options.shared import json_option

TIMEOUT_S = 30.0  # starting the driver takes several seconds on hosts with many GPUs
WIDTH = 120


@click.command("doctor")
@click.option(
    "--import",
    "modules",
    metavar="MODULE",
    multiple=True,
    help="Import MODULE first, because it adds an accelerator to PyTorch, as torch_npu does.",
)
@click.option(
    "--timeout",
    metavar="SECONDS",
    type=float,
    default=TIMEOUT_S,
    help=f"Report a device as broken if it does not answer within this time.  [{TIMEOUT_S:g}]",
)
@click.option("--patches", is_flag=True, help="List what orch and its plugins replace in a script's process instead.")
@json_option
def command(modules: tuple[str, ...], timeout: float, patches: bool, as_json: bool) -> int:
    """Check this host: Python, PyTorch, devices and their health, the transport, limits and plugins.

    Exits with 1 if there is a problem, and with 0 if there are at most warnings. --json is for bug reports.
    """
    if patches:
        _list_patches(as_json=as_json)
        return 0
    devices = device_checks.devices(modules, run_checks.seconds("--timeout", timeout))
    findings = []
    for finding in itertools.chain(
        host_checks.system(), host_checks.limits(), host_checks.installed_plugins(), devices
    ):
        findings.append(finding)
        if not as_json:
            click.echo(clean(f"{finding.level:8} {finding.topic:14} {finding.text}"))
            if finding.remedy:
                click.echo(f"{'':24}remedy: {finding.remedy}")
    is_healthy = all(finding.level is not Level.PROBLEM for finding in findings)
    if as_json:
        click.echo(json.dumps({"version": 1, "healthy": is_healthy, "findings": [*map(asdict, findings)]}, indent=2))
    return 0 if is_healthy else 1


def _list_patches(*, as_json: bool) -> None:
    found = [*declared_patches.declared()]
    if as_json:
        rows = [{"module": name, "targets": one.targets, "reason": one.reason, "off": one.off} for name, one in found]
        click.echo(json.dumps({"version": 1, "patches": rows}, indent=2))
        return
    for module, patch in found:
        click.echo(module)
        for label, text in (("changes", ", ".join(patch.targets)), ("reason", patch.reason), ("off with", patch.off)):
            if text:
                click.echo(click.wrap_text(text, WIDTH, f"  {label:10}", " " * 12))
