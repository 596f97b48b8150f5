"""The `orch checkpoint` subcommands, which list, show, verify, export, copy, delete and request checkpoints."""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from math import prod
from pathlib import Path
from typing import Any

import click

from orch_core import plugins
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.cursor import Cursor, format_shards
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import JobName
from orch_core.contracts.job import JobSpec
from orch_runtime.agent import folder
from orch_runtime.checkpoints import (
    block_index,
    doubts,
    exports,
    local_copies,
    manifests,
    runs,
    starts,
    tensor_pool,
    tensors,
)
from orch_runtime.checkpoints.tensors import Stored
from orch_runtime.cli.job_client import running, send_command
from orch_runtime.frontend.notices import print_notice
from orch_runtime.frontend.options.shared import job_option, json_option, location_of, location_option
from orch_runtime.frontend.output import final_state
from orch_runtime.frontend.output.read_progress import read_progress, sized
from orch_runtime.frontend.resume import missing_marks
from orch_runtime.frontend.resume.checkpoint_choice import NONE_YET, choose, is_unique, listed, read_chosen
from orch_runtime.frontend.resume.find_checkpoints import locations, store_in, store_of
from orch_runtime.protocol.checkpoint.manifest_types import Manifest
from orch_runtime.protocol.checkpoint.records import Entry, Trust

Exporter = Callable[[CheckpointStore, Manifest, Path, Callable[[int], None]], Mapping[str, str] | None]

EXPLANATIONS = {
    Trust.COMPARED: "all workers had the same state",
    Trust.NOT_COMPARED: "no second worker is known to have had the same state",
    Trust.IN_DOUBT: doubts.WHY,
}
METRICS_SHOWN = 3
FORMATS = ("safetensors", "pt", "hf", "dcp")
ENDINGS = {".safetensors": "safetensors", ".pt": "pt", ".pth": "pt"}
name_argument = click.argument("name", required=False)


def store_options[Callback: Callable[..., Any]](subcommand: Callback) -> Callback:
    """Add the `--job` and `--checkpoint` options, which select the checkpoint store, to a click command."""
    return click.option("--job", metavar="NAME", default=None, help="Name of the job. Default: the newest.")(
        location_option(subcommand)
    )


@click.group("checkpoint")
def command() -> None:
    """List, verify, export, copy, delete or request checkpoints.

    NAME is a checkpoint's name as `orch checkpoint ls` shows it, a step number, or `best`. Default: the newest
    checkpoint whose weights are finite.
    """


@command.command("ls")
@json_option
@store_options
def ls(as_json: bool, job: str | None, location: str | None) -> None:
    """List the complete checkpoints, newest last, with their trust and the reason why each is kept.

    Each name begins with the ID of the run that wrote the checkpoint. --resume continues the run that is listed last.
    """
    store = _store(job, location)
    rows = listed(store, print_notice)
    if as_json:
        click.echo(json.dumps(rows, indent=2))
        return
    for row in rows:
        at = datetime.fromtimestamp(row["written_at"]).strftime("%Y-%m-%d %H:%M:%S")
        size = _size(row["bytes"], row["parts"], row["pooled_bytes"])
        text = f"{row['name']}  step {row['step']}  {size}  {at}"
        remark = "not finite" if row["finite"] is False else "best" if row["best"] else ""
        trust = "in doubt: the workers' states differed" if row["in_doubt"] else row["trust"]
        trust = "damaged" if row["damage"] else trust
        click.echo("  ".join(filter(None, (text, trust, f"(kept: {row['kept']})", _shown(row["metrics"]), remark))))
    if not rows:
        click.echo(NONE_YET)


@command.command("show")
@name_argument
@json_option
@store_options
def show(name: str | None, as_json: bool, job: str | None, location: str | None) -> None:
    """Show a checkpoint's contents. With --json, print its manifest and the tensors in its parts."""
    store = _store(job, location)
    chosen = choose(store, name, print_notice)
    manifest = manifests.read(store, chosen.name)
    stored = tensors.contents(tensors.parts(store, manifest))
    if as_json:
        contents = {t.key: {"dtype": t.dtype, "shape": t.shape, "bytes": t.size} for t in stored.values()}
        click.echo(json.dumps({"name": chosen.name, **manifest, "trust": chosen.trust, "contents": contents}, indent=2))
        return
    for label, text in (*_described(manifest, stored), ("trust", chosen.trust)):
        click.echo(f"{label:<12} {text}".rstrip())


@command.command("verify")
@name_argument
@store_options
def verify(name: str | None, job: str | None, location: str | None) -> int:
    """Read a whole checkpoint and verify its checksums. Exit with code 1 if it is damaged or in doubt."""
    store = _store(job, location)
    chosen = choose(store, name, print_notice)
    try:
        manifest = manifests.read(store, chosen.name)
        with read_progress(chosen.name, manifests.total_bytes(manifest)) as progress:
            tensors.check(store, manifest, progress)
    except MalformedMessage as error:
        click.echo(f"{chosen.name}: {error}")
        return 1
    if chosen.trust is Trust.IN_DOUBT:
        click.echo(f"{chosen.name} has the right checksums, but is in doubt: {doubts.WHY}")
        return 1
    _report_trust(chosen.trust)
    click.echo(f"{chosen.name} is good")
    return 0


@command.command("export")
@click.argument("path", metavar="FILE", type=click.Path(path_type=Path))
@name_argument
@click.option(
    "--format",
    "form",
    type=click.Choice([*FORMATS]),
    help="safetensors: the weights. pt: weights and optimizers, for torch.load. hf: a folder with the weights for "
    "from_pretrained; add your config.json yourself. dcp: a folder with weights and optimizers for "
    "torch.distributed.checkpoint.  [by FILE's ending]",
)
@store_options
def export(path: Path, name: str | None, form: str | None, job: str | None, location: str | None) -> None:
    """Export a checkpoint to FILE for other programs: .safetensors, .pt, .pth, or a folder."""
    form = form or ENDINGS.get(path.suffix.lower(), "")
    write, what = _exporter(form, path)
    store = _store(job, location)

    def attempt(entry: Entry) -> Mapping[str, str] | None:
        manifest = manifests.read(store, entry.name)
        if form in ("pt", "dcp") and (table_bytes := block_index.total_bytes(manifest)):
            print_notice(
                f"the format {form} needs whole tables, so {sized(table_bytes)} are mapped into memory from a "
                f"temporary file beside {path}; an export to .safetensors needs only a small buffer"
            )
        with read_progress(f"{entry.name} to {path}", manifests.total_bytes(manifest)) as progress:
            try:
                return write(store, {**manifest, "trust": entry.trust.value}, path, progress)
            except (OSError, RuntimeError) as error:  # torch wraps file errors in RuntimeError
                raise ConfigurationError(f"{path} cannot be written: {_why(error)}") from error

    chosen, missing = read_chosen(store, name, attempt, print_notice)
    _report_trust(chosen.trust)
    click.echo(f"{what} of {chosen.name} are in {path}")
    for tensor, dtype in (missing or {}).items():
        click.echo(f"{tensor} has an extra dimension, because the format lacks {dtype}; export to .pt to avoid that")
    if absent := [key for model in chosen.manifest["models"] for key, stored in model.items() if not stored]:
        more = f" and {len(absent) - 1} more" if len(absent) > 1 else ""
        click.echo(f"the export lacks {absent[0]}{more}, which state_dict() computes: save the model in your script")


def _exporter(form: str, path: Path) -> tuple[Exporter, str]:
    """Return a function that exports a checkpoint, and a phrase for what it exports, such as "the weights".

    `form` is the name of the format: "safetensors", "hf", "pt" or "dcp". Any other value raises a ConfigurationError
    that names the destination `path`.
    """
    match form:
        case "safetensors":
            return exports.write_file, "the weights"
        case "hf":
            return exports.write_folder, "the weights"
        case "pt" | "dcp":
            from orch_runtime.worker.checkpoint import torch_exports  # loads torch, which nothing else here needs

            return torch_exports.write_file if form == "pt" else torch_exports.write_folder, "weights and optimizers"
    raise ConfigurationError(
        f"the ending of {path.name} names no format: use .safetensors, .pt or .pth, or for a folder --format hf or dcp"
    )


def _why(error: BaseException) -> str:
    while error.__context__ is not None and not isinstance(error, OSError):
        error = error.__context__
    return (error.strerror if isinstance(error, OSError) else None) or str(error)


@command.command("copy")
@click.argument("destination", metavar="FOLDER|URL")
@name_argument
@store_options
def copy(destination: str, name: str | None, job: str | None, location: str | None) -> None:
    """Write a self-contained copy of a checkpoint, with its frozen tensors, to another folder or bucket.

    `orch run --resume --checkpoint FOLDER|URL` continues from the copy.
    """
    store = _store(job, location)

    def attempt(entry: Entry) -> None:
        manifest = manifests.read(store, entry.name)
        spec = JobSpec(JobName(manifest["job"]), checkpoint=location_of(destination))
        target = plugins.installed().make_checkpoint_store(spec.checkpoint_url(""))
        unsent = _unsent(spec)
        with read_progress(f"{entry.name} to {destination}", manifests.total_bytes(manifest)) as progress:
            try:
                exports.copy(store, entry.name, target, progress)
            except OSError as error:
                raise ConfigurationError(f"{entry.name} cannot be copied to {destination}: {_why(error)}") from error
        if unsent is not None:
            manifests.delete(unsent, entry.name)  # the local copy no longer awaits upload

    chosen, _ = read_chosen(store, name, attempt, print_notice)
    _report_trust(chosen.trust)
    click.echo(f"{chosen.name} is copied to {destination.rstrip('/')}/{chosen.manifest['job']}/{chosen.name}")


def _unsent(spec: JobSpec) -> CheckpointStore | None:
    """Open the local folder that holds the checkpoints which a job could not upload to its checkpoint store.

    `spec` holds the job's settings. Returns None if there is no such folder. Also returns None if this host has no
    access to the configured store.
    """
    if (copies := local_copies.existing(spec, folder.home())) is None:
        return None
    job = folder.read_description(folder.home() / spec.name)
    return copies if final_state.has_store(replace(job, spec=spec)) else None


@command.command("rm")
@click.argument("name", metavar="NAME|RUN")
@store_options
def rm(name: str, job: str | None, location: str | None) -> None:
    """Delete one checkpoint, or all checkpoints of a run, and the pooled tensors that no other one refers to."""
    if not is_unique(name):
        raise ConfigurationError(f"{name} is not the name of a checkpoint or a run: orch checkpoint ls shows them")
    store = _store(job, location)
    incomplete = manifests.halves(store.list(""))  # their references keep tensors in the pool, too
    matching = [
        checkpoint
        for checkpoint in (*manifests.found(store), *incomplete)
        if name in (checkpoint, manifests.run_of(checkpoint))
    ]
    records = [key for key in store.list(f"{name}-") if starts.is_record(key)]
    try:
        for chosen in matching if matching or records else [choose(store, name, print_notice).name]:
            manifests.delete(store, chosen)
            click.echo(f"{chosen} is deleted")
        for key in records:
            store.delete(key)
        remaining = runs.read(store)
        for start in remaining.starts:  # forget the runs whose last checkpoints the user has just deleted
            if any(map((run := remaining.run(start)).contains, matching)) and not any(
                map(run.contains, remaining.entries)
            ):
                store.delete(starts.key_of(start))
        if not matching:
            click.echo(f"the record of run {name} is deleted")
    finally:  # also if an earlier command was interrupted after it had deleted the checkpoint
        tensor_pool.Sweeper(store).sweep()


@command.command("now")
@job_option
def now(job: str | None) -> None:
    """Ask a running job to write a checkpoint after its current step."""
    click.echo(f"job {send_command(running(job), 'checkpoint', {})} writes a checkpoint")


def _report_trust(trust: Trust) -> None:
    click.echo(f"trust: {trust} ({EXPLANATIONS[trust]})")


def _store(job: str | None, location: str | None) -> CheckpointStore:
    """Return the checkpoint store that the options `--job` and `--checkpoint` select.

    An explicit `location` (from `--checkpoint`) always wins. Otherwise, search the folders and buckets in which the job
    has saved checkpoints, and return the first that still has one. If all are empty, return the first.
    """
    if location is not None:
        return store_in(location_of(location), job, print_notice)
    path = folder.find(folder.home(), job, living=False)
    try:
        missing_marks.write(path.parent, None, path.name, "")
    except ConfigurationError as error:
        print_notice(str(error))
    stores = [store_of(path, spec, print_notice) for spec in locations(path)]
    if not stores:
        return store_of(path, folder.read_description(path).spec)
    return next((store for store in stores if manifests.found(store)), stores[0])


def _size(own: int, parts: int, pooled: int) -> str:
    return f"{sized(own)} in {parts} parts" + (f" + {sized(pooled)} pooled" if pooled else "")


def _shown(metrics: Mapping[str, float | None]) -> str:
    texts = [f"{name} {'not finite' if value is None else f'{value:.4g}'}" for name, value in metrics.items()]
    return ", ".join(texts[:METRICS_SHOWN])


def _described(manifest: Manifest, inside: Mapping[str, Stored]) -> Iterator[tuple[str, str]]:
    """Yield the (label, text) rows that `orch checkpoint show` prints."""
    header = manifest["header"]
    cursor = Cursor.of(header["cursor"])
    (epochs, samples, batch_size, *_) = header["training"]
    written = datetime.fromtimestamp(manifest["written_at"]).strftime("%Y-%m-%d %H:%M:%S")
    yield (
        "job",
        f"{manifest['job']}, seed {manifest['seed']}, shards {format_shards(header['cuts'])}, {manifest['script']}",
    )
    step = cursor.global_step(manifest["step"])
    data = f"{samples:,} samples" if samples else "a stream"
    yield "step", f"{step}: {cursor}, of {epochs} epochs of {data} in batches of {batch_size}"
    yield "logged", ", ".join(f"{name} {value:.4g}" for name, value in manifests.values(manifest).items()) or "nothing"
    yield "written", f"{written} with torch {manifest['torch']}"
    yield "size", _size(manifests.own_bytes(manifest), len(manifest["parts"]), manifests.pooled_bytes(manifest))
    if "procs_per_worker" in manifest:
        yield "sharded", f"between {manifest['procs_per_worker']} processes per worker"
    for index, model in enumerate(tensors.weights(manifest)):
        weights = [inside[key] for key in dict.fromkeys(model.values())]
        dtypes = ", ".join(sorted({tensor.dtype for tensor in weights}))
        count = sum(prod(tensor.shape) for tensor in weights)
        yield (
            f"model {index}",
            f"{count:,} numbers in {len(weights)} tensors ({dtypes}), {sized(sum(t.size for t in weights))}",
        )
    for name, layout in block_index.layouts(manifest).items():
        state = ", ".join(layout.names[1:]) or "none"
        yield "table", f"{name} {layout.shape} in {layout.count} blocks, optimizer state: {state}"
    for index, optimizer in enumerate(header["state"]["optimizers"]):
        for members, options in optimizer["groups"]:
            settings = ", ".join(f"{k} {v:.4g}" for k, v in options["dict"] if isinstance(v, float))
            yield f"optimizer {index}", f"{len(members)} parameters" + (f", {settings}" if settings else "")
    for name in header["state"]["others"]:
        yield "also", name
