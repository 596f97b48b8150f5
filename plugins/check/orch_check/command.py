"""The command line of `orch check`."""

import os
from pathlib import Path

import click

from orch_check import report, sandboxed_run
from orch_check.check_procedure import Check
from orch_check.isolation import isolation_options, sandbox_in_scratch
from orch_check.sync_strategy import may_compress
from orch_core import plugins
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_runtime.api.cli import ProgressLine, unwrap


@click.command("check", context_settings={"allow_interspersed_args": False}, options_metavar="[OPTIONS]")
@click.option("--steps", type=click.IntRange(3), default=10, metavar="N", help="Optimizer steps to compare.  [10]")
@click.option(
    report.ACCEPT,
    "accept_shards",
    is_flag=True,
    help="Accept a result that depends on the number of shards, as with BatchNorm or DiLoCo.",
)
@click.option(
    "--tolerance",
    type=click.FloatRange(0, min_open=True),
    metavar="X",
    help="Relative difference that counts as rounding.  [0.002; 0.01 with TF32; 0.05 with 16 bits]",
)
@click.option("--seed", type=int, default=0, metavar="S", help="As for `orch run`.  [0]")
@click.option("--shards", type=click.IntRange(2), default=2, metavar="V", help="As for `orch run`.  [2]")
@click.option("--sync", metavar="NAME", help="As for `orch run`.")
@click.option("--sync-opt", "sync_options", multiple=True, metavar="K=V", help="As for `orch run`.")
@click.option("--no-integrations", is_flag=True, help="As for `orch run`.")
@isolation_options
@click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(0, min_open=True),
    default=600.0,
    metavar="SECONDS",
    help="Give up on a run that makes no step for this long.  [600]",
)
@click.option("--json", "as_json", is_flag=True, help="Print the report as JSON.")
@click.option("-m", "is_module", is_flag=True, help="SCRIPT is a module, as in python -m.")
@click.argument("script", type=click.Path(readable=False))
@click.argument("args", nargs=-1, type=click.UNPROCESSED)
def command(
    *,
    steps: int,
    accept_shards: bool,
    tolerance: float | None,
    seed: int,
    shards: int,
    sync: str | None,
    sync_options: tuple[str, ...],
    no_integrations: bool,
    allow_network: bool,
    isolation: str,
    timeout_s: float,
    as_json: bool,
    is_module: bool,
    script: str,
    args: tuple[str, ...],
) -> int:
    """Test whether SCRIPT is safe on orch. Everything after SCRIPT is passed to it.

    Runs its first steps without dropout under plain Python, on two workers, and on two workers with a kill, and
    compares gradients, weights, logged values and files. What the script writes is discarded.

    Exit codes: 0 passed or passed in part, 1 failed, 2 the check could not be completed, 3 the script fails under
    plain Python.
    """
    _require_plugins(script, sync)
    found = unwrap(script, args, module=is_module)
    script, args, is_module = found.script, found.args, found.module
    if found.needs_torchrun:
        raise click.UsageError(f"{found.needs_torchrun} needs `orch torchrun`, whose jobs this command cannot check")
    if found.wrapper is not None:
        os.environ.update(found.wrapper.environment)
        for message in (*found.messages, "the check uses the batch of one process, whatever the command's count"):
            click.echo(f"orch: {message}", err=True)
    if not is_module and not Path(script).is_file():
        raise click.UsageError(f"there is no script {script}")
    options = ["--shards", str(shards), *(f"--sync-opt={option}" for option in sync_options)]
    options += ["--sync", sync] if sync else []
    options += ["--no-integrations"] if no_integrations else []
    target = ("-m", script, *args) if is_module else (script, *args)
    lossy = may_compress(sync, sync_options)
    progress = _Progress(steps)
    with sandbox_in_scratch("check", isolation, network=allow_network) as (sandbox, scratch):
        setup = sandboxed_run.Setup(target, tuple(options), seed, sandbox.mode, allow_network, timeout_s)
        try:
            result = Check(setup, scratch, progress.show, steps, tolerance, accept_shards, lossy).perform()
        finally:
            progress.line.clear()
    click.echo(report.as_json(result) if as_json else report.as_text(result))
    return result.exit_code


def _require_plugins(script: str, sync: str | None) -> None:
    """Raise PluginError with all missing plugins now, so that no run of the check blames the script for them."""
    defaults = JobSpec(JobName(""))
    needed = [("consensus", defaults.consensus), ("sync", sync or defaults.sync), ("wrapper", Path(script).name)]
    plugins.installed().require(needed, [("sync", defaults.sync)])  # orch.init() uses the default under plain Python


class _Progress:
    """A progress display on standard error: a line for each run, and on a terminal a bar with its steps."""

    def __init__(self, steps: int) -> None:
        self._steps = steps
        self._run = ""
        self.line = ProgressLine()

    def show(self, run: str, step: int) -> None:
        if run != self._run:
            self.line.clear()
            self._run = run
            click.echo(f"Running: {run}", err=True)
        self.line.show(f"{step} of {self._steps} steps", step / self._steps)
