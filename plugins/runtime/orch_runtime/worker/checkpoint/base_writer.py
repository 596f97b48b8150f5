"""Writing the blocks of tables as changes to bases, which checkpoints share through the store's pool.

:mod:`orch_runtime.worker.state.changed_rows` decides which blocks have a base, and
:mod:`orch_runtime.checkpoints.block_bases` describes how they are stored.

Unlike a frozen tensor, a base is no longer in memory once training has changed its block. So its second copy, and the
repair of a damaged one, come from the store itself. If no copy is left, a part that has only the changed rows cannot be
written. The next checkpoint then stores these blocks whole.
"""

import hashlib
import logging
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.errors import MalformedMessage
from orch_runtime.checkpoints import block_bases, block_index, damage_notes, tensor_pool, tensors
from orch_runtime.checkpoints.concurrent_requests import for_each
from orch_runtime.checkpoints.tensor_pool import Content, Reference
from orch_runtime.dataplane.wire.tcp_framing import bytes_of
from orch_runtime.protocol.checkpoint.manifest_types import ReferencesRow, TensorFileRow
from orch_runtime.worker.checkpoint import finite_check
from orch_runtime.worker.checkpoint.checkpoint_part import Part, Place
from orch_runtime.worker.checkpoint.pool_checks import RereadSchedule, check_exists, is_damaged
from orch_runtime.worker.checkpoint.storage_format import PIECE
from orch_runtime.worker.state.changed_rows import Increment

AT_ONCE = 2  # tensors that are hashed, written or read at the same time; each has up to 48 MiB in transit

Check = Callable[[], None]

logger = logging.getLogger(__name__)


class BaseLost(Exception):
    """The error raised when the store has no intact copy of a base that a checkpoint needs."""

    def __init__(self, block: str) -> None:
        super().__init__(
            f"the stored rows of {block} have been deleted or damaged, so earlier checkpoints may be unusable; the "
            "next checkpoint stores them anew"
        )


@dataclass(frozen=True, slots=True)
class _BaseTensor:
    """One tensor of a block's base."""

    block: str  # its name, for messages
    content: Content
    shape: tuple[int, ...]
    size: int
    values: Tensor | None  # None if only the store has them

    def at(self, key: str) -> TensorFileRow:
        return {"key": key, "bytes": self.size, "crc32": self.content.crc32}


class BaseWriter:
    """The part of the writer thread that makes sure that the store has the bases of a checkpoint's blocks.

    `warn` reports damage to the user. `alternates` is false if the job keeps only one checkpoint. A second copy would
    then be deleted each time, so the only copy is read back before each checkpoint relies on it.
    """

    def __init__(self, warn: Callable[[str], None], *, alternates: bool) -> None:
        self._warn = warn
        self._alternates = alternates
        self._rereads = RereadSchedule()

    def write(self, store: CheckpointStore, part: Part, check: Check, find_room: Callable[[int], None]) -> Part:
        """Store the bases that `part` needs, and return a part that has only the changed rows of their blocks.

        The callback `check` is called for each chunk of data, and may raise to abort. The callback `find_room` is told
        how many bytes will be added to the pool.

        Raises BaseLost if a base is gone, and `part` lacks the whole block. Errors of the store propagate.
        """
        if not part.increments:
            return part
        avoided = damage_notes.noted(store.list(tensor_pool.POOL))
        if self._alternates:
            avoided |= block_bases.used_before(store, part.name)
        increments = _without_copying(store, part, avoided) if part.last else part.increments
        try:
            return self._write(store, part, increments, avoided, check, find_room) if increments else part
        except BaseLost as error:
            for increment in increments.values():
                increment.base.contents = ()
            if not all(increment.keeps_whole for increment in increments.values()):
                raise
            self._warn(str(error))
            return part

    def _write(
        self,
        store: CheckpointStore,
        part: Part,
        increments: Mapping[Place, Increment],
        avoided: Collection[str],
        check: Check,
        find_room: Callable[[int], None],
    ) -> Part:
        bases = dict(
            zip(increments, for_each(lambda at: _base_of(part, at, check), [*increments], AT_ONCE), strict=True)
        )
        by_key = {
            block_index.tensor_key(*place, index): tensor
            for place, base in bases.items()
            for index, tensor in enumerate(base)
        }
        trained = (base for (name, _), base in bases.items() if not block_index.is_untrained(part.manifest, name))
        needed_twice = {tensor.content.sha256 for base in trained for tensor in base}
        avoided = {key for key in avoided if tensor_pool.sha256_of(key) in needed_twice}
        file = self._store_tensors(store, part, by_key, avoided, check, find_room)
        for place, base in bases.items():
            increments[place].base.contents = [tensor.content for tensor in base]
            increments[place].base.uses += 1
        return replace(part.with_changes(increments), bases=file, spoilt=_non_finite_table(part, bases))

    def _store_tensors(
        self,
        store: CheckpointStore,
        part: Part,
        by_key: Mapping[str, _BaseTensor],
        avoided: Collection[str],
        check: Check,
        find_room: Callable[[int], None],
    ) -> ReferencesRow:
        """List the tensors `by_key` in a reference file, upload or repair them, and return that file's entry."""
        # Of tensors with equal contents, the last one wins, which is one whose values are in memory if there is any.
        in_order = sorted(by_key.values(), key=lambda tensor: tensor.values is not None)
        distinct = {tensor.content.sha256: tensor for tensor in in_order}

        def entries(keys: Mapping[str, str]) -> dict[str, Reference]:
            return {
                key: Reference(keys[tensor.content.sha256], tensor.content.crc32, "F32", tensor.shape, "")
                for key, tensor in by_key.items()
            }

        def upload(key: str) -> None:
            _upload(store, distinct[tensor_pool.sha256_of(key)], key, copies, check)

        def repair(key: str) -> None:
            tensor = distinct[tensor_pool.sha256_of(key)]
            if is_damaged(store, tensor.at(key), check):
                check_exists(store, part, referred.file["key"])  # otherwise a sweeper may have deleted the tensor
                upload(key)  # under the same key, which repairs the earlier checkpoints, too
                damage_notes.withdraw(store, key)
                self._warn(f"a stored copy of {tensor.block} was damaged, and is repaired: check the store")

        sizes = {sha256: tensor.size for sha256, tensor in distinct.items()}
        referred = tensor_pool.refer(store, part.stem, sizes, entries, avoided)
        new = sorted(referred.keys[sha256] for sha256 in referred.new)
        reused = sorted({*referred.keys.values()} - {*new})
        copies = block_bases.copies(store)
        if added := sum(map(tensor_pool.size_of, new)):
            find_room(added)
        for_each(upload, new, AT_ONCE)
        due = self._rereads.due(part, reused) if self._alternates or part.last else reused
        for_each(repair, due, AT_ONCE)
        check_exists(store, part, referred.file["key"])
        self._rereads.record([*due, *new], lambda key: tensor_pool.sha256_of(key) in distinct)  # both copies
        return {**referred.file, "pooled_bytes": sum(tensor.size for tensor in by_key.values()), "added_bytes": added}


def _without_copying(store: CheckpointStore, part: Part, avoided: Collection[str]) -> dict[Place, Increment]:
    """Return those increments of the final checkpoint `part` whose bases it can use as they are in the store.

    The process may be short of time, and writing a block from memory is faster than copying its base.
    """
    anywhere = tensor_pool.reusable(store)
    independent = tensor_pool.reusable(store, avoided)
    usable = {}
    for (name, block), increment in part.increments.items():
        stored = anywhere if block_index.is_untrained(part.manifest, name) else independent
        if increment.base.contents and all(content.sha256 in stored for content in increment.base.contents):
            usable[name, block] = increment
    return usable


def _base_of(part: Part, place: Place, check: Check) -> list[_BaseTensor]:
    """Describe the tensors of the base of the block at `place`. This hashes the block if it becomes the base."""
    check()
    name, block = place
    increment = part.increments[place]
    layout = block_index.layouts(part.manifest)[name]
    shape = (len(layout.span(block)), *layout.shape[1:])
    size = layout.bytes_of(block) // len(layout.names)
    label = block_index.block_name(name, block)
    if increment.rows is None:
        values = [part.tensors[key] for key in part.blocks[place]]
        return [_BaseTensor(label, _content_of(tensor), shape, size, tensor) for tensor in values]
    if not increment.base.contents:
        raise BaseLost(label)
    return [_BaseTensor(label, content, shape, size, None) for content in increment.base.contents]


def _content_of(tensor: Tensor) -> Content:
    data = bytes_of(tensor)
    is_finite = not finite_check.is_non_finite(tensor)
    has_nan = not is_finite and finite_check.is_non_finite(tensor, may_be_infinite=True)
    return Content(hashlib.sha256(data).hexdigest(), zlib.crc32(data), has_nan, is_finite)


def _upload(
    store: CheckpointStore, tensor: _BaseTensor, key: str, copies: Mapping[str, Sequence[str]], check: Check
) -> None:
    """Write `tensor` to `key`, from memory or else from one of the store's `copies`. Raises BaseLost without either."""
    if tensor.values is not None:
        store.put(key, _pieces(bytes_of(tensor.values), check))
        return
    for source in block_bases.other_copies(tensor.at(key), copies):
        try:
            store.put(key, tensors.pieces(store, source, lambda _: check()))  # a wrong checksum cancels the upload
        except MalformedMessage as error:
            logger.warning("event=pooled-tensor-damaged why=%r", str(error))
        else:
            return
    raise BaseLost(tensor.block)


def _pieces(data: memoryview, check: Check) -> Iterator[bytes]:
    for start in range(0, len(data), PIECE):
        check()
        yield data[start : start + PIECE]  # type: ignore[misc]  # a memoryview works like bytes


def _non_finite_table(part: Part, bases: Mapping[Place, list[_BaseTensor]]) -> str:
    """Return the name of a table with a base whose weights are not finite, or "" if there is none."""
    checked = part.checked_weights
    for place, (weights, *_) in bases.items():
        name, may_be_infinite = checked[part.blocks[place][0]]
        if weights.content.has_nan if may_be_infinite else not weights.content.is_finite:
            return name
    return ""
