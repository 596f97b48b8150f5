"""The storage format of a checkpoint: the training state, of which each member writes one part.

::

    NAME/part-0-of-3.safetensors    some of the state's tensors
    NAME/part-0-of-3.json           the part's size and checksum; shows that the part is durable
    NAME/manifest.json              everything else, written last
    NAME/compared                   empty; the members have found their states equal

A checkpoint counts only once it has a manifest. The first member writes the manifest when all parts are present.

Tensors that no optimizer changes are stored once, in an area that checkpoints share. A part that uses such tensors
lists them in a third file: see :mod:`orch_runtime.checkpoints.tensor_pool`.

A large table may be divided among the workers in ranges of rows, called *blocks*. These come last in the safetensors
file: see :mod:`orch_runtime.checkpoints.block_index`. If few rows of a block have changed, the file has only those, and
a further reference file lists the block's base: see :mod:`orch_runtime.checkpoints.block_bases`.

The script's own objects may differ between members, even in the number of their tensors. For example, only the main
worker (slot w0) may keep a copy of the best weights. In that case the main worker writes the tensors of all the
script's objects, and the manifest uses that worker's description of the state.

If a worker has several processes, each writes its slices of the member's tensors to its own pair of files::

    NAME/part-0-of-3.save-7.rank-1.safetensors, NAME/part-0-of-3.save-7.rank-1.json

Such a part is complete when all of those processes have written their files.

One step may be saved twice under one name, for example at the end of the last epoch and again at the end of the script.
The second save must not overwrite the files of the first. So at most one save uses the file names at the top, and the
others add a sequence number, such as ``save-7``. Workers with several processes always add it. The new manifest then
replaces the old one atomically.
"""

import hashlib
import json
import logging
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from math import prod
from typing import Any

import torch
from torch import Tensor

from orch_core.contracts.checkpoint import CheckpointStore, SizedChunks
from orch_core.contracts.errors import ConfigurationError, MalformedMessage
from orch_core.contracts.ids import MAIN, Shard, Step
from orch_runtime.checkpoints import block_index, doubts, manifests, tensor_pool
from orch_runtime.checkpoints.concurrent_requests import for_each
from orch_runtime.checkpoints.starts import ORIGINS_KEPT
from orch_runtime.checkpoints.tensors import contents, dense_parts, read
from orch_runtime.checkpoints.tensors import pieces as pieces_of
from orch_runtime.dataplane.tensors.buffer_pool import empty_once
from orch_runtime.dataplane.tensors.side_stream import SideStream, moment
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.local.known_secrets import MissingSecret
from orch_runtime.protocol.checkpoint.manifest_types import (
    DraftManifest,
    Manifest,
    PartRow,
    ReferencesRow,
    RunMetadata,
)
from orch_runtime.protocol.checkpoint.part_writers import Writers
from orch_runtime.worker.checkpoint import finite_check, pooled_tensors
from orch_runtime.worker.checkpoint.block_comparison import copies_differ, fewest_copies
from orch_runtime.worker.checkpoint.borrowed_weights import BorrowedWeights
from orch_runtime.worker.checkpoint.checkpoint_part import Part
from orch_runtime.worker.checkpoint.local_layout import LocalLayout, box_of, sharded_like
from orch_runtime.worker.checkpoint.stored_blocks import StoredBlocks
from orch_runtime.worker.sharded import local_shards
from orch_runtime.worker.state import stored_secrets, tensor_pieces
from orch_runtime.worker.state.owned_optimizer_state import merge_optimizer_state
from orch_runtime.worker.state.snapshot import Snapshot
from orch_runtime.worker.state.tensorfile import meant, parse, pieces

PIECE = 4 << 20  # bytes passed to the store at a time, and covered by one checksum in the file of a local rank
READ_AT_ONCE = 8  # parts, each of which has a few pieces in transit

#: Given a manifest and the whole shape of each key, returns the sharded parameter like which a key's tensor is wanted.
Sharder = Callable[[Manifest, Mapping[str, Sequence[int]]], Mapping[str, Tensor]]

logger = logging.getLogger(__name__)


class OtherModel(ConfigurationError):
    """The error for an intact checkpoint that the script cannot use, as when its parameters do not fit."""


@dataclass(frozen=True, slots=True)
class Pooled:
    """The result of saving a member's frozen tensors, which are stored only once for all checkpoints."""

    references: ReferencesRow | None = None  # the manifest's entry for the reference file, if there is one
    spoilt: str = ""  # the name of a pooled weight that is not finite


@dataclass(frozen=True, slots=True)
class Stored:
    """A checkpoint that has been loaded into memory."""

    name: str
    manifest: Manifest
    snapshot: Snapshot
    model: Mapping[str, Tensor]  # the models' parameters and buffers, under their names
    shards: Mapping[Shard, Blob] = field(default_factory=dict)  # the sync strategy's state per shard
    #: The tensors of `snapshot.state` that are local shards: by index, a parameter that is sharded in the same way.
    like: Mapping[int, Tensor] = field(default_factory=dict)
    borrowed: BorrowedWeights | None = None  # the tensors of `snapshot.state` that are the script's own
    blocks: StoredBlocks | None = None  # the partitioned weights, which are not loaded

    @property
    def origins(self) -> tuple[str, ...]:
        """The history of resumes that a run has if it starts from this checkpoint.

        It lists the names of the earlier checkpoints from which training was resumed, and then this checkpoint's name.
        """
        return (*manifests.origins(self.manifest), self.name)[-ORIGINS_KEPT:]


def part_of(
    snapshot: Snapshot,
    writers: Writers,
    save_request: int,
    metadata: RunMetadata,
    names: Sequence[str],
    layout: LocalLayout | None = None,
) -> tuple[Part, int]:
    """Return this member's share of a checkpoint of `snapshot`, and the size of the whole state in bytes.

    No tensor is copied. `metadata` goes into the manifest. `names` are the names of the models' tensors, which are the
    first tensors in `snapshot`. If the worker has several processes, `layout` says how tensors are split among them,
    and the result has only what this process writes.
    """
    blob = snapshot.pack()
    keys = [f"{manifests.WEIGHTS}{name}" for name in names]
    keys += [f"state/{index}" for index in range(len(keys), len(blob.tensors))]
    regions = {} if layout is None else layout.regions
    like = sharded_like(snapshot.state.header, names) if regions else {}
    like_of = {keys[index]: name for index, name in like.items() if name in regions}
    sizes = [
        prod(regions[like_of[key]].whole) * tensor.itemsize if key in like_of else tensor.nbytes
        for key, tensor in zip(keys, blob.tensors, strict=True)
    ]
    header = snapshot.state.header
    common = header["others_from"] if header.get("mine") else len(sizes)
    indices = [*share(sizes[:common], writers.index, writers.count)]
    indices += range(common, len(sizes)) if _has_objects(writers) else ()
    tensors = {keys[index]: blob.tensors[index] for index in indices}
    shards = []
    for shard, state in snapshot.shards.items():
        state_keys = [f"shard/{shard}/{index}" for index in range(len(state.tensors))]
        tensors |= dict(zip(state_keys, state.tensors, strict=True))
        shards.append((state.header, state_keys))
    name = manifests.name_of(metadata["started_at"], snapshot.global_step, writers.view)
    manifest: DraftManifest = {
        "format": manifests.FORMAT,
        "step": snapshot.step,
        **metadata,  # type: ignore[typeddict-item]  # mypy wants the optional keys, too
        "header": blob.header,
        "tensors": keys,
        "owned": sorted(snapshot.owned),
    }
    part = Part(
        name, save_request, writers, tensors, shards, manifest, names=names, requires_grad=header["requires_grad"]
    )
    part = part.with_units(snapshot.apart)
    ready = moment(_device_of((*blob.tensors, *part.tensors.values())))
    part = part if layout is None else _of_process(part, layout, like_of)
    chosen = sorted(pooled_tensors.choose(snapshot.state.header, names, sizes, len(snapshot.state.tensors)))
    pooled = [keys[index] for index in chosen if keys[index] in part.tensors and blob.tensors[index].numel()]
    pooled_size = sum(sizes[index] for index in chosen)
    part = replace(part, alignment=snapshot.alignment, ready=ready, pooled=pooled, pooled_size=pooled_size)
    return part, sum(sizes) + block_index.total_bytes(manifest)


def _has_objects(writers: Writers) -> bool:
    """Return whether this member saves the script's own objects when their contents may differ between members.

    The worker in slot w0 saves them if it is among the checkpoint's writers. Otherwise the first writer does.
    """
    slots = [worker.partition(".")[0] for worker in writers.workers[: writers.count]]
    return writers.index == (slots.index(MAIN) if MAIN in slots else 0)


def _of_process(part: Part, layout: LocalLayout, like: Mapping[str, str]) -> Part:
    """Return what one process of a multi-process worker writes for a checkpoint.

    `like` maps the key of each tensor that is split among the processes to the name of a parameter that is split in the
    same way.

    Local rank 0 also writes the tensors that are not split. They come first in its file, because every reader needs
    them.
    """
    plain = {key: tensor for key, tensor in part.tensors.items() if key not in like and layout.rank == 0}
    local = {key: tensor for key, tensor in part.tensors.items() if like.get(key) in layout.written}
    manifest: DraftManifest = {
        **part.manifest,
        "format": manifests.SHARDED_FORMAT,
        "procs_per_worker": layout.size,
        "shapes": {key: layout.regions[name].whole for key, name in like.items()},
        "placements": layout.placements,
    }
    offsets = {key: layout.regions[like[key]].offsets for key in local}
    return replace(part, tensors=plain | local, manifest=manifest, rank=layout.rank, ranks=layout.size, offsets=offsets)


def _device_of(tensors: Iterable[Tensor]) -> torch.device:
    """Return the accelerator that has any of `tensors`, or else the CPU."""
    return next((tensor.device for tensor in tensors if not tensor.is_cpu), torch.device("cpu"))


def share(sizes: Sequence[int], index: int, count: int) -> range:
    """Split tensors into `count` consecutive ranges of about equal bytes, and return the indices in range `index`."""
    whole = max(1, sum(sizes))
    before = 0
    starts = []
    for size in sizes:
        starts.append(min(count - 1, before * count // whole))
        before += size
    indices = [position for position, part in enumerate(starts) if part == index]
    return range(indices[0], indices[-1] + 1) if indices else range(0)


def write(store: CheckpointStore, part: Part, check: Callable[[], None], pooled: Pooled | None = None) -> None:
    """Write one member's safetensors file of a checkpoint, and then the JSON file that marks it as complete.

    The callback `check` is called before each chunk and after the last one. It may raise to abort the write. Tensors
    that checkpoints share must be uploaded beforehand. Pass the result of that upload as `pooled`.
    """
    running = list[int]()
    crc_at = dict[int, int]()  # the file's checksum up to the end of the header and of each tensor, by offset
    inline = part.inline
    pooled = pooled or Pooled()
    crc = 0
    size = 0
    if (device := _device_of(inline.values())).type != "cpu":
        SideStream(device).after(part.ready)

    content = pieces(inline)
    header = next(content)

    def measured() -> Iterator[bytes]:
        nonlocal crc, size
        for rest in chain([header], content):
            while len(rest):
                check()
                piece = rest[: PIECE - size % PIECE]
                crc = zlib.crc32(piece, crc)
                size += len(piece)
                rest = rest[len(piece) :]
                if size % PIECE == 0:
                    running.append(crc)
                yield piece  # type: ignore[misc]  # a memoryview works like bytes
            crc_at[size] = crc

    stem = part.stem if part.extra is None else f"{part.stem}.extra-{part.extra}"
    key = f"{stem}.safetensors"
    store.put(key, SizedChunks(measured(), len(header) + sum(tensor.nbytes for tensor in inline.values())))
    check()
    row: PartRow = {
        "key": key,
        "crc32": crc,
        "bytes": size,
        "shards": part.shards,
        "apart": part.apart,
        "spoilt": _non_finite_weight(part) or pooled.spoilt or part.spoilt,
    }
    has_objects = _has_objects(part.writers) and not (part.rank or part.extra)
    if has_objects and part.manifest["header"]["state"].get("mine"):
        row["described"] = {"header": _stored_header(part), "tensors": part.manifest["tensors"]}
    if part.spare:
        row["spare"] = [*part.spare]
    if part.blocks or part.changes:
        _index_blocks(row, part, crc_at)
    if part.state_digest is not None:
        row["state_digest"] = part.state_digest
    if part.others_digest is not None:
        row["others_digest"] = part.others_digest
    if part.block_digests and part.extra is None:
        row["block_digests"] = part.block_digests
    if part.alignment is not None:
        row["alignment"] = part.alignment
    if pooled.references is not None:
        row["references"] = pooled.references
    if part.ranks > 1:
        running += [crc] if size % PIECE else []
        row |= {"offsets": part.offsets, "header_bytes": len(header), "block_bytes": PIECE, "running_crc32": running}
    store.put(f"{stem if part.extra else part.stem}.json", json.dumps(row).encode())


def _stored_header(part: Part) -> dict[str, Any]:
    """Return the description of the state for a checkpoint's manifest, with references in place of secrets."""
    return stored_secrets.in_snapshot(part.manifest["header"], stored_secrets.concealing())


def _index_blocks(row: PartRow, part: Part, crc_at: Mapping[int, int]) -> None:
    """Add checksums to a file's manifest entry `row`, so that each block of table rows can be read separately.

    `crc_at` maps an offset in the file to the checksum of all bytes before it.
    """
    offset = row["bytes"] - sum(part.tensors[key].nbytes for key in part.block_keys)
    row["dense_bytes"] = offset
    row["dense_crc32"] = crc_at[offset]
    crc_after = {}
    for key in part.block_keys:
        offset += part.tensors[key].nbytes
        crc_after[key] = crc_at[offset]
    row["blocks"] = [(name, block, [crc_after[key] for key in keys]) for (name, block), keys in part.blocks.items()]
    if part.bases is not None:
        row["bases"] = part.bases
        row["increments"] = [
            (name, block, len(part.tensors[keys[0]]) if keys else 0, [crc_after[key] for key in keys])
            for (name, block), keys in part.changes.items()
        ]


def units_in(rows: Sequence[PartRow]) -> set[str]:
    """Return the names of the pieces of divided state that are saved in the files with the manifest entries `rows`.

    Such a piece is held by only some members. It is a block of a table's rows, or a parameter's optimizer state.
    """
    blocks = {block_index.block_name(name, block) for row in rows for name, block, _ in row.get("blocks", ())}
    blocks |= {block_index.block_name(name, block) for row in rows for name, block, *_ in row.get("increments", ())}
    return blocks | {header[1] for row in rows for header, _ in row.get("apart", ())}


def describe_unit(part: Part, name: str) -> str:
    """Describe a piece of state for an error message. `name` names a block of table rows, or a parameter.

    For a parameter, the result is "the optimizer state of NAME".
    """
    return name if "partitioned" in part.manifest else f"the optimizer state of {name}"


def _non_finite_weight(part: Part) -> str:
    """Return the name of a weight in the safetensors file of `part` that is not finite, or "" if there is none."""
    inline = part.inline
    for key, (name, may_be_infinite) in part.checked_weights.items():
        if key in inline and finite_check.is_non_finite(inline[key], may_be_infinite=may_be_infinite):
            return name
    return ""


def decline(store: CheckpointStore, part: Part, why: str) -> None:
    """Record in the store that this member will not write its share of a checkpoint, so that nobody waits for it."""
    store.put(part.key(part.writers.index, "json"), json.dumps({"declined": why}).encode())


def missing(store: CheckpointStore, part: Part, *, own_rank: bool = False) -> list[int]:
    """Return the indices of the members whose files of a checkpoint are not all in the store yet.

    With `own_rank`, only the files of this process's local rank are considered.
    """
    stored_keys = {*store.list(f"{part.name}/")}
    ranks = [part.rank] if own_rank else range(part.ranks)
    return [i for i in range(part.writers.count) if any(part.key(i, "json", rank) not in stored_keys for rank in ranks)]


def read_rows(store: CheckpointStore, part: Part) -> Sequence[PartRow]:
    """Read the JSON files in which the writers of a checkpoint describe what they have written.

    Extra files that fill in for dead members come last. Raises MalformedMessage if a member has recorded that it will
    not write its share.
    """
    keys = [part.key(index, "json", rank) for index in range(part.writers.count) for rank in range(part.ranks)]
    if part.last and part.manifest["owned"]:
        keys += part.extra_keys(store.list(f"{part.name}/"))
    files = for_each(lambda key: json.loads(store.get(key)), keys)
    if declined := [file["declined"] for file in files if "declined" in file]:
        raise MalformedMessage(declined[0])
    return files


def complete(store: CheckpointStore, part: Part) -> Manifest:
    """Write and return the manifest of a checkpoint whose parts are all in the store.

    If the writers' states differ, the checkpoint is marked as possibly corrupted before its manifest is written.

    Raises MalformedMessage in these cases:

    * A member has refused to write its part, or the part has been deleted.
    * The writers run on different hardware, and their states had not been made equal before the save.
    * No part contains some of the table rows or optimizer state that are divided among the members.
    """
    rows = read_rows(store, part)
    if len({row.get("alignment") for row in rows}) > 1:  # a member that had to exit has finished that step alone
        raise MalformedMessage("its parts are of replicas on different hardware, which had not been made equal")
    written = units_in(rows)
    if lost := [name for name in part.manifest["owned"] if name not in written]:
        raise MalformedMessage(
            f"no worker that writes to this store has {describe_unit(part, lost[0])}: let all hosts write to one "
            f"place, with --checkpoint s3://... or a folder that they share"
        )
    manifest: Manifest = {
        manifests.LAST: part.last,
        **part.manifest,  # type: ignore[typeddict-item]  # mypy wants the optional keys, too
        "header": _stored_header(part),
        "written_at": time.time(),
        "parts": rows,
    }
    for row in rows:
        row.pop("spare", None)
        if "described" in row:
            manifest = {**manifest, **row.pop("described")}
    manifest["format"] = manifests.format_of(manifest)
    by_rank = (
        {row.get(key) for row in rows[rank :: part.ranks] if key in row}
        for rank in range(part.ranks)
        for key in ("state_digest", "others_digest")
    )
    block_digests = [row.pop("block_digests") for row in rows if "block_digests" in row]
    if block_digests and fewest_copies(block_digests) < 2:
        manifest["compares_blocks"] = False
    if any(len(digests) > 1 for digests in by_rank) or copies_differ(block_digests):
        before = (manifests.step_of(part.name) or 0) - 1
        agreed_at = before if part.agreed_at is None else min(before, part.agreed_at)
        doubts.mark(store, manifests.run_of(part.name), agreed_at, part.writers.view)
    _check_references(store, part.name, rows)
    store.put(f"{part.name}/{manifests.MANIFEST}", json.dumps(manifest).encode())
    try:
        _check_references(store, part.name, rows)  # older checkpoints are deleted in favour of this one
    except MalformedMessage:
        store.delete(f"{part.name}/{manifests.MANIFEST}")
        raise
    return manifest


def _check_references(store: CheckpointStore, name: str, rows: Sequence[PartRow]) -> None:
    """Raise MalformedMessage if a file that lists the pooled tensors of the checkpoint `name` is missing.

    If a checkpoint is written very slowly, another process may take it for abandoned and delete such files.
    """
    files = {file["key"] for file in manifests.reference_files(rows)}
    if files and (gone := files - {*store.list(f"{name}/")}):
        raise MalformedMessage(f"{min(gone)} was deleted while the checkpoint was being written")


def load(
    store: CheckpointStore, name: str, sharder: Sharder | None = None, model: Mapping[str, Tensor] | None = None
) -> Stored:
    """Read the checkpoint `name` into memory, and verify its checksums.

    The callback `sharder` selects the tensors of which this process reads only its own slice. Tables that are divided
    among the workers are not read here, but later through `Stored.blocks`.

    `model` has the script's current tensors. A frozen parameter that already has the stored values is reused instead of
    being read. If a tensor that checkpoints share is damaged, any tensor of `model` with the expected SHA-256 replaces
    it. An older checkpoint would not help there, because it uses the same damaged file.

    Raises MalformedMessage if the checkpoint is damaged, KeyError if it has no manifest, and OtherModel if its
    parameters do not fit the script's or a secret in its state is missing. Errors of the store propagate.
    """
    manifest = manifests.read(store, name)
    try:
        header = stored_secrets.in_snapshot(manifest["header"], stored_secrets.revealing())
    except MissingSecret as error:
        raise OtherModel(f"a saved variable holds a secret; {error}") from error
    rows = manifest["parts"]
    like = dict[int, Tensor]()
    borrowed = BorrowedWeights(store)
    if sharder is None and manifest["format"] == manifests.FORMAT:
        per_part = for_each(lambda row: _read(store, row), rows, READ_AT_ONCE)
        tensors = {key: tensor for part_tensors in per_part for key, tensor in part_tensors.items()}
    else:
        tensors, like = _read_regions(store, manifest, sharder or (lambda *_: {}), model or {}, borrowed)
    shards = {
        Shard(int(header["shard"])): Blob(header, [tensors[key] for key in keys])
        for row in rows
        for header, keys in row.get("shards", ())
    }
    blob = Blob(header, [tensors[key] for key in manifest["tensors"]])
    model = {
        key.removeprefix(manifests.WEIGHTS): tensors[key]
        for key in manifest["tensors"]
        if key.startswith(manifests.WEIGHTS)
    }
    snapshot = Snapshot.unpack(blob, Step(int(manifest["step"])))
    snapshot = replace(snapshot, state=merge_optimizer_state(snapshot.state, manifest, tensors))
    by_index = {index: like[id(tensor)] for index, tensor in enumerate(snapshot.state.tensors) if id(tensor) in like}
    blocks = StoredBlocks(store, name, manifest) if "partitioned" in manifest else None
    return Stored(name, manifest, snapshot, model, shards, by_index, borrowed, blocks)


def _read_regions(
    store: CheckpointStore,
    manifest: Manifest,
    sharder: Sharder,
    model: Mapping[str, Tensor],
    borrowed: BorrowedWeights,
) -> tuple[dict[str, Tensor], dict[int, Tensor]]:
    """Read a checkpoint's tensors. If a tensor is split among the worker's processes, read only this one's slice.

    Returns two maps. The first has the tensors by key. The second maps the `id()` of each slice to a parameter that is
    split in the same way.
    """
    all_parts = dense_parts(store, manifest)
    entries = contents(all_parts)
    like = sharder(manifest, {key: entry.shape for key, entry in entries.items()})
    regions = {key: box_of(local_shards.region(parameter)) for key, parameter in like.items()}
    parameters = {*manifest["tensors"][: len(manifest["header"]["state"]["requires_grad"])]}
    from_script = {key: tensor for name, tensor in model.items() if (key := f"{manifests.WEIGHTS}{name}") in parameters}
    from_script = borrowed.borrow(all_parts, from_script, regions)
    entries = {key: entry for key, entry in entries.items() if key not in from_script}
    tensors = {}
    for key, entry in entries.items():
        dtype, shape = meant(entry.stored, entry.dims, entry.missing)
        tensors[key] = empty_once(regions[key].shape if key in regions else shape, dtype)
    memory = {key: tensor.view(-1).view(torch.uint8).numpy().data for key, tensor in tensors.items() if tensor.numel()}

    def fill(index: int) -> None:
        try:
            for entry, offset, piece in read(store, [all_parts[index]], entries.__contains__, regions=regions):
                memory[entry.key][offset : offset + len(piece)] = piece
        except MalformedMessage as error:
            row, files_tensors = all_parts[index]
            if not any(
                _is_restored(row["key"], tensors[file_entry.key], model.values()) for file_entry in files_tensors[:1]
            ):
                raise
            logger.warning("event=pooled-tensor-taken-from-script why=%r", str(error))

    for_each(fill, range(len(all_parts)), READ_AT_ONCE)
    tensors |= from_script
    return tensors, {id(tensors[key]): parameter for key, parameter in like.items()}


def _is_restored(key: str, target: Tensor, candidates: Iterable[Tensor]) -> bool:
    """Try to replace the damaged stored tensor `key` with one of `candidates` that has the expected SHA-256.

    The values are copied into `target`. Returns whether a candidate matched.
    """
    sha256 = tensor_pool.sha256_of(key)
    for candidate in candidates if sha256 else ():
        if (candidate.dtype, candidate.shape) == (target.dtype, target.shape):
            tensor_pieces.copy(candidate, target)
            if hashlib.sha256(tensor_pieces.as_bytes(target).numpy().data).hexdigest() == sha256:
                return True
    return False


def _read(store: CheckpointStore, row: PartRow) -> dict[str, Tensor]:
    """Read one checkpoint file, whose manifest entry is `row`, and return its tensors by name.

    The file is read in chunks into a single buffer that the tensors then use, so its data is in memory only once.
    """
    memory = empty_once(int(row["bytes"]), torch.uint8).numpy().data
    offset = 0
    for piece in pieces_of(store, row):
        memory[offset : offset + len(piece)] = piece
        offset += len(piece)
    return parse(memory)


def described(tensor: Tensor | None) -> str:
    """Return a tensor's dtype and shape for an error message, or "missing" for None."""
    return "missing" if tensor is None else f"{str(tensor.dtype).removeprefix('torch.')} {tuple(tensor.shape)}"
