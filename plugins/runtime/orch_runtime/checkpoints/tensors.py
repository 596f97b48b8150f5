"""Streaming access to a checkpoint's tensors as bytes: reading, verifying, and writing safetensors files.

Only a few pieces are in memory at a time, so memory use does not grow with the state, and torch is not needed.

https://github.com/huggingface/safetensors#format
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import prod
from typing import IO, Any

from orch_core.contracts.checkpoint import CheckpointStore, SizedChunks
from orch_core.contracts.errors import MalformedMessage
from orch_runtime.checkpoints import block_bases, block_index, damage_notes, manifests, tensor_pool, verified_reads
from orch_runtime.checkpoints.concurrent_requests import for_each
from orch_runtime.checkpoints.regions import Box, is_partition, runs
from orch_runtime.checkpoints.verified_reads import OnProgress, Span
from orch_runtime.local.parameter_names import exported
from orch_runtime.protocol.checkpoint.manifest_types import Manifest, PartRow, TensorFileRow

PIECE = 16 << 20  # bytes per read. For larger pieces the C library maps new memory each time
BASE_PIECE = 4 << 20  # the same for a base, of which a whole tensor is in memory besides
ALIGNED = 8  # a file's header is padded to a multiple of this many bytes
METADATA = "__metadata__"  # the header entry that holds arbitrary strings
MISSING = "dtype of "  # prefix of the metadata key that names a tensor's dtype if the format lacks it


@dataclass(frozen=True, slots=True)
class Stored:
    """The description of one tensor in a checkpoint file: its key, dtype, shape and byte range.

    The file may hold only one rank's slice of the tensor. Then `region` and the byte range describe the slice, and
    the other fields describe the whole tensor.
    """

    key: str
    stored: str  # the dtype in the file, as safetensors names it
    dims: tuple[int, ...]  # the shape in the file
    begin: int  # byte offset in the part's file
    end: int
    missing: str = ""  # torch's name of the dtype if the format lacks it; each value is then several numbers
    region: Box | None = None  # in the dimensions of `dims`

    @property
    def dtype(self) -> str:
        return self.missing or self.stored

    @property
    def shape(self) -> tuple[int, ...]:
        return self.dims[:-1] if self.missing else self.dims

    @property
    def size(self) -> int:
        return self.end - self.begin if self.region is None else prod(self.dims) * self.item_bits // 8

    @property
    def box(self) -> Box:
        """The region of the whole tensor that this checkpoint file holds."""
        return self.region or Box.around(self.dims)

    def box_of(self, region: Box) -> Box:
        """Convert `region` from the tensor's own coordinates to the coordinates of its stored form.

        They differ only if safetensors does not support the tensor's dtype. The stored form then has an extra last
        dimension.
        """
        return Box((*region.offsets, 0), (*region.shape, self.dims[-1])) if self.missing else region

    @property
    def item_bits(self) -> int:
        found = re.search(r"\d+", self.stored)
        return int(found[0]) if found else 8  # BOOL


Part = tuple[TensorFileRow, Sequence[Stored]]  # a file's row in the manifest, and its tensors


def parts(store: CheckpointStore, manifest: Manifest) -> list[Part]:
    """List the tensors in each file of a checkpoint, without reading their values.

    Raises MalformedMessage if the checkpoint is damaged.
    """
    return [*dense_parts(store, manifest), *_blocks(store, manifest)]


def dense_parts(store: CheckpointStore, manifest: Manifest) -> list[Part]:
    """List the tensors in each file of a checkpoint, except for tables whose rows are divided among the workers.

    Raises MalformedMessage if the checkpoint is damaged.
    """

    def files_of(row: PartRow) -> list[Part]:
        dense = [tensor for tensor in _stored(store, row) if not tensor.key.startswith(block_index.BLOCKS)]
        section = block_index.dense_section(row)
        if any(tensor.end > section["bytes"] for tensor in dense):
            raise damage_notes.report(store, section)
        return [(section, dense), *pooled(store, row)]

    files_by_row = for_each(files_of, manifest["parts"])
    all_files = [part for files in files_by_row for part in files]
    return _with_regions(all_files, manifest) if manifests.is_sharded(manifest) else all_files


def _blocks(store: CheckpointStore, manifest: Manifest) -> Iterator[Part]:
    """Yield the location of each tensor that belongs to a block (a range of rows) of a checkpoint's tables.

    Each item pairs a byte range in a file with a description of the rows that are stored there.
    """
    layouts = block_index.layouts(manifest)
    for (name, block), sections in sorted(block_index.sections(store, manifest).items()):
        layout = layouts[name]
        rows = layout.span(block)
        row_shape = layout.shape[1:]
        region = Box((rows.start, *[0] * len(row_shape)), (len(rows), *row_shape))
        for key, section in zip(block_index.whole_keys(name, layout), sections, strict=True):
            yield section, [Stored(key, "F32", layout.shape, 0, section["bytes"], region=region)]


def pooled(store: CheckpointStore, row: PartRow) -> list[Part]:
    """List the frozen tensors that one worker has saved for a checkpoint, as (file, [tensor]) pairs.

    Each such tensor has a file of its own, which several checkpoints can use. `row` is the manifest's entry for the
    worker's main file. Raises MalformedMessage if the stored list of these tensors is missing or damaged.
    """
    files: list[Part] = []
    for name, reference in tensor_pool.references(store, row.get("references")).items():
        file: TensorFileRow = {**reference.file, "offsets": row.get("offsets", {})}
        files.append((file, [Stored(name, reference.stored, reference.dims, 0, file["bytes"], reference.missing)]))
    return files


def contents(all_parts: Iterable[Part]) -> dict[str, Stored]:
    """Return a description of each tensor in a checkpoint, by key. A tensor split across files appears once."""
    return {tensor.key: tensor for _, tensors in all_parts for tensor in tensors}


def _with_regions(found: Iterable[Part], manifest: Manifest) -> list[Part]:
    """Return the tensor lists `found`, adding to each slice of a tensor its position in the whole tensor.

    Raises MalformedMessage if the slices of a tensor overlap or leave gaps.
    """

    def placed(tensor: Stored, offsets: Sequence[int] | None) -> Stored:
        if offsets is None:
            return tensor
        dims = (*manifest["shapes"].get(tensor.key, ()), *tensor.dims[len(offsets) :])
        return replace(tensor, dims=dims, region=tensor.box_of(Box(tuple(offsets), tensor.shape)))

    done: list[Part] = [(row, [placed(t, row["offsets"].get(t.key)) for t in inside]) for row, inside in found]
    shards: dict[str, list[Stored]] = {key: [] for key in manifest["tensors"]}
    for _, inside in done:
        for tensor in inside:
            shards.setdefault(tensor.key, []).append(tensor)
    for key, each in shards.items():
        if len({(t.stored, t.dims) for t in each}) != 1 or not is_partition([t.box for t in each], each[0].dims):
            raise MalformedMessage(f"the local shards of {key} do not add up to the whole tensor")
    return done


def _stored(store: CheckpointStore, row: PartRow) -> list[Stored]:
    key = row["key"]
    try:
        length = int.from_bytes(store.get(key, 0, 8), "little")
        header = json.loads(store.get(key, 8, 8 + min(length, row["bytes"])))
        missing = header.pop(METADATA, {})
        tensors = []
        for name, entry in header.items():
            begin, end = (8 + length + at for at in entry["data_offsets"])
            dtype = missing.get(f"{MISSING}{name}", "")
            tensors.append(Stored(name, entry["dtype"], tuple(entry["shape"]), begin, end, dtype))
        is_whole = all(8 * t.size == prod(t.dims) * t.item_bits and t.end <= row["bytes"] for t in tensors)
    except (KeyError, ValueError, TypeError, AttributeError) as error:
        if error.args == (key,):
            raise MalformedMessage(f"{key} is missing") from error
        raise damage_notes.report(store, block_index.dense_section(row)) from error
    if not is_whole:
        raise damage_notes.report(store, block_index.dense_section(row))
    return sorted(tensors, key=lambda tensor: (tensor.begin, tensor.end))


def read(
    store: CheckpointStore,
    all_parts: Iterable[Part],
    wanted: Callable[[str], bool],
    on_progress: OnProgress = lambda _: None,
    regions: Mapping[str, Box] | None = None,
) -> Iterator[tuple[Stored, int, memoryview]]:
    """Read tensors from a checkpoint in chunks, and yield (tensor, byte offset in the tensor, bytes) for each chunk.

    `wanted` is called with a tensor's key, and returns whether to read it. If `regions` has an entry for the key, only
    that region is read, and the offsets are relative to the region. Files without any wanted bytes are skipped.

    A wrong checksum raises MalformedMessage, but possibly only at the end of a file. Do not trust a chunk before then.
    """
    bounds = regions or {}
    for row, tensors in all_parts:
        targets = [
            (t, t.box_of(bounds[t.key]) if t.key in bounds else Box.around(t.dims)) for t in tensors if wanted(t.key)
        ]
        if chosen := [(tensor, target) for tensor, target in targets if (tensor.box & target).elements]:
            yield from _read(store, row, chosen, on_progress)


def _read(
    store: CheckpointStore, row: TensorFileRow, chosen: Sequence[tuple[Stored, Box]], on_progress: OnProgress
) -> Iterator[tuple[Stored, int, memoryview]]:
    chunks = _pieces_with(store, row, [_span(tensor, target) for tensor, target in chosen])
    at = 0
    piece = memoryview(b"")
    for tensor, target in chosen:
        item = tensor.item_bits // 8
        for source, destination, length in runs(tensor.box, target):
            begin = first = tensor.begin + source * item
            while begin < (end := first + length * item):
                while begin >= at + len(piece):
                    at, piece = next(chunks)
                    on_progress(len(piece))
                if begin < at:  # the header lets two tensors overlap
                    raise MalformedMessage(f"{row['key']} is damaged")
                yield tensor, destination * item + begin - first, piece[begin - at : end - at]
                begin = at + len(piece)
    for _, piece in chunks:  # the checksum of a whole file is verified at its end
        on_progress(len(piece))


def _span(tensor: Stored, target: Box) -> Span:
    first, end = tensor.box.span(tensor.box & target)
    return tensor.begin + first * tensor.item_bits // 8, tensor.begin + end * tensor.item_bits // 8


def _pieces_with(store: CheckpointStore, row: TensorFileRow, spans: Sequence[Span]) -> Iterator[tuple[int, memoryview]]:
    """Yield (offset, bytes) chunks of a checkpoint file that cover its header and the byte ranges `spans`.

    If the manifest has only one checksum for the file, the whole file is read, so that it can be verified.
    """
    if "running_crc32" in row:
        blocks = verified_reads.blocks(store, row, [(0, row["header_bytes"]), *spans])
        yield from ((at, memoryview(block)) for at, block in blocks)
        return
    at = 0
    for piece in pieces(store, row):
        yield at, memoryview(piece)
        at += len(piece)


def check(store: CheckpointStore, manifest: Manifest, on_progress: OnProgress = lambda _: None) -> None:
    """Read a whole checkpoint, and raise MalformedMessage if a file is missing or has the wrong size or checksum."""
    block_index.sections(store, manifest)
    for row in manifest["parts"]:
        lists = (tensor_pool.references(store, file) for file in manifests.reference_files([row]))
        for file in (row, *(reference.file for references in lists for reference in references.values())):
            for _ in pieces(store, file, on_progress):
                pass


def why_unloadable(store: CheckpointStore, manifest: Manifest) -> str:
    """Read a checkpoint, and return why a job could not resume from it, or "" if it could.

    Unlike :func:`check`, this accepts a damaged base that has an intact copy, and damaged frozen weights, which the
    script may have.
    """
    try:
        blocks = block_index.sections(store, manifest)
        frozen = [tensor_pool.references(store, row.get("references")) for row in manifest["parts"]]
    except MalformedMessage as error:
        return str(error)
    needed = [block_index.dense_section(row) for row in manifest["parts"]]
    replaceable = [reference.file for references in frozen for reference in references.values()]
    for (name, _), sections in blocks.items():
        is_frozen = block_index.is_untrained(manifest, name) and "changes" in sections[0]
        (replaceable if is_frozen else needed).extend(sections)
    for row in replaceable:
        damage_of(store, row)  # which leaves a note
    return next(filter(None, (damage_of(store, row) for row in needed)), "")


def damage_of(store: CheckpointStore, row: TensorFileRow, on_progress: OnProgress = lambda _: None) -> str:
    """Read the file `row`, and return why it cannot be used, or "" if it is intact."""
    try:
        for _ in pieces(store, row, on_progress):
            pass
    except MalformedMessage as error:
        return str(error)
    return ""


def pieces(store: CheckpointStore, row: TensorFileRow, on_progress: OnProgress = lambda _: None) -> Iterator[bytes]:
    """Yield the bytes of a checkpoint file in chunks, reading ahead in background threads.

    `row` is the file's entry in the manifest. Raises MalformedMessage if the file is missing. A wrong size or checksum
    raises the same error, but only at the end of the file.
    """
    return SizedChunks(_pieces(store, row, on_progress), row["bytes"])


def _pieces(store: CheckpointStore, row: TensorFileRow, on_progress: OnProgress) -> Iterator[bytes]:
    if "changes" in row:  # one tensor of a block, which is small enough to be put together in memory
        whole = memoryview(bytearray(row["bytes"]))
        block_bases.read_into(store, row, whole, BASE_PIECE)
        on_progress(len(whole))
        yield whole  # type: ignore[misc]  # a memoryview works like bytes
        return
    for piece in verified_reads.whole_file(store, row, PIECE):
        on_progress(len(piece))
        yield piece


# ---- writing


@dataclass(frozen=True, slots=True)
class Layout:
    """The header of a safetensors file to be written, and the position of each tensor in that file."""

    header: bytes
    offsets: Mapping[str, Sequence[int]]  # a stored tensor's key -> its byte offsets in the file, one per name
    size: int  # of the file
    missing: dict[str, str]  # exported name -> dtype, for tensors whose dtype the format lacks

    @classmethod
    def of(cls, tensors: Iterable[Stored], names: Mapping[str, Sequence[str]], trust: str = "") -> Layout:
        """Compute the header and byte offsets of a safetensors file that will hold `tensors`.

        `names` maps each tensor's key in the checkpoint to its names in the new file. Tied weights have several names.

        Tensors with wider dtypes come first, as in the safetensors library. This aligns each tensor to its element
        size.
        """
        missing: dict[str, str] = {}
        header: dict[str, Any] = {METADATA: {"format": "pt"}}  # transformers requires this entry
        if trust:
            header[METADATA]["trust"] = trust
        end = 0
        positions = dict[str, list[int]]()
        for tensor in sorted(tensors, key=lambda tensor: -tensor.item_bits):
            for name in names[tensor.key]:
                begin = end
                end += tensor.size
                header[name] = {"dtype": tensor.stored, "shape": tensor.dims, "data_offsets": [begin, end]}
                if tensor.missing:
                    header[METADATA][f"{MISSING}{name}"] = missing[name] = tensor.missing
                positions.setdefault(tensor.key, []).append(begin)
        text = json.dumps(header, separators=(",", ":")).encode()
        text += b" " * (-len(text) % ALIGNED)
        start = 8 + len(text)
        offsets = {key: [start + at for at in found] for key, found in positions.items()}
        return cls(len(text).to_bytes(8, "little") + text, offsets, start + end, missing)


def write(files: Sequence[tuple[IO[bytes], Layout]], pieces: Iterable[tuple[Stored, int, memoryview]]) -> None:
    """Write safetensors files from chunks of tensor data that may arrive in any order.

    `files` pairs each seekable output file with its header and tensor positions. `pieces` yields (tensor, byte offset
    in the tensor, bytes).
    """
    places = {key: (file, offsets) for file, layout in files for key, offsets in layout.offsets.items()}
    for file, layout in files:
        file.write(layout.header)
        file.truncate(layout.size)
    for tensor, at, piece in pieces:
        file, offsets = places[tensor.key]
        for offset in offsets:
            file.seek(offset + at)
            file.write(piece)


def weights(manifest: Manifest) -> list[dict[str, str]]:
    """Return, for each model in a checkpoint, a map from `state_dict()` names to the keys of stored tensors.

    The names of tied weights map to the same key.
    """
    keys = manifest["tensors"]
    state = manifest["header"]["state"]
    key_of = {key.removeprefix(manifests.WEIGHTS): key for key in keys if key.startswith(manifests.WEIGHTS)}
    key_of |= {name: f"{manifests.WEIGHTS}{name}" for name in manifest.get("partitioned", ())}
    if scales := state.get("others", {}).get(manifests.SCALES):
        key_of |= {name: keys[state["others_from"] + packed["tensor"]] for name, packed in scales["dict"]}
    return [
        {exported(name): key_of[stored] for name, stored in model.items() if stored in key_of}
        for model in manifest["models"]
    ]
