"""An all-reduce over the TCP links, which adds the members' tensors in one fixed order.

A large tensor is split into chunks that fit in the processor's cache. For each chunk,
:mod:`orch_runtime.protocol.sharding.reduction_routes` decides which members add it and pass it on. One chunk's sum is
sent while the next chunk arrives, so the reduce-scatter and the all-gather overlap. Members without shards contribute
nothing, but receive the sums.
"""

import functools
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec
import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError, ViewBroken
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.reduce.widening import WIDE, ShardWeights, is_single
from orch_runtime.dataplane.tensors.buffer_pool import empty
from orch_runtime.dataplane.tensors.scattered import Value, add, flat_slice, within
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import Fill, Header, Key, Kind, bytes_of
from orch_runtime.dataplane.wire.tree_exchange import check_in
from orch_runtime.protocol.sharding import reduction_routes
from orch_runtime.protocol.sharding.member_tree import RADIX, Sets
from orch_runtime.protocol.sharding.reduction_routes import Chunk
from orch_runtime.protocol.sharding.route_trees import RouteTrees, flat_group
from orch_runtime.protocol.sharding.summation_tree import Subtree, maximal

SMALL_BYTES = 1024 * 1024  # a value is not split if sending it to all neighbours takes at most this many bytes
CHUNK_BYTES = 2 * 1024 * 1024

_ADDED_IN = {torch.float16: torch.float32, torch.bfloat16: torch.float32}
_SUMMED = (torch.float32, torch.float64, torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8)

ShardAssignment = Sequence[Collection[Shard]]  # the shards of each member


@dataclass(frozen=True)
class Operation:
    """The description of an all-reduce: sum or mean, dtype and shape. It must be the same for all shards."""

    name: Literal["sum", "mean"]
    dtype: torch.dtype
    shape: tuple[int, ...]
    widens: bool = True  # 16-bit floats are added as float32

    @property
    def added_in(self) -> torch.dtype:
        """The dtype in which values are sent and added. Raises StrategyError for a dtype that cannot be reduced."""
        if not self.widens:
            return self.dtype
        dtype = self.dtype.to_real() if self.dtype.is_complex else self.dtype
        dtype = _ADDED_IN.get(dtype, dtype)
        if dtype not in _SUMMED or (self.name == "mean" and not dtype.is_floating_point):
            raise StrategyError(f"there is no {self.name} of {self.dtype}")
        return dtype

    @functools.cached_property
    def size(self) -> int:
        """The number of scalars in the tensor that is all-reduced. A complex number counts as two."""
        return functools.reduce(int.__mul__, self.shape, 2 if self.dtype.is_complex else 1)

    @functools.cached_property
    def signature(self) -> int:
        return zlib.crc32(str(self).encode())

    def flatten(self, value: Tensor) -> Tensor:
        """Return a shard's tensor in the form in which it is added: flat, contiguous and on the CPU."""
        if value.is_complex():
            value = torch.view_as_real(value.resolve_conj())
        return value.reshape(-1).to("cpu", self.added_in).contiguous()

    def shape_result(self, flat: Tensor) -> Tensor:
        """Convert the flat result of an all-reduce back to the shape and dtype of its inputs."""
        if self.dtype.is_complex:
            return torch.view_as_complex(flat.view(*self.shape, 2)).to(self.dtype)
        return flat.view(self.shape).to(self.dtype)

    def __str__(self) -> str:
        return f"{self.name} of {str(self.dtype).removeprefix('torch.')}{list(self.shape)}"


class CursorMismatch(ViewBroken):
    """The error raised when another member's script is at a different point of its training loop than this one's.

    `member` is the other member's index in the view.
    """

    def __init__(self, member: int) -> None:
        super().__init__(f"the script of member {member} is elsewhere")
        self.member = member


def check_mark(mark: int, member: int, header: Header) -> None:
    """Raise CursorMismatch if the sender of a message is at a different point of the training script.

    `member` is the sender, and `mark` is the checksum of this worker's own position.
    """
    if header.mark != mark:
        raise CursorMismatch(member)


class RoundContext:
    """The data shared by a step's collective operations in one view: who computes which shard, and the links."""

    def __init__(
        self,
        step: int,
        assignment: ShardAssignment,
        me: int,
        group: PeerGroup | None,
        shards: int,
        mark: int = 0,
        global_step: int | None = None,
        hosts: Sets = (),
        routes: RouteTrees | None = None,
    ) -> None:
        """Create the context for the collective operations of `step`. `assignment` lists each member's shards.

        `step` counts all steps, including evaluations. `global_step` counts only training steps, and appears in error
        messages. `mark` is a checksum of the point that the training script has reached, which peers compare. `routes`
        has the trees along which large sums travel, by default one flat group.
        """
        self.step = step
        self.global_step = step if global_step is None else global_step
        self.mark = mark
        self.me = me
        self.group = group
        self.shards = shards
        self.routes = routes or flat_group(len(assignment))
        self.assignment, self.subtrees = _held(
            tuple(map(tuple, assignment)), shards
        )  # by member: its shards, and its partials
        self.hosts = hosts or (tuple(range(len(assignment))),)


@functools.lru_cache(maxsize=64)
def _held(
    assignment: tuple[tuple[Shard, ...], ...], shards: int
) -> tuple[tuple[tuple[Shard, ...], ...], reduction_routes.Held]:
    return tuple(tuple(sorted(assigned)) for assigned in assignment), tuple(
        maximal(assigned, shards) for assigned in assignment
    )


class Call[Asked](msgspec.Struct):
    """This member's input to one collective operation on a gradient bucket: what to compute, and the local tensors."""

    strategy: str
    bucket: int
    round: int
    operation: Asked
    partials: Mapping[Subtree, Value]  # of this member's shards; without `spare`, the round must only read them
    weights: ShardWeights | None = None  # given if single shards and the result are 16-bit: see `widening.py`
    spare: Tensor | None = None  # memory that may take the result, and that begins with one of the partial sums

    def dtype_of(self: Call[Operation], subtree: Subtree) -> torch.dtype:
        """Return the dtype for sending the sum over the range of shards `subtree`.

        A single shard's 16-bit gradient is sent as it is, but a sum of several may need float32.
        """
        return self.operation.added_in if self.weights is None or is_single(subtree) else WIDE

    def conclude(self: Call[Operation], total: Tensor, shards: int, out: Tensor) -> None:
        """Write the all-reduce's result to `out`, given the sum over all shards in `total`.

        For a mean, `total` is divided by the number of `shards`. For a sum, it is copied.
        """
        if self.weights is not None:
            self.weights.conclude(total, out)
        elif self.operation.name == "mean":
            torch.mul(total, _reciprocal(shards, total.dtype), out=out)
        elif total is not out:
            out.copy_(total)


@functools.cache
def _reciprocal(count: int, dtype: torch.dtype) -> Tensor:
    """Return ``1 / count`` as torch converts it to multiply a tensor of `dtype`. It would do that in every call."""
    with torch.inference_mode(False):
        return torch.tensor(1.0 / count, dtype=torch.promote_types(dtype, torch.float32), device="cpu")


class Round:
    """One all-reduce (a sum or a mean) that is in progress over the TCP links.

    The I/O loop calls `ended` with the flat result when the last message has arrived. If there is no peer to wait for,
    `ended` is called immediately. The result is written to `out` if that is given.

    By default, the whole tensor is reduced. A member that has only a slice passes `chunks`, which lists the pieces to
    reduce and the members that each piece travels through.

    StrategyError is raised if a peer performs a different operation.
    """

    def __init__(
        self,
        call: Call[Operation],
        context: RoundContext,
        ended: Callable[[Tensor], None],
        out: Tensor | None = None,
        chunks: Sequence[Chunk] | None = None,
    ) -> None:
        operation = call.operation
        self._call = call
        self._context = context
        self._ended = ended
        self._dtype = operation.added_in
        self._signature = operation.signature
        neighbours = min(len(context.subtrees), RADIX) - 1
        may_use_tree = chunks is None and not context.routes.routes_small_tensors
        self._is_small = may_use_tree and operation.size * self._dtype.itemsize * neighbours <= SMALL_BYTES
        if out is None and call.spare is not None and not self._is_small:
            out = call.spare[: operation.size]  # a chunk's sum exists only after all of its partial sums were read
        self._owns_small_sum = self._is_small and out is None
        self._sum = empty(operation.size, self._dtype) if out is None else out
        self._chunks = self._all_chunks() if chunks is None else chunks
        self._waiting: dict[int, int] = {}  # by unfinished chunk: the number of members whose partials are missing
        # received partials and their sums; a peer may be reading them
        self._arrived: dict[int, dict[Subtree, Tensor]] = {}

    def _all_chunks(self) -> Sequence[Chunk]:
        size = self._sum.numel()
        context = self._context
        if self._is_small:
            return reduction_routes.along_tree(size, context.subtrees, context.hosts, context.me, context.shards)
        view = context.subtrees, context.routes, context.me, context.shards
        return reduction_routes.by_trees(size, chunk_size(self._call), *view, self._call.bucket)

    def start(self) -> None:
        """Start the all-reduce: queue this member's outgoing messages, and register those that it expects."""
        call = self._call
        context = self._context
        if context.group is not None and not (
            self._is_small and all(context.subtrees)
        ):  # otherwise all send up the tree
            header = Header(Kind.PARTIALS, context.step, call.bucket, call.round, 0, self._signature, mark=context.mark)
            check_in(context.group, header, functools.partial(self._check, length=0))
        self._waiting = {chunk.number: len(chunk.route.inputs) for chunk in self._chunks}
        if not self._chunks:
            self._ended(self._sum)
        for chunk in self._chunks:
            route = chunk.route
            self._arrived[chunk.number] = {}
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
        return flat_slice(self._sum, chunk.start, chunk.stop)

    def _send_partials(self, chunk: Chunk, values: Mapping[Subtree, Sequence[Tensor]], to: Sequence[int]) -> None:
        if values:
            self._send(Kind.PARTIALS, chunk, [piece for subtree in sorted(values) for piece in values[subtree]], to)

    def _fill_partials(self, member: int, held: Sequence[Subtree], chunk: Chunk, header: Header) -> Fill:
        if self._is_only_addend(held, chunk):
            parts = [self._sum]
        else:
            parts = [empty(chunk.stop - chunk.start, self._call.dtype_of(subtree)) for subtree in held]
        views = [*map(bytes_of, parts)]
        self._check(member, header, sum(map(len, views)))
        yield views
        self._arrived[chunk.number].update(zip(held, parts, strict=True))
        self._waiting[chunk.number] -= 1
        if not self._waiting[chunk.number]:
            self._add_up(chunk)

    def _is_only_addend(self, held: Sequence[Subtree], chunk: Chunk) -> bool:
        """Return whether a peer's partial sums `held` may arrive in the result's memory, which saves an allocation."""
        route = chunk.route
        is_one_addition = len(held) == len(route.inputs) == len(route.additions) == 1 and route.up is None
        return is_one_addition and self._owns_small_sum and self._call.weights is None

    def _add_up(self, chunk: Chunk) -> None:
        """Add the members' partial sums for one chunk of the tensor, and forward the result. All must have arrived.

        The additions can work in place without changing this member's inputs. Those inputs are already added to each
        other as far as possible, so every addition has at least one operand in a temporary buffer.
        """
        route = chunk.route
        scratch = self._arrived[chunk.number]
        out = self._sum_of(chunk)
        values = self._own(chunk) | {subtree: [value] for subtree, value in scratch.items()}
        weights = self._call.weights
        if weights is not None and route.additions and route.up is None:
            weights.write_mean(values, route.additions, out)
            self._end_chunk(chunk, out)
            return
        for left, right, subtree in route.additions:
            for operand in (left, right):
                if weights is not None and is_single(operand):
                    scratch[operand] = weights.widened(operand, values[operand])
                    values[operand] = [scratch[operand]]
            is_total = route.up is None and subtree in route.sums
            target = out if is_total else scratch[left if left in scratch else right]
            add(values.pop(left), values.pop(right), target)
            scratch[subtree] = target
            values[subtree] = [target]
        if route.up is not None:
            self._send_partials(chunk, values, (route.up,))
            return
        [[total, *rest]] = values.values()
        if rest:  # only this member has contributed
            total = torch.cat([total, *rest], out=out)
        self._call.conclude(total, self._context.shards, out)
        self._end_chunk(chunk, out)

    def _fill_sum(self, member: int, chunk: Chunk, header: Header) -> Fill:
        out = self._sum_of(chunk)
        self._check(member, header, out.nbytes)
        yield [bytes_of(out)]
        self._end_chunk(chunk, out)

    def _end_chunk(self, chunk: Chunk, out: Tensor) -> None:
        if chunk.route.down:
            self._send(Kind.SUM, chunk, [out], chunk.route.down)
        del self._waiting[chunk.number], self._arrived[chunk.number]
        if not self._waiting:
            self._ended(self._sum)

    def _send(self, kind: Kind, chunk: Chunk, pieces: Sequence[Tensor], to: Sequence[int]) -> None:
        call = self._call
        context = self._context
        views = [bytes_of(piece) for piece in pieces]
        assert context.group is not None
        key = kind, context.step, call.bucket, call.round, chunk.number
        header = Header(*key, self._signature, sum(map(len, views)), mark=context.mark)
        for member in to:
            context.group.send(member, header, views)

    def _expect(self, member: int, kind: Kind, chunk: Chunk, fill: Callable[[Header], Fill]) -> None:
        assert self._context.group is not None
        key = Key(kind, self._context.step, self._call.bucket, self._call.round, chunk.number)
        self._context.group.expect(member, key, fill)

    def _check(self, member: int, header: Header, length: int) -> None:
        """Verify that a received message matches this all-reduce, before its payload is added.

        The sender's position in the script, the operation and the length must all agree.
        """
        check_mark(self._context.mark, member, header)
        if header.signature != self._signature or header.length != length:
            call = self._call
            context = self._context
            raise StrategyError(
                f"strategy {call.strategy}: members {context.me} and {member} disagree in bucket {call.bucket}, round "
                f"{call.round} of step {context.global_step}: here it is a {call.operation}, there something else; "
                f"every shard must issue the same rounds with the same shapes"
            )


def chunk_size(call: Call[Operation]) -> int:
    """Return the number of elements per chunk for the all-reduce `call`, which sends a large tensor in chunks."""
    return CHUNK_BYTES // (call.operation.added_in if call.weights is None else WIDE).itemsize
