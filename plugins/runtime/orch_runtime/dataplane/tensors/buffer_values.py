"""Snapshots of a model's buffers, which are taken, compared and restored in a few batched operations.

A model may have hundreds of tiny buffers, and each torch call costs more than one of them. So buffers of one kind are
packed into one flat tensor on the host. Large ones are copied one by one, and stay on their device.

Taking and restoring a snapshot does not wait for an accelerator. Only a comparison or a read of the values does.
"""

import ctypes
import functools
import operator
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any, overload

import numpy as np
import torch
from torch import Tensor

from orch_runtime.dataplane.tensors import many_tensors
from orch_runtime.dataplane.tensors.device_copies import HostCopy, upload

PACKED_BYTES = 64 << 10  # a larger buffer is not packed
_PACKED = (torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.int64, torch.int32, torch.bool)
_KIND = operator.attrgetter("shape", "dtype", "device")
_SHAPE = operator.attrgetter("shape")
_DTYPE = operator.attrgetter("dtype")
_VERSION = operator.attrgetter("_version")
_BITS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}

type Flags = np.ndarray[Any, np.dtype[np.bool_]]  # one for each buffer
type Positions = tuple[int, ...]
type Replace = Callable[[int, Tensor], None]  # gives the buffer at a position a value of another shape


@dataclass(frozen=True, slots=True, eq=False)
class _Pack:
    """Several small model buffers of one dtype and device, which are copied and exchanged as one flat tensor."""

    positions: Positions
    indices: np.ndarray[Any, Any]  # the same, for numpy
    starts: np.ndarray[Any, Any]  # of each buffer in the flat tensor
    likes: tuple[Tensor, ...]  # tensors without memory, in the buffers' shapes
    dtype: torch.dtype
    device: torch.device


@dataclass(frozen=True, slots=True, eq=False)
class _Plan:
    packs: tuple[_Pack, ...]
    single: Positions  # the buffers that are in no pack


class _TensorMemory:
    """The memory of contiguous tensors of one dtype and device, which is read and written as one flat tensor."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._views = [tensor.view(-1) for tensor in tensors]
        self._sizes = [*map(len, self._views)]

    def read(self) -> Tensor:
        return torch.cat(self._views)

    def write(self, flat: Tensor) -> None:
        torch._foreach_copy_(self._views, many_tensors.split(flat, self._sizes))


class _HostMemory(_TensorMemory):
    """Direct access to the bytes of CPU tensors, which copies them much faster than torch does.

    This object holds raw addresses, so it becomes invalid if a tensor's memory moves. It avoids the safer
    `Tensor.numpy`, because that makes `resize_` fail, and some modules resize their buffers.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        super().__init__(tensors)
        arrays = ((ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr()) for tensor in tensors)
        self._bytes = [memoryview(array).cast("B") for array in arrays]
        self._parts = [slice(*ends) for ends in pairwise(accumulate(map(len, self._bytes), initial=0))]

    def read(self) -> Tensor:
        return torch.frombuffer(self.read_bytes(), dtype=self._views[0].dtype)

    def read_bytes(self) -> bytearray:
        return bytearray().join(self._bytes)

    def write(self, flat: Tensor) -> None:
        source = flat.view(torch.uint8).numpy().data
        for target, part in zip(self._bytes, self._parts, strict=True):
            target[:] = source[part]
        torch.autograd.graph.increment_version(self._views)  # as an in-place operation of torch would


class _Views:
    """A cache of flat tensor views of a model's small buffers, used to copy many buffers at once.

    Creating these tensor views takes longer than the copy itself, so they are reused while the buffers keep their
    addresses, shapes and dtypes. Comparing addresses is reliable: the cache keeps the old memory alive, so a new tensor
    cannot get the same address.
    """

    def __init__(self, buffers: Sequence[Tensor], groups: tuple[Positions, ...]) -> None:
        self.plan = _plan(groups, tuple(map(_KIND, buffers)))
        self._single = [_KIND(buffers[at]) for at in self.plan.single]
        self._packs = {pack: (_identity(pack, buffers), _memory_of(pack, buffers)) for pack in self.plan.packs}
        self._on_host = [memory for _, memory in self._packs.values() if isinstance(memory, _HostMemory)]

    def fit(self, buffers: Sequence[Tensor]) -> bool:
        """Return whether this object's cached references to the memory of the model's `buffers` are still valid.

        They become invalid when a buffer's shape, dtype or address changes.
        """
        is_packed_alike = all(_identity(pack, buffers) == identity for pack, (identity, _) in self._packs.items())
        return is_packed_alike and self._single == [_KIND(buffers[at]) for at in self.plan.single]

    def of(self, pack: _Pack, buffers: Sequence[Tensor]) -> _TensorMemory | None:
        """Return a cached object that reads and writes a group of model buffers as one flat tensor.

        `pack` says which of `buffers` are in the group. Return None if the group has no such object, or if one of its
        buffers has changed its address, shape or dtype.
        """
        identity, memory = self._packs[pack]
        return memory if _identity(pack, buffers) == identity else None

    def read_bytes(self) -> list[bytearray] | None:
        """Copy the bytes of each group of small model buffers without torch, or return None if some group needs torch.

        This uses cached memory addresses, so the caller must first check with :meth:`fit` that they are still valid.
        """
        return [memory.read_bytes() for memory in self._on_host] if len(self._on_host) == len(self._packs) else None

    def flattened(self, pack: _Pack, buffers: Sequence[Tensor]) -> Tensor:
        """Copy a group of model buffers into one flat tensor. `pack` says which of `buffers` are in the group.

        This uses cached memory addresses, so the caller must first check with :meth:`fit` that they are still valid.
        """
        if (memory := self._packs[pack][1]) is not None:
            return memory.read()
        return torch.cat([buffers[at].detach().reshape(-1) for at in pack.positions])


class _HostFlats:
    """An asynchronous copy of several flat tensors to the host, with one transfer for each device."""

    def __init__(self, flats: dict[Positions, Tensor]) -> None:
        self._keys = [*flats]
        self._copies: list[tuple[dict[Positions, int], HostCopy]] = []  # with the size of each part in bytes
        for device in {flat.device for flat in flats.values()}:
            parts = {key: flat.view(torch.uint8) for key, flat in flats.items() if flat.device == device}
            sizes = {key: len(part) for key, part in parts.items()}
            self._copies.append((sizes, HostCopy(torch.cat([*parts.values()]))))

    def read(self) -> list[bytearray]:
        """Return the bytes of each tensor, and wait for them if they have not arrived."""
        raws: dict[Positions, bytearray] = {}
        for sizes, copy in self._copies:
            parts = copy.flat().split([*sizes.values()])
            raws.update(zip(sizes, (bytearray(part.numpy().data) for part in parts), strict=True))
        return [raws[key] for key in self._keys]


class BufferValues(Sequence[Tensor]):
    """A snapshot of the values of a model's `buffers`.

    Each entry of `groups` lists the indices of buffers that are exchanged together. The small buffers of a group are
    stored in one flat tensor.

    `before` is an optional snapshot to compare with. The attribute `changed` then has a flag for each buffer that says
    whether its bits differ, and `reshaped` lists the indices of buffers whose shapes differ. Large unchanged buffers
    are not copied again, but shared with `before`.

    `earlier` is an optional snapshot that is not compared. Only its cached tensor views are reused, to save time.
    """

    def __init__(
        self,
        buffers: Sequence[Tensor],
        groups: tuple[Positions, ...] = (),
        before: BufferValues | None = None,
        *,
        earlier: BufferValues | None = None,
    ) -> None:
        self._groups = groups
        self._count = len(buffers)
        self._views: _Views = _views_of(buffers, groups, earlier if before is None else before)
        self._plan = plan = self._views.plan
        self._device_flats: dict[Positions, Tensor] = {}  # empty if the buffers were read without torch
        self._stamps = _stamps(buffers) if all(map(_can_overwrite, buffers)) else []  # see `_overwrite`
        if (copies := self._views.read_bytes()) is not None:
            self._arriving: _HostFlats | None = None
            self._bytes = copies
        else:
            self._device_flats = {pack.positions: self._views.flattened(pack, buffers) for pack in plan.packs}
            self._arriving = _HostFlats(self._device_flats)
        self.changed = np.zeros(len(buffers), bool) if before is None else self._compare(before, buffers)
        self.reshaped: list[int] = []
        if before is not None and before._plan is not plan:
            self.reshaped = [at for at, buffer in enumerate(buffers) if buffer.shape != before[at].shape]
        self._tensors: dict[int, Tensor] = {
            at: buffers[at].detach().clone() if before is None or self.changed[at] else before[at] for at in plan.single
        }

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, index: int) -> Tensor: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[Tensor]: ...

    def __getitem__(self, index: int | slice) -> Tensor | Sequence[Tensor]:
        if isinstance(index, slice):
            return [self[at] for at in range(self._count)[index]]
        if (index := range(self._count)[index]) not in self._tensors:
            for pack in self._plan.packs:
                views = torch._utils._unflatten_dense_tensors(self._flats[pack.positions], pack.likes)
                self._tensors.update(zip(pack.positions, views, strict=True))
        return self._tensors[index]

    def after(self, buffers: Sequence[Tensor]) -> BufferValues:
        """Take a new snapshot of `buffers` that records which of them have changed since this snapshot."""
        return BufferValues(buffers, self._groups, self)

    def packed(self, positions: Positions) -> Tensor | None:
        """Return the saved values of the model buffers with the indices `positions`, as one flat CPU tensor.

        Return None unless this snapshot stores exactly those buffers in one tensor.
        """
        return self._flats.get(positions)

    def restore(self, buffers: Sequence[Tensor], replace: Replace, *, keeps_versions: bool = False) -> None:
        """Reset the model's `buffers` to the values in this snapshot.

        A buffer whose shape has changed cannot be overwritten in place, so ``replace(index, value)`` is called for it.
        Pass `keeps_versions` if you then write all buffers that have changed. A graph that has saved any other buffer
        stays valid in that case, even if the script has rewritten that buffer with equal values.
        """
        is_on_device = self._stamps and all(map(_can_overwrite, buffers))
        if is_on_device and _plan(self._groups, tuple(map(_KIND, buffers))) is self._plan:
            self._overwrite(buffers, keeps_versions=keeps_versions)
            return
        now = self.after(buffers)
        if not np.count_nonzero(changed := now.changed):
            return
        for at in now.reshaped:
            replace(at, self[at])
            changed[at] = False
        for positions, flat in (self._device_flats or self._flats).items():
            self.put(positions, flat, buffers, changed)
        with torch.no_grad():
            for at in self._plan.single:
                if changed[at]:
                    buffers[at].copy_(self._tensors[at])

    def put(self, positions: Positions, flat: Tensor, buffers: Sequence[Tensor], wanted: Flags) -> None:
        """Overwrite some of the model's `buffers` with values from the tensor `flat`.

        `flat` has the concatenated values for the buffers with the indices `positions`. `wanted` has one flag per model
        buffer, and a buffer is written only if its flag is set.
        """
        pack = next(pack for pack in self._plan.packs if pack.positions == positions)
        if not len(chosen := wanted[pack.indices].nonzero()[0]):
            return
        flat = upload(flat.to(pack.dtype), pack.device)
        if len(chosen) == len(positions) and (memory := self._views.of(pack, buffers)):
            memory.write(flat)
            return
        views = torch._utils._unflatten_dense_tensors(flat, pack.likes)
        if len(chosen) < len(positions):
            views = [views[at] for at in chosen]
            positions = tuple(positions[at] for at in chosen)
        with torch.no_grad():
            torch._foreach_copy_([buffers[at] for at in positions], views)

    def _overwrite(self, buffers: Sequence[Tensor], *, keeps_versions: bool) -> None:
        """Copy this snapshot into all `buffers`, which costs a device less than the wait for a comparison.

        Most buffers have not changed, and autograd must not take the copy for a change. So a buffer that shows no sign
        of a write is written through `.data`, which leaves its version as it is.
        """
        stamps = zip(buffers, self._stamps, _stamps(buffers), strict=True)
        targets = [buffer.data if keeps_versions or old == now else buffer for buffer, old, now in stamps]
        with torch.no_grad():
            for pack in self._plan.packs:
                values = torch._utils._unflatten_dense_tensors(self._device_flats[pack.positions], pack.likes)
                torch._foreach_copy_([targets[at] for at in pack.positions], values)
            for at in self._plan.single:
                targets[at].copy_(self._tensors[at])

    @functools.cached_property
    def _bytes(self) -> list[bytearray]:
        """The bytes of each group of small buffers. Reading them waits until they have arrived from the device."""
        assert self._arriving is not None
        return self._arriving.read()

    @functools.cached_property
    def _flats(self) -> dict[Positions, Tensor]:
        """Each group of small buffers as a flat CPU tensor. A snapshot that is only compared never needs them."""
        pairs = zip(self._plan.packs, self._bytes, strict=True)
        return {pack.positions: torch.frombuffer(raw, dtype=pack.dtype) for pack, raw in pairs}

    def _compare(self, before: BufferValues, buffers: Sequence[Tensor]) -> Flags:
        if before._plan is not self._plan:  # the script has replaced a buffer with one of another kind
            return np.array([not same_bits(old.cpu(), now.cpu()) for old, now in zip(before, buffers, strict=True)])
        changed = np.zeros(len(buffers), bool)
        if self._plan.single:  # first, so that its wait for the device also serves the small buffers
            changed[_differing((at, before._tensors[at], buffers[at]) for at in self._plan.single)] = True
        for pack, old, now in zip(self._plan.packs, before._bytes, self._bytes, strict=True):
            if old != now:
                integers = f"i{pack.dtype.itemsize}"
                differs = np.frombuffer(old, integers) != np.frombuffer(now, integers)
                changed[pack.indices] = np.logical_or.reduceat(differs, pack.starts)
        return changed


def same_bits(left: Tensor, right: Tensor) -> bool:
    """Return whether two tensors are bitwise equal. Unlike in torch.equal, NaN equals itself and 0.0 is not -0.0."""
    if left.shape != right.shape or left.dtype != right.dtype or left.device != right.device:
        return False
    return torch.equal(bits(left), bits(right))


def bits(tensor: Tensor) -> Tensor:
    """Return a tensor's values as integers with the same bits."""
    plain = tensor.detach().contiguous()
    if plain.is_complex():
        plain = torch.view_as_real(plain.resolve_conj())
    return plain.view(_BITS[plain.dtype.itemsize])


def _differing(pairs: Iterable[tuple[int, Tensor, Tensor]]) -> list[int]:
    """Compare tensors given as (index, old tensor, new tensor), and return the indices of those whose bits differ.

    Each device is synchronized only once.
    """
    positions: list[int] = []
    flags_by_device: dict[torch.device, dict[int, Tensor]] = {}
    for at, old, now in pairs:
        if not now.is_cpu:
            flags_by_device.setdefault(now.device, {})[at] = (bits(old) != bits(now)).any()
        elif not same_bits(old, now):
            positions.append(at)
    for flags in flags_by_device.values():
        positions += [at for at, flag in zip(flags, torch.stack([*flags.values()]).cpu().tolist(), strict=True) if flag]
    return positions


def _identity(pack: _Pack, buffers: Sequence[Tensor]) -> list[object]:
    """Return a list that changes whenever a model buffer in the group `pack` is reallocated, reshaped or cast.

    The list has each buffer's address, contiguity, shape and dtype. It is built with `map`, because a loop is slow.
    """
    tensors = [*map(buffers.__getitem__, pack.positions)]
    return [
        *map(Tensor.data_ptr, tensors),
        *map(Tensor.is_contiguous, tensors),
        *map(_SHAPE, tensors),
        *map(_DTYPE, tensors),
    ]


def _memory_of(pack: _Pack, buffers: Sequence[Tensor]) -> _TensorMemory | None:
    tensors = [buffers[at].detach() for at in pack.positions]
    if not all(tensor.is_contiguous() and tensor.data_ptr() for tensor in tensors):  # a wrapper has no address
        return None
    is_plain = all(type(tensor) is Tensor and tensor.is_cpu and not tensor.is_neg() for tensor in tensors)
    return _HostMemory(tensors) if is_plain else _TensorMemory(tensors)


def _views_of(buffers: Sequence[Tensor], groups: tuple[Positions, ...], known: BufferValues | None) -> _Views:
    fits = known is not None and known._groups == groups and len(known) == len(buffers) and known._views.fit(buffers)
    return known._views if known is not None and fits else _Views(buffers, groups)


def _can_overwrite(buffer: Tensor) -> bool:
    """Return whether `buffer` is on an accelerator and accepts a write, unlike an expanded or an inference tensor."""
    if buffer.is_cpu or buffer.layout is not torch.strided:
        return False
    return buffer.is_contiguous() and not buffer.is_inference()


def _stamps(buffers: Sequence[Tensor]) -> list[tuple[int, int]]:
    """Return each buffer's address and version, which change with every write that autograd can notice."""
    return [*zip(map(Tensor.data_ptr, buffers), map(_VERSION, buffers), strict=True)]


@functools.lru_cache(maxsize=16)
def _plan(groups: tuple[Positions, ...], kinds: tuple[tuple[torch.Size, torch.dtype, torch.device], ...]) -> _Plan:
    together: dict[tuple[int, torch.dtype, torch.device], list[int]] = {}
    for number, group in enumerate(groups):
        for at in group:
            shape, dtype, device = kinds[at]
            if dtype in _PACKED and 0 < shape.numel() * dtype.itemsize <= PACKED_BYTES:
                together.setdefault((number, dtype, device), []).append(at)
    packs = []
    for (_, dtype, device), positions in together.items():
        likes = tuple(torch.empty(kinds[at][0], device="meta") for at in positions)
        sizes = [like.numel() for like in likes]
        packs.append(_Pack(tuple(positions), np.array(positions), np.cumsum([0, *sizes[:-1]]), likes, dtype, device))
    packed = {at for pack in packs for at in pack.positions}
    single = tuple(at for at in range(len(kinds)) if at not in packed)
    return _Plan(tuple(packs), single)
