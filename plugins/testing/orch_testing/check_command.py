"""The `orch plugins check` subcommand, which tests that an installed plugin follows the rules of its kind.

The checks run in a subprocess, so this process never imports torch, and survives a plugin that hangs or crashes.
"""

import importlib.util
import json
import secrets
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from dataclasses import asdict, replace

import click

from orch_core import plugins
from orch_core.contracts.checkpoint import scheme_of
from orch_core.contracts.errors import ConfigurationError
from orch_core.extras import install_command
from orch_runtime.api.cli import sync_options
from orch_testing.check_report import Report
from orch_testing.check_runner import Request

NAMED_KINDS = ("sync", "consensus", "telemetry")  # a checkpoint store is given by its URL
NEED_PYTEST = ("consensus", "checkpoint")  # their conformance suites import it
OPTION_HELP = "An option of a {} plugin. Can be given several times."


@click.command("check")
@click.argument("plugin", metavar="KIND:NAME|URL")
@click.option("--sync-opt", metavar="K=V", multiple=True, help=OPTION_HELP.format("sync"))
@click.option("--consensus-opt", metavar="K=V", multiple=True, help=OPTION_HELP.format("consensus"))
@click.option("--telemetry-opt", metavar="K=V", multiple=True, help=OPTION_HELP.format("telemetry"))
@click.option(
    "--timeout",
    "limit_s",
    metavar="SECONDS",
    type=click.FloatRange(0, 86400, min_open=True),
    default=30.0,
    help="The time after which one check counts as hanging.  [30]",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(plugin: str, limit_s: float, as_json: bool, **given: tuple[str, ...]) -> int:
    """Check that an installed plugin follows the rules of its kind.

    \b
      sync:NAME       gives the same bits on any number of workers, even if one dies
      consensus:NAME  elects leaders, keeps commits, and keeps runs apart
      telemetry:NAME  starts, collects data, and closes in time
      URL or ./PATH   the checkpoint store there reads and writes atomically

    A store is checked under a new prefix, which is deleted afterwards.

    Exit code 1: the plugin breaks a rule, hangs or crashes, and the output shows the line. A note does not change the
    exit code.
    """
    kind, name, target = _parse(plugin)
    options = _options(kind, given)
    found = plugins.installed().find(kind, name)
    if kind == "sync":
        plugins.installed().convert(kind, name, options)
    if kind in NEED_PYTEST and importlib.util.find_spec("pytest") is None:
        raise ConfigurationError(f"the checks of a {kind} plugin need pytest: run {install_command('testing')}")
    report = Report(str(found), is_sync=kind == "sync", quiet=as_json)
    _check(kind, Request(target, found.package, options, limit_s), report)
    if as_json:
        plugin_shown = {"name": found.name, "dist": found.dist, "version": found.version}
        click.echo(json.dumps({"version": 1, "kind": kind, "plugin": plugin_shown, **report.plain()}, indent=2))
    return 0 if report.passed else 1


def _parse(plugin: str) -> tuple[str, str, str]:
    """Return the kind and name of the plugin that the argument selects, and the name or URL to check."""
    if scheme_of(plugin) or plugin.startswith(("/", ".", "~")):
        return "checkpoint", scheme_of(plugin) or plugins.LOCAL, plugins.checkpoint_location(plugin)
    kind, _, name = plugin.partition(":")
    if kind not in NAMED_KINDS or not name:
        raise ConfigurationError(
            f"{plugin!r} should look like sync:NAME, consensus:NAME or telemetry:NAME; for a checkpoint store, give "
            f"its URL or a path such as ./checkpoints"
        )
    return kind, name, name


def _options(kind: str, given: Mapping[str, tuple[str, ...]]) -> dict[str, str]:
    """Return the plugin's options. Raises ConfigurationError if options for another kind of plugin are given."""
    for other in NAMED_KINDS:
        if other != kind and given[f"{other}_opt"]:
            raise ConfigurationError(f"--{other}-opt does not apply to a {kind} plugin: leave it out")
    return sync_options(f"--{kind}-opt", given.get(f"{kind}_opt", ()))


def _check(kind: str, request: Request, report: Report) -> None:
    match kind:
        case "checkpoint":
            _check_store(replace(request, prefix=f"orch-check-{secrets.token_hex(8)}"), report)
        case "consensus":
            with tempfile.TemporaryDirectory(prefix="orch-check-", ignore_cleanup_errors=True) as folder:
                _run(report, "consensus_runner", replace(request, prefix=folder))
        case _:
            _run(report, f"{kind}_runner", request)


def _check_store(request: Request, report: Report) -> None:
    """Check a store, and delete what the checks have written, however they end."""
    report.take({"note": f"the checks write only to keys that begin with {request.prefix}/"})
    try:
        _run(report, "checkpoint_runner", request)
    except KeyboardInterrupt:
        _run(report, "checkpoint_cleanup", request)
        raise
    _run(report, "checkpoint_cleanup", request)


def _run(report: Report, module: str, request: Request) -> None:
    """Run a module of this package as a program, which never outlives the call, and pass its messages to `report`."""
    program = [sys.executable, "-P", "-m", f"orch_testing.{module}", json.dumps(asdict(request))]
    done = False
    # A separate process group keeps Ctrl-C from reaching the subprocess.
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        assert process.stdout is not None
        try:
            for message in map(json.loads, process.stdout):
                done |= "done" in message
                report.take(message)
        except BaseException:
            process.kill()
            raise
    if not done:
        code = process.returncode
        how = f"exit code {code}" if code >= 0 else f"killed by signal {-code} ({signal.Signals(-code).name})"
        report.take({"died": how})
