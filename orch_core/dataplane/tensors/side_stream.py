"""Work on a device beside the script's: a stream for a thread of orch's, and copies to the host that it makes there.

On the CPU there are no streams, and the same calls do the work at once.
"""

import functools
import threading
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from orch_core.dataplane.tensors.buffer_pool import empty, laid_out

_THREAD = threading.local()  # PyTorch has few streams, and hands them out in turn


def moment(device: torch.device) -> Any:
    """When all is done that this thread has queued on the device so far."""
    module = _with_streams(device)
    return None if module is None else module.current_stream(device).record_event()


class SideStream:
    """From now on all that this thread does on the device runs in it."""

    def __init__(self, device: torch.device) -> None:
        self._stream = getattr(_THREAD, "stream", None)
        if self._stream is None and (module := _with_streams(device)) is not None:
            if device.index:
                module.set_device(device)
            self._stream = _THREAD.stream = module.Stream()
            module.set_stream(self._stream)

    def after(self, moment: Any) -> None:
        if self._stream is not None and moment is not None:
            self._stream.wait_event(moment)

    def finish(self) -> None:
        """Wait for it. Then any stream may use what it has made."""
        if self._stream is not None:
            self._stream.synchronize()


def pinned(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Memory of the host that the device reads and writes at full speed."""
    return (
        torch.empty(size, dtype=dtype, device="cpu", pin_memory=True) if device.type == "cuda" else empty(size, dtype)
    )


class HostCopy:
    """Tensors as they are now, in `room`. The script waits for those of the CPU only: a device copies its own within
    its memory, if enough of that is free, and another thread fetches them with :meth:`complete`."""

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
        """In threads of orch's."""
        with self._lock:
            if self._later:
                SideStream(self._device).after(self._made)
            while self._later:
                Tensor.copy_(*self._later[-1])  # returns when it is there
                self._later.pop()


def has_room(device: torch.device, size: int) -> bool:
    """Twice over, beside all that PyTorch has taken: training must not run out of memory because of a copy."""
    free = getattr(_with_streams(device), "mem_get_info", None)
    return free is not None and 2 * size <= free(device)[0]


@functools.cache
def _with_streams(device: torch.device) -> Any:
    module = None if device.type == "cpu" else getattr(torch, device.type)
    return module if hasattr(module, "set_stream") else None
