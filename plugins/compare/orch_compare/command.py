"""The command line of `orch plugins compare`."""

import json
import os
import textwrap
from collections.abc import Sequence
from pathlib import Path

import click

from orch_check.api import Sandbox, isolation_options, sandbox_in_scratch
from orch_compare import page, report
from orch_compare.measurement import Measurement
from orch_compare.strategy import Strategy
from orch_compare.training import Setup, train
from orch_core import plugins
from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_runtime.api.cli import MOST_WORKERS, ProgressLine, script_to_run, unwrap

PAGE = Path("compare.html")
WIDTH = 100  # of the legend


class _ScriptCommand(click.Command):
    """A command that leaves the script and its arguments unparsed, and passes them on as the parameter `script`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        begins = (
            at for at, word in enumerate(args) if word in ("-m", "--") or (word.endswith(".py") and "=" not in word)
        )
        at = next(begins, len(args))
        rest = super().parse_args(ctx, args[:at])
        ctx.params["script"] = tuple(args[at + 1 :] if args[at : at + 1] == ["--"] else args[at:])
        return rest


@click.command("compare", cls=_ScriptCommand)
@click.argument("labels", nargs=-1, metavar="STRATEGY STRATEGY... SCRIPT [ARGS]...")
@click.option("--workers", type=click.IntRange(2, MOST_WORKERS), default=2, metavar="N", help="Number of workers.  [2]")
@click.option("--shards", type=click.IntRange(2), metavar="V", help="As for `orch run`.  [one per worker]")
@click.option("--seed", type=int, default=0, metavar="S", help="As for `orch run`.  [0]")
@click.option("--steps", type=click.IntRange(2), metavar="N", help="End each training after N steps.  [all steps]")
@click.option(
    "--metric", default="loss", metavar="NAME", help="The logged value to compare, such as eval/accuracy.  [loss]"
)
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help=f"A new file for the page with the charts.  [{PAGE}, with a number if that exists]",
)
@isolation_options
@click.option("--json", "as_json", is_flag=True, help="Print JSON, with the curves.")
def command(
    *,
    labels: tuple[str, ...],
    script: tuple[str, ...],
    workers: int,
    shards: int | None,
    seed: int,
    steps: int | None,
    metric: str,
    output: Path | None,
    allow_network: bool,
    isolation: str,
    as_json: bool,
) -> int:
    """Train SCRIPT once with each sync strategy and the same seed, and compare the loss, the traffic and the speed.

    A STRATEGY is NAME or NAME:OPTION=VALUE,... SCRIPT is a .py file, -m MODULE, or any command of `orch run` after --.
    What the script writes is discarded.

    Example: orch plugins compare allreduce topk topk:warm-up=50 train.py

    Exit code 1: a training has failed.
    """
    _check_script(script)
    strategies = _strategies(labels)
    _check_output(output)
    setup = Setup(script, workers, shards or workers, seed, steps, metric)
    with sandbox_in_scratch("compare", isolation, network=allow_network) as (sandbox, scratch):
        measurements = _train_all(setup, strategies, sandbox, scratch)
    if not as_json:
        click.echo(f"{report.as_text(setup, measurements)}\n\n{textwrap.fill(report.legend(setup), WIDTH)}")
    written = None
    try:
        if any(metric in one.curves for one in measurements):
            written = page.write(output or PAGE, page.as_html(setup, measurements))
    finally:  # a full disk must not cost the figures
        if as_json:
            click.echo(json.dumps(report.as_json(setup, measurements, written), allow_nan=False))
        elif written:
            click.echo(f"The charts are in {written}")
    return int(any(one.failure for one in measurements))


def _check_script(script: Sequence[str]) -> None:
    is_module = bool(script) and script[0] == "-m"
    if len(script) <= is_module:
        raise click.UsageError("name a script after the strategies: a .py file, -m MODULE, or -- COMMAND")
    found = unwrap(script[is_module], script[is_module + 1 :], module=is_module)
    script_to_run(found.script, module=found.module)


def _strategies(labels: Sequence[str]) -> list[Strategy]:
    """Parse the strategies, and raise ConfigurationError now for a plugin or an option that does not exist."""
    strategies = [Strategy.parse(label) for label in labels]
    if len(strategies) < 2:
        raise click.UsageError("name at least two strategies before the script, such as: allreduce topk train.py")
    installed = plugins.installed()
    installed.require([("consensus", JobSpec(JobName("")).consensus), *(("sync", one.name) for one in strategies)])
    for strategy in strategies:
        installed.convert("sync", strategy.name, strategy.options)
    return strategies


def _check_output(output: Path | None) -> None:
    if output is not None and os.path.lexists(output):
        raise ConfigurationError(f"{output} exists already: remove it, or choose another --output")
    folder = (output or PAGE).absolute().parent
    if not (os.path.isdir(folder) and os.access(folder, os.W_OK | os.X_OK)):
        raise ConfigurationError(f"no file can be created in {folder}: choose another --output")


def _train_all(setup: Setup, strategies: Sequence[Strategy], sandbox: Sandbox, scratch: Path) -> list[Measurement]:
    """Train with each strategy in turn. Raises ConfigurationError if the first training lacks the metric."""
    measurements: list[Measurement] = []
    line = ProgressLine()

    def show(steps: int) -> None:
        total = setup.steps or (measurements[0].steps if measurements else 0)
        line.show(f"step {steps}", min(1.0, steps / total) if total else None)

    for number, strategy in enumerate(strategies, 1):
        click.echo(f"Training with {strategy.label} ({number} of {len(strategies)})", err=True)
        try:
            one = train(setup, strategy, sandbox, scratch / str(number), show)
        finally:
            line.clear()
        if one.failure:
            click.echo(f"orch: the job with {one.strategy} has ended with {one.failure}:", err=True)
            click.echo(textwrap.indent(one.output, "    "), err=True)
        elif not measurements and setup.metric not in one.curves:
            raise ConfigurationError(_why_no_metric(setup.metric, one))
        measurements.append(one)
    return measurements


def _why_no_metric(metric: str, one: Measurement) -> str:
    if not one.steps:
        return "the script has made no training step on orch: `orch check` shows whether it can run with `orch run`"
    remedy = f"choose one of {', '.join(one.curves)} with --metric" if one.curves else "call run.log(loss=loss)"
    return f"the script has not logged {metric!r} in {one.steps} steps: {remedy}"
