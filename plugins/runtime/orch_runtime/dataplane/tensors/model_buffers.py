"""Synchronization of model buffers, such as BatchNorm's running averages, tables and counters, across shards.

Every pass starts from the buffers as they were at the start of the step. After the step, a buffer that no shard changed
stays as it is. Running means and variances are averaged over the shards, in a fixed order. All other buffers take the
values of shard 0, as under DistributedDataParallel, because a mean of codebooks, queues or pointers is meaningless.

A first all-reduce finds out which buffers any shard has changed. It also carries the buffers of normalization layers,
which change in nearly every step. Further all-reduces carry the other changed buffers, so constant tables cost no
traffic. A buffer whose shape has changed, such as a growing cache, cannot be all-reduced. A final exchange sends shard
0's value and shape of each such buffer to all members.
"""

import functools
import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from orch_core.contracts.errors import LoopError
from orch_core.contracts.sync import Comm
from orch_runtime.dataplane.tensors.buffer_values import BufferValues, Flags, Positions, Replace, bits
from orch_runtime.dataplane.tensors.device_copies import upload
from orch_runtime.dataplane.tensors.dtypes import DTYPES, OPAQUE, name_of

AVERAGED = ("running_mean", "running_var")  # the names in torch's normalization layers
COUNTED = "num_batches_tracked"  # equal in all shards
_DIGITS = 4  # a counter is sent as this many 16-bit digits, which float32 holds exactly


@dataclass(frozen=True, slots=True)
class BufferGroup:
    """A set of buffers that are reduced together in one dtype: float32, float64 or int64."""

    dtype: torch.dtype
    averaged: bool  # averaged over the shards; otherwise taken from shard 0
    is_usual: bool  # they belong to normalization layers, and travel in the first round
    positions: Positions  # among the layout's buffers


@dataclass(frozen=True)
class BufferLayout:
    """The division of a model's buffers into groups, each of which the workers exchange as one tensor."""

    names: tuple[str, ...] = ()
    groups: tuple[BufferGroup, ...] = ()

    @classmethod
    def of(cls, buffers: Iterable[tuple[str, Tensor]]) -> BufferLayout:
        named = list(buffers)
        positions: dict[tuple[torch.dtype, bool, bool], list[int]] = {}
        for position, (name, buffer) in enumerate(named):
            dtype = _added_in(buffer.dtype)
            key = name.rpartition(".")[2]
            averaged = dtype.is_floating_point and key in AVERAGED
            is_usual = dtype == torch.float32 if averaged else key == COUNTED and buffer.dtype == torch.int64
            positions.setdefault((dtype, averaged, is_usual), []).append(position)
        groups = tuple(BufferGroup(*kind, tuple(where)) for kind, where in positions.items())
        return cls(tuple(name for name, _ in named), groups)

    @functools.cached_property
    def _positions(self) -> tuple[Positions, ...]:
        return tuple(group.positions for group in self.groups)

    def capture(self, buffers: Sequence[Tensor], earlier: BufferValues | None = None) -> BufferValues:
        """Return a snapshot of the values of the model's `buffers`.

        `buffers` must be the buffers that this object describes, or an empty sequence. `earlier` may be a previous
        snapshot of them, which makes taking the new one faster.
        """
        if not buffers and earlier is not None and not len(earlier):
            return earlier
        return BufferValues(buffers, self._positions if buffers else (), earlier=earlier)

    async def reduce(self, values: BufferValues, share: float, comm: Comm[Tensor]) -> Tensor:
        """Run the collective operations that combine the model's buffers, such as BatchNorm statistics, across shards.

        `values` is a snapshot of the buffers after one shard's pass. `share` is that shard's relative weight for the
        buffers that are averaged.
        """
        first = [self._flags(values)]
        for group in self.groups:
            if group.is_usual:
                flat = _contribution(group, group.positions, values, share, comm)
                first.append(
                    flat if group.averaged else torch.from_numpy(flat.numpy().view(np.uint16).astype(np.float32))
                )
        changed, reshaped = self._changes(await comm.sum(torch.cat(first)))
        for group in self.groups:
            if not group.is_usual and (positions := _among(group, changed)):
                await comm.sum(_contribution(group, positions, values, share, comm))
        if reshaped:
            await comm.gather(_encode([] if comm.shard else [values[position] for position in reshaped]))
        return torch.empty(0)

    def write(
        self,
        rounds: Sequence[Tensor | tuple[Tensor, ...]],
        shards: int,
        start: BufferValues,
        buffers: Sequence[Tensor],
        replace: Replace,
    ) -> None:
        """Set the model's `buffers` to the values that all members share after a step.

        `rounds` has the results of exchanging the buffers, and `start` is their snapshot from the start of the step.

        Running statistics are averaged, and other changed buffers take the values of shard 0.
        """
        sums = [result for result in rounds if isinstance(result, Tensor)]
        changed, reshaped = self._changes(sums[0])
        end = len(self.names)
        later = iter(sums[1:])
        if not changed.all():
            start.restore(buffers, replace, keeps_versions=True)
        if reshaped:
            for position, value in zip(reshaped, _decode(rounds[-1][0]), strict=True):
                replace(position, value)
        for group in self.groups:
            if group.is_usual:
                positions = group.positions
                begin = end
                end += _size(positions, start) * (1 if group.averaged else _DIGITS)
                total = sums[0][begin:end]
                if not group.averaged:
                    total = torch.from_numpy(total.numpy().astype(np.uint16).view(np.int64))
            elif positions := _among(group, changed):
                total = next(later)
            else:
                continue
            _put(positions, total * (1.0 / shards) if group.averaged else total, start, buffers, changed)

    def _flags(self, values: BufferValues) -> Tensor:
        """Return one flag per buffer: 0 if it is unchanged, 1 if it has changed, and infinity if it is reshaped."""
        flags = values.changed.astype(np.float32)
        for position in values.reshaped:
            if any(position in group.positions for group in self.groups if group.averaged or group.is_usual):
                raise LoopError(
                    f"buffer {self.names[position]} has changed its shape in a pass, but running statistics must have "
                    f"the same shape in all shards: create it in its final shape"
                )
            flags[position] = np.inf
        return torch.from_numpy(flags)

    def _changes(self, first: Tensor) -> tuple[Flags, list[int]]:
        """Return a mask of the model buffers that changed only in value, and the indices of those that changed shape.

        `first` is the result of the step's first all-reduce of buffers. It begins with one number per buffer. That
        number is 0 if no shard has changed the buffer, and infinite if any shard has reshaped it.
        """
        flags = first.numpy()[: len(self.names)]
        reshaped = np.isinf(flags)
        return (flags != 0) & ~reshaped, reshaped.nonzero()[0].tolist()


def _encode(tensors: Sequence[Tensor]) -> Tensor:
    """Return the bytes of a line of JSON with the tensors' dtypes and shapes, followed by their values."""
    line = json.dumps([(name_of(tensor.dtype), tensor.shape) for tensor in tensors]).encode() + b"\n"
    values = (bits(tensor).cpu().numpy().tobytes() for tensor in tensors)
    return torch.frombuffer(bytearray().join([line, *values]), dtype=torch.uint8)


def _decode(encoded: Tensor) -> Iterator[Tensor]:
    line = encoded.numpy().tobytes().partition(b"\n")[0]
    rest = encoded[len(line) + 1 :]
    for dtype, shape in json.loads(line):
        tensor = torch.empty(shape, dtype=DTYPES[dtype])
        tensor.view(-1).view(torch.uint8).copy_(rest[: tensor.nbytes])
        rest = rest[tensor.nbytes :]
        yield tensor


def _among(group: BufferGroup, moved: Flags) -> Positions:
    return tuple(position for position in group.positions if moved[position])


def _contribution(
    group: BufferGroup, positions: Positions, values: BufferValues, share: float, comm: Comm[Tensor]
) -> Tensor:
    """Return one shard's input to the all-reduce of the model buffers with the indices `positions`.

    The result is a flat CPU tensor. Buffers that are averaged are multiplied by `share`, the shard's weight. Other
    buffers must end up with the values of shard 0, so all other shards contribute zeros.
    """
    if not group.averaged and comm.shard:
        return torch.zeros(_size(positions, values), dtype=group.dtype)
    if (flat := values.packed(positions)) is None:
        flat = _together([_reals(values[position], group.dtype) for position in positions])
    flat = flat.to(group.dtype)
    return flat * share if group.averaged and share != 1.0 else flat


def _put(positions: Positions, flat: Tensor, start: BufferValues, buffers: Sequence[Tensor], moved: Flags) -> None:
    """Write new values into those of the model's `buffers` that have changed in this step.

    `flat` has the concatenated values for the buffers with the indices `positions`. `moved` has one flag per model
    buffer, which is true if that buffer has changed.
    """
    if start.packed(positions) is not None:
        start.put(positions, flat, buffers, moved)
        return
    if len({buffers[position].device for position in positions}) == 1:
        flat = upload(flat, buffers[positions[0]].device)
    with torch.no_grad():
        for position, part in zip(positions, flat.split([_size((at,), start) for at in positions]), strict=True):
            if moved[position]:
                buffers[position].copy_(_like(start[position], part))


def _size(positions: Positions, values: BufferValues) -> int:
    """Return the number of elements in the buffers at `positions`; a complex number counts as two."""
    if (flat := values.packed(positions)) is not None:
        return len(flat)
    return sum(values[position].numel() * (2 if values[position].is_complex() else 1) for position in positions)


def _added_in(dtype: torch.dtype) -> torch.dtype:
    if dtype in (torch.float64, torch.complex128):
        return torch.float64
    is_real = (dtype.is_floating_point or dtype.is_complex) and dtype not in OPAQUE
    return torch.float32 if is_real else torch.int64


def _together(parts: Sequence[Tensor]) -> Tensor:
    """Concatenate tensors into one on the CPU. Tensors on different devices are transferred separately."""
    has_several_devices = len({part.device for part in parts}) > 1
    return torch.cat([part.cpu() for part in parts] if has_several_devices else list(parts)).cpu()


def _reals(buffer: Tensor, dtype: torch.dtype) -> Tensor:
    if buffer.is_complex():
        buffer = torch.view_as_real(buffer.resolve_conj())
    elif buffer.dtype in OPAQUE:
        buffer = bits(buffer)
    return buffer.reshape(-1).to(dtype)


def _like(start: Tensor, flat: Tensor) -> Tensor:
    if start.is_complex():
        return torch.view_as_complex(flat.clone().view(*start.shape, 2)).to(start.dtype)  # see bucket_layout.py
    if start.dtype in OPAQUE:
        return flat.view(start.shape).to(bits(start).dtype).view(start.dtype)
    return flat.view(start.shape).to(start.dtype)
