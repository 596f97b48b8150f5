"""The host buffer into which a worker copies tensors for a checkpoint. It is freed between checkpoints.

A copy into fresh pages takes several times as long as one into used pages, and training waits for it. So a thread
touches the pages shortly before the checkpoint is due.
"""

import threading

import torch
from torch import Tensor

from orch_runtime.dataplane.tensors.buffer_pool import empty_once
from orch_runtime.dataplane.tensors.intra_op_threads import compute_serially

PREPARED_FROM = 16 << 20  # bytes; less takes a few milliseconds anyway


class CopyMemory:
    """The host buffer into which a worker copies its tensors, so that they can be saved while training continues.

    The buffer is allocated in advance, with the size that the previous checkpoint needed. Use this object only from the
    script's thread.
    """

    def __init__(self) -> None:
        self._size = 0
        self._prepared: tuple[Tensor, threading.Thread] | None = None

    def prepare(self) -> None:
        """Allocate the buffer for the next checkpoint in advance, unless it exists already or would be small.

        A background thread fills it with zeros, so that page faults do not slow down the later copy of the tensors.
        """
        if self._prepared is None and self._size >= PREPARED_FROM:
            memory = empty_once(self._size, torch.uint8)
            thread = threading.Thread(target=_touch_pages, args=(memory,), name="orch-touches-pages", daemon=True)
            self._prepared = memory, thread
            thread.start()

    def take(self, size: int) -> Tensor:
        """Return a buffer of at least `size` bytes, whose memory goes back to the kernel when it is freed."""
        prepared = self._prepared
        self._prepared = None
        self._size = size
        if prepared is None or len(prepared[0]) < size:
            del prepared
            return empty_once(size, torch.uint8)
        prepared[1].join()
        return prepared[0]

    def release(self) -> None:
        """Free the preallocated buffer, because this worker has nothing to write for the checkpoint."""
        self._prepared = None
        self._size = 0


def _touch_pages(memory: Tensor) -> None:
    compute_serially()
    memory.zero_()
