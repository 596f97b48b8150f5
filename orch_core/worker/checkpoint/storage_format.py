"""The storage format of a checkpoint: the training state, of which each member writes one part.

::

    NAME/part-0-of-3.safetensors    some of the state's tensors
    NAME/part-0-of-3.json           the part's size and checksum; shows that the part is durable
    NAME/manifest.json              everything else, written last

A checkpoint counts only once it has a manifest. The first member writes the manifest when all parts are present.
"""

import json
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor

from orch_core.checkpoints import manifests
from orch_core.checkpoints.concurrent_requests import for_each
from orch_core.checkpoints.tensors import pieces as pieces_of
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import Shard, Step
from orch_core.dataplane.tensors.buffer_pool import empty_once
from orch_core.dataplane.tensors.side_stream import HostCopy, SideStream, moment
from orch_core.dataplane.wire.peer_links_poll_loop import Blob
from orch_core.protocol.checkpoint.part_writers import Writers
from orch_core.worker.checkpoint import finite_check
from orch_core.worker.state.owned_optimizer_state import put_together
from orch_core.worker.state.snapshot import Snapshot
from orch_core.worker.state.tensorfile import parse, pieces

PIECE = 4 << 20  # bytes passed to the store at a time
READ_AT_ONCE = 8  # parts, each of which has a few pieces in transit
ORIGINS_KEPT = 100  # the limit for a job that is resumed many times; older runs' checkpoints are deleted by then


@dataclass(frozen=True, slots=True)
class Part:
    """One member's share of a checkpoint: the tensors to write, and the metadata for the manifest."""

    name: str  # of the checkpoint
    save_order: int
    writers: Writers
    tensors: Mapping[str, Tensor]  # they must not change before they are written
    shards: Sequence[tuple[Any, Sequence[str]]]  # per shard with strategy state: its header and tensor keys
    manifest: Mapping[str, Any]  # without the list of parts
    apart: Sequence[tuple[Any, Sequence[str]]] = ()  # like `shards`, for sharded optimizer state
    names: Sequence[str] = ()  # of the models' tensors: parameters, then buffers
    requires_grad: Sequence[bool] = ()  # of the parameters
    last: bool = False  # this is the final checkpoint
    copy: HostCopy | None = None  # the copy that owns `tensors`; transfers from the device may be pending
    ready: Any = None  # the device's event after which `tensors` may be read, if they are not copies

    def copied(self, room: Tensor) -> "Part":
        """Return a part whose tensors are copies in the host buffer `room`."""
        copy = HostCopy(list(self.tensors.values()), room)
        return replace(self, tensors=dict(zip(self.tensors, copy.tensors, strict=True)), copy=copy, ready=None)

    @property
    def size(self) -> int:
        """The total size of the part's tensors in bytes."""
        return sum(tensor.nbytes for tensor in self.tensors.values())

    def key(self, index: int, kind: str) -> str:
        """Return the store key of part `index` of this checkpoint, with the file extension `kind`."""
        return f"{self.name}/part-{index}-of-{self.writers.count}.{kind}"


@dataclass(frozen=True, slots=True)
class Stored:
    """A checkpoint that has been loaded into memory."""

    name: str
    facts: Mapping[str, Any]  # the manifest
    snapshot: Snapshot
    model: Mapping[str, Tensor]  # the models' parameters and buffers, under their names
    shards: Mapping[Shard, Blob] = field(default_factory=dict)  # the sync strategy's state per shard

    @property
    def origins(self) -> tuple[str, ...]:
        """The `Snapshot.origins` of a run that resumes from this checkpoint."""
        return (*manifests.origins(self.facts), self.name)[-ORIGINS_KEPT:]


def part_of(
    snapshot: Snapshot, writers: Writers, order: int, facts: Mapping[str, Any], names: Sequence[str]
) -> tuple[Part, int]:
    """Return this member's part of `snapshot`, without copying tensors, and the size of the whole state in bytes.

    `order` is the number of the save request, `facts` go into the manifest, and `names` are the names of the models'
    tensors, which come first in a state.
    """
    blob = snapshot.pack()
    keys = [f"{manifests.WEIGHTS}{name}" for name in names]
    keys += [f"state/{index}" for index in range(len(keys), len(blob.tensors))]
    mine = share([tensor.nbytes for tensor in blob.tensors], writers.index, writers.count)
    tensors = {keys[index]: blob.tensors[index] for index in mine}
    shards = []
    for shard, state in snapshot.shards.items():
        inside = [f"shard/{shard}/{index}" for index in range(len(state.tensors))]
        tensors |= dict(zip(inside, state.tensors, strict=True))
        shards.append((state.header, inside))
    apart = []
    for state in snapshot.apart:
        inside = [f"optimizer/{state.header[1]}/{index}" for index in range(len(state.tensors))]
        tensors |= dict(zip(inside, state.tensors, strict=True))
        apart.append((state.header, inside))
    name = manifests.name_of(facts["started_at"], snapshot.made, writers.view)
    owned = sorted(snapshot.owned)
    about = {
        "format": manifests.FORMAT,
        "step": snapshot.step,
        **facts,
        "header": blob.header,
        "tensors": keys,
        "owned": owned,
    }
    part = Part(name, order, writers, tensors, shards, about, apart, names, snapshot.state.header["requires_grad"])
    ready = moment(_device_of((*blob.tensors, *tensors.values())))
    return replace(part, ready=ready), sum(tensor.nbytes for tensor in blob.tensors)


def _device_of(tensors: Iterable[Tensor]) -> torch.device:
    """Return the accelerator that has any of `tensors`, or else the CPU."""
    return next((tensor.device for tensor in tensors if not tensor.is_cpu), torch.device("cpu"))


def share(sizes: Sequence[int], index: int, count: int) -> range:
    """Return the indices of the tensors in part `index` of `count`: a consecutive range with about equal bytes per
    part.
    """
    whole, before, starts = max(1, sum(sizes)), 0, []
    for size in sizes:
        starts.append(min(count - 1, before * count // whole))
        before += size
    mine = [at for at, part in enumerate(starts) if part == index]
    return range(mine[0], mine[-1] + 1) if mine else range(0)


def write(store: CheckpointStore, part: Part, check: Callable[[], None]) -> None:
    """Write a part's tensors to `store`, followed by the JSON file that marks the part as durable.

    `check` is called before each piece and after the last one. It may raise to abort the write.
    """
    crc, size = 0, 0
    if part.copy is not None:
        part.copy.complete()
    if part.ready is not None:
        SideStream(_device_of(part.tensors.values())).after(part.ready)

    def measured() -> Iterator[bytes]:
        nonlocal crc, size
        for whole in pieces(part.tensors):
            for at in range(0, len(whole), PIECE):
                check()
                piece = whole[at : at + PIECE]
                crc, size = zlib.crc32(piece, crc), size + len(piece)
                yield piece  # type: ignore[misc]  # a memoryview works like bytes

    key = part.key(part.writers.index, "safetensors")
    store.put(key, measured())
    check()
    row = {
        "key": key,
        "crc32": crc,
        "bytes": size,
        "shards": part.shards,
        "apart": part.apart,
        "spoilt": _non_finite_weight(part),
    }
    store.put(part.key(part.writers.index, "json"), json.dumps(row).encode())


def _non_finite_weight(part: Part) -> str:
    """Return the name of a weight in `part` that is not finite, or "" if there is none."""
    for name, may_be_infinite in finite_check.weights(part.names, part.requires_grad).items():
        tensor = part.tensors.get(f"{manifests.WEIGHTS}{name}")
        if tensor is not None and finite_check.is_non_finite(tensor, may_be_infinite=may_be_infinite):
            return name
    return ""


def missing(store: CheckpointStore, part: Part) -> list[int]:
    """Return the indices of the checkpoint's parts that are not durable yet."""
    there = {*store.list(f"{part.name}/")}
    return [index for index in range(part.writers.count) if part.key(index, "json") not in there]


def complete(store: CheckpointStore, part: Part) -> Mapping[str, Any]:
    """Write and return the manifest of a checkpoint whose parts are all in the store.

    Raises MalformedMessage if the parts lack some of the sharded optimizer state.
    """
    rows = for_each(lambda index: json.loads(store.get(part.key(index, "json"))), range(part.writers.count))
    written = {header[1] for row in rows for header, _ in row["apart"]}
    if lost := [name for name in part.manifest["owned"] if name not in written]:
        raise MalformedMessage(
            f"no worker that writes to this store has the optimizer state of {lost[0]}: let all hosts write to one "
            f"place, with --checkpoint s3://... or a folder that they share"
        )
    manifest = {**part.manifest, "written_at": time.time(), "parts": rows}
    store.put(f"{part.name}/{manifests.MANIFEST}", json.dumps(manifest).encode())
    return manifest


def load(store: CheckpointStore, name: str) -> Stored:
    """Read and verify the checkpoint `name`.

    Raises MalformedMessage if it is damaged, KeyError if it has no manifest, and the store's errors.
    """
    manifest = manifests.read(store, name)
    tensors: dict[str, Tensor] = {}
    shards: dict[Shard, Blob] = {}
    rows = manifest["parts"]
    for row, inside in zip(rows, for_each(lambda row: _read(store, row), rows, READ_AT_ONCE), strict=True):
        tensors |= inside
        for header, keys in row.get("shards", ()):
            shards[Shard(int(header["shard"]))] = Blob(header, [tensors[key] for key in keys])
    blob = Blob(manifest["header"], [tensors[key] for key in manifest["tensors"]])
    model = {
        key.removeprefix(manifests.WEIGHTS): tensors[key]
        for key in manifest["tensors"]
        if key.startswith(manifests.WEIGHTS)
    }
    snapshot = Snapshot.unpack(blob, Step(int(manifest["step"])))
    snapshot = replace(snapshot, state=put_together(snapshot.state, manifest, tensors))
    return Stored(name, manifest, snapshot, model, shards)


def _read(store: CheckpointStore, row: Mapping[str, Any]) -> dict[str, Tensor]:
    """Read the tensors of one part piece by piece into one buffer, so that the part is in memory only once."""
    memory, at = empty_once(int(row["bytes"]), torch.uint8).numpy().data, 0
    for piece in pieces_of(store, row):
        memory[at : at + len(piece)] = piece
        at += len(piece)
    return parse(memory)


def described(tensor: Tensor | None) -> str:
    """Return a tensor's dtype and shape for an error message, or "missing" for None."""
    return "missing" if tensor is None else f"{str(tensor.dtype).removeprefix('torch.')} {tuple(tensor.shape)}"
