"""The assignment of gradients to flat buckets: a pure function of names, shapes, dtypes and the bucket size.

Buckets are filled in reverse parameter order, because backward reaches the last parameters first. Values are added in
float32 (float64 for float64 and complex128 parameters), and complex values are sent as pairs of reals. Frozen
parameters may be left out (see `step/trained_parameters.py`).

Some sync strategies need all gradients at once. They get a *whole* layout, which has a single bucket without a size
limit. That bucket has the widest dtype that any of its parameters needs.

`.grad` is aligned to 64 bytes, as in plain PyTorch, because the order in which some kernels add depends on alignment.
"""

import functools
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from types import NoneType
from typing import Any, overload

import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError, StrategyError
from orch_core.contracts.sync import Bucket, BucketParameter
from orch_runtime.dataplane.tensors import many_tensors
from orch_runtime.dataplane.tensors.scattered import Scattered, Value, empty_on
from orch_runtime.dataplane.tensors.side_stream import pinned
from orch_runtime.dataplane.tensors.sparse_tensors import accumulated
from orch_runtime.dataplane.tensors.split_plan import Part, SplitPlan

ALIGNED = 64  # bytes
LARGE = 1 << 14  # the mean number of reals per parameter from which a bucket is added in place
#: A plain mean has at least this many buckets, because the last one cannot overlap the backward pass,
FEWEST_BUCKETS = 8
SMALLEST_BYTES = 4 << 20  # unless that makes them smaller than this
NARROW = (torch.bfloat16, torch.float16)
CPU = torch.device("cpu")
COUNTS_USERS = hasattr(torch._C, "_storage_Use_Count")  # a private function, which some builds lack
_KIND = attrgetter("dtype", "device")
_METADATA = attrgetter("layout", "requires_grad", "dtype", "device")
_SHAPE = attrgetter("shape")
_DIGITS = bytes.maketrans(b"\0\1", b"01")


@dataclass(frozen=True, slots=True)
class ParameterSpan:
    """The place of one parameter's gradient in a flat gradient bucket: `size` scalars, starting at index `offset`."""

    name: str
    position: int  # among all parameters
    shape: tuple[int, ...]
    dtype: torch.dtype
    offset: int
    size: int
    strides: tuple[int, ...]  # of a contiguous tensor of its shape
    padding: int = 0  # reals between it and the next one


@dataclass(frozen=True)
class BucketLayout:
    index: int
    dtype: torch.dtype  # the dtype in which values are added
    size: int  # reals
    slots: tuple[ParameterSpan, ...]
    in_place: bool = False  # its gradients are large and need no conversion, so they can be added in place
    narrow: torch.dtype | None = None  # the 16-bit dtype of all its gradients, in which they can be kept and sent

    @functools.cached_property
    def positions(self) -> tuple[int, ...]:
        """The indices of this gradient bucket's parameters in the list of all parameters."""
        return tuple(slot.position for slot in self.slots)

    @functools.cached_property
    def by_name(self) -> dict[str, ParameterSpan]:
        return {slot.name: slot for slot in self.slots}

    @functools.cached_property
    def mask(self) -> int:
        """The bit mask of `positions`."""
        return sum(1 << position for position in self.positions)

    def absent(self, presence: int) -> tuple[slice, ...]:
        """Return the ranges of the flat gradient whose parameters are not in the bit mask `presence`.

        Adjacent ranges are merged, so a frozen network is one range and not one for each of its parameters.
        """
        if not self.mask & ~presence:
            return ()
        ranges: list[slice] = []
        for slot in self.slots:
            if slot.size and not presence >> slot.position & 1:
                start = ranges.pop().start if ranges and ranges[-1].stop == slot.offset else slot.offset
                ranges.append(slice(start, slot.offset + slot.size))
        return tuple(ranges)

    def write(self, mean: Tensor, presence: int, parameters: Sequence[Tensor], *, is_free: bool = False) -> None:
        """Add this bucket's flat `mean` gradient to the `.grad` of its parameters.

        `presence` is a bit mask of the `parameters` that had a gradient in this step. The others are skipped. Set
        `is_free` if nothing else needs `mean`, so that `.grad` may use its memory without a copy.
        """
        if is_free and self._hand_over(mean, presence, parameters):
            return
        fresh: tuple[list[Tensor], list[Tensor]] = ([], [])
        added: tuple[list[Tensor], list[Tensor]] = ([], [])
        by_device = {mean.device: mean.contiguous()}
        for slot in self.slots:
            if not presence >> slot.position & 1:
                continue
            parameter = parameters[slot.position]
            if (flat := by_device.get(parameter.device)) is None:
                flat = by_device[parameter.device] = mean.to(parameter.device).contiguous()
            value = _shaped(slot, flat)
            before = parameter.grad
            fits = is_free and parameter.dtype == value.dtype and parameter.is_contiguous()
            if before is None and fits and value.data_ptr() % ALIGNED == 0:
                parameter.grad = value.detach()  # not a view to autograd: scripts may call detach_() on it
            elif before is None:
                parameter.grad = torch.empty_like(parameter, requires_grad=False)
                fresh[0].append(parameter.grad)
                fresh[1].append(value)
            elif before.is_sparse:
                parameter.grad = accumulated(before, value.to(before.dtype))
            else:
                added[0].append(before)
                added[1].append(value.to(before.dtype))
        for change, (targets, values) in ((torch._foreach_copy_, fresh), (torch._foreach_add_, added)):
            if targets:
                with torch.no_grad():
                    change(targets, values)

    def concatenated(self, grads: Sequence[Tensor | None], dtype: torch.dtype) -> Tensor | None:
        """Return this bucket's gradients as a new flat CPU tensor, or None if one is missing or needs a conversion."""
        if self._uniform is None or self._uniform.dtype != dtype:
            return None
        pieces = [*map(grads.__getitem__, self.positions)]
        for at, zeros in self._uniform.paddings:
            pieces.insert(at, zeros)
        flat = many_tensors.concatenated(pieces)
        return flat if flat is not None and (flat.dtype, len(flat), flat.is_cpu) == (dtype, self.size, True) else None

    def fill(self, flat: Tensor, grads: Sequence[Tensor | None]) -> bool:
        """Try to copy this bucket's gradients into `flat`, on any device, checking all of them at once.

        Return False and change nothing if a gradient is missing, does not fit its slot, or needs a conversion.
        """
        pieces: list[Any] = [*map(grads.__getitem__, self.positions)]
        if flat.dtype != (self.narrow or self.dtype) or NoneType in map(type, pieces):
            return False
        usual = (torch.strided, False, flat.dtype, flat.device)
        if not all(map(usual.__eq__, map(_METADATA, pieces))) or [*map(_SHAPE, pieces)] != self._shapes:
            return False
        torch.cat(_padded(self, many_tensors.flattened(pieces, self._not_flat), flat.dtype, flat.device), out=flat)
        return True

    @functools.cached_property
    def _shapes(self) -> list[tuple[int, ...]]:
        return [slot.shape for slot in self.slots]

    @functools.cached_property
    def _not_flat(self) -> list[int]:
        return [index for index, shape in enumerate(self._shapes) if len(shape) != 1]

    def _hand_over(self, mean: Tensor, presence: int, parameters: Sequence[Tensor]) -> bool:
        """Try to set each parameter's `.grad` to a slice of the bucket's `mean` gradient, without copying.

        Return True on success. Return False and change nothing if a slice does not suit some parameter. For example,
        the parameter may have got no gradient in this step, may have another dtype, or may already have a `.grad` to
        add to.
        """
        uniform = self._uniform
        targets = [*map(parameters.__getitem__, self.positions)]
        if uniform is None or self.mask & ~presence or mean.dtype != uniform.dtype or not mean.is_contiguous():
            return False
        if mean.data_ptr() % ALIGNED or not all(map(Tensor.is_contiguous, targets)):
            return False
        if any(parameter.grad is not None for parameter in targets) or {*map(_KIND, targets)} != {_KIND(mean)}:
            return False
        for parameter, part in zip(targets, uniform.parts.split(mean), strict=True):
            parameter.grad = part
        return True

    @functools.cached_property
    def _uniform(self) -> _UniformSlots | None:
        slots = self.slots
        dtype = self.narrow or self.dtype
        if any(slot.dtype != dtype or slot.offset * dtype.itemsize % ALIGNED for slot in slots):
            return None
        paddings = [(at, _zeros(slot.padding, dtype, CPU)) for at, slot in enumerate(slots, 1) if slot.padding]
        parts = SplitPlan([Part(slot.shape, slot.strides, slot.offset) for slot in slots])
        return _UniformSlots(dtype, parts, paddings[::-1])


@dataclass(frozen=True, slots=True)
class _UniformSlots:
    """The precomputed shapes and offsets of a bucket's gradients, used to split or concatenate them all at once.

    This object exists only for buckets whose gradients are aligned in memory and need no dtype conversion.
    """

    dtype: torch.dtype
    parts: SplitPlan
    paddings: Sequence[tuple[int, Tensor]]  # the last first, each with the number of slots before it


@dataclass(frozen=True, slots=True)
class Layout:
    """The division of a job's parameters into gradient buckets."""

    parameters: tuple[ParameterSpan, ...]  # all of them, whether or not they are in a bucket
    bucket_bytes: int
    aligned: bool
    device: torch.device  # of all parameters; the CPU if they are on several
    covered: int = 0  # bit i: parameter i is in a bucket
    buckets: tuple[BucketLayout, ...] = ()
    is_whole: bool = False

    @classmethod
    def of(cls, parameters: Iterable[tuple[str, Tensor]], bucket_bytes: int, *, aligned: bool = False) -> Layout:
        """Divide named parameters into gradient buckets. A parameter larger than `bucket_bytes` gets its own bucket.

        Set `aligned` only if the gradients are simply averaged, so that no sync strategy sees the buckets. It has three
        effects: each gradient starts at a multiple of 64 bytes, 16-bit gradients get separate buckets, and a small
        model gets smaller buckets.
        """
        named = list(parameters)
        spans = tuple(_span(position, name, parameter) for position, (name, parameter) in enumerate(named))
        devices = {parameter.device for _, parameter in named}
        return cls(spans, bucket_bytes, aligned, devices.pop() if len(devices) == 1 else CPU).covering(-1)

    def covering(self, mask: int, first_index: int = 0) -> Layout:
        """Return a new division into buckets that contains only the parameters selected by the bit mask `mask`.

        The buckets are numbered from `first_index`.
        """
        spans = [span for span in reversed(self.parameters) if mask >> span.position & 1 and added_in(span.dtype)]
        limit = sys.maxsize if self.is_whole else self.bucket_bytes
        if self.aligned:
            limit = min(limit, max(SMALLEST_BYTES, 4 * sum(span.size for span in spans) // FEWEST_BUCKETS))
        closed: list[list[ParameterSpan]] = []
        open_: dict[torch.dtype, list[ParameterSpan]] = {}
        for span in spans:
            wide = added_in(span.dtype)
            assert wide is not None
            dtype = torch.float64 if self.is_whole else self._narrow(span) or wide  # the key of the open bucket
            slots = open_.setdefault(dtype, [])
            offset = _end(slots)
            if self.aligned and slots:
                padding = -offset % (ALIGNED // dtype.itemsize)
                slots[-1] = replace(slots[-1], padding=padding)
                offset += padding
            if slots and (offset + span.size) * wide.itemsize > limit:
                closed.append(open_.pop(dtype))
                slots = open_.setdefault(dtype, [])
                offset = 0
            slots.append(replace(span, offset=offset))
        closed.extend(open_.values())
        buckets = tuple(self._bucket(index, slots) for index, slots in enumerate(closed, first_index))
        return replace(self, covered=sum(1 << span.position for span in spans), buckets=buckets)

    def whole(self) -> Layout:
        """Return a layout that merges all gradient buckets into one, for strategies that need all gradients at once.

        Layouts derived from it with :meth:`covering` also have a single bucket.
        """
        return replace(self, aligned=False, is_whole=True).covering(self.covered)

    def with_dtypes_of(self, parameters: Sequence[Tensor]) -> Layout:
        """Return this layout for the present dtypes of `parameters`, which the script may have cast."""
        spans = (
            replace(span, dtype=parameter.dtype) for span, parameter in zip(self.parameters, parameters, strict=True)
        )
        return replace(self, parameters=tuple(spans)).covering(self.covered)

    def _narrow(self, span: ParameterSpan) -> torch.dtype | None:
        return span.dtype if self.aligned and span.dtype in NARROW else None

    def _bucket(self, index: int, slots: list[ParameterSpan]) -> BucketLayout:
        dtype = torch.float64 if any(added_in(slot.dtype) == torch.float64 for slot in slots) else torch.float32
        narrow = self._narrow(slots[0])
        size = _end(slots)
        is_large = self.aligned and self.device == CPU and size >= LARGE * len(slots)
        in_place = is_large and all(slot.dtype == (narrow or dtype) for slot in slots)
        return BucketLayout(index, dtype, size, (*slots[:-1], replace(slots[-1], padding=0)), in_place, narrow)

    def presence(self, grads: Sequence[Tensor | None]) -> int:
        """Return a bit mask in which bit i is set if parameter i has a gradient."""
        return mask_of([grad is not None for grad in grads])

    def flat(self, bucket: BucketLayout) -> Tensor:
        """Allocate an uninitialized host tensor for one shard's gradient of `bucket`."""
        return pinned(bucket.size, bucket.dtype, self.device)

    def weighted(
        self,
        bucket: BucketLayout,
        grads: Sequence[Tensor | None],
        weight: float,
        dtype: torch.dtype,
        out: Tensor | None = None,
    ) -> Value:
        """Return a bucket's gradients multiplied by `weight`, flattened and converted to `dtype`, on their device.

        The result is written to `out` if that is given. Otherwise large gradients may be scaled in place to save a
        copy. They are then returned as a :class:`Scattered`, a sequence of tensors that stands for their concatenation.
        """
        exact = dtype if weight == 1.0 and dtype == bucket.narrow else bucket.dtype
        if out is None and bucket.in_place and dtype == exact == (bucket.narrow or bucket.dtype):
            pieces = self.pieces(bucket, grads)
            if weight != 1.0:
                torch._foreach_mul_(pieces, weight)
            return Scattered(pieces)
        flat = bucket.concatenated(grads, exact) if out is None and self.device == CPU else None
        if flat is None:
            flat = out if out is not None and dtype == exact else empty_on(self.device, bucket.size, exact)
            self.gather(bucket, grads, flat)
        if weight != 1.0:
            flat.mul_(weight)
        return flat if dtype == exact else flat.to(dtype) if out is None else out.copy_(flat)

    def gather(self, bucket: BucketLayout, grads: Sequence[Tensor | None], flat: Tensor) -> None:
        """Copy one bucket's gradients into `flat`; None counts as zeros. Raises ConfigurationError for sparse ones."""
        if bucket.fill(flat, grads):
            return
        narrow = bucket.narrow
        present = [_real(slot, grad, narrow) for slot in bucket.slots if (grad := grads[slot.position]) is not None]
        if not present:
            flat.zero_()
            return
        device = present[0].device
        target = flat if device == flat.device else torch.empty(bucket.size, dtype=flat.dtype, device=device)
        if len(present) == len(bucket.slots) and {(piece.dtype, piece.device) for piece in present} == {
            (flat.dtype, device)
        }:
            torch.cat(_padded(bucket, present, flat.dtype, device), out=target)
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
        """Return a bucket's gradients as separate flat tensors, so that they can be summed in place.

        Missing gradients and the bucket's padding are returned as zeros. The caller may modify all tensors, because any
        gradient to which the script holds a reference is copied first. Raises ConfigurationError for sparse gradients.
        """
        pieces = []
        dtype = bucket.narrow or bucket.dtype
        for slot in bucket.slots:
            # Count the references before `grad` adds one.
            unshared = COUNTS_USERS and references(grads, slot.position) == usual_references()
            grad = grads[slot.position]
            if grad is None:
                pieces.append(torch.zeros(slot.size, dtype=dtype))
            else:
                piece = _real(slot, grad, bucket.narrow)
                pieces.append(piece if unshared else piece.clone())
        return _padded(bucket, pieces, dtype, CPU)

    def weights(self, bucket: BucketLayout, parameters: Sequence[Tensor], name: str | None) -> Tensor:
        """Return a CPU copy of the values of a bucket's parameters, in the bucket's dtype.

        If `name` is None, the result is one flat tensor, arranged like the bucket's gradient. Otherwise it is only the
        parameter with that name, unflattened. Raises StrategyError if the bucket has no such parameter.
        """
        if name is None:
            self.gather(bucket, parameters, flat := torch.empty(bucket.size, dtype=bucket.dtype))
            return flat
        if (slot := bucket.by_name.get(name)) is None:
            raise StrategyError(f"comm.weights: this bucket has no parameter {name!r}; bucket.parameters has the names")
        flat = _real(slot, parameters[slot.position], None).to(CPU, bucket.dtype, copy=True)
        return flat.view(_real_shape(slot))

    def bucket(self, bucket: BucketLayout, flat: Tensor, presence: int) -> Bucket[Tensor]:
        """Wrap the flat gradient of a bucket in the `Bucket` object that a sync strategy receives.

        `presence` is the bit mask of the parameters for which the shard has computed a gradient.

        A strategy that gets all gradients in one bucket always sees the index 0. Internally, that bucket has another
        index when a step repeats the exchange to include newly unfrozen parameters.
        """
        index = 0 if self.is_whole else bucket.index
        return Bucket(index, flat, _Parameters(bucket.slots, flat, presence), bucket.absent(presence))


def mask_of(flags: Sequence[bool]) -> int:
    """Return the integer whose bit i is ``flags[i]``."""
    return int(bytes(reversed(flags)).translate(_DIGITS) or b"0", 2)


def add_up(parameters: Sequence[Tensor], left: Sequence[Tensor | None]) -> None:
    """Add the gradients from before the step back into each parameter's `.grad`.

    `left` has one such gradient or None for each parameter. Where possible, the sum is written into that tensor.
    """
    with torch.no_grad():
        for parameter, before in zip(parameters, left, strict=True):
            if before is not None:
                parameter.grad = before if parameter.grad is None else accumulated(before, parameter.grad)


def references(grads: Sequence[Tensor | None], position: int) -> tuple[int, int]:
    """Return the reference counts of the tensor ``grads[position]`` and of its storage.

    They show whether the user's script still refers to that gradient. Both are 0 if the gradient is None or sparse.
    """
    grad = grads[position]
    if grad is None or grad.layout != torch.strided:
        return 0, 0
    return sys.getrefcount(grad), torch._C._storage_Use_Count(grad.untyped_storage()._cdata)


@functools.cache
def usual_references() -> tuple[int, int]:
    """Return the reference counts of a gradient and its storage when the user's script does not refer to them.

    If :func:`references` returns higher counts for a gradient, the script may still be using it.
    """
    parameter = torch.nn.Parameter(torch.zeros(1))
    parameter.grad = torch.zeros(1)
    return references([parameter.grad], 0)


def added_in(dtype: torch.dtype) -> torch.dtype | None:
    """Return the dtype in which gradients of `dtype` are added, or None if that dtype cannot have gradients."""
    if dtype in (torch.float64, torch.complex128):
        return torch.float64
    return torch.float32 if dtype.is_floating_point or dtype.is_complex else None


class _Parameters(Sequence[BucketParameter[Tensor]]):
    """A lazy sequence of a bucket's parameters: a bucket may hold thousands, and most strategies use none."""

    def __init__(self, slots: tuple[ParameterSpan, ...], flat: Tensor, presence: int) -> None:
        self._slots = slots
        self._flat = flat
        self._presence = presence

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
        view = self._flat[slot.offset : slot.offset + slot.size].view(_real_shape(slot))
        return BucketParameter(slot.name, slot.shape, view, has_grad=bool(self._presence >> slot.position & 1))


def _span(position: int, name: str, parameter: Tensor) -> ParameterSpan:
    size = parameter.numel() * (2 if parameter.dtype.is_complex else 1)
    strides = torch.empty(parameter.shape, device="meta").stride()
    return ParameterSpan(name, position, tuple(parameter.shape), parameter.dtype, 0, size, strides)


def _real_shape(slot: ParameterSpan) -> tuple[int, ...]:
    return (*slot.shape, 2) if slot.dtype.is_complex else slot.shape


def _end(slots: Sequence[ParameterSpan]) -> int:
    return slots[-1].offset + slots[-1].size if slots else 0


def _padded(bucket: BucketLayout, parts: Sequence[Tensor], dtype: torch.dtype, device: torch.device) -> list[Tensor]:
    """Return `parts` with tensors of zeros inserted where the bucket has padding."""
    padded = []
    for slot, part in zip(bucket.slots, parts, strict=True):
        padded.append(part)
        if slot.padding:
            padded.append(_zeros(slot.padding, dtype, device))
    return padded


@functools.cache
def _zeros(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    return torch.zeros(size, dtype=dtype, device=device)


def check_shape(slot: ParameterSpan, grad: Tensor) -> None:
    """Raise ConfigurationError unless `grad` has its parameter's original shape, which `slot` records."""
    if grad.shape != slot.shape:
        raise ConfigurationError(
            f"the gradient of {slot.name} has shape {tuple(grad.shape)}, but the parameter had {slot.shape} when it "
            f"was prepared: parameters must keep their shapes"
        )


def _real(slot: ParameterSpan, grad: Tensor, narrow: torch.dtype | None) -> Tensor:
    """Return `grad` flattened, with each complex number as two real numbers.

    Raises ConfigurationError if the gradient is sparse, or has an unexpected shape or dtype.
    """
    if grad.layout != torch.strided:
        raise ConfigurationError(f"the gradient of {slot.name} has the layout {grad.layout}: make it dense")
    check_shape(slot, grad)
    if narrow is not None and grad.dtype != narrow:
        raise ConfigurationError(
            f"the gradient of {slot.name} is {grad.dtype}, but the parameter was {slot.dtype} when the step began: "
            f"cast the model before the loop over batches, and do not set a parameter's grad_dtype"
        )
    if grad.requires_grad:
        grad = grad.detach()
    if grad.dtype.is_complex:
        grad = torch.view_as_real(grad.resolve_conj())
    return grad.flatten()


def _shaped(slot: ParameterSpan, flat: Tensor) -> Tensor:
    """Return one parameter's part of a contiguous bucket, in the parameter's shape.

    Unless the parameter is complex, this makes only one torch call. For a small parameter, the overhead of a call
    exceeds the cost of the arithmetic.
    """
    if slot.dtype.is_complex:
        pairs = flat.narrow(0, slot.offset, slot.size).clone()  # a view would need an even offset
        return torch.view_as_complex(pairs.view(*slot.shape, 2))
    return flat.as_strided(slot.shape, slot.strides, flat.storage_offset() + slot.offset)
