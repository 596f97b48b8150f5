"""Streaming access to a checkpoint's tensors as bytes: reading, verifying, and writing safetensors files.

Only a few pieces are in memory at a time, so memory use does not grow with the state, and torch is not needed.

https://github.com/huggingface/safetensors#format
"""

import json
import re
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice
from typing import IO, Any

from orch_core.checkpoints import manifests
from orch_core.checkpoints.concurrent_requests import for_each
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_core.local.unwrapped_parameter_names import exported

PIECE = 16 << 20  # bytes per read. For larger pieces the C library maps new memory each time
AHEAD = 2  # pieces that are read ahead
ALIGNED = 8  # a file's header is padded to a multiple of this many bytes
METADATA = "__metadata__"  # the header entry that holds arbitrary strings
MISSING = "dtype of "  # prefix of the metadata key that names a tensor's dtype if the format lacks it

OnProgress = Callable[[int], None]  # a progress callback: gets the number of bytes read since the last call


@dataclass(frozen=True, slots=True)
class Stored:
    """The description of one tensor in a checkpoint part: its key, dtype, shape and byte range."""

    key: str
    stored: str  # the dtype in the file, as safetensors names it
    dims: tuple[int, ...]  # the shape in the file
    begin: int  # byte offset in the part's file
    end: int
    missing: str = ""  # torch's name of the dtype if the format lacks it; each value is then several numbers

    @property
    def dtype(self) -> str:
        return self.missing or self.stored

    @property
    def shape(self) -> tuple[int, ...]:
        return self.dims[:-1] if self.missing else self.dims

    @property
    def size(self) -> int:
        return self.end - self.begin

    @property
    def item_bits(self) -> int:
        found = re.search(r"\d+", self.stored)
        return int(found[0]) if found else 8  # BOOL


Part = tuple[Mapping[str, Any], Sequence[Stored]]  # a part's row in the manifest, and its tensors


def parts(store: CheckpointStore, manifest: Mapping[str, Any]) -> list[Part]:
    """List the tensors in each part of a checkpoint, reading only the file headers. Raises MalformedMessage."""
    return for_each(lambda row: (row, _stored(store, row)), manifest["parts"])


def _stored(store: CheckpointStore, row: Mapping[str, Any]) -> list[Stored]:
    key = row["key"]
    try:
        length = int.from_bytes(store.get(key, 0, 8), "little")
        header = json.loads(store.get(key, 8, 8 + min(length, row["bytes"])))
        missing = header.pop(METADATA, {})
        found = []
        for name, of in header.items():
            begin, end = (8 + length + at for at in of["data_offsets"])
            dtype = missing.get(f"{MISSING}{name}", "")
            found.append(Stored(name, of["dtype"], tuple(of["shape"]), begin, end, dtype))
    except KeyError as error:
        raise MalformedMessage(f"{key} is {'missing' if error.args == (key,) else 'damaged'}") from error
    except (ValueError, TypeError, AttributeError) as error:
        raise MalformedMessage(f"{key} is damaged") from error
    return sorted(found, key=lambda tensor: (tensor.begin, tensor.end))


def read(
    store: CheckpointStore,
    all_parts: Iterable[Part],
    wanted: Callable[[str], bool],
    on_progress: OnProgress = lambda _: None,
) -> Iterator[tuple[Stored, int, memoryview]]:
    """Yield (tensor, byte offset in the tensor, bytes) for each piece of the tensors whose key is `wanted`.

    Parts without a wanted tensor are skipped. The others are read to the end, and only then is MalformedMessage raised
    if the checksum is wrong, so do not trust any piece before that.
    """
    for row, inside in all_parts:
        chosen = [tensor for tensor in inside if tensor.size and wanted(tensor.key)]
        if chosen:
            yield from _read(store, row, chosen, on_progress)


def _read(
    store: CheckpointStore, row: Mapping[str, Any], chosen: Sequence[Stored], on_progress: OnProgress
) -> Iterator[tuple[Stored, int, memoryview]]:
    at, next_one = 0, 0
    for piece in pieces(store, row, on_progress):
        end = at + len(piece)
        while next_one < len(chosen) and chosen[next_one].begin < end:
            tensor = chosen[next_one]
            begin = max(tensor.begin, at)
            yield tensor, begin - tensor.begin, memoryview(piece)[begin - at : tensor.end - at]
            if tensor.end > end:
                break
            next_one += 1
        at = end


def check(store: CheckpointStore, manifest: Mapping[str, Any], on_progress: OnProgress = lambda _: None) -> None:
    """Read a whole checkpoint, and raise MalformedMessage if a part is missing or has the wrong size or checksum."""
    for row in manifest["parts"]:
        for _ in pieces(store, row, on_progress):
            pass


def pieces(store: CheckpointStore, row: Mapping[str, Any], on_progress: OnProgress = lambda _: None) -> Iterator[bytes]:
    """Yield the bytes of one checkpoint part, reading ahead in background threads.

    Raises MalformedMessage if the part is missing, or at the end if its size or checksum is wrong.
    """
    key, size = row["key"], int(row["bytes"])
    spans = iter([*((at, min(at + PIECE, size)) for at in range(0, size, PIECE)), (size, size + 1)])
    seen = crc = 0
    with ThreadPoolExecutor(AHEAD, "orch-reads") as pool:
        coming = deque(pool.submit(store.get, key, *span) for span in islice(spans, AHEAD))
        try:
            while coming:
                piece = coming.popleft().result()
                coming.extend(pool.submit(store.get, key, *span) for span in islice(spans, 1))
                seen, crc = seen + len(piece), zlib.crc32(piece, crc)
                if piece and seen <= size:
                    on_progress(len(piece))
                    yield piece
        except KeyError as error:
            raise MalformedMessage(f"{key} is missing") from error
    if seen != size or crc != row["crc32"]:
        raise MalformedMessage(f"{key} is damaged")


# ---- writing


@dataclass(frozen=True, slots=True)
class Layout:
    """The header of a safetensors file to be written, and the position of each tensor in that file."""

    header: bytes
    offsets: Mapping[str, Sequence[int]]  # a stored tensor's key -> its byte offsets in the file, one per name
    size: int  # of the file
    missing: dict[str, str]  # exported name -> dtype, for tensors whose dtype the format lacks

    @classmethod
    def of(cls, tensors: Iterable[Stored], names: Mapping[str, Sequence[str]]) -> "Layout":
        """Lay out `tensors` in a file. `names` maps each key to its exported names; a shared tensor may have several.

        Tensors with larger items come first, as in the safetensors library, so each tensor is aligned to its item size.
        """
        missing: dict[str, str] = {}
        header: dict[str, Any] = {METADATA: {"format": "pt"}}  # transformers requires this entry
        end, positions = 0, dict[str, list[int]]()
        for tensor in sorted(tensors, key=lambda tensor: -tensor.item_bits):
            for name in names[tensor.key]:
                begin, end = end, end + tensor.size
                header[name] = {"dtype": tensor.stored, "shape": tensor.dims, "data_offsets": [begin, end]}
                if tensor.missing:
                    header[METADATA][f"{MISSING}{name}"] = missing[name] = tensor.missing
                positions.setdefault(tensor.key, []).append(begin)
        text = json.dumps(header, separators=(",", ":")).encode()
        text += b" " * (-len(text) % ALIGNED)
        start = 8 + len(text)
        offsets = {key: [start + at for at in found] for key, found in positions.items()}
        return cls(len(text).to_bytes(8, "little") + text, offsets, start + end, missing)


def write(file: IO[bytes], layout: Layout, pieces: Iterable[tuple[Stored, int, memoryview]]) -> None:
    """Write the header of `layout` and then each piece at its offsets. `file` must be seekable."""
    file.write(layout.header)
    file.truncate(layout.size)
    for tensor, at, piece in pieces:
        for offset in layout.offsets[tensor.key]:
            file.seek(offset + at)
            file.write(piece)


def weights(manifest: Mapping[str, Any]) -> list[dict[str, str]]:
    """Return, for each model in a checkpoint, a map from `state_dict()` names to the keys of stored tensors.

    A shared tensor has several names.
    """
    there = {*manifest["tensors"]}
    return [
        {exported(name): key for name, stored in model.items() if (key := f"{manifests.WEIGHTS}{stored}") in there}
        for model in manifest["models"]
    ]
