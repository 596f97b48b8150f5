"""The command line of `orch replay`."""

import re
from contextlib import closing

import click

from orch_check.api import isolation_options, sandbox_in_scratch
from orch_core.contracts.checkpoint import scheme_of
from orch_core.contracts.errors import ConfigurationError


@click.command("replay", context_settings={"ignore_unknown_options": True}, options_metavar="[OPTIONS]")
@click.argument("step", required=False)
@click.option("--job", metavar="NAME", help="Name of the job. Default: the newest that runs, or else the newest.")
@click.option("--pdb", "debugs", is_flag=True, help="Open the debugger at the operation or pass that is to blame.")
@click.option(
    "--verify",
    is_flag=True,
    help="Recompute the steps between the checkpoints around STEP, which may be a range A-B, and name the first that "
    "differs. Without STEP: the whole job.",
)
@click.option("--samples", metavar="A-B", help="List which samples have trained the steps from A to B.")
@click.option(
    "--tolerance",
    type=click.FloatRange(0),
    metavar="X",
    help="Relative difference that counts as rounding.  [0 with deterministic kernels]",
)
@click.option(
    "--device",
    type=click.IntRange(0),
    metavar="N",
    help="Index of the GPU to use, even if it is busy. Needed beside a running job.  [the first idle one]",
)
@isolation_options
@click.option("--json", "as_json", is_flag=True, help="Print the report as JSON.")
def command(
    *,
    step: str | None,
    job: str | None,
    debugs: bool,
    verify: bool,
    samples: str | None,
    tolerance: float | None,
    device: int | None,
    allow_network: bool,
    isolation: str,
    as_json: bool,
) -> int:
    """Repeat a past step, and name the sample and operation behind a NaN or a spike.

    Runs the job's pinned code in one process, from the nearest checkpoint. Steps count from 0. What the script writes
    is discarded, its trackers are off, and the job may keep running.

    Exit codes: 0 the replay agrees with the job, 1 it differs, 2 it could not be completed.
    """
    from orch_replay import job_record, legs, report  # they load numpy, which `orch --help` does not need
    from orch_replay.procedures import Replay
    from orch_replay.progress import ReplayProgress
    from orch_replay.sandboxed_leg import LegProcess

    task: report.Task = "verify" if verify else "inspect" if samples is None else "samples"
    _check_combination(step, samples, debugs=debugs, verify=verify)
    given = None if (text := step or samples) is None else parse_steps(text, is_range=task != "inspect")
    record = job_record.read(job)
    if given is None:  # a running job's steps after its newest checkpoint cannot be verified yet
        stop = max(record.checkpoints, default=record.steps) if record.is_running else record.steps
        steps = range(legs.earliest_start(record), stop) or range(stop, stop + 1)
    else:
        steps = given
    may_have_failed = task != "verify" and not (record.has_finished or record.is_running)
    check_steps(steps, record.name, record.steps, may_have_failed=may_have_failed)
    is_remote = any(scheme_of(one.state.url) for one in record.checkpoints.values())
    with (
        sandbox_in_scratch("replay", isolation, network=allow_network or is_remote) as (sandbox, scratch),
        closing(ReplayProgress()) as progress,
    ):
        process = LegProcess(sandbox, record.path, (2 if as_json else 1) if debugs else None, device)
        replay = Replay(record, process, scratch, progress.show, tolerance)
        if task == "inspect":
            result = replay.inspect(steps.start)
        else:
            result = replay.verify(steps) if verify else replay.list_samples(steps)
    click.echo((report.as_json if as_json else report.as_text)(task, record, result))
    return report.exit_code(task, result)


def _check_combination(step: str | None, samples: str | None, *, debugs: bool, verify: bool) -> None:
    if step is not None and re.match(r"--?[a-zA-Z]", step):
        raise click.NoSuchOption(step)
    if samples is not None and (step is not None or verify or debugs):
        raise click.UsageError("--samples A-B goes alone: leave out STEP, --verify and --pdb")
    if verify and debugs:
        raise click.UsageError("--pdb does not go with --verify: use it on the step that --verify names")
    if step is None and samples is None and not verify:
        raise click.UsageError("give the number of a step, or --verify, or --samples A-B")


def parse_steps(text: str, *, is_range: bool) -> range:
    """Parse a step's number, or with `is_range` also an inclusive range A-B. Raises click.UsageError."""
    found = re.fullmatch(r"([0-9]{1,18})(?:-([0-9]{1,18}))?", text)
    if found is None or (found[2] and not is_range):
        example = "248, or a range such as 200-250" if is_range else "248"
        raise click.UsageError(f"{text!r} is not a step: give a number from 0 on, such as {example}")
    if not (steps := range(int(found[1]), int(found[2] or found[1]) + 1)):
        raise click.UsageError(f"the range {text} is empty: give the earlier step first")
    return steps


def check_steps(steps: range, job: str, done: int, *, may_have_failed: bool) -> None:
    """Raise ConfigurationError for steps that a job has not made. It `may_have_failed` in the step after those."""
    if steps.stop > done + may_have_failed:
        made = f"has recorded steps 0 to {done - 1}" if done else "has recorded no step"
        raise ConfigurationError(f"job {job} {made}, so step {steps.stop - 1} cannot be replayed")
