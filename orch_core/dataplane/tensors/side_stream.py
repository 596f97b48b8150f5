"""Device streams for orch's background threads, and copies from a device to the host that run in those streams.

The CPU has no streams, so there the same calls do their work synchronously.
"""

import functools
import threading
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from orch_core.dataplane.tensors.buffer_pool import empty, laid_out

_THREAD = threading.local()  # one stream per thread, because PyTorch reuses a small pool of streams


def moment(device: torch.device) -> Any:
    """Record an event after the work queued so far on the device's current stream. Returns None without streams."""
    module = _with_streams(device)
    return None if module is None else module.current_stream(device).record_event()


class SideStream:
    """The calling thread's private device stream. Creating the object makes that stream current for the thread."""

    def __init__(self, device: torch.device) -> None:
        self._stream = getattr(_THREAD, "stream", None)
        if self._stream is None and (module := _with_streams(device)) is not None:
            if device.index:
                module.set_device(device)
            # High priority, so that NCCL's kernels do not queue behind the backward pass while the peers wait.
            self._stream = _THREAD.stream = module.Stream(priority=-1) if device.type == "cuda" else module.Stream()
            module.set_stream(self._stream)

    def after(self, moment: Any) -> None:
        if self._stream is not None and moment is not None:
            self._stream.wait_event(moment)

    def is_idle(self) -> bool:
        """Return whether the stream's work is done, without waiting for it."""
        return self._stream is None or bool(self._stream.query())

    def finish(self) -> None:
        """Wait until the stream's work is done, after which any stream may use the results."""
        if self._stream is not None:
            self._stream.synchronize()


def pinned(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Allocate a host tensor for transfers to and from `device`: pinned for CUDA, otherwise from the pool."""
    return (
        torch.empty(size, dtype=dtype, device="cpu", pin_memory=True) if device.type == "cuda" else empty(size, dtype)
    )


class HostCopy:
    """A snapshot of `tensors` in the host memory `room`, taken with as little delay to the script as possible.

    CPU tensors are copied immediately. Device tensors are cloned on the device if it has enough free memory, and
    another thread transfers the clones with :meth:`complete`. Otherwise they are copied immediately too.
    """

    def __init__(self, tensors: Sequence[Tensor], room: Tensor) -> None:
        self.tensors = laid_out(tensors, room)
        self._lock = threading.Lock()
        self._later: list[tuple[Tensor, Tensor]] = []
        self._device = device = next((one.device for one in tensors if not one.is_cpu), torch.device("cpu"))
        stays = has_room(device, sum(one.nbytes for one in tensors if one.device == device))
        for copy, tensor in zip(self.tensors, tensors, strict=True):
            if stays and tensor.device == device:
                self._later.append((copy, tensor.detach().clone(memory_format=torch.contiguous_format)))
            else:
                copy.copy_(tensor.detach())
        self._made = moment(device)

    def complete(self) -> None:
        """Transfer the remaining device clones to the host. Call from one of orch's background threads."""
        with self._lock:
            if self._later:
                SideStream(self._device).after(self._made)
            while self._later:
                Tensor.copy_(*self._later[-1])  # blocks until the copy is done
                self._later.pop()


def has_room(device: torch.device, size: int) -> bool:
    """Return whether the device has twice `size` bytes free outside of PyTorch's cache.

    The margin keeps a copy from making training run out of memory.
    """
    free = getattr(_with_streams(device), "mem_get_info", None)
    return free is not None and 2 * size <= free(device)[0]


@functools.cache
def _with_streams(device: torch.device) -> Any:
    module = None if device.type == "cpu" else getattr(torch, device.type)
    return module if hasattr(module, "set_stream") else None
