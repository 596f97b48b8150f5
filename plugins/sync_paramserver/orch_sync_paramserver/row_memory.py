"""The memory for those rows of a table that this process holds.

The process reserves addresses for the whole table, but the kernel provides pages only where rows are written. So one
indexing operation reaches the rows of any number of blocks, and a step costs no more in a larger table.
"""

import mmap
from contextlib import suppress

import numpy as np

from orch_core.contracts.errors import ConfigurationError
from orch_sync_paramserver.row_optimizers import Rows


class RowMemory:
    """A float32 array in the shape of a whole table, of which only the allocated rows occupy memory."""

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
