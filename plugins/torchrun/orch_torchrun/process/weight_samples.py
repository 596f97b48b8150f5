"""The evidence of how far a model has been trained: its optimizer's step count, and fingerprints of its weights.

A fingerprint covers the first bytes of a few parameters. In host memory that takes microseconds, so every step gets
one. On a device it would make the script wait for the device, so only the first steps do; that is enough to recognize
a script that starts from the same weights again.
"""

import ctypes
import zlib

import torch
from torch.optim import Optimizer

SAMPLE_BYTES = 256
EXPENSIVE_STEPS = 3


def trained(optimizer: Optimizer) -> list[tuple[int, int]]:
    """Return the group and index of each parameter of an optimizer that requires a gradient."""
    groups = enumerate(optimizer.param_groups)
    return [(at, index) for at, group in groups for index, one in enumerate(group["params"]) if one.requires_grad]


def optimizer_steps(optimizer: Optimizer) -> int:
    """Return the number of steps that an optimizer's state records, or 0 if it records none."""
    states = [state for state in optimizer.state.values() if isinstance(state, dict) and "step" in state]
    return max((int(state["step"]) for state in states), default=0)


class WeightSamples:
    """A choice of an optimizer's parameters. It keeps no reference to them, so that the script can free its model."""

    def __init__(self, optimizer: Optimizer) -> None:
        places = trained(optimizer)
        self._places = sorted({places[0], places[len(places) // 2], places[-1]})
        self._windows: dict[int, tuple[int, ctypes.Array[ctypes.c_char]]] = {}  # id of a parameter -> address, memory

    def fingerprint(self, optimizer: Optimizer, steps: int) -> float | None:
        """Return a positive number that identifies the weights, or None if no more fingerprints can be taken."""
        data = b""
        try:
            for group, index in self._places:
                weight = optimizer.param_groups[group]["params"][index]
                window = self._windows.get(id(weight))
                if window is not None and window[0] == weight.data_ptr():
                    data += window[1].raw
                elif _is_in_host_memory(weight):
                    data += self._open_window(weight)
                elif steps < EXPENSIVE_STEPS:
                    data += _copied(weight)
                else:
                    return None
        except Exception:  # noqa: BLE001 - an unusual optimizer or tensor must not fail the script
            return None
        return float((zlib.crc32(data) << 20) + zlib.adler32(data) % (1 << 20) + 1)  # exact in a double

    def _open_window(self, weight: torch.Tensor) -> bytes:
        """Return a parameter's first bytes, and remember where they are.

        After a pass the processor's caches are cold, and each call into torch takes microseconds. So a parameter is
        examined again only if its address has changed.
        """
        if len(self._windows) > len(self._places):  # the script has replaced parameters
            self._windows.clear()
        memory = (ctypes.c_char * min(weight.nbytes, SAMPLE_BYTES)).from_address(weight.data_ptr())
        self._windows[id(weight)] = weight.data_ptr(), memory
        return memory.raw


def _is_in_host_memory(weight: torch.Tensor) -> bool:
    is_plain = type(weight) in (torch.nn.Parameter, torch.Tensor)
    return is_plain and weight.is_cpu and weight.is_contiguous() and weight.untyped_storage().nbytes() >= weight.nbytes


def _copied(weight: torch.Tensor) -> bytes:
    local = weight.detach()
    if hasattr(local, "to_local"):  # a DTensor, whose other operations may be collectives
        local = local.to_local()
    return repr(local.reshape(-1)[: SAMPLE_BYTES // 4].tolist()).encode()
