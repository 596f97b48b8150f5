"""The command line of `orch check`."""

import os
from collections.abc import Sequence
from pathlib import Path

import click

from orch_check import check_procedure, findings, report, sandboxed_run
from orch_check.isolation import isolation_options, sandbox_in_scratch
from orch_check.rehearsal import Options, Runner
from orch_core import plugins
from orch_core.contracts.errors import OrchError
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_runtime.api.cli import ProgressLine, unwrap

NO_END = (
    "the check makes a few steps and leaves out the script's code after training, which could upload or overwrite "
    "something from this sandbox: add --allow-end if that code is harmless"
)


@click.command("check", context_settings={"allow_interspersed_args": False}, options_metavar="[OPTIONS]")
@click.option(
    "--steps",
    type=click.IntRange(3),
    metavar="N",
    help="Compare the first N optimizer steps, and run no further. Default: a short training runs whole, and a long "
    "one is ended early.",
)
@click.option("--whole", is_flag=True, help="Run the whole training, however long it is.")
@click.option("--strict", is_flag=True, help="Exit with code 2 if any stage of the job's life was not reached.")
@click.option(
    findings.ACCEPT,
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
@click.option("--per-worker-batches", is_flag=True, help="As for `orch run`. The job is compared with torchrun.")
@click.option("--sync", metavar="NAME", help="As for `orch run`.")
@click.option("--sync-opt", "sync_options", multiple=True, metavar="K=V", help="As for `orch run`.")
@click.option("--no-integrations", is_flag=True, help="As for `orch run`.")
@isolation_options
@click.option(
    "--allow-end",
    is_flag=True,
    help="Run the script's code after training even where it could upload something or overwrite your files.",
)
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
    steps: int | None,
    whole: bool,
    strict: bool,
    per_worker_batches: bool,
    allow_end: bool,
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

    Rehearses a job's life without dropout: the script runs under plain Python, on two workers, with a kill, and with a
    stop and a resume. Compares gradients, weights, steps, logged values and files. What the script writes is discarded.

    Exit codes: 0 passed or passed in part, 1 failed, 2 the check could not be completed or has not reached an epoch's
    end and the script's files, 3 the script fails under plain Python or torchrun.
    """
    if steps and whole:
        raise click.UsageError("give either --steps or --whole")
    _require_plugins(script, sync)
    found = unwrap(script, args, module=is_module)
    script = found.script
    args = found.args
    is_module = found.module
    if found.needs_torchrun:
        raise click.UsageError(f"{found.needs_torchrun} needs `orch torchrun`, whose jobs this command cannot check")
    if found.wrapper is not None:
        os.environ.update(found.wrapper.environment)
        messages = [*found.messages]
        per_worker_batches |= found.wrapper.processes > 1
        if found.wrapper.processes not in (0, 1, shards):
            messages.append(
                f"the check uses the batches of {shards} processes (--shards), whatever the command's count"
            )
        for message in messages:
            click.echo(f"orch: {message}", err=True)
    if not is_module and not Path(script).is_file():
        raise click.UsageError(f"there is no script {script}")
    options = ["--shards", str(shards), *(f"--sync-opt={option}" for option in sync_options)]
    options += ["--sync", sync] if sync else []
    options += ["--no-integrations"] if no_integrations else []
    options += ["--per-worker-batches"] if per_worker_batches else []
    ranks = shards if per_worker_batches else 0
    target = ("-m", script, *args) if is_module else (script, *args)
    lossy = may_compress(sync, sync_options)
    progress = _Progress(steps)
    with sandbox_in_scratch("check", isolation, network=allow_network) as (sandbox, scratch):
        setup = sandboxed_run.Setup(target, tuple(options), seed, sandbox, timeout_s, ranks)
        chosen = Options(
            steps=steps,
            whole=whole,
            runs_end=allow_end or not sandbox.has_network,  # a sandbox without a network also protects all files
            can_resume=plugins.installed().has("checkpoint", "local"),
            strict=strict,
            tolerance=tolerance,
            accept_shards=accept_shards,
            lossy=lossy,
        )
        if whole and not chosen.runs_end:
            raise click.UsageError("--whole runs the script's end, which this sandbox cannot contain: add --allow-end")
        if not chosen.runs_end:
            click.echo(f"orch: {NO_END}", err=True)
        try:
            result = check_procedure.perform(Runner(setup, chosen, scratch, progress.show))
        finally:
            progress.line.clear()
    click.echo(report.as_json(result) if as_json else report.as_text(result))
    return result.exit_code


def may_compress(name: str | None, options: Sequence[str]) -> bool:
    """Return whether the strategy of `--sync` and `--sync-opt` may compute anything but the mean in full precision."""
    if not name and not options:
        return False  # creating the default strategy would only cost the import of torch
    pairs = {key: value for key, _, value in (option.partition("=") for option in options)}
    try:
        strategy = plugins.installed().make_sync(name or JobSpec(JobName("")).sync, pairs)
    except OrchError:
        return True  # the check's first job fails for the same reason, and its report says why
    return not strategy.is_mean or strategy.adds_bfloat16


def _require_plugins(script: str, sync: str | None) -> None:
    """Raise PluginError with all missing plugins now, so that no run of the check blames the script for them."""
    defaults = JobSpec(JobName(""))
    needed = [("consensus", defaults.consensus), ("sync", sync or defaults.sync), ("wrapper", Path(script).name)]
    plugins.installed().require(needed, [("sync", defaults.sync)])  # orch.init() uses the default under plain Python


class _Progress:
    """A progress display on standard error: a line for each run, and on a terminal a bar with its steps."""

    def __init__(self, steps: int | None) -> None:
        self._steps = steps or 1  # the most that any run has made or will make
        self._run = ""
        self.line = ProgressLine()

    def show(self, run: str, step: int) -> None:
        if run != self._run:
            self.line.clear()
            self._run = run
            click.echo(f"Running: {run}", err=True)
        self._steps = max(self._steps, step)
        self.line.show(f"step {step}", step / self._steps)
