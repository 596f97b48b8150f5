"""The `orch doctor` subcommand, which checks whether this host can run jobs and suggests a fix for each problem."""

import itertools
import json
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import click

from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.agent.spawn.log_pump import clean
from orch_runtime.cli.doctor import declared_patches, device_checks, host_checks
from orch_runtime.cli.doctor.finding import Level
from orch_runtime.frontend.options import run_checks
from orch_runtime.frontend.options.shared import json_option

TIMEOUT_S = 30.0  # starting the driver takes several seconds on hosts with many GPUs
PART_TIMEOUT_S = 300.0
REPORT = "orch-doctor.md"
SELF_TEST = "doctor.train"  # the command plugin that trains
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
@click.option("--train", is_flag=True, help="Also test real jobs with kills and resumes. Takes about eight minutes.")
@click.option("--only", metavar="PART,...", multiple=True, help="With --train: run only these parts, such as loop.")
@click.option(
    "--part-timeout",
    metavar="SECONDS",
    type=float,
    help=f"With --train: report a part as hung after this time.  [{PART_TIMEOUT_S:g}]",
)
@click.option(
    "--report",
    metavar="FILE",
    type=click.Path(dir_okay=False, path_type=Path),
    help=f"With --train: where to write the report.  [{REPORT}]",
)
@json_option
def command(
    *,
    modules: tuple[str, ...],
    timeout: float,
    patches: bool,
    train: bool,
    only: tuple[str, ...],
    part_timeout: float | None,
    report: Path | None,
    as_json: bool,
) -> int:
    """Check this host: Python, PyTorch, devices and their health, the transport, limits and plugins.

    Exits with 1 if there is a problem, and with 0 if there are at most warnings. --json is for bug reports.
    """
    if not train and (only or part_timeout is not None or report):
        raise ConfigurationError("--only, --part-timeout and --report need --train")
    if train and patches:
        raise ConfigurationError("give either --train or --patches")
    if patches:
        _list_patches(as_json=as_json)
        return 0
    diagnose = partial(_diagnose, modules, timeout, as_json=as_json)
    if train:
        plugins.installed().require([("command", SELF_TEST)])
        document = click.get_current_context().invoke(
            plugins.installed().make_command(SELF_TEST),
            diagnose=diagnose,
            only=only,
            modules=modules,
            timeout_s=PART_TIMEOUT_S if part_timeout is None else run_checks.seconds("--part-timeout", part_timeout),
            path=report or Path(REPORT),
            as_json=as_json,
        )
    else:
        document = diagnose()
    if as_json:
        click.echo(json.dumps(document, indent=2))
    return 0 if document["healthy"] else 1


def _diagnose(modules: tuple[str, ...], timeout: float, *, as_json: bool) -> dict[str, Any]:
    """Run the health checks of this host, and return their results as a JSON document.

    Each result is also printed, unless `as_json` is set.
    """
    devices = device_checks.devices(modules, run_checks.seconds("--timeout", timeout))
    findings = []
    for finding in itertools.chain(
        host_checks.system(), host_checks.libraries(), host_checks.limits(), host_checks.installed_plugins(), devices
    ):
        findings.append(finding)
        if not as_json:
            click.echo(clean(f"{finding.level:8} {finding.topic:14} {finding.text}"))
            if finding.remedy:
                click.echo(f"{'':24}remedy: {finding.remedy}")
    is_healthy = all(finding.level is not Level.PROBLEM for finding in findings)
    return {"version": 1, "healthy": is_healthy, "findings": [*map(asdict, findings)]}


def _list_patches(*, as_json: bool) -> None:
    patches = [*declared_patches.declared()]
    if as_json:
        rows = [
            {"module": name, "targets": patch.targets, "reason": patch.reason, "off": patch.off}
            for name, patch in patches
        ]
        click.echo(json.dumps({"version": 1, "patches": rows}, indent=2))
        return
    for module, patch in patches:
        click.echo(module)
        for label, text in (("changes", ", ".join(patch.targets)), ("reason", patch.reason), ("off with", patch.off)):
            if text:
                click.echo(click.wrap_text(text, WIDTH, f"  {label:10}", " " * 12))
