"""Hooks that make ``optimizer.step()`` with sparse gradients give the same bits on every worker.

On CUDA, two things would let the workers' weights drift apart:

* A sparse tensor with repeated rows, such as SGD's momentum, is added to the weights in any order, unless deterministic
  algorithms are on.
* Adagrad uses its `foreach` kernels unless a parameter group has a sparse gradient, and they round differently. A
  worker that owns only the group's dense parameters would use them, and a worker that also owns the table would not.

The hooks apply on every device, so that tests on CPUs cover them.
"""

from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils import deterministic


class SparseUpdates:
    """The hooks that change the script's settings during a step with sparse gradients, and restore them afterwards."""

    def __init__(self) -> None:
        self._restorers = ExitStack()
        self._open_steps = 0  # an optimizer's subclass runs the hooks again when it calls super().step()

    def watch(self, optimizers: Iterable[Optimizer]) -> None:
        """Install the hooks. They must precede those that remove other members' parameters from the groups."""
        for optimizer in optimizers:
            optimizer.register_step_pre_hook(self._before_step)
            optimizer.register_step_post_hook(self._after_step)

    def restore(self) -> None:
        """Restore the script's settings. An exception in ``step()`` skips the hook that usually does that."""
        if self._open_steps:
            self._open_steps = 0
            self._restorers.close()

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        groups = [group for group in optimizer.param_groups if _has_sparse_gradient(group)]
        if groups or self._open_steps:
            torch.compiler.disable(self._begin)(groups)

    def _after_step(self, *_: Any) -> None:
        if self._open_steps:
            torch.compiler.disable(self._end)()

    def _begin(self, groups: Iterable[dict[str, Any]]) -> None:
        self._open_steps += 1
        for group in groups:
            if "foreach" in group:
                self._restorers.callback(group.update, foreach=group["foreach"])
                group["foreach"] = False
        if not torch.are_deterministic_algorithms_enabled():
            # Unlike use_deterministic_algorithms, this leaves the compiler's settings alone. With "error", an optimizer
            # that uses an operation without a deterministic kernel would no longer run.
            torch.set_deterministic_debug_mode("warn")
            self._restorers.callback(torch.set_deterministic_debug_mode, "default")
            fills: Any = deterministic
            self._restorers.callback(setattr, fills, "fill_uninitialized_memory", fills.fill_uninitialized_memory)
            fills.fill_uninitialized_memory = False

    def _end(self) -> None:
        self._open_steps -= 1
        if not self._open_steps:
            self._restorers.close()


def _has_sparse_gradient(group: dict[str, Any]) -> bool:
    return any((gradient := parameter.grad) is not None and gradient.is_sparse for parameter in group["params"])
