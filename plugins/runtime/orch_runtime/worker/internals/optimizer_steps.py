"""Notifications before the step of any optimizer, including those that the script has not given to orch."""

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from orch_runtime.patch_registry import Patch

PATCH = Patch(
    "torch.optim.optimizer.register_optimizer_step_pre_hook",
    reason="Notices an update during a trial, and training outside of run.epochs().",
)

Listener = Callable[[torch.optim.Optimizer], None]

_listeners: list[Listener] = []


@contextmanager
def observed(listener: Listener) -> Iterator[None]:
    """Return a context in which `listener` is called with each optimizer that is about to make a step."""
    _install()
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


@functools.cache
def _install() -> None:
    """Register one hook for good, because PyTorch fails if its hooks change while another thread runs them."""
    PATCH.hook(register_optimizer_step_pre_hook, _before_step)


def _before_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    if not torch.compiler.is_compiling():
        for listener in [*_listeners]:
            listener(optimizer)
