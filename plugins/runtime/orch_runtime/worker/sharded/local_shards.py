"""Access to the *local shards* of tensors that PyTorch has split between a worker's processes (DTensors).

orch reduces, sends and stores only plain tensors: of a DTensor, the part that this process holds. Every function here
also accepts a plain tensor, which is its own local shard. The DTensor package is slow to import, so it is imported only
if the script has created one.
"""

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from orch_runtime.worker.internals.torch_private import local_offsets, with_local_shard


@dataclass(frozen=True, slots=True)
class Region:
    """The box that a local shard occupies in its whole tensor. It may be empty, and several processes may hold it."""

    whole: tuple[int, ...]  # the shape of the whole tensor
    offsets: tuple[int, ...]
    shape: tuple[int, ...]

    @property
    def index(self) -> tuple[slice, ...]:
        """The index that selects the local shard from the whole tensor."""
        return tuple(slice(start, start + size) for start, size in zip(self.offsets, self.shape, strict=True))


def is_sharded(value: object) -> bool:
    """Return whether `value` is a DTensor."""
    return hasattr(type(value), "full_tensor")


def local(tensor: Any) -> Tensor:
    """Return the local shard of `tensor`, without copying it."""
    return tensor._local_tensor if is_sharded(tensor) else tensor  # type: ignore[no-any-return]


def region(tensor: Any) -> Region:
    """Return where the local shard of `tensor` lies in the whole tensor."""
    shape = tuple(local(tensor).shape)
    offsets = local_offsets(tensor) if is_sharded(tensor) else (0,) * len(shape)
    return Region(tuple(tensor.shape), offsets, shape)


def whole(tensor: Any) -> Tensor:
    """Return the whole of `tensor`. For a DTensor this is a collective, which all local ranks must call."""
    return tensor.detach().full_tensor() if is_sharded(tensor) else tensor  # type: ignore[no-any-return]


def sharding(tensor: Any) -> tuple[object, ...]:
    """Return a key that is equal for DTensors whose local shards have the same region on every local rank."""
    return tensor.shape, tensor.device_mesh, tensor.placements


def fits(value: Tensor, parameter: Tensor) -> bool:
    """Return whether `value` has the shape of `parameter` or of its local shard."""
    return value.shape in (parameter.shape, local(parameter).shape)


def sharded_like(value: Tensor, parameter: Any) -> Tensor:
    """Return `value`, a local shard or a whole tensor, as a DTensor that is sharded like `parameter`.

    The result shares memory with `value`, so it may be on another device. If `parameter` is plain, `value` is returned.
    """
    if not is_sharded(parameter) or is_sharded(value):
        return value
    if value.shape != local(parameter).shape:
        value = value[region(parameter).index]
    return with_local_shard(parameter, value.detach())


def ready_gradient(parameter: Any) -> Tensor | None:
    """Return the local shard of the gradient of `parameter`, or None if it has none or a collective is still needed."""
    gradient = parameter.grad
    if gradient is None or (is_sharded(gradient) and gradient.placements != parameter.placements):
        return None
    return local(gradient)


def local_gradient(gradient: Any, parameter: Any) -> Tensor | None:
    """Return the part of `gradient` that belongs to the local shard of `parameter`. All local ranks must call this.

    Tensor parallelism may leave a gradient as partial sums, which are added here.
    """
    if not is_sharded(gradient):
        return gradient  # type: ignore[no-any-return]
    if gradient.placements != parameter.placements:
        gradient = gradient.redistribute(placements=parameter.placements)
    return local(gradient)
