"""A memory pool for tensors that live for a step or two, which avoids faulting in new pages for each of them.

A large tensor's memory returns to the pool automatically when the last tensor that uses it is freed. So no memory is
handed out twice, and callers release nothing. Blocks are private anonymous mappings that request huge pages: copying
into reused memory is about five times faster than into fresh memory, and the sockets of a killed process close sooner,
because the kernel frees its memory first.
"""

import ctypes
import functools
import math
import mmap
import weakref
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor

POOLED_FROM = 1 << 20  # bytes; smaller tensors come from torch's own allocator (64-byte aligned on the CPU)
KEPT_PER_SIZE = 1024  # free blocks of one size: a billion parameters have 160 buckets, and a step two copies
_GRAIN = 1 << 20
_ALIGNED = 64
_HUGE = getattr(mmap, "MADV_HUGEPAGE", None)
_trim_heap = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only glibc has it


class BufferPool:
    """A pool of free memory blocks, grouped by size."""

    def __init__(self, kept_per_size: int = KEPT_PER_SIZE) -> None:
        self._kept = kept_per_size
        self._free: dict[int, list[mmap.mmap]] = {}

    def empty(self, shape: int | Sequence[int], dtype: torch.dtype) -> Tensor:
        """Return an uninitialized, contiguous CPU tensor, aligned to at least 64 bytes."""
        wanted = _bytes(shape, dtype)
        if wanted < POOLED_FROM:
            return torch.empty(shape, dtype=dtype, device="cpu")
        size = _whole(wanted)
        free = self._free.setdefault(size, [])
        try:
            block = free.pop()
        except IndexError:
            block = _map(size)
        array = np.frombuffer(block, dtype=np.uint8)
        weakref.finalize(array, self._take_back, size, block).atexit = False
        return _shaped(array, shape, dtype)

    def clear(self) -> None:
        """Return all free blocks to the kernel."""
        for free in list(self._free.values()):
            free.clear()

    def _take_back(self, size: int, block: mmap.mmap) -> None:
        free = self._free[size]
        if len(free) < self._kept:
            free.append(block)


def empty(shape: int | Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return an uninitialized CPU tensor from the process-wide pool."""
    return shelf().empty(shape, dtype)


def empty_once(shape: int | Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return an uninitialized CPU tensor whose memory is not pooled, for allocations that are rarely needed."""
    wanted = _bytes(shape, dtype)
    if wanted < POOLED_FROM:
        return torch.empty(shape, dtype=dtype, device="cpu")
    return _shaped(np.frombuffer(_map(_whole(wanted)), dtype=np.uint8), shape, dtype)


def release_free_memory() -> None:
    """Return unused memory from the tensor pool and the C heap to the operating system.

    Call this only after a rare peak in memory use, because the next step has to fault in new pages. The memory is not
    returned otherwise: the pool keeps its blocks, and workers configure glibc never to shrink the heap.
    """
    shelf().clear()
    if _trim_heap is not None:
        _trim_heap(ctypes.c_size_t(0))


def room_for(tensors: Sequence[Tensor]) -> int:
    """Return the number of bytes that :func:`laid_out` needs for `tensors`."""
    return sum(_aligned(tensor) for tensor in tensors)


def laid_out(tensors: Sequence[Tensor], room: Tensor) -> list[Tensor]:
    """Divide the byte buffer `room` into aligned tensors with the shapes and dtypes of `tensors`, and return them.

    The results share the memory of `room`. No values are copied.
    """
    starts = zip(tensors, accumulate(map(_aligned, tensors), initial=0), strict=False)
    return [room[at : at + tensor.nbytes].view(tensor.dtype).view(tensor.shape) for tensor, at in starts]


def _aligned(tensor: Tensor) -> int:
    return -(-tensor.nbytes // _ALIGNED) * _ALIGNED


@functools.cache
def shelf() -> BufferPool:
    return BufferPool()


def _bytes(shape: int | Sequence[int], dtype: torch.dtype) -> int:
    return (shape if isinstance(shape, int) else math.prod(shape)) * dtype.itemsize


def _shaped(memory: np.ndarray[Any, np.dtype[np.uint8]], shape: int | Sequence[int], dtype: torch.dtype) -> Tensor:
    flat = torch.from_numpy(memory)[: _bytes(shape, dtype)].view(dtype)
    return flat if isinstance(shape, int) else flat.view(shape)


def _whole(wanted: int) -> int:
    return -(-wanted // _GRAIN) * _GRAIN


def _map(size: int) -> mmap.mmap:
    block = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if _HUGE is not None:
        with suppress(OSError):  # the kernel has no huge pages
            block.madvise(_HUGE)
    return block
