"""``comm.gather``: every shard's value on every member, in the order of shards.

Each member sends the values of its shards to all others in one frame: how many rows each of them has, and their bytes.
Nothing is added up, so the order in which frames arrive changes nothing, and a shard that moves is simply sent by
somebody else.
"""

import functools
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Shard
from orch_core.dataplane.reduce.partials import Partials
from orch_core.dataplane.reduce.rounds import Call, CursorMismatch, RoundContext
from orch_core.dataplane.tensors.buffer_pool import empty_once
from orch_core.dataplane.tensors.scattered import Value
from orch_core.dataplane.wire.tcp import Fill, Header, Key, Kind, bytes_of
from orch_core.protocol.sharding.summation_tree import Subtree, leaf

_ALIGNED = 16  # bytes: as the widest dtype needs it


@dataclass(frozen=True, slots=True)
class Gather:
    """What a shard asks for in one round. It must be the same for all shards."""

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
        """A contribution as it is sent: contiguous, on the CPU."""
        return value.resolve_conj().resolve_neg().cpu().contiguous()

    def __str__(self) -> str:
        shape = "[]" if self.row is None else f"[{', '.join(map(str, ('any', *self.row)))}]"
        return f"gather of {str(self.dtype).removeprefix('torch.')}{shape}"


class Pieces(Partials):
    """This member's values of one gather, by shard."""

    def add(self, shard: Shard, value: Value, *, given: bool = False) -> bool:
        """Take a shard's contribution, by reference."""
        self._sums[leaf(shard)] = value
        return True


class GatherRound:
    """One call while its frames are under way: as :class:`~orch_core.dataplane.reduce.rounds.Round`."""

    def __init__(self, call: Call[Gather], carriers: RoundContext, ended: Callable[[tuple[Tensor, ...]], None]) -> None:
        self._call = call
        self._carriers = carriers
        self._ended = ended
        self._values: dict[Shard, Tensor] = {}
        self._waiting = 0  # members that have not sent their values yet
        self._rows = torch.empty(0)  # of this member's values; peers may read it until the barrier is through

    def start(self) -> None:
        """Queue this member's frames, and say which ones are expected."""
        carriers = self._carriers
        mine = carriers.deal[carriers.me]
        self._values = {shard: _only(self._call.partials, shard) for shard in mine}
        others = [member for member, carried in enumerate(carriers.deal) if carried and member != carriers.me]
        self._waiting = len(others)
        if carriers.group is not None and mine:
            self._rows = _row_counts([self._values[shard] for shard in mine])
            views = [bytes_of(self._rows), *(bytes_of(self._values[shard]) for shard in mine)]
            length = sum(len(view) for view in views)
            call = self._call
            signature = call.operation.signature
            where = (carriers.step, call.bucket, call.round, 0, signature, length)
            for member in carriers.peers:
                carriers.group.send(member, Header(Kind.PARTIALS, *where, mark=carriers.mark), views)
        for member in others:
            assert carriers.group is not None
            key = Key(Kind.PARTIALS, carriers.step, self._call.bucket, self._call.round)
            carriers.group.expect(member, key, functools.partial(self._fill, member=member))
        if not others:
            self._end()

    def _fill(self, header: Header, *, member: int) -> Fill:
        operation, shards = self._call.operation, self._carriers.deal[member]
        if header.mark != self._carriers.mark:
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
        call, carriers = self._call, self._carriers
        return StrategyError(
            f"strategy {call.strategy}: members {carriers.me} and {member} disagree in bucket {call.bucket}, round "
            f"{call.round} of step {carriers.made}: here it is a {call.operation}, there something else; every shard "
            f"must issue the same rounds"
        )


def _only(values: Mapping[Subtree, Value], shard: Shard) -> Tensor:
    value = values[leaf(shard)]
    assert isinstance(value, Tensor)
    return value


def _row_counts(values: Sequence[Tensor]) -> Tensor:
    """How many rows each has, padded such that the values after it are aligned."""
    counts = torch.zeros(_aligned(8 * len(values)) // 8, dtype=torch.int64)
    counts[: len(values)] = torch.tensor([len(value) if value.dim() else 1 for value in values])
    return counts


def _aligned(size: int) -> int:
    return -(-size // _ALIGNED) * _ALIGNED
