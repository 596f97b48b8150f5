"""Functions that read a checkpoint's files in chunks and verify their checksums.

In this module, an argument called `row` is a file's entry in the checkpoint's manifest. A wrong size or checksum
leaves a note in the store (:mod:`.damage_notes`).
"""

import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_runtime.checkpoints import damage_notes
from orch_runtime.checkpoints.tensor_pool import why_missing
from orch_runtime.protocol.checkpoint.manifest_types import TensorFileRow

AHEAD = 2  # pieces that are read ahead
PIECE = 8 << 20  # bytes that `is_intact` reads at a time

OnProgress = Callable[[int], None]  # a progress callback: gets the number of bytes read since the last call
Span = tuple[int, int]  # the first byte, and the one after the last


def whole_file(store: CheckpointStore, row: TensorFileRow, piece_size: int) -> Iterator[bytes]:
    """Yield, in chunks, the checkpoint file or the byte range of a file that the manifest entry `row` describes.

    Raises MalformedMessage if the file is missing. A wrong size or checksum raises it, too, after the last chunk.
    """
    if not (yield from _checked(store, row, piece_size)):
        raise damage_notes.report(store, row)


def is_intact(store: CheckpointStore, row: TensorFileRow) -> bool:
    """Read what :func:`whole_file` would yield, and return whether it is intact. This leaves no note."""
    pieces = _checked(store, row, PIECE)
    try:
        while True:
            next(pieces)
    except StopIteration as end:
        return bool(end.value)
    except MalformedMessage:
        return False


def _checked(store: CheckpointStore, row: TensorFileRow, piece_size: int) -> Generator[bytes, None, bool]:
    """Yield the chunks of `row`, and then return whether their size and checksum are right."""
    key = row["key"]
    size = int(row["bytes"])
    start = row.get("start", 0)
    end = start + size if "start" in row else size + 1  # one more byte shows a file that is too long
    starts = range(start, start + (size or 1), piece_size)
    spans = zip(starts, [*starts[1:], end], strict=True)
    seen = 0
    crc = row.get("crc32_before", 0)
    for piece in _fetched(store, key, spans):
        seen = seen + len(piece)
        crc = zlib.crc32(piece, crc)
        if piece and seen <= size:
            yield piece
    return seen == size and crc == row["crc32"]


def read_into(store: CheckpointStore, row: TensorFileRow, target: memoryview, piece_size: int) -> None:
    """Copy what :func:`whole_file` yields into `target`, which is unusable if that raises an error."""
    offset = 0
    for piece in whole_file(store, row, piece_size):
        target[offset : offset + len(piece)] = piece
        offset += len(piece)


def blocks(store: CheckpointStore, row: TensorFileRow, wanted: Iterable[Span]) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, bytes) for each fixed-size chunk of a file that overlaps a byte range in `wanted`, in order.

    `row` is the file's manifest entry. It has the file's checksum up to the end of each chunk, so a chunk can be
    verified without reading the others. Raises MalformedMessage if the file is missing or damaged.
    """
    key = row["key"]
    size = int(row["bytes"])
    block = int(row["block_bytes"])
    crcs = [0, *row["running_crc32"]]
    numbers = sorted({number for begin, end in wanted for number in range(begin // block, -(-end // block))})
    if numbers and numbers[-1] + 1 >= len(crcs):
        raise MalformedMessage(f"{key} is damaged")
    spans = [(number * block, min((number + 1) * block, size)) for number in numbers]
    for number, (start, end), piece in zip(numbers, spans, _fetched(store, key, spans), strict=True):
        before, after = crcs[number : number + 2]
        if zlib.crc32(piece, before) != after:
            chunk: TensorFileRow = {"key": key, "start": start, "bytes": end - start, "crc32": after}
            raise damage_notes.report(store, {**chunk, "crc32_before": before})
        yield start, piece


def _fetched(store: CheckpointStore, key: str, spans: Iterable[Span]) -> Iterator[bytes]:
    """Yield the contents of the byte ranges `spans` of the file `key`, reading ahead in background threads."""
    spans = iter(spans)
    with ThreadPoolExecutor(AHEAD, "orch-reads") as pool:
        coming = deque(pool.submit(store.get, key, *span) for span in islice(spans, AHEAD))
        try:
            while coming:
                piece = coming.popleft().result()
                coming.extend(pool.submit(store.get, key, *span) for span in islice(spans, 1))
                yield piece
        except KeyError as error:
            raise MalformedMessage(why_missing(key)) from error
