"""Synchronization of model buffers, such as BatchNorm's running averages, tables and counters, across shards.

Every pass starts from the buffers as they were at the start of the step. After the step, a buffer that no shard changed
is unchanged, and running means and variances become the canonical mean over the shards. All other buffers take the
values of shard 0, as under DistributedDataParallel, because a mean of codebooks, queues or pointers is meaningless. A
step first determines which buffers have changed and sends only those, so constant tables cost nothing.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from orch_core.contracts.sync import Comm
from orch_core.dataplane.tensors.dtypes import OPAQUE

AVERAGED = ("running_mean", "running_var")  # the names in torch's normalization layers
COUNTED = "num_batches_tracked"  # equal in all shards
_BITS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass(frozen=True, slots=True)
class BufferGroup:
    """A set of buffers that are reduced together in one dtype: float32, float64 or int64."""

    dtype: torch.dtype
    averaged: bool  # averaged over the shards; otherwise taken from shard 0
    positions: tuple[int, ...]  # among the layout's buffers


@dataclass(frozen=True, slots=True)
class BufferLayout:
    names: tuple[str, ...] = ()
    groups: tuple[BufferGroup, ...] = ()

    @classmethod
    def of(cls, buffers: Iterable[tuple[str, Tensor]]) -> "BufferLayout":
        named = list(buffers)
        positions: dict[tuple[torch.dtype, bool], list[int]] = {}
        for position, (name, buffer) in enumerate(named):
            dtype = _added_in(buffer.dtype)
            averaged = dtype.is_floating_point and name.rpartition(".")[2] in AVERAGED
            positions.setdefault((dtype, averaged), []).append(position)
        groups = tuple(BufferGroup(*kind, tuple(where)) for kind, where in positions.items())
        return cls(tuple(name for name, _ in named), groups)


def capture(buffers: Sequence[Tensor]) -> list[Tensor]:
    """Return copies of the buffers, each on its own device."""
    return [buffer.detach().clone() for buffer in buffers]


def restore(start: Sequence[Tensor], buffers: Sequence[Tensor]) -> None:
    """Copy the values captured in `start` back into the buffers that have changed."""
    with torch.no_grad():
        for position in _changed(start, buffers):
            buffers[position].copy_(start[position])


def changes(start: Sequence[Tensor], buffers: Sequence[Tensor]) -> dict[int, Tensor]:
    """Return copies of the buffers that differ bitwise from those captured in `start`, by position."""
    return {position: buffers[position].detach().clone() for position in _changed(start, buffers)}


def same_bits(left: Tensor, right: Tensor) -> bool:
    """Return whether two tensors are bitwise equal. Unlike in torch.equal, NaN equals itself and 0.0 is not -0.0."""
    if left.shape != right.shape or left.dtype != right.dtype or left.device != right.device:
        return False
    return torch.equal(_bits(left), _bits(right))


def _changed(start: Sequence[Tensor], buffers: Sequence[Tensor]) -> list[int]:
    """Return the positions of the buffers that differ bitwise from `start`, synchronizing each device only once."""
    changed: list[int] = []
    elsewhere: dict[torch.device, list[int]] = {}
    for position, (before, buffer) in enumerate(zip(start, buffers, strict=True)):
        if before.is_cpu or (before.shape, before.dtype, before.device) != (buffer.shape, buffer.dtype, buffer.device):
            if not same_bits(before, buffer):
                changed.append(position)
        else:
            elsewhere.setdefault(before.device, []).append(position)
    for positions in elsewhere.values():
        befores, nows = ([_bytes(tensors[position]) for position in positions] for tensors in (start, buffers))
        differs = (torch.cat(befores) != torch.cat(nows)).split([len(before) for before in befores])
        flags = torch.stack([part.any() for part in differs]).cpu().tolist()
        changed += [position for position, flag in zip(positions, flags, strict=True) if flag]
    return sorted(changed)


async def reduce_buffers(
    group: BufferGroup, start: Sequence[Tensor], changed: Mapping[int, Tensor], share: float, comm: Comm[Tensor]
) -> Tensor:
    """Reduce a group of buffers for one shard: round 0 finds those that any shard changed, and round 1 adds them.

    `share` is the shard's relative weight in a mean over the shards.
    """
    flags = torch.tensor([position in changed for position in group.positions], dtype=torch.int32)
    moved = _moved(group, await comm.sum(flags))
    if not moved:
        return torch.empty(0, dtype=group.dtype)
    parts = [_reals(changed.get(position, start[position]), group.dtype) for position in moved]
    if group.averaged:
        values = _together(parts)
        return await comm.mean(values if share == 1.0 else values * share)
    return await comm.sum(_together(parts) if comm.shard == 0 else torch.zeros(sum(map(len, parts)), dtype=group.dtype))


def taken_from_first_shard(layout: BufferLayout, rounds: Sequence[tuple[Tensor, Tensor | None]]) -> tuple[str, ...]:
    """Return the names of the changed buffers that take shard 0's values, except BatchNorm's batch counters."""
    found: list[str] = []
    for group, (flags, values) in zip(layout.groups, rounds, strict=True):
        if values is not None and not group.averaged:
            found += [layout.names[position] for position in _moved(group, flags)]
    return tuple(name for name in found if not name.endswith(COUNTED))


def write(
    layout: BufferLayout,
    rounds: Sequence[tuple[Tensor, Tensor | None]],
    start: Sequence[Tensor],
    buffers: Sequence[Tensor],
    put: Callable[[Tensor, Tensor], object] = Tensor.copy_,
) -> None:
    """Set the buffers to the step's results. `rounds` has each group's flags and values."""
    restore(start, buffers)
    with torch.no_grad():
        for group, (flags, values) in zip(layout.groups, rounds, strict=True):
            moved = _moved(group, flags)
            if not moved or values is None:
                continue
            if len({start[position].device for position in moved}) == 1:
                values = values.to(start[moved[0]].device)
            sizes = [start[position].numel() * (2 if start[position].is_complex() else 1) for position in moved]
            for position, flat in zip(moved, torch.split_with_sizes(values, sizes), strict=True):
                put(buffers[position], _like(start[position], flat))


def _moved(group: BufferGroup, flags: Tensor) -> list[int]:
    return [position for position, flag in zip(group.positions, flags.tolist(), strict=True) if flag]


def _added_in(dtype: torch.dtype) -> torch.dtype:
    if dtype in (torch.float64, torch.complex128):
        return torch.float64
    is_real = (dtype.is_floating_point or dtype.is_complex) and dtype not in OPAQUE
    return torch.float32 if is_real else torch.int64


def _together(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate tensors into one on the CPU. Tensors on different devices are transferred separately."""
    alone = len({part.device for part in parts}) > 1
    return torch.cat([part.cpu() for part in parts] if alone else list(parts)).cpu()


def _bytes(tensor: Tensor) -> Tensor:
    return _bits(tensor).reshape(-1).view(torch.uint8)


def _bits(tensor: Tensor) -> Tensor:
    plain = tensor.detach().contiguous()
    if plain.is_complex():
        plain = torch.view_as_real(plain.resolve_conj())
    return plain.view(_BITS[plain.dtype.itemsize])


def _reals(buffer: Tensor, dtype: torch.dtype) -> Tensor:
    if buffer.is_complex():
        buffer = torch.view_as_real(buffer.resolve_conj())
    elif buffer.dtype in OPAQUE:
        buffer = _bits(buffer)
    return buffer.reshape(-1).to(dtype)


def _like(start: Tensor, flat: Tensor) -> Tensor:
    if start.is_complex():
        return torch.view_as_complex(flat.clone().view(*start.shape, 2)).to(start.dtype)  # see bucket_layout.py
    if start.dtype in OPAQUE:
        return flat.view(start.shape).to(_BITS[start.dtype.itemsize]).view(start.dtype)
    return flat.view(start.shape).to(start.dtype)
