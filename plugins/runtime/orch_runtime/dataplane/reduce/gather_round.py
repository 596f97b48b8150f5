"""The all-gather behind a sync strategy's ``comm.gather``. Every member gets every shard's tensor, in shard order.

Each member sends the values of its shards to all others in one message: their row counts, then their bytes. Nothing is
added, so the order in which messages arrive does not matter, and a reassigned shard is simply sent by its new member.

If not all members have links to each other, small messages are relayed along a spanning tree. Large messages are always
sent directly. The receivers cannot know in advance that a message is large, so its sender announces it along the tree.
"""

import functools
import struct
import zlib
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass

import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.reduce.partial_sums import PartialSums
from orch_runtime.dataplane.reduce.rounds import SMALL_BYTES, Call, RoundContext, check_mark
from orch_runtime.dataplane.tensors.buffer_pool import empty_once
from orch_runtime.dataplane.tensors.scattered import Value
from orch_runtime.dataplane.wire.tcp_framing import Fill, Header, Kind, bytes_of
from orch_runtime.dataplane.wire.tree_exchange import AllGather
from orch_runtime.protocol.sharding.summation_tree import Subtree, leaf

_ALIGNED = 16  # bytes, as required by the widest dtype
_SENDER = struct.Struct("<I")  # begins a relayed message; a notice has nothing else


@dataclass(frozen=True, slots=True)
class Gather:
    """The description of an all-gather: the dtype of its tensors, and their shape without the first dimension.

    Both must be the same for all shards. The first dimension may differ.
    """

    dtype: torch.dtype
    row: tuple[int, ...] | None  # the shape without its first dimension; None: a single number

    @classmethod
    def of(cls, value: Tensor) -> Gather:
        return cls(value.dtype, tuple(value.shape[1:]) if value.dim() else None)

    @property
    def row_bytes(self) -> int:
        return functools.reduce(int.__mul__, self.row or (), self.dtype.itemsize)

    @property
    def signature(self) -> int:
        return zlib.crc32(str(self).encode())

    def flatten(self, value: Tensor) -> Tensor:
        """Return a shard's tensor in the form in which it is sent: contiguous and on the CPU."""
        return value.resolve_conj().resolve_neg().cpu().contiguous()

    def __str__(self) -> str:
        shape = "[]" if self.row is None else f"[{', '.join(map(str, ('any', *self.row)))}]"
        return f"gather of {str(self.dtype).removeprefix('torch.')}{shape}"


class Pieces(PartialSums):
    """The tensors that this member sends in one all-gather, one for each of its shards."""

    def add(self, shard: Shard, value: Value, *, given: bool = False) -> bool:
        """Store a shard's tensor for the all-gather, without copying it.

        The result is always True, which tells the caller that the tensor's memory must not be reused.
        """
        self.sums[leaf(shard)] = value
        return True


class GatherRound:
    """One all-gather that is in progress over the TCP links. It gives every member the tensors of all shards."""

    def __init__(self, call: Call[Gather], context: RoundContext, ended: Callable[[tuple[Tensor, ...]], None]) -> None:
        self._call = call
        self._context = context
        self._ended = ended
        self._values: dict[Shard, Tensor] = {}
        self._waiting = 0  # members that have not sent their values yet
        self._views: list[memoryview] = []  # this member's message; peers may read it until the barrier completes
        self._relay: AllGather | None = None  # peers may read its frames, too
        where = context.step, call.bucket, call.round
        self._header = Header(Kind.PARTIALS, *where, signature=call.operation.signature, mark=context.mark)

    def start(self) -> None:
        """Start the all-gather: queue this member's outgoing messages, and register those that it expects."""
        context = self._context
        group = self._context.group
        local_shards = context.assignment[context.me]
        self._values = {shard: _only(self._call.partials, shard) for shard in local_shards}
        if group is not None and local_shards:
            values = [*self._values.values()]
            self._views = [_row_counts(values), *map(bytes_of, values)]
        if group is None or len(group.tree.roots) == group.members:
            self._exchange_directly(
                Kind.PARTIALS, [member for member, shards in enumerate(context.assignment) if shards]
            )
            return
        is_small = sum(map(len, self._views)) * group.members <= SMALL_BYTES
        message = b"".join([_SENDER.pack(context.me), *(self._views if is_small else ())])
        self._relay = AllGather(group, self._header, self._take_relayed, self._check)
        self._relay.start(message)

    def _take_relayed(self, messages: Sequence[bytearray]) -> None:
        direct = []
        for message in messages:
            (member,) = _SENDER.unpack_from(message)
            if len(message) > _SENDER.size:
                self._take(member, torch.frombuffer(message, dtype=torch.uint8, offset=_SENDER.size).clone())
            elif self._context.assignment[member]:
                direct.append(member)
        self._exchange_directly(Kind.GATHERED, direct)

    def _exchange_directly(self, kind: Kind, senders: Sequence[int]) -> None:
        """Exchange the all-gather's messages over direct links, without relaying them.

        `senders` lists the members that send. This member expects a message from each of the others in that list. If it
        is listed itself, it also sends its own message to all peers.
        """
        context = self._context
        header = replace(self._header, kind=kind, length=sum(map(len, self._views)))
        others = [member for member in senders if member != context.me]
        self._waiting = len(others)
        if context.group is not None:
            for member in context.group.peers if context.me in senders else ():
                context.group.send(member, header, self._views)
            for member in others:
                context.group.expect(member, header.key, functools.partial(self._fill, member=member))
        if not others:
            self._end()

    def _check(self, member: int, header: Header) -> None:
        check_mark(self._context.mark, member, header)
        if header.signature != self._header.signature:
            raise self._disagreement(member)

    def _fill(self, header: Header, *, member: int) -> Fill:
        self._check(member, header)
        memory = empty_once(header.length, torch.uint8)
        yield [bytes_of(memory)]
        self._take(member, memory)
        self._waiting -= 1
        if not self._waiting:
            self._end()

    def _take(self, member: int, memory: Tensor) -> None:
        """Split the message from `member` into one tensor per shard, and store these tensors.

        `memory` holds the message's bytes. The tensors share that memory.
        """
        operation = self._call.operation
        shards = self._context.assignment[member]
        at = _aligned(8 * len(shards))
        raw = bytes_of(memory)
        rows = struct.unpack_from(f"<{len(shards)}q", raw) if len(raw) >= at else ()
        if len(rows) != len(shards) or min(rows) < 0 or at + sum(rows) * operation.row_bytes != len(raw):
            raise self._disagreement(member)
        for shard, count in zip(shards, rows, strict=True):
            size = count * operation.row_bytes
            shape = () if operation.row is None else (count, *operation.row)
            self._values[shard] = memory[at : at + size].view(operation.dtype).view(shape)
            at += size

    def _end(self) -> None:
        self._ended(tuple(self._values[shard] for shard in sorted(self._values)))

    def _disagreement(self, member: int) -> StrategyError:
        call = self._call
        context = self._context
        return StrategyError(
            f"strategy {call.strategy}: members {context.me} and {member} disagree in bucket {call.bucket}, round "
            f"{call.round} of step {context.global_step}: here it is a {call.operation}, there something else; "
            f"every shard must issue the same rounds"
        )


def _only(values: Mapping[Subtree, Value], shard: Shard) -> Tensor:
    value = values[leaf(shard)]
    assert isinstance(value, Tensor)
    return value


def _row_counts(values: Sequence[Tensor]) -> memoryview:
    """Encode the number of rows of each tensor in `values` as a 64-bit integer, for the start of a message.

    The result is padded, so that the tensor data that follow it are aligned.
    """
    counts = bytearray(_aligned(8 * len(values)))
    struct.pack_into(f"<{len(values)}q", counts, 0, *(value.shape[0] if value.ndim else 1 for value in values))
    return memoryview(counts)


def _aligned(size: int) -> int:
    return -(-size // _ALIGNED) * _ALIGNED
