"""Isolation of orch's tensor code from the thread-wide modes that a script may enable.

`torch.autocast`, `torch.set_default_device` and `with torch.device(...)` must not affect what orch and sync strategies
compute on the CPU: sums would be rounded, and new tensors would be on the wrong device.
"""

import functools
from collections.abc import Callable

import torch


def in_plain_mode[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function to run without gradients, without CPU autocast, and with the CPU as the default device."""

    @functools.wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        had_gradients = torch.is_grad_enabled()
        torch._C._set_grad_enabled(False)  # what torch.no_grad() does, in a fifth of its time
        try:
            if not torch.is_autocast_enabled("cpu") and _has_no_default_device():
                return function(*args, **kwargs)
            with torch.autocast("cpu", enabled=False), torch.device("cpu"):
                return function(*args, **kwargs)
        finally:
            torch._C._set_grad_enabled(had_gradients)

    return run


def _has_no_default_device() -> bool:
    """Return whether new tensors are certainly on the CPU. Creating one to find out would take ten times as long."""
    return not torch._C._len_torch_function_stack() and torch._C._get_default_device() == "cpu"
