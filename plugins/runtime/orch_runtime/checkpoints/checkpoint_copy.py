"""Copying a checkpoint to another store, as one folder that refers to nothing outside it."""

import json
import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import ConfigurationError
from orch_runtime.checkpoints import manifests, tensors
from orch_runtime.checkpoints.verified_reads import OnProgress


def copy(source: CheckpointStore, name: str, target: CheckpointStore, on_progress: OnProgress) -> None:
    """Copy the checkpoint `name`, verify its checksums on the way, and write the manifest last.

    The pooled tensors of each part become one more part, so the copy has a format that earlier releases read, too.
    Raises MalformedMessage if the checkpoint is damaged, and ConfigurationError if `target` has it already.
    """
    if manifests.exists(target, name):
        raise ConfigurationError(f"checkpoint {name} is there already: name another place")
    manifest, rows = manifests.read(source, name), []
    for row in manifest["parts"]:
        target.put(row["key"], tensors.pieces(source, row, on_progress))
        rows.append({entry: value for entry, value in row.items() if entry != "references"})
        if pooled := tensors.pooled(source, row):
            key = f"{row['key'].removesuffix('.safetensors')}.pooled.safetensors"
            written = _put(target, key, _joined(source, pooled, on_progress))
            rows.append(written | {"shards": [], "apart": [], "spoilt": "", "offsets": row.get("offsets", {})})
    plain = manifests.SHARDED_FORMAT if manifests.is_sharded(manifest) else manifests.FORMAT
    target.put(f"{name}/{manifests.MANIFEST}", json.dumps({**manifest, "format": plain, "parts": rows}).encode())


def _joined(store: CheckpointStore, pooled: Sequence[tensors.Part], on_progress: OnProgress) -> Iterator[bytes]:
    """Return the pieces of a safetensors file with the tensors `pooled`."""
    inside = tensors.contents(pooled)
    layout = tensors.Layout.of(inside.values(), {key: [key] for key in inside})
    rows = {tensor.key: row for row, (tensor,) in pooled}
    in_order = (tensors.pieces(store, rows[key], on_progress) for key in layout.offsets)
    return chain([layout.header], chain.from_iterable(in_order))


def _put(store: CheckpointStore, key: str, pieces: Iterable[bytes]) -> dict[str, Any]:
    """Write a file, and return its key, size and checksum for the manifest."""
    size = crc = 0

    def measured() -> Iterator[bytes]:
        nonlocal size, crc
        for piece in pieces:
            size, crc = size + len(piece), zlib.crc32(piece, crc)
            yield piece

    store.put(key, measured())
    return {"key": key, "bytes": size, "crc32": crc}
