"""Functions that locate the blocks of large tables in a checkpoint's files.

A table, such as an embedding, can be divided among the workers in ranges of rows, called *blocks*. A worker's
checkpoint file contains a header, then the ordinary (*dense*) tensors, and then the tensors of its blocks.

The manifest records the file's checksum up to the end of the dense tensors, and up to the end of each later tensor. The
byte ranges between these points are called *sections*. Each can be read and verified without the others.

For a block that has a base (:mod:`.block_bases`), the file has only the changed rows and their indices. Such
blocks come last.
"""

from collections.abc import Mapping, Sequence

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.partitioned import BlockLayout
from orch_runtime.checkpoints import manifests, tensor_pool
from orch_runtime.checkpoints.block_bases import INDEX_BYTES
from orch_runtime.checkpoints.concurrent_requests import for_each
from orch_runtime.protocol.checkpoint.manifest_types import (
    DraftManifest,
    Manifest,
    PartRow,
    ScriptEntries,
    TensorFileRow,
)

BLOCKS = "block/"  # the key prefix of the tensors of blocks in a part's file


def block_name(name: str, block: int) -> str:
    """Return the name by which manifests and messages refer to a block (a range of rows) of the table `name`."""
    return f"{name}[block {block}]"


def layouts(manifest: ScriptEntries) -> dict[str, BlockLayout]:
    """Return how each large table in a checkpoint is divided into blocks of rows.

    The result maps the table's parameter name to its layout.
    """
    return {
        name: BlockLayout(tuple(row["names"]), tuple(row["shape"]), row["block_length"])
        for name, row in manifest.get("partitioned", {}).items()
    }


def is_untrained(manifest: DraftManifest, name: str) -> bool:
    """Return whether the table `name` has never been updated, so that it still has the script's initial rows."""
    return not manifest["header"].get("versions", {}).get(name)


def total_bytes(manifest: ScriptEntries) -> int:
    """Return the size in bytes of the tables that a checkpoint stores in blocks of rows, with their optimizer state."""
    return sum(layout.bytes_of(block) for layout in layouts(manifest).values() for block in range(layout.count))


def whole_keys(name: str, layout: BlockLayout) -> list[str]:
    """Return the names under which a checkpoint's readers see the embedding table `name`.

    The first name is for the weights, and the others are for the tensors of the optimizer state. Each stands for a
    complete tensor, although the table is stored in blocks of rows.
    """
    return [f"{manifests.WEIGHTS}{name}", *(f"optimizer/{name}/{state}" for state in layout.names[1:])]


def dense_section(row: PartRow) -> TensorFileRow:
    """Return the byte range and checksum of the header and the ordinary tensors in a checkpoint file.

    `row` is the file's manifest entry. The rest of the file, if any, holds rows of tables that are divided among the
    workers.
    """
    if "blocks" not in row:
        return row
    return {"key": row["key"], "start": 0, "bytes": row["dense_bytes"], "crc32": row["dense_crc32"]}


def tensor_key(name: str, block: int, index: int | str) -> str:
    """Return the key of tensor number `index` of a block, in a part's file or in its list of bases."""
    return f"{BLOCKS}{name}/{block}/{index}"


def table_of(key: str) -> str:
    """Return the name of the table in a result of :func:`tensor_key`."""
    return key.removeprefix(BLOCKS).rsplit("/", 2)[0]


def sections(store: CheckpointStore, manifest: Manifest) -> dict[tuple[str, int], Sequence[TensorFileRow]]:
    """Return where a checkpoint stores each block (range of rows) of its tables.

    The result maps (table name, block number) to a file, byte range and checksum for each tensor of that block. Raises
    MalformedMessage if the manifest lacks a block, or lists one that does not fit any table.
    """
    by_name = layouts(manifest)
    found: dict[tuple[str, int], Sequence[TensorFileRow]] = {}
    for of_part in for_each(lambda row: sections_of(store, row, by_name), manifest["parts"]) if by_name else ():
        found = of_part | found  # two holders may have written a block
    expected = {(name, block) for name, layout in by_name.items() for block in range(layout.count)}
    if absent := expected - found.keys():
        raise MalformedMessage(f"the manifest lacks {block_name(*min(absent))}")
    return found


def sections_of(
    store: CheckpointStore, row: PartRow, by_name: Mapping[str, BlockLayout]
) -> dict[tuple[str, int], Sequence[TensorFileRow]]:
    """Return the result of :func:`sections` for the blocks of the one part `row`, given the tables' layouts."""
    cutter = _SectionCutter(row)
    found: dict[tuple[str, int], Sequence[TensorFileRow]] = {}
    for name, block, checksums in row.get("blocks", ()):
        layout = _layout_of(by_name, name, block)
        _check_entry(name, block, is_valid=len(checksums) == len(layout.names))
        found[name, block] = [cutter.next(layout.bytes_of(block) // len(layout.names), crc) for crc in checksums]
    bases = tensor_pool.references(store, row.get("bases"))
    for name, block, count, checksums in row.get("increments", ()):
        layout = _layout_of(by_name, name, block)
        size = layout.bytes_of(block) // len(layout.names)
        keys = [tensor_key(name, block, index) for index in range(len(layout.names))]
        has_bases = all(key in bases and bases[key].file["bytes"] == size for key in keys)
        _check_entry(name, block, is_valid=has_bases and len(checksums) == (1 + len(keys) if count else 0))
        changes: list[Sequence[TensorFileRow]] = [()] * len(keys)
        if count:
            indices = cutter.next(count * INDEX_BYTES, checksums[0])
            changes = [(indices, cutter.next(count * size // len(layout.span(block)), crc)) for crc in checksums[1:]]
        found[name, block] = [{**bases[key].file, "changes": own} for key, own in zip(keys, changes, strict=True)]
    return found


class _SectionCutter:
    """A cursor that yields the consecutive sections of a part's file, beginning after its dense tensors."""

    def __init__(self, row: PartRow) -> None:
        self._key = row["key"]
        self._start = row.get("dense_bytes", 0)
        self._crc = row.get("dense_crc32", 0)

    def next(self, size: int, crc: int) -> TensorFileRow:
        """Return the next section, which has `size` bytes and at whose end the file's checksum is `crc`."""
        start, before = self._start, self._crc
        self._start += size
        self._crc = crc
        return {"key": self._key, "start": start, "bytes": size, "crc32_before": before, "crc32": crc}


def _layout_of(by_name: Mapping[str, BlockLayout], name: str, block: int) -> BlockLayout:
    _check_entry(name, block, is_valid=name in by_name and block in range(by_name[name].count))
    return by_name[name]


def _check_entry(name: str, block: int, *, is_valid: bool) -> None:
    if not is_valid:
        raise MalformedMessage(f"the manifest's entry for {block_name(name, block)} is damaged")
