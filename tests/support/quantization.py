"""bitsandbytes for tests: without downloads, and with paged optimizers on the simulated device."""

import importlib
import sys
from typing import Any

import pytest
import torch
from torch import Tensor

from orch_testing import fake_device


def bitsandbytes() -> Any:
    """Import the library without `kernels`, with which it would download code on some CPUs."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "kernels", None)
        return importlib.import_module("bitsandbytes")


def simulate_paging(patch: pytest.MonkeyPatch) -> None:
    """Replace the CUDA calls of 32-bit optimizers. As with a GPU, a paged tensor claims to be on the CPU."""

    def get_paged(*shape: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        tensor = torch.empty(shape, dtype=dtype)
        vars(tensor).update(is_paged=True, page_deviceid=device.index)
        return tensor

    def update(name: str, grad: Tensor, parameter: Tensor, moment: Tensor, *_: object, **__: object) -> None:
        moment.copy_(0.9 * moment.to(grad.device) + grad)
        parameter.sub_(1e-3 * moment.to(grad.device))

    library = bitsandbytes()
    patch.setattr(library.optim.optimizer, "_PAGED_DEVICE_TYPES", (fake_device.NAME,))
    patch.setattr(library.functional, "get_paged", get_paged)
    patch.setattr(library.functional, "fill", Tensor.fill_)
    patch.setattr(library.functional, "prefetch_tensor", lambda _: None)
    patch.setattr(library.functional, "optimizer_update_32bit", update)
    patch.setattr(fake_device.FakeTensor, "data", property(Tensor.detach, lambda *_: None))  # assigned to itself
