"""Export of a checkpoint from its store.

Its weights can go to one safetensors file, or to a folder for Hugging Face's `from_pretrained`. The whole checkpoint
can be copied to another store, as one folder that refers to nothing outside it.
"""

import json
import os
import shutil
import zlib
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import chain
from pathlib import Path
from typing import IO, Final

from orch_core.contracts.checkpoint import CheckpointStore, SizedChunks
from orch_core.contracts.errors import ConfigurationError
from orch_core.filesystem import copy_permissions, write_atomically
from orch_runtime.checkpoints import block_bases, block_index, doubts, manifests, runs, starts, tensor_pool, tensors
from orch_runtime.checkpoints.tensors import Layout, Stored
from orch_runtime.checkpoints.verified_reads import OnProgress
from orch_runtime.protocol.checkpoint.manifest_types import Manifest, PartRow, ReferencesRow

SHARD_BYTES = 5_000_000_000  # the size limit per file in a folder; the default of transformers
WEIGHTS_FILE: Final = "model.safetensors"
INDEX_FILE: Final = "model.safetensors.index.json"


def write_file(store: CheckpointStore, manifest: Manifest, path: Path, on_progress: OnProgress) -> dict[str, str]:
    """Write the weights of all models in a checkpoint to one safetensors file.

    Tied weights are written under each of their names, as `load_state_dict` expects.

    Returns a map from name to original dtype for the tensors whose dtype safetensors does not support. Raises
    MalformedMessage if the checkpoint is damaged, and OSError if a file operation fails.
    """
    models = tensors.weights(manifest)
    names: dict[str, list[str]] = {}
    for index, model in enumerate(models):
        for name, key in model.items():
            names.setdefault(key, []).append(f"{index}:{name}" if len(models) > 1 else name)
    parts = tensors.parts(store, manifest)
    layout = Layout.of(
        (tensor for tensor in tensors.contents(parts).values() if tensor.key in names), names, manifest.get("trust", "")
    )

    def write(file: IO[bytes]) -> None:
        tensors.write([(file, layout)], tensors.read(store, parts, names.__contains__, on_progress))

    write_atomically(path, write)
    return layout.missing


def write_folder(
    store: CheckpointStore,
    manifest: Manifest,
    folder: Path,
    on_progress: OnProgress,
    *,
    shard_bytes: int = SHARD_BYTES,
) -> dict[str, str]:
    """Write the weights of a checkpoint's only model to a folder that `from_pretrained` can read.

    A file holds at most `shard_bytes`, unless a single tensor is larger. Tied weights are written only once, because
    `from_pretrained` ties them again.

    Returns the name and dtype of each tensor whose dtype safetensors does not support. Raises ConfigurationError if the
    job has several models or the folder already has weights, MalformedMessage if the checkpoint is damaged, and OSError
    if a file operation fails.
    """
    models = tensors.weights(manifest)
    if len(models) > 1:
        raise ConfigurationError(f"a folder for from_pretrained has one model, and this job has {len(models)}")
    if existing := sorted(path.name for path in folder.glob("*.safetensors*")):
        raise ConfigurationError(f"{folder} has weights already ({existing[0]}): delete them, or name another folder")
    names: dict[str, list[str]] = {}
    for name, key in models[0].items():
        names.setdefault(key, [name])
    parts = tensors.parts(store, manifest)
    shards = list(_shards((t for t in tensors.contents(parts).values() if t.key in names), shard_bytes))
    folder.mkdir(parents=True, exist_ok=True)
    scratch = folder / f".{os.getpid()}.tmp"
    scratch.mkdir(mode=0o700)
    try:
        files = [f"model-{number:05}-of-{len(shards):05}.safetensors" for number in range(1, len(shards) + 1)]
        files = files if len(shards) > 1 else [WEIGHTS_FILE]
        with ExitStack() as stack:  # all at once, because the local shards of a tensor are in different parts
            opened = [stack.enter_context((scratch / file).open("wb")) for file in files]
            layouts = [
                (output, Layout.of(shard, names, manifest.get("trust", "")))
                for output, shard in zip(opened, shards, strict=True)
            ]
            tensors.write(layouts, tensors.read(store, parts, names.__contains__, on_progress))
            for output in opened:
                output.flush()
                os.fsync(output.fileno())
        for file in files:
            copy_permissions(folder / file, scratch / file)
            os.replace(scratch / file, folder / file)
        if len(files) > 1:
            weight_map = {names[t.key][0]: file for file, shard in zip(files, shards, strict=True) for t in shard}
            total_size = sum(tensor.size for shard in shards for tensor in shard)
            index = {"metadata": {"total_size": total_size}, "weight_map": weight_map}
            write_atomically(folder / INDEX_FILE, json.dumps(index, indent=2).encode())
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    return {names[t.key][0]: t.missing for shard in shards for t in shard if t.missing}


def copy(source: CheckpointStore, name: str, target: CheckpointStore, on_progress: OnProgress) -> None:
    """Copy the checkpoint `name` to the store `target`, as a folder that depends on no other files.

    Tensors that it shares with other checkpoints go into additional files in that folder, a format that earlier
    releases can read, too. So do the blocks of tables that are stored as changes to a base.

    Checksums are verified during the copy, and the manifest is written last.

    Raises MalformedMessage if the checkpoint is damaged, and ConfigurationError if `target` has it already.
    """
    manifest = manifests.read(source, name)
    rows: list[PartRow] = []
    if manifests.exists(target, name, last=bool(manifest.get(manifests.LAST))):
        raise ConfigurationError(f"checkpoint {name} is there already: name another place")
    trust = runs.read(source).entries[name].trust
    for mark in [key for key in source.list(manifests.run_of(name)) if doubts.among([name], [key])]:
        target.put(mark, b"")  # earlier releases read these markers, but not the manifest's "trust"
    for row in manifest["parts"]:
        target.put(row["key"], tensors.pieces(source, row, on_progress))
        unpooled = row.copy()
        unpooled.pop("references", None)
        unpooled.pop("bases", None)
        unpooled.pop("increments", None)
        rows.append(unpooled)
        if pooled := tensors.pooled(source, row):
            key = f"{row['key'].removesuffix('.safetensors')}.pooled.safetensors"
            written = _put(target, key, _joined(source, pooled, on_progress))
            rows.append({**written, "shards": [], "apart": [], "spoilt": "", "offsets": row.get("offsets", {})})
        if "increments" in row:
            rows.append(_copy_whole_blocks(source, manifest, row, target, on_progress))
    copied: Manifest = {**manifest, "parts": rows, "copy": True, "trust": trust}
    copied["format"] = manifests.format_of(copied)
    target.put(f"{name}/{manifests.MANIFEST}", json.dumps(copied).encode())


def mirror(source: CheckpointStore, name: str, target: CheckpointStore, on_progress: OnProgress) -> None:
    """Copy the checkpoint `name` to the store `target`, so that it looks as if the job had written it there.

    The metadata files of its run are copied, too. Tensors that checkpoints share are skipped if `target` already has
    them. For an export that does not count as one of the job's own checkpoints, use :func:`copy`.

    Raises MalformedMessage if the checkpoint is damaged.
    """
    manifest = manifests.read(source, name)
    for key in source.list(manifests.run_of(name)):
        if starts.is_record(key) or doubts.is_mark(key) or key == f"{name}/{manifests.COMPARED}":
            target.put(key, source.get(key))
    avoided = block_bases.used_before(target, name)
    rows = [_mirror_part(source, row, target, avoided, on_progress) for row in manifest["parts"]]
    target.put(f"{name}/{manifests.MANIFEST}", json.dumps({**manifest, "parts": rows}).encode())


def _mirror_part(
    source: CheckpointStore, row: PartRow, target: CheckpointStore, avoided: Collection[str], on_progress: OnProgress
) -> PartRow:
    """Copy one worker's checkpoint file and the shared tensors that it refers to. Return its new manifest entry.

    `avoided` has the keys in `target` that the copy must not use for the bases of blocks.
    """
    target.put(row["key"], tensors.pieces(source, row, on_progress))
    stem = row["key"].removesuffix(".safetensors")
    mirrored = row.copy()
    if "references" in row:
        mirrored["references"] = _mirror_pooled(source, row["references"], target, stem, None, on_progress)
    if "bases" in row:
        mirrored["bases"] = _mirror_pooled(source, row["bases"], target, stem, avoided, on_progress)
    return mirrored


def _mirror_pooled(
    source: CheckpointStore,
    file: ReferencesRow,
    target: CheckpointStore,
    stem: str,
    avoided: Collection[str] | None,
    on_progress: OnProgress,
) -> ReferencesRow:
    """Copy the list of pooled tensors `file`, and those tensors that `target` lacks.

    `avoided` is None for frozen tensors. For bases, which no script can rebuild, a damaged copy counts as lacking.

    The list is rewritten, because `target` stores the tensors under other keys. Returns its new manifest entry.
    """
    references = tensor_pool.references(source, file)
    files = {tensor_pool.sha256_of(reference.key): reference.file for reference in references.values()}
    referred = tensor_pool.refer(
        target,
        stem,
        {sha256: pooled["bytes"] for sha256, pooled in files.items()},
        lambda keys: {
            name: reference._replace(key=keys[tensor_pool.sha256_of(reference.key)])
            for name, reference in references.items()
        },
        avoided or (),
    )
    for sha256, key in referred.keys.items():
        if avoided is None and sha256 in referred.new:
            target.put(key, tensors.pieces(source, files[sha256], on_progress))
        elif avoided is not None and (
            sha256 in referred.new or tensors.damage_of(target, {**files[sha256], "key": key})
        ):
            target.put(key, tensors.pieces(source, {**files[sha256], "changes": ()}, on_progress))  # from either copy
    return {**file, **referred.file}


def _copy_whole_blocks(
    source: CheckpointStore, manifest: Manifest, row: PartRow, target: CheckpointStore, on_progress: OnProgress
) -> PartRow:
    """Write a file with the whole blocks that the part `row` stores as changes to bases. Return its manifest entry."""
    layouts = block_index.layouts(manifest)
    sections = block_index.sections_of(source, row, layouts)
    places = [(name, block) for name, block, *_ in row["increments"]]
    described = []
    for name, block in places:
        shape = (len(layouts[name].span(block)), *layouts[name].shape[1:])
        for index, section in enumerate(sections[name, block]):
            described.append(Stored(block_index.tensor_key(name, block, index), "F32", shape, 0, section["bytes"]))
    header = Layout.of(described, {tensor.key: [tensor.key] for tensor in described}).header
    checksums: dict[tuple[str, int], list[int]] = {place: [] for place in places}

    def content() -> Iterator[bytes]:
        yield header
        crc = zlib.crc32(header)
        for place in places:
            for section in sections[place]:
                for piece in tensors.pieces(source, section, on_progress):
                    crc = zlib.crc32(piece, crc)
                    yield piece
                checksums[place].append(crc)

    key = f"{row['key'].removesuffix('.safetensors')}.tables.safetensors"
    size = len(header) + sum(tensor.size for tensor in described)
    target.put(key, SizedChunks(content(), size))
    return {
        "key": key,
        "bytes": size,
        "crc32": checksums[places[-1]][-1],
        "dense_bytes": len(header),
        "dense_crc32": zlib.crc32(header),
        "blocks": [(*place, checksums[place]) for place in places],
    }


def _shards(found: Iterable[Stored], limit: int) -> Iterator[list[Stored]]:
    """Split the tensors into consecutive groups of at most `limit` bytes. A larger tensor forms its own group."""
    shard: list[Stored] = []
    size = 0
    for tensor in found:
        if shard and size + tensor.size > limit:
            yield shard
            shard = []
            size = 0
        shard.append(tensor)
        size += tensor.size
    yield shard


def _joined(store: CheckpointStore, pooled: Sequence[tensors.Part], on_progress: OnProgress) -> SizedChunks:
    """Combine separately stored tensors into one safetensors file, and return its bytes in chunks."""
    inside = tensors.contents(pooled)
    layout = tensors.Layout.of(inside.values(), {key: [key] for key in inside})
    rows = {tensor.key: row for row, (tensor,) in pooled}
    in_order = (tensors.pieces(store, rows[key], on_progress) for key in layout.offsets)
    return SizedChunks(chain([layout.header], chain.from_iterable(in_order)), layout.size)


def _put(store: CheckpointStore, key: str, pieces: SizedChunks) -> PartRow:
    """Write a file, and return its key, size and checksum for the manifest."""
    crc = 0

    def measured() -> Iterator[bytes]:
        nonlocal crc
        for piece in pieces:
            crc = zlib.crc32(piece, crc)
            yield piece

    store.put(key, SizedChunks(measured(), pieces.size))
    return {"key": key, "bytes": pieces.size, "crc32": crc}
