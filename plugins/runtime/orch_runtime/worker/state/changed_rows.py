"""The rows of a table that have changed since this process last saved their block whole, and what a save needs.

A checkpoint can store a block as a *base* and the rows that differ from it. The base is an earlier state of the whole
block, which checkpoints share. :mod:`orch_runtime.worker.checkpoint.base_writer` stores both.

A process knows only the bases that it has saved itself. So it saves a block whole after receiving or loading it.
"""

import mmap
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from orch_core.contracts.partitioned import BlockLayout
from orch_runtime.checkpoints.block_bases import INDEX_BYTES
from orch_runtime.checkpoints.tensor_pool import Content

SMALLEST_BASE = 256 << 10  # bytes. Each base costs files and requests, so a smaller block is always saved whole
MOST_CHANGES = 1 / 2  # of a block's bytes. With more changes, a new base is cheaper in the long run
#: The same limit when a base is first reused. That stores the base a second time, which pays off only if further
#: checkpoints can use it. So a block that changes faster than this per checkpoint gets no base at all.
MOST_FIRST_CHANGES = 1 / 4


@dataclass(slots=True)
class Base:
    """A saved state of one block. The script's thread creates this object, and only the writer thread changes it.

    So a slow write can affect only its own base, and never one that the block has been given since.
    """

    contents: Sequence[Content] = ()  # of each of the block's tensors; empty unless they are in the store
    uses: int = 0  # the parts that have been written with this base


@dataclass(frozen=True, slots=True)
class Increment:
    """How one checkpoint stores a block that has a base."""

    base: Base
    rows: Tensor | None  # the sorted int32 indices of the changed rows in the block; None if the block becomes the base
    keeps_whole: bool = True  # the part has the whole block, so it can do without the base


class ChangedRows:
    """The record of changes to this process's blocks of one table. Only the script's thread changes it."""

    def __init__(self, layout: BlockLayout) -> None:
        self._layout = layout
        self._flags = _untouched_flags(layout.shape[0])
        self._is_known = True
        self._bases: dict[int, Base] = {}
        self._saves: dict[int, int] = {}  # by block: the checkpoints since its flags were cleared

    def mark(self, rows: Tensor | None) -> None:
        """Record that an update has changed the table's `rows`. None means that any row may have changed."""
        if rows is None:
            self._is_known = False
        else:
            self._flags[rows.numpy()] = True

    def forget(self, block: int) -> None:
        """Record that `block` has got new values, which are unrelated to any base."""
        self._flags_of(block)[:] = False
        self._bases.pop(block, None)
        self._saves.pop(block, None)

    def take(self, blocks: Collection[int], *, may_fail: bool) -> dict[int, Increment]:
        """Decide how a checkpoint during training stores `blocks`, which are all that this process writes to it.

        The result omits the blocks that go whole into the part's own file. `may_fail` is true if another checkpoint
        could make up for this one, in case a base has vanished from the store.
        """
        # If another member writes a block, no new checkpoint refers to this process's base, and it will be deleted.
        self._bases = {block: self._bases[block] for block in blocks if block in self._bases}
        increments = {block: self._take(block, may_fail=may_fail) for block in blocks if self._may_have_base(block)}
        return {block: increment for block, increment in increments.items() if increment is not None}

    def for_final(self, blocks: Collection[int]) -> dict[int, Increment]:
        """Return the changes of those `blocks` that have a base. A final checkpoint has no use for new bases."""
        based = (block for block in blocks if block in self._bases and self._may_have_base(block))
        return {
            block: Increment(self._bases[block], self._rows(block))
            for block in based
            if self._changed_share(block) <= MOST_CHANGES
        }

    def _take(self, block: int, *, may_fail: bool) -> Increment | None:
        share = self._changed_share(block)
        saves = self._saves[block] = self._saves.get(block, 0) + 1
        base = self._bases.get(block)
        if base is not None and base.contents:
            is_stored_twice = base.uses > 1
            if share <= (MOST_CHANGES if is_stored_twice else MOST_FIRST_CHANGES):
                return Increment(base, self._rows(block), keeps_whole=not (may_fail or is_stored_twice))
        self.forget(block)
        if share / saves > MOST_FIRST_CHANGES:
            return None
        self._bases[block] = Base()
        return Increment(self._bases[block], None)

    def _may_have_base(self, block: int) -> bool:
        return self._is_known and self._layout.bytes_of(block) >= SMALLEST_BASE

    def _changed_share(self, block: int) -> float:
        """Return the size of the changed rows of `block` with their indices, as a fraction of the whole block's."""
        flags = self._flags_of(block)
        size = self._layout.bytes_of(block)
        return int(np.count_nonzero(flags)) * (size / len(flags) + INDEX_BYTES) / size

    def _rows(self, block: int) -> Tensor:
        return torch.from_numpy(np.flatnonzero(self._flags_of(block)).astype(np.int32))

    def _flags_of(self, block: int) -> NDArray[np.bool_]:
        span = self._layout.span(block)
        return self._flags[span.start : span.stop]


def _untouched_flags(count: int) -> NDArray[np.bool_]:
    """Return `count` false flags that occupy memory only where they are written, which is for the blocks held here."""
    mapping = mmap.mmap(-1, count, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_NORESERVE)
    with suppress(OSError):  # the kernel has no huge pages
        mapping.madvise(mmap.MADV_NOHUGEPAGE)
    return np.frombuffer(mapping, np.bool_)
