"""The tensors of a checkpoint as bytes: read piece by piece, checked, and written as safetensors files.

Nothing here holds more than a piece of a tensor, so memory does not grow with the state, and torch is not needed.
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
from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_core.local.parameter_names import exported

PIECE = 16 << 20  # bytes that are read at a time. For larger ones the C library fetches new memory each time
AHEAD = 2  # pieces that are on their way
ALIGNED = 8  # a file's header ends there
METADATA = "__metadata__"  # in its header: strings, under any names
MISSING = "dtype of "  # with a tensor's name behind it, the metadata's name of a dtype that the format lacks

Tell = Callable[[int], None]  # is called with the number of bytes that have been read since the last call


@dataclass(frozen=True, slots=True)
class Stored:
    """A tensor in a part of a checkpoint."""

    key: str
    stored: str  # the dtype of its numbers, as safetensors names it
    dims: tuple[int, ...]  # of these numbers
    begin: int  # in the part's file
    end: int
    missing: str = ""  # torch's name of the dtype, if the format lacks it: each value is several numbers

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


Part = tuple[Mapping[str, Any], Sequence[Stored]]  # as the manifest lists it, and what is in it


def parts(store: CheckpointStore, manifest: Mapping[str, Any]) -> list[Part]:
    """What is in each part: only their headers are read. Raises MalformedMessage."""
    return [(row, _stored(store, row)) for row in manifest["parts"]]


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
    store: CheckpointStore, all_parts: Iterable[Part], wanted: Callable[[str], bool], tell: Tell = lambda _: None
) -> Iterator[tuple[Stored, int, memoryview]]:
    """Pieces of the wanted tensors, each with its place in the tensor.

    A part without any is not read. The others are read to their ends, where MalformedMessage is raised if one is not
    what was written: until then trust nothing of it.
    """
    for row, inside in all_parts:
        chosen = [tensor for tensor in inside if tensor.size and wanted(tensor.key)]
        if chosen:
            yield from _read(store, row, chosen, tell)


def _read(
    store: CheckpointStore, row: Mapping[str, Any], chosen: Sequence[Stored], tell: Tell
) -> Iterator[tuple[Stored, int, memoryview]]:
    at, next_one = 0, 0
    for piece in pieces(store, row, tell):
        end = at + len(piece)
        while next_one < len(chosen) and chosen[next_one].begin < end:
            tensor = chosen[next_one]
            begin = max(tensor.begin, at)
            yield tensor, begin - tensor.begin, memoryview(piece)[begin - at : tensor.end - at]
            if tensor.end > end:
                break
            next_one += 1
        at = end


def check(store: CheckpointStore, manifest: Mapping[str, Any], tell: Tell = lambda _: None) -> None:
    """Read all of it. Raises MalformedMessage if it is not what was written."""
    for row in manifest["parts"]:
        for _ in pieces(store, row, tell):
            pass


def pieces(store: CheckpointStore, row: Mapping[str, Any], tell: Tell = lambda _: None) -> Iterator[bytes]:
    """All of a part; the next pieces are read while one is used. Raises MalformedMessage."""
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
                    tell(len(piece))
                    yield piece
        except KeyError as error:
            raise MalformedMessage(f"{key} is missing") from error
    if seen != size or crc != row["crc32"]:
        raise MalformedMessage(f"{key} is damaged")


# ---- writing


@dataclass(frozen=True, slots=True)
class Layout:
    """Where the bytes of each tensor go in a safetensors file."""

    header: bytes
    offsets: Mapping[str, Sequence[int]]  # a stored tensor's key -> its places in the file
    size: int  # of the file
    missing: dict[str, str]  # the names there of tensors whose dtype the format lacks -> the dtype

    @classmethod
    def of(cls, tensors: Iterable[Stored], names: Mapping[str, Sequence[str]]) -> "Layout":
        """`names`: of each stored tensor; a shared one may have several. Large items come first, as the library writes
        them: so each tensor is aligned to its own items."""
        missing: dict[str, str] = {}
        header: dict[str, Any] = {METADATA: {"format": "pt"}}  # transformers wants that
        end, places = 0, dict[str, list[int]]()
        for tensor in sorted(tensors, key=lambda tensor: -tensor.item_bits):
            for name in names[tensor.key]:
                begin, end = end, end + tensor.size
                header[name] = {"dtype": tensor.stored, "shape": tensor.dims, "data_offsets": [begin, end]}
                if tensor.missing:
                    header[METADATA][f"{MISSING}{name}"] = missing[name] = tensor.missing
                places.setdefault(tensor.key, []).append(begin)
        text = json.dumps(header, separators=(",", ":")).encode()
        text += b" " * (-len(text) % ALIGNED)
        start = 8 + len(text)
        offsets = {key: [start + at for at in found] for key, found in places.items()}
        return cls(len(text).to_bytes(8, "little") + text, offsets, start + end, missing)


def write(file: IO[bytes], layout: Layout, pieces: Iterable[tuple[Stored, int, memoryview]]) -> None:
    """`file` must be one in which one can go back and forth."""
    file.write(layout.header)
    file.truncate(layout.size)
    for tensor, at, piece in pieces:
        for offset in layout.offsets[tensor.key]:
            file.seek(offset + at)
            file.write(piece)


def weights(manifest: Mapping[str, Any]) -> list[dict[str, str]]:
    """Of each model: the names in its `state_dict()` -> the keys of stored tensors. A shared one has several names."""
    there = {*manifest["tensors"]}
    return [
        {exported(name): key for name, stored in model.items() if (key := f"{manifests.WEIGHTS}{stored}") in there}
        for model in manifest["models"]
    ]
