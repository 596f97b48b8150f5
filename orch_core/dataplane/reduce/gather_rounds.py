"""The implementation of ``comm.gather``, which delivers every shard's value to every member, in shard order.

Each member sends the values of its shards to all others in one frame: their row counts, then their bytes. Nothing is
added, so the order in which frames arrive does not matter, and a reassigned shard is simply sent by its new member.
"""

import functools
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Shard
from orch_core.dataplane.reduce.partial_sums import Partials
from orch_core.dataplane.reduce.rounds import Call, CursorMismatch, RoundContext
from orch_core.dataplane.tensors.buffer_pool import empty_once
from orch_core.dataplane.tensors.multi_tensor_flat_view import Value
from orch_core.dataplane.wire.tcp_framing import Fill, Header, Key, Kind, bytes_of
from orch_core.protocol.sharding.summation_tree import Subtree, leaf

_ALIGNED = 16  # bytes, as required by the widest dtype


@dataclass(frozen=True, slots=True)
class Gather:
    """The dtype and row shape of a gather round, which must be the same for all shards."""

    dtype: torch.dtype
    row: tuple[int, ...] | None  # the shape without its first dimension; None: a single number

    @classmethod
    def of(cls, value: Tensor) -> "Gather":
        return cls(value.dtype, tuple(value.shape[1:]) if value.dim() else None)

    @property
    def row_bytes(self) -> int:
        return functools.reduce(int.__mul__, self.row or (), self.dtype.itemsize)

    @property
    def signature(self) -> int:
        return zlib.crc32(str(self).encode())

    def flatten(self, value: Tensor) -> Tensor:
        """Return a contribution in the form in which it is sent: contiguous and on the CPU."""
        return value.resolve_conj().resolve_neg().cpu().contiguous()

    def __str__(self) -> str:
        shape = "[]" if self.row is None else f"[{', '.join(map(str, ('any', *self.row)))}]"
        return f"gather of {str(self.dtype).removeprefix('torch.')}{shape}"


class Pieces(Partials):
    """This member's contributions to one gather round, stored by shard without being added."""

    def add(self, shard: Shard, value: Value, *, given: bool = False) -> bool:
        """Store a shard's contribution by reference. Always returns True, because its memory stays in use."""
        self._sums[leaf(shard)] = value
        return True


class GatherRound:
    """One gather in progress over the links: the counterpart of :class:`~orch_core.dataplane.reduce.rounds.Round`."""

    def __init__(self, call: Call[Gather], context: RoundContext, ended: Callable[[tuple[Tensor, ...]], None]) -> None:
        self._call = call
        self._context = context
        self._ended = ended
        self._values: dict[Shard, Tensor] = {}
        self._waiting = 0  # members that have not sent their values yet
        self._rows = torch.empty(0)  # this member's row counts; peers may read them until the barrier completes

    def start(self) -> None:
        """Queue this member's frames, and register the frames that it expects."""
        context = self._context
        mine = context.deal[context.me]
        self._values = {shard: _only(self._call.partials, shard) for shard in mine}
        others = [member for member, carried in enumerate(context.deal) if carried and member != context.me]
        self._waiting = len(others)
        if context.group is not None and mine:
            self._rows = _row_counts([self._values[shard] for shard in mine])
            views = [bytes_of(self._rows), *(bytes_of(self._values[shard]) for shard in mine)]
            length = sum(len(view) for view in views)
            call = self._call
            signature = call.operation.signature
            where = (context.step, call.bucket, call.round, 0, signature, length)
            for member in context.peers:
                context.group.send(member, Header(Kind.PARTIALS, *where, mark=context.mark), views)
        for member in others:
            assert context.group is not None
            key = Key(Kind.PARTIALS, context.step, self._call.bucket, self._call.round)
            context.group.expect(member, key, functools.partial(self._fill, member=member))
        if not others:
            self._end()

    def _fill(self, header: Header, *, member: int) -> Fill:
        operation, shards = self._call.operation, self._context.deal[member]
        if header.mark != self._context.mark:
            raise CursorMismatch(member)
        if header.signature != operation.signature:
            raise self._disagreement(member)
        memory = empty_once(header.length, torch.uint8)
        yield [bytes_of(memory)]
        at = _aligned(8 * len(shards))
        rows = memory[: 8 * len(shards)].view(torch.int64).tolist() if header.length >= at else []
        if len(rows) != len(shards) or min(rows) < 0 or at + sum(rows) * operation.row_bytes != header.length:
            raise self._disagreement(member)
        for shard, count in zip(shards, rows, strict=True):
            size = count * operation.row_bytes
            shape = () if operation.row is None else (count, *operation.row)
            self._values[shard] = memory[at : at + size].view(operation.dtype).view(shape)
            at += size
        self._waiting -= 1
        if not self._waiting:
            self._end()

    def _end(self) -> None:
        self._ended(tuple(self._values[shard] for shard in sorted(self._values)))

    def _disagreement(self, member: int) -> StrategyError:
        call, context = self._call, self._context
        return StrategyError(
            f"strategy {call.strategy}: members {context.me} and {member} disagree in bucket {call.bucket}, round "
            f"{call.round} of step {context.made}: here it is a {call.operation}, there something else; every shard "
            f"must issue the same rounds"
        )


def _only(values: Mapping[Subtree, Value], shard: Shard) -> Tensor:
    value = values[leaf(shard)]
    assert isinstance(value, Tensor)
    return value


def _row_counts(values: Sequence[Tensor]) -> Tensor:
    """Return each value's number of rows as an int64 tensor, padded so that the bytes after it are aligned."""
    counts = torch.zeros(_aligned(8 * len(values)) // 8, dtype=torch.int64)
    counts[: len(values)] = torch.tensor([len(value) if value.dim() else 1 for value in values])
    return counts


def _aligned(size: int) -> int:
    return -(-size // _ALIGNED) * _ALIGNED
