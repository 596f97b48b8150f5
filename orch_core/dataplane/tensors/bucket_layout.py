"""The assignment of gradients to flat buckets: a pure function of names, shapes, dtypes and the bucket size.

Buckets are filled in reverse parameter order, because backward produces the last gradients first. Values are added in
float32 (float64 for float64 and complex128 parameters), and complex values are sent as pairs of reals. Frozen
parameters have a span too, so that a script may unfreeze layers during training.

`.grad` is aligned to 64 bytes, as in plain PyTorch, because some kernels add in a different order otherwise.
"""

import functools
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import overload

import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.sync import Bucket, BucketParameter
from orch_core.dataplane.tensors.buffer_pool import empty
from orch_core.dataplane.tensors.multi_tensor_flat_view import Scattered, Value
from orch_core.dataplane.tensors.side_stream import pinned

ALIGNED = 64  # bytes
LARGE = 1 << 14  # the mean number of reals per parameter from which a bucket is added in place
CPU = torch.device("cpu")


@dataclass(frozen=True, slots=True)
class ParameterSpan:
    """One parameter's part of a bucket: `size` real numbers starting at `offset`."""

    name: str
    position: int  # among the layout's parameters
    shape: tuple[int, ...]
    dtype: torch.dtype
    offset: int
    size: int
    strides: tuple[int, ...]  # of a contiguous tensor of its shape
    padding: int = 0  # reals between it and the next one


@dataclass(frozen=True, slots=True)
class BucketLayout:
    index: int
    dtype: torch.dtype  # the dtype in which values are added
    size: int  # reals
    slots: tuple[ParameterSpan, ...]
    in_place: bool = False  # its gradients are large and need no conversion, so they can be added in place


@dataclass(frozen=True, slots=True)
class Layout:
    """The division of a job's parameters into gradient buckets."""

    buckets: tuple[BucketLayout, ...]
    names: tuple[str, ...]
    device: torch.device = CPU  # of all parameters; the CPU if they are on several

    @classmethod
    def of(cls, parameters: Iterable[tuple[str, Tensor]], bucket_bytes: int, *, aligned: bool = False) -> "Layout":
        """Compute the layout of named parameters. A parameter larger than `bucket_bytes` gets its own bucket.

        With `aligned`, each gradient is padded to start at a multiple of 64 bytes. A strategy that reads the buckets
        would see that padding.
        """
        named = list(parameters)
        closed: list[list[ParameterSpan]] = []
        open_: dict[torch.dtype, list[ParameterSpan]] = {}
        for position in reversed(range(len(named))):
            name, parameter = named[position]
            dtype = gradient_dtype(parameter.dtype)
            if dtype is None:
                continue
            size = parameter.numel() * (2 if parameter.dtype.is_complex else 1)
            slots = open_.setdefault(dtype, [])
            offset = _end(slots)
            if aligned and slots:
                padding = -offset % (ALIGNED // dtype.itemsize)
                slots[-1] = replace(slots[-1], padding=padding)
                offset += padding
            if slots and (offset + size) * dtype.itemsize > bucket_bytes:
                closed.append(open_.pop(dtype))
                slots, offset = open_.setdefault(dtype, []), 0
            shape, strides = tuple(parameter.shape), torch.empty(parameter.shape, device="meta").stride()
            slots.append(ParameterSpan(name, position, shape, parameter.dtype, offset, size, strides))
        closed.extend(open_.values())
        devices = {parameter.device for _, parameter in named}
        on_cpu = devices <= {CPU}
        buckets = tuple(_bucket(index, slots, in_place=aligned and on_cpu) for index, slots in enumerate(closed))
        return cls(buckets, tuple(name for name, _ in named), devices.pop() if len(devices) == 1 else CPU)

    def presence(self, grads: Sequence[Tensor | None]) -> int:
        """Return a bit mask in which bit i is set if parameter i has a gradient."""
        return sum([1 << position for position, grad in enumerate(grads) if grad is not None])

    def flat(self, bucket: BucketLayout) -> Tensor:
        """Allocate an uninitialized host tensor for one shard's gradient of `bucket`."""
        return pinned(bucket.size, bucket.dtype, self.device)

    def weighted(
        self, bucket: BucketLayout, grads: Sequence[Tensor | None], weight: float, dtype: torch.dtype
    ) -> Value:
        """Return a bucket's gradients times `weight`, on their device, scaled in place if that saves a large copy."""
        if not (bucket.in_place and dtype == bucket.dtype):
            return self.weighted_copy(bucket, grads, weight, dtype)
        pieces = self.pieces(bucket, grads)
        if weight != 1.0:
            torch._foreach_mul_(pieces, weight)
        return Scattered(pieces)

    def weighted_copy(
        self, bucket: BucketLayout, grads: Sequence[Tensor | None], weight: float, dtype: torch.dtype
    ) -> Tensor:
        """Return a bucket's gradients times `weight` as a new flat tensor of `dtype`, on their device."""
        size, device = bucket.size, self.device
        flat = empty(size, bucket.dtype) if device == CPU else torch.empty(size, dtype=bucket.dtype, device=device)
        self.gather(bucket, grads if weight else [None] * len(grads), flat)
        if weight != 1.0:
            flat.mul_(weight)
        return flat if dtype == bucket.dtype else flat.to(dtype)

    def gather(self, bucket: BucketLayout, grads: Sequence[Tensor | None], flat: Tensor) -> None:
        """Copy one bucket's gradients into `flat`; None counts as zeros. Raises ConfigurationError for sparse ones."""
        present = [_real(slot, grad) for slot in bucket.slots if (grad := grads[slot.position]) is not None]
        if not present:
            flat.zero_()
            return
        device = present[0].device
        target = flat if device == flat.device else torch.empty(bucket.size, dtype=bucket.dtype, device=device)
        if len(present) == len(bucket.slots) and {(one.dtype, one.device) for one in present} == {(flat.dtype, device)}:
            torch.cat(_padded(bucket, present, device), out=target)
        else:
            if any(slot.padding for slot in bucket.slots):
                target.zero_()
            views = [(target.narrow(0, slot.offset, slot.size), grads[slot.position]) for slot in bucket.slots]
            missing = [view for view, grad in views if grad is None]
            if missing:
                torch._foreach_zero_(missing)
            torch._foreach_copy_([view for view, grad in views if grad is not None], present)
        if target is not flat:
            flat.copy_(target)  # waits for the device

    def pieces(self, bucket: BucketLayout, grads: Sequence[Tensor | None]) -> list[Tensor]:
        """Return the gradients of an in-place bucket as flat tensors, whose concatenation equals what `gather` writes.

        The caller may modify them: a gradient that the script also refers to is copied first. Raises ConfigurationError
        for sparse gradients.
        """
        pieces = []
        for slot in bucket.slots:
            ours = references(grads, slot.position) == usual_references()  # before a local variable adds a reference
            grad = grads[slot.position]
            if grad is None:
                pieces.append(torch.zeros(slot.size, dtype=bucket.dtype))
            else:
                pieces.append(_real(slot, grad) if ours else _real(slot, grad).clone())
        return _padded(bucket, pieces, torch.device("cpu"))

    def bucket(self, bucket: BucketLayout, flat: Tensor) -> Bucket[Tensor]:
        """Wrap the flat gradient of a bucket in the `Bucket` object that a sync strategy receives."""
        return Bucket(bucket.index, flat, _Parameters(bucket.slots, flat))

    def write(
        self,
        means: Sequence[Tensor],
        presence: int,
        parameters: Sequence[Tensor],
        left: Sequence[Tensor | None],
        given: Sequence[bool] = (),
    ) -> None:
        """Write the mean gradients to the parameters' `.grad`, adding them to the earlier gradients in `left`.

        `means` has one flat tensor per bucket. `given` marks those that nothing else needs, whose memory `.grad` may
        use directly. A parameter whose bit in `presence` is clear had no gradient in any shard, and gets back its entry
        of `left`.
        """
        for bucket, mean, free in zip(self.buckets, means, given or [False] * len(means), strict=True):
            fresh: tuple[list[Tensor], list[Tensor]] = ([], [])
            added: tuple[list[Tensor], list[Tensor]] = ([], [])
            by_device = {mean.device: mean.contiguous()}
            for slot in bucket.slots:
                parameter, before = parameters[slot.position], left[slot.position]
                if not presence >> slot.position & 1:
                    parameter.grad = before
                    continue
                if (flat := by_device.get(parameter.device)) is None:
                    flat = by_device[parameter.device] = mean.to(parameter.device).contiguous()
                value = _shaped(slot, flat)
                fits = free and parameter.dtype == bucket.dtype and parameter.is_contiguous()
                if before is None and fits and value.data_ptr() % ALIGNED == 0:
                    parameter.grad = value.detach()  # not a view to autograd: scripts may call detach_() on it
                elif before is None:
                    parameter.grad = torch.empty_like(parameter, requires_grad=False)
                    fresh[0].append(parameter.grad)
                    fresh[1].append(value)
                else:
                    parameter.grad = before
                    added[0].append(before)
                    added[1].append(value.to(before.dtype))
            for change, (targets, values) in ((torch._foreach_copy_, fresh), (torch._foreach_add_, added)):
                if targets:
                    with torch.no_grad():
                        change(targets, values)


def add_up(parameters: Sequence[Tensor], left: Sequence[Tensor | None]) -> None:
    """Set each parameter's `.grad` to its sum with the earlier gradient in `left`, reusing that tensor."""
    with torch.no_grad():
        for parameter, before in zip(parameters, left, strict=True):
            if before is not None:
                parameter.grad = before if parameter.grad is None else before.add_(parameter.grad)


def references(grads: Sequence[Tensor | None], position: int) -> tuple[int, int]:
    """Return the reference counts of the gradient at `position` and of its storage; zeros if it is None or sparse."""
    grad = grads[position]
    if grad is None or grad.layout != torch.strided:
        return 0, 0
    return sys.getrefcount(grad), torch._C._storage_Use_Count(grad.untyped_storage()._cdata)


@functools.cache
def usual_references() -> tuple[int, int]:
    """Return the result of :func:`references` for a gradient to which the script holds no reference."""
    parameter = torch.nn.Parameter(torch.zeros(1))
    parameter.grad = torch.zeros(1)
    return references([parameter.grad], 0)


def gradient_dtype(dtype: torch.dtype) -> torch.dtype | None:
    """Return the dtype in which gradients of `dtype` are added, or None if that dtype cannot have gradients."""
    if dtype in (torch.float64, torch.complex128):
        return torch.float64
    return torch.float32 if dtype.is_floating_point or dtype.is_complex else None


class _Parameters(Sequence[BucketParameter[Tensor]]):
    """A lazy sequence of a bucket's parameters: a bucket may hold thousands, and most strategies use none."""

    def __init__(self, slots: tuple[ParameterSpan, ...], flat: Tensor) -> None:
        self._slots = slots
        self._flat = flat

    def __len__(self) -> int:
        return len(self._slots)

    @overload
    def __getitem__(self, index: int) -> BucketParameter[Tensor]: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[BucketParameter[Tensor]]: ...

    def __getitem__(self, index: int | slice) -> BucketParameter[Tensor] | Sequence[BucketParameter[Tensor]]:
        if isinstance(index, slice):
            return [self[i] for i in range(*index.indices(len(self)))]
        slot = self._slots[index]
        pair = (2,) if slot.dtype.is_complex else ()
        view = self._flat[slot.offset : slot.offset + slot.size].view(slot.shape + pair)
        return BucketParameter(slot.name, slot.shape, view)


def _bucket(index: int, slots: list[ParameterSpan], *, in_place: bool) -> BucketLayout:
    dtype, size = gradient_dtype(slots[0].dtype), _end(slots)
    assert dtype is not None
    in_place = in_place and size >= LARGE * len(slots) and all(slot.dtype == dtype for slot in slots)
    return BucketLayout(index, dtype, size, (*slots[:-1], replace(slots[-1], padding=0)), in_place)


def _end(slots: Sequence[ParameterSpan]) -> int:
    return slots[-1].offset + slots[-1].size if slots else 0


def _padded(bucket: BucketLayout, parts: Sequence[Tensor], device: torch.device) -> list[Tensor]:
    """Return `parts` with tensors of zeros inserted where the bucket has padding."""
    padded = []
    for slot, part in zip(bucket.slots, parts, strict=True):
        padded.append(part)
        if slot.padding:
            padded.append(_zeros(slot.padding, bucket.dtype, device))
    return padded


@functools.cache
def _zeros(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    return torch.zeros(size, dtype=dtype, device=device)


def _real(slot: ParameterSpan, grad: Tensor) -> Tensor:
    """Return a gradient as a flat real tensor. Raises ConfigurationError if it is sparse or has changed shape."""
    if grad.layout != torch.strided:
        raise ConfigurationError(
            f"the gradient of {slot.name} is sparse, which orch cannot add up yet: build its layer with sparse=False"
        )
    if grad.shape != slot.shape:
        raise ConfigurationError(
            f"the gradient of {slot.name} has shape {tuple(grad.shape)}, but the parameter had {slot.shape} when it "
            f"was prepared: parameters must keep their shapes"
        )
    if grad.requires_grad:
        grad = grad.detach()
    if grad.dtype.is_complex:
        grad = torch.view_as_real(grad.resolve_conj())
    return grad.flatten()


def _shaped(slot: ParameterSpan, flat: Tensor) -> Tensor:
    """Return one parameter's part of a contiguous bucket, in the parameter's shape.

    A real parameter takes a single torch call, because each call costs more than a small parameter's arithmetic.
    """
    if slot.dtype.is_complex:
        pairs = flat.narrow(0, slot.offset, slot.size).clone()  # a view would need an even offset
        return torch.view_as_complex(pairs.view(*slot.shape, 2))
    return flat.as_strided(slot.shape, slot.strides, flat.storage_offset() + slot.offset)
