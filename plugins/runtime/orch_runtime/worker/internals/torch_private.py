"""Queries and callbacks for which PyTorch has only private interfaces."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch


def call_after_backward(callback: Callable[[], None]) -> None:
    """Run `callback` when the current backward pass ends. Call this from an autograd hook."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def is_in_backward() -> bool:
    """Return whether the autograd engine is running a backward pass in this thread."""
    return torch._C._current_graph_task_id() != -1


def is_alias(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Return whether two tensors share their storage."""
    return torch._C._is_alias_of(first, second)  # type: ignore[attr-defined,no-any-return]


def local_offsets(tensor: Any) -> tuple[int, ...]:
    """Return the index in the whole tensor at which the local shard of a DTensor begins."""
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    return tuple(compute_local_shape_and_global_offset(tensor.shape, tensor.device_mesh, tensor.placements)[1])


def with_local_shard(tensor: Any, shard: torch.Tensor) -> torch.Tensor:
    """Wrap `shard` as this process's part of a new DTensor that is sharded like `tensor`.

    Unlike ``DTensor.from_local``, this does not move `shard` to the mesh's device.
    """
    from torch.distributed.tensor import DTensor
    from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta

    spec = DTensorSpec(tensor.device_mesh, tensor.placements, TensorMeta(tensor.shape, tensor.stride(), shard.dtype))
    result: torch.Tensor = DTensor(shard, spec, requires_grad=False)
    return result


def keeping_versions(tensors: tuple[torch.Tensor, ...]) -> AbstractContextManager[object]:
    """Return a context whose changes to `tensors` a pending backward pass does not notice."""
    return torch.autograd.grad_mode._unsafe_preserve_version_counter(tensors)


def plain_number(tensor: torch.Tensor) -> float:
    """Return the element of a plain tensor. One that autograd has made of a Python number fails in a dispatch mode."""
    with torch._C._DisableTorchDispatch():
        return float(tensor)


def is_in_compiler() -> bool:
    """Return whether `torch.compile` is compiling a function in this thread, so that the script itself is paused."""
    guards = sys.modules.get("torch._guards")
    return guards is not None and guards.CompileContext.try_get() is not None


def has_used_compile() -> bool:
    """Return whether `torch.compile` has traced any function in this process."""
    dynamo = sys.modules.get("torch._dynamo.convert_frame")
    return dynamo is not None and bool(dynamo.input_codes.seen)
