"""An embedding table as a partitioned state: its blocks of rows, and the messages that read and update them.

A request is one tensor of sorted, distinct row ids. A gradient and an undo record are such ids and one row for each.
"""

import mmap
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.partitioned import BlockLayout, PartitionedState
from orch_sync_paramserver.handle import writes_to
from orch_sync_paramserver.initial_rows import Edit, Ids, InitialRows
from orch_sync_paramserver.row_optimizers import Rows
from orch_sync_paramserver.row_settings import RowSettings

# Checkpoints and the last bits of a clipped gradient depend on these two numbers.
BLOCK_BYTES = 32 << 20  # the largest block, with its optimizer state
BLOCKS_WANTED = 16  # a smaller table gets smaller blocks, so that several servers share its traffic

MOST_BLOCKS = 1 << 15  # 1 TiB
CHUNK_VALUES = 1 << 15  # rows are computed in chunks of this size, which stay in the processor's cache

INIT_CHANGED = (
    "the init function of an orch_sync_paramserver table returns other rows than when the layer was created, and orch "
    "may call it at any time: create the layer after its weights are final, and in a loop give "
    "init=weight.__getitem__, because a lambda would use the loop's last weight"
)
HANDLE_WRITTEN = (
    "the script has written to the parameter `handle` of an orch_sync_paramserver table, which cannot change the "
    "table's rows, so they would not be averaged, clamped or restored with the other parameters(): skip parameters "
    "whose name ends in `handle`, and use --keep-best for the best weights, or use nn.Embedding"
)
TOO_LATE = (
    "the script writes to the weight of an orch_sync_paramserver table, or resets it, after training has begun, when "
    "its rows are on the servers: do that before run.epochs(), skip that layer, or use nn.Embedding"
)

type Message = Sequence[Tensor]


class Table(PartitionedState[Tensor]):
    """The rows of one embedding layer. `handle` returns the parameter that stands for them in the layer."""

    def __init__(self, initial_rows: InitialRows, settings: RowSettings, handle: Callable[[], Tensor]) -> None:
        self._initial_rows = initial_rows
        self._settings = settings
        self._optimizer = settings.make_optimizer({})
        self._handle = handle
        self._initial_handle = handle().tolist()
        self._accepted_writes = writes_to(handle())
        self._width = initial_rows.width
        self.layout = _layout(("weight", *self._optimizer.state_names), (initial_rows.length, self._width))

    @property
    def handle(self) -> Tensor:
        return self._handle()

    def check_setup(self) -> None:
        if self.handle.tolist() != self._initial_handle:
            raise ConfigurationError(
                "the script has changed the parameter `handle` of an orch_sync_paramserver table, which does not set "
                "the table's rows: skip that parameter when you initialize the model, and give the table init="
            )
        self._check_initial_rows()
        self.check_handle()

    def check_handle(self) -> None:
        if writes_to(self.handle) != self._accepted_writes:
            raise ConfigurationError(HANDLE_WRITTEN)

    def accept_handle(self) -> None:
        self._accepted_writes = writes_to(self.handle)

    def edit_initial_rows(self, edit: Edit) -> None:
        """Change the values with which the rows begin. Raises ConfigurationError once the table is being trained."""
        if self.holders is not None:
            raise ConfigurationError(TOO_LATE)
        self._initial_rows.add(edit)

    def check_options(self, options: Mapping[str, Any]) -> None:
        self._settings.check(options)

    def _check_initial_rows(self) -> None:
        if self._initial_rows.have_changed():
            raise ConfigurationError(INIT_CHANGED)

    # ---------------------------------------------------------------- on a worker

    def pull(self, ids: Ids) -> Rows:
        """Return the current rows with the sorted, distinct `ids`, wherever they are held."""
        blocks = ids[self._block_starts(ids)] // self.layout.block_length
        answers = None if self.holders is None else self.holders.ask([torch.from_numpy(ids)], blocks.tolist())
        self.check_handle()
        if answers is None:  # also in a table that is frozen, or whose model is not prepared
            self._check_initial_rows()
            return self._initial_rows(ids)
        rows = np.empty((len(ids), self._width), np.float32)
        for (asked,), (values,) in answers:
            rows[np.searchsorted(ids, asked.numpy())] = values.numpy()
        return rows

    def select(self, message: Message, blocks: Collection[int]) -> Message:
        is_wanted = np.zeros(self.layout.count, bool)
        is_wanted[list(blocks)] = True
        chosen = np.flatnonzero(is_wanted[message[0].numpy() // self.layout.block_length])
        if len(chosen) == len(message[0]):
            return message
        return [torch.from_numpy(tensor.numpy().take(chosen, axis=0)) for tensor in message]

    @np.errstate(all="ignore")  # a scaled loss may overflow
    def add(self, gradients: Sequence[Message], factor: float = 1.0) -> Message:
        ids, total = (tensor.numpy() for tensor in gradients[0])
        if len(gradients) > 1:
            merged = np.sort(np.concatenate([own_ids.numpy() for own_ids, _ in gradients]))
            ids = merged[np.diff(merged, prepend=-1) > 0]
            total = np.zeros((len(ids), self._width), np.float32)
            for own_ids, rows in gradients:
                positions = np.searchsorted(ids, own_ids.numpy())
                for chunk in self._chunks(len(positions)):
                    total[positions[chunk]] += rows.numpy()[chunk]
        if factor != 1:
            total = total * np.float32(factor)
        return torch.from_numpy(ids), torch.from_numpy(total)

    # ---------------------------------------------------------------- on a holder

    @cached_property
    def _memory(self) -> list[RowMemory]:
        return [RowMemory(self.layout.shape[0], self._width) for _ in self.layout.names]

    def tensors(self, block: int) -> Message:
        return [torch.from_numpy(memory.allocate(self.layout.span(block))) for memory in self._memory]

    def initialize(self, block: int) -> None:
        span = self.layout.span(block)
        weights, *state = (memory.allocate(span) for memory in self._memory)
        ids = np.arange(span.start, span.stop, dtype=np.int64)
        for chunk in self._chunks(len(ids)):
            weights[chunk] = self._initial_rows(ids[chunk])
        for values in state:
            values.fill(self._optimizer.initial_state)

    def drop(self, block: int) -> None:
        for memory in self._memory:
            memory.free(self.layout.span(block))

    def answer(self, request: Message, undo: Sequence[Message]) -> Message:
        ids = request[0].numpy()
        rows = self._memory[0].rows.take(ids, axis=0)
        for changed_ids, old_rows in undo:
            _, in_answer, in_record = np.intersect1d(ids, changed_ids.numpy(), assume_unique=True, return_indices=True)
            rows[in_answer] = old_rows.numpy()[in_record]
        return [torch.from_numpy(rows)]

    @np.errstate(all="ignore")
    def squares(self, gradient: Message) -> Sequence[float]:
        ids, rows = (tensor.numpy() for tensor in gradient)
        by_row = np.empty(len(ids))
        for chunk in self._chunks(len(ids)):
            by_row[chunk] = np.square(rows[chunk], dtype=np.float64).sum(axis=1)
        by_block: list[float] = np.add.reduceat(by_row, self._block_starts(ids)).tolist()
        return by_block

    @np.errstate(all="ignore")
    def update(self, gradient: Message, factor: float, options: Mapping[str, Any], number: int) -> Message:
        all_ids, rows = (tensor.numpy() for tensor in gradient)
        optimizer = self._settings.make_optimizer(options)
        rate = float(options["lr"])
        scale = np.float32(-factor if options.get("maximize") else factor)
        old_rows = np.empty_like(rows)
        for chunk in self._chunks(len(all_ids)):
            ids = all_ids[chunk]
            weights, *state = (memory.rows.take(ids, axis=0) for memory in self._memory)
            old_rows[chunk] = weights
            weights -= optimizer.descent(rows[chunk] * scale, state, rate, number)
            for memory, values in zip(self._memory, (weights, *state), strict=True):
                memory.rows[ids] = values
        return gradient[0], torch.from_numpy(old_rows)

    def changed_rows(self, gradient: Message) -> Tensor:
        return gradient[0]

    def _block_starts(self, ids: Ids) -> Ids:
        """Return the positions in the sorted `ids` at which another block begins."""
        return np.flatnonzero(np.diff(ids // self.layout.block_length, prepend=-1))

    def _chunks(self, rows: int) -> Iterator[slice]:
        length = max(1, CHUNK_VALUES // self._width)
        return (slice(start, start + length) for start in range(0, rows, length))


def _layout(names: tuple[str, ...], shape: tuple[int, int]) -> BlockLayout:
    """Divide a table into blocks, in a way that does not depend on the job. Raises ConfigurationError."""
    length = shape[0]
    row_bytes = BlockLayout(names, shape, block_length=1).bytes_of(0)
    block_length = min(max(1, BLOCK_BYTES // row_bytes), -(-length // BLOCKS_WANTED))
    layout = BlockLayout(names, shape, block_length)
    if layout.count > MOST_BLOCKS:
        raise ConfigurationError(
            f"a table of {length:,} rows needs {length * row_bytes / 1e9:,.0f} GB with its optimizer's state, but the "
            f"limit is {MOST_BLOCKS * BLOCK_BYTES / 1e9:,.0f} GB: hash the ids into fewer rows"
        )
    return layout


class RowMemory:
    """A float32 array in the shape of a whole table, of which only the allocated rows occupy memory.

    The process reserves addresses for the whole table, but the kernel provides pages only where rows are written. So
    one indexing operation reaches the rows of any number of blocks, and a step costs no more in a larger table.
    """

    def __init__(self, length: int, width: int) -> None:
        self._row_bytes = width * np.dtype(np.float32).itemsize
        size = length * self._row_bytes
        try:
            self._mapping = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_NORESERVE)
        except OSError as error:
            raise ConfigurationError(
                f"this process cannot reserve {size / 1e9:,.1f} GB of addresses for a table ({error.strerror}): remove "
                "the limit of `ulimit -v`, and do not set vm.overcommit_memory to 2"
            ) from error
        self.rows: Rows = np.frombuffer(self._mapping, np.float32).reshape(length, width)
        self._mapping.madvise(mmap.MADV_DONTFORK)  # a data loader's process would keep a copy of every updated page
        self._advise(mmap.MADV_NOHUGEPAGE, range(length))

    def allocate(self, span: range) -> Rows:
        """Return the rows in `span`, for writing. Huge pages speed up random access, and the exit after a kill."""
        self._advise(mmap.MADV_HUGEPAGE, span)
        return self.rows[span.start : span.stop]

    def free(self, span: range) -> None:
        """Return the memory of the rows in `span` to the kernel."""
        self._advise(mmap.MADV_NOHUGEPAGE, span)
        self._advise(mmap.MADV_DONTNEED, span)

    def _advise(self, advice: int, span: range) -> None:
        """Give the kernel `advice` about the pages that contain no other rows than those in `span`."""
        first_page = -(-span.start * self._row_bytes // mmap.PAGESIZE)
        pages = span.stop * self._row_bytes // mmap.PAGESIZE - first_page
        if pages > 0:
            with suppress(OSError):  # for example, the kernel has no huge pages
                self._mapping.madvise(advice, first_page * mmap.PAGESIZE, pages * mmap.PAGESIZE)
