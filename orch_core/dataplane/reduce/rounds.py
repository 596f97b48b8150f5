"""Rounds over the group: partials in, canonical sums out.

A big value is cut into chunks, each of which takes a way of :mod:`orch_core.protocol.sharding.routes`: a reduce-scatter and an
all-gather that overlap. A chunk's sum is on its way while the next chunk comes in, and it fits the processor's cache.
Members without shards contribute nothing, but receive the sums.
"""

import functools
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, Literal, TypeVar

import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError, ViewBroken
from orch_core.contracts.ids import Shard
from orch_core.dataplane.tensors.buffer_pool import empty
from orch_core.dataplane.tensors.scattered import Value, add, cut_out, within
from orch_core.dataplane.wire.group import Group
from orch_core.dataplane.wire.tcp import Fill, Header, Key, Kind, bytes_of
from orch_core.protocol.sharding import routes
from orch_core.protocol.sharding.routes import Chunk
from orch_core.protocol.sharding.summation_tree import Subtree, maximal

SMALL_BYTES = 1024 * 1024  # to all other members together: up to here one trip is faster than two
CHUNK_BYTES = 2 * 1024 * 1024

_ADDED_IN = {torch.float16: torch.float32, torch.bfloat16: torch.float32}
_SUMMED = (torch.float32, torch.float64, torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8)

ShardAssignment = Sequence[Collection[Shard]]  # per member the shards it carries
Asked = TypeVar("Asked")  # the kind of operation


@dataclass(frozen=True)
class Operation:
    """What a shard asks for in one round. It must be the same for all shards."""

    name: Literal["sum", "mean"]
    dtype: torch.dtype
    shape: tuple[int, ...]
    widens: bool = True  # numbers of 16 bits are added as float32

    @property
    def added_in(self) -> torch.dtype:
        """The dtype on the wire. Raises StrategyError for one that cannot be summed."""
        if not self.widens:
            return self.dtype
        dtype = self.dtype.to_real() if self.dtype.is_complex else self.dtype
        dtype = _ADDED_IN.get(dtype, dtype)
        if dtype not in _SUMMED or (self.name == "mean" and not dtype.is_floating_point):
            raise StrategyError(f"there is no {self.name} of {self.dtype}")
        return dtype

    @functools.cached_property
    def size(self) -> int:
        """Elements on the wire."""
        return functools.reduce(int.__mul__, self.shape, 2 if self.dtype.is_complex else 1)

    @functools.cached_property
    def signature(self) -> int:
        return zlib.crc32(str(self).encode())

    def flatten(self, value: Tensor) -> Tensor:
        """A contribution as it is added: flat, contiguous, on the CPU."""
        if value.is_complex():
            value = torch.view_as_real(value.resolve_conj())
        return value.reshape(-1).to("cpu", self.added_in).contiguous()

    def shape_result(self, flat: Tensor) -> Tensor:
        """The inverse of :meth:`flatten`, rounded to the contributions' dtype."""
        if self.dtype.is_complex:
            return torch.view_as_complex(flat.view(*self.shape, 2)).to(self.dtype)
        return flat.view(self.shape).to(self.dtype)

    def __str__(self) -> str:
        return f"{self.name} of {str(self.dtype).removeprefix('torch.')}{list(self.shape)}"


class CursorMismatch(ViewBroken):
    """The script of the member with this index is elsewhere in the same step."""

    def __init__(self, member: int) -> None:
        super().__init__(f"the script of member {member} is elsewhere")
        self.member = member


class RoundContext:
    """Which member carries which shards of a step, and the links to them: the same for all rounds of a view."""

    def __init__(
        self,
        step: int,
        deal: ShardAssignment,
        me: int,
        group: Group | None,
        shards: int,
        mark: int = 0,
        made: int | None = None,
        hosts: routes.Sets = (),
    ) -> None:
        """`mark`: a checksum of where the script is. `made`: the steps that it has made before, for messages."""
        self.step = step
        self.made = step if made is None else made
        self.mark = mark
        self.me = me
        self.group = group
        self.shards = shards
        self.peers = group.peers if group is not None else ()
        self.deal, self.subtrees = _held(tuple(map(tuple, deal)), shards)  # by member: its shards, and its partials
        self.hosts = hosts or (tuple(range(len(deal))),)


@functools.lru_cache(maxsize=64)
def _held(deal: tuple[tuple[Shard, ...], ...], shards: int) -> tuple[tuple[tuple[Shard, ...], ...], routes.Held]:
    return tuple(tuple(sorted(carried)) for carried in deal), tuple(maximal(carried, shards) for carried in deal)


@dataclass(slots=True)
class Call(Generic[Asked]):
    """One round of one bucket, as this member takes part in it."""

    strategy: str
    bucket: int
    round: int
    operation: Asked
    partials: Mapping[Subtree, Value]  # of the shards that are dealt to this member


class Round:
    """One call while its frames are under way.

    `ended(sum)` is called when the last frame is in, from within the group's run; or at once, if there is nobody to
    wait for. The sum is flat, and in `out` if that is given. `chunks`: if this member has only a slice of the value.
    Raises StrategyError if another member does something else.
    """

    def __init__(
        self,
        call: Call[Operation],
        carriers: RoundContext,
        ended: Callable[[Tensor], None],
        out: Tensor | None = None,
        chunks: Sequence[Chunk] | None = None,
    ) -> None:
        operation = call.operation
        self._call = call
        self._carriers = carriers
        self._ended = ended
        self._dtype = operation.added_in
        self._signature = operation.signature
        self._sum = empty(operation.size, self._dtype) if out is None else out
        self._chunks = self._all_chunks() if chunks is None else chunks
        self._waiting: dict[int, int] = {}  # by chunk that is not summed yet: members that have not sent their partials
        self._arrived: dict[int, dict[Subtree, Tensor]] = {}  # and what is made of them, which a peer may be reading

    def _all_chunks(self) -> Sequence[Chunk]:
        size, width, where = self._sum.numel(), self._dtype.itemsize, self._carriers
        if size * width * (len(where.subtrees) - 1) <= SMALL_BYTES:
            return routes.at_once(size, where.subtrees, where.me, where.shards)
        return routes.by_hosts(size, CHUNK_BYTES // width, where.subtrees, where.hosts, where.me, where.shards)

    def start(self) -> None:
        """Queue this member's frames, and say which ones are expected."""
        self._waiting = {chunk.number: len(chunk.route.inputs) for chunk in self._chunks}
        if not self._chunks:
            self._ended(self._sum)
        for chunk in self._chunks:
            route, self._arrived[chunk.number] = chunk.route, {}
            if route.beside:
                self._send_partials(chunk, self._own(chunk), route.beside)
            for member, held in route.inputs:
                self._expect(member, Kind.PARTIALS, chunk, functools.partial(self._fill_partials, member, held, chunk))
            if route.up is not None:
                self._expect(route.up, Kind.SUM, chunk, functools.partial(self._fill_sum, route.up, chunk))
            if not route.inputs:
                self._add_up(chunk)

    def _own(self, chunk: Chunk) -> dict[Subtree, list[Tensor]]:
        part = slice(chunk.start, chunk.stop)
        return {subtree: within(value, part) for subtree, value in self._call.partials.items()}

    def _sum_of(self, chunk: Chunk) -> Tensor:
        return cut_out(self._sum, chunk.start, chunk.stop)

    def _send_partials(self, chunk: Chunk, values: Mapping[Subtree, Sequence[Tensor]], to: Sequence[int]) -> None:
        if values:
            self._send(Kind.PARTIALS, chunk, [piece for subtree in sorted(values) for piece in values[subtree]], to)

    def _fill_partials(self, member: int, held: Sequence[Subtree], chunk: Chunk, header: Header) -> Fill:
        count = chunk.stop - chunk.start
        self._check(member, header, count * len(held))
        scratch = empty(count * len(held), self._dtype)
        yield [bytes_of(scratch)]
        parts = [scratch] if len(held) == 1 else torch.split_with_sizes(scratch, [count] * len(held))
        self._arrived[chunk.number].update(zip(held, parts, strict=True))
        self._waiting[chunk.number] -= 1
        if not self._waiting[chunk.number]:
            self._add_up(chunk)

    def _add_up(self, chunk: Chunk) -> None:
        """One half of each addition has arrived, and can take its result: this member's own partials are maximal."""
        route, scratch, out = chunk.route, self._arrived[chunk.number], self._sum_of(chunk)
        values = self._own(chunk) | {subtree: [value] for subtree, value in scratch.items()}
        for left, right, subtree in route.additions:
            target = out if route.up is None and subtree in route.sums else scratch[left if left in scratch else right]
            add(values.pop(left), values.pop(right), target)
            scratch[subtree], values[subtree] = target, [target]
        if route.up is not None:
            self._send_partials(chunk, values, (route.up,))
            return
        [[total, *rest]] = values.values()
        if rest:  # nobody else has a part in it
            total = torch.cat([total, *rest], out=out)
        conclude(total, self._call.operation, self._carriers.shards, out)
        self._end_chunk(chunk, out)

    def _fill_sum(self, member: int, chunk: Chunk, header: Header) -> Fill:
        out = self._sum_of(chunk)
        self._check(member, header, out.numel())
        yield [bytes_of(out)]
        self._end_chunk(chunk, out)

    def _end_chunk(self, chunk: Chunk, out: Tensor) -> None:
        if chunk.route.down:
            self._send(Kind.SUM, chunk, [out], chunk.route.down)
        del self._waiting[chunk.number], self._arrived[chunk.number]
        if not self._waiting:
            self._ended(self._sum)

    def _send(self, kind: Kind, chunk: Chunk, pieces: Sequence[Tensor], to: Sequence[int]) -> None:
        call, where, views = self._call, self._carriers, [bytes_of(piece) for piece in pieces]
        assert where.group is not None
        key = kind, where.step, call.bucket, call.round, chunk.number
        header = Header(*key, self._signature, sum(map(len, views)), mark=where.mark)
        for member in to:
            where.group.send(member, header, views)

    def _expect(self, member: int, kind: Kind, chunk: Chunk, fill: Callable[[Header], Fill]) -> None:
        assert self._carriers.group is not None
        key = Key(kind, self._carriers.step, self._call.bucket, self._call.round, chunk.number)
        self._carriers.group.expect(member, key, fill)

    def _check(self, member: int, header: Header, count: int) -> None:
        """Before anything is added up."""
        if header.mark != self._carriers.mark:
            raise CursorMismatch(member)
        if header.signature != self._signature or header.length != count * self._dtype.itemsize:
            call, carriers = self._call, self._carriers
            raise StrategyError(
                f"strategy {call.strategy}: members {carriers.me} and {member} disagree in bucket {call.bucket}, round "
                f"{call.round} of step {carriers.made}: here it is a {call.operation}, there something else; every "
                f"shard must issue the same rounds with the same shapes"
            )


def conclude(total: Tensor, operation: Operation, shards: int, out: Tensor) -> None:
    """Make the operation's result of the sum over all shards."""
    if operation.name == "mean" and total is out:
        out.mul_(1.0 / shards)
    elif operation.name == "mean":
        torch.mul(total, 1.0 / shards, out=out)
    elif total is not out:
        out.copy_(total)
