"""The `orch jobs` subcommand, which lists jobs and exports their curves."""

import difflib
import json
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

import click

from orch_core.contracts.errors import ConfigurationError
from orch_core.filesystem import write_atomically
from orch_jobs import catalog, export, listing, tensorboard
from orch_jobs.curve_table import Table
from orch_jobs.job import UNREADABLE

METRICS_SHOWN = 2
FORMATS: Final = {".csv": "csv", ".jsonl": "jsonl", ".ndjson": "jsonl"}  # by the suffix of --output
NO_CURVES: Final = "it has not logged a value yet, or it ran before orch recorded curves"


@click.group("jobs", invoke_without_command=True)
@click.option("--json", "as_json", is_flag=True, help="Print all that is known about each job as JSON.")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV with the last and best value of every metric.")
@click.option("--metric", "metrics", metavar="NAME", multiple=True, help="Show this metric in the table. Repeatable.")
@click.pass_context
def command(context: click.Context, as_json: bool, as_csv: bool, metrics: Sequence[str]) -> None:
    """List the jobs in $ORCH_HOME or .orch, the newest first, with their last and best values."""
    if as_json + as_csv + bool(metrics) + bool(context.invoked_subcommand) > 1:
        raise click.UsageError("give only one of --json, --csv, --metric and export")
    if context.invoked_subcommand:
        return
    found = catalog.Catalog()
    jobs = found.jobs(track=lambda names: _tracked(names, "reading jobs"))
    _check(metrics, {name for job in jobs for name in job.metrics}, "no job has")
    if as_json:
        click.echo(json.dumps([job.json() for job in jobs], indent=2))
    elif as_csv:
        click.echo(export.jobs_as_csv(jobs), nl=False)
    elif jobs:
        click.echo(listing.as_text(jobs, metrics or listing.usual_metrics(jobs, METRICS_SHOWN)))
    else:
        click.echo(f"there is no job in {found.home}; set ORCH_HOME or go to where `orch run` was started")
    for job in jobs:
        if job.state == UNREADABLE:
            click.echo(f"orch: job {job.name}: {job.error}", err=True)


@command.command("export")
@click.argument("name")
@click.option(
    "--format",
    "kind",
    type=click.Choice(["csv", "jsonl", "tensorboard"]),
    help="Default: as the suffix of --output says, or csv.",
)
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path),
    help="The file to write, or for tensorboard the folder.  [standard output]",
)
@click.option("--metric", "metrics", metavar="NAME", multiple=True, help="Export only this metric. Repeatable.")
def export_curves(name: str, kind: str | None, output: Path | None, metrics: Sequence[str]) -> None:
    """Write the curves of the job NAME, with a row for each step."""
    kind = kind or FORMATS.get("" if output is None else output.suffix, "csv")
    if kind == "tensorboard" and output is None:
        raise click.UsageError(f"--format tensorboard needs a folder, such as --output runs/{name}")
    job = catalog.load(name)
    curves = job.arrays()
    if not curves:
        raise ConfigurationError(f"job {name} has no curves: {NO_CURVES}")
    _check(metrics, curves, f"job {name} has not")
    curves = {metric: curves[metric] for metric in metrics or curves}
    if kind == "tensorboard":
        pieces = tensorboard.as_events(curves)
    else:
        pieces = (
            text.encode() for text in (export.as_csv if kind == "csv" else export.as_json_lines)(Table.of(curves))
        )
    if output is None:
        sys.stdout.buffer.writelines(pieces)
        sys.stdout.buffer.flush()
        return
    try:
        if kind == "tensorboard":
            output.mkdir(parents=True, exist_ok=True)
            output /= tensorboard.FILE.format(job=job.name)
        write_atomically(output, lambda file: file.writelines(_tracked(pieces, f"writing {output}")))
    except OSError as error:
        raise ConfigurationError(f"{output} cannot be written: {error.strerror}; choose another --output") from error


def _check(wanted: Sequence[str], known: Collection[str], subject: str) -> None:
    for name in wanted:
        if name not in known:
            near = difflib.get_close_matches(name, known, 1)
            hint = f"did you mean {near[0]!r}?" if near else "orch jobs --json lists the metrics"
            raise ConfigurationError(f"{subject} logged {name!r}: {hint}")


def _tracked[T](items: Iterable[T], activity: str) -> Iterator[T]:
    """Yield `items`, with a progress bar if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield from items
        return
    from rich.console import Console
    from rich.markup import escape
    from rich.progress import track

    yield from track(items, escape(activity), console=Console(stderr=True), transient=True)
