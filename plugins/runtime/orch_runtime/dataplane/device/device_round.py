"""An all-reduce for tensors that are on an accelerator, or that travel through a process group.

An *island* is a set of members that share a process group. Each member starts with sums over its own shards. The
all-reduce has three stages:

1. On the *way out*, each member receives one slice of every sum in its island, and adds these slices on its device. It
   copies the data that other islands need to the CPU in one transfer.
2. The islands all-reduce their slices over the TCP links.
3. On the *way back*, each member copies its slice of the result to the device in one transfer. An all-gather within the
   island then gives every member all slices.

If there is only one island, nothing is copied to the CPU. A member without a process group is an island by itself, and
its slice is the whole tensor.
"""

from array import array
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import replace
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise

import torch
from torch import Tensor

from orch_core.contracts.errors import ViewBroken
from orch_runtime.dataplane.device.collective import Collective
from orch_runtime.dataplane.device.ordered_calls import OrderedCalls
from orch_runtime.dataplane.device.wait_thread import Job, WaitThread, nothing
from orch_runtime.dataplane.reduce import rounds
from orch_runtime.dataplane.reduce.rounds import Call, Operation, Round, RoundContext, check_mark
from orch_runtime.dataplane.reduce.widening import is_single
from orch_runtime.dataplane.tensors.buffer_pool import empty_once
from orch_runtime.dataplane.tensors.scattered import whole
from orch_runtime.dataplane.tensors.side_stream import moment, pinned
from orch_runtime.dataplane.wire.peer_group import header_buffer
from orch_runtime.dataplane.wire.tcp_framing import Fill, Header, Kind
from orch_runtime.dataplane.wire.tree_exchange import AllGather
from orch_runtime.protocol.sharding import reduction_routes
from orch_runtime.protocol.sharding.member_tree import Sets
from orch_runtime.protocol.sharding.summation_tree import Subtree, joined

OUT = 0
BACK = 1
AHEAD = 2  # how many later buckets are copied to the host while one bucket crosses the links


@dataclass(eq=False, repr=False)
class Island:
    """A scheduler that makes all `members` of a process group issue their collective calls in the same order and step.

    A process group cannot detect mismatched calls. So before any call, the members confirm over the links that they are
    in the same step. This check is called the *roll call*.

    During the roll call, the first member also announces the order in which its backward pass fills the gradient
    buckets. All members use that order, so that a full bucket does not wait for an unfinished one. The order of the
    layers would not do: FSDP, for example, reduces the root module's layers last, even the model's output layer.
    """

    islands: Sets
    members: tuple[int, ...]
    collective: Collective | None
    wait_thread: WaitThread
    _absent: int = 0
    _lag: int = 0
    _buckets: Sequence[int] = ()
    _order: deque[tuple[int, int]] = field(default_factory=deque)
    _ready: dict[tuple[int, int], Job] = field(default_factory=dict)

    def begin(self, context: RoundContext, buckets: Sequence[int], filled: Sequence[int] = ()) -> None:
        """Send the messages with which the members of this process group begin a step's gradient exchange.

        The messages verify that all are in the same step, and fix one order for all-reducing the gradient buckets.
        `buckets` lists the bucket indices. `filled` lists them in the order in which this member's backward pass
        completes them.
        """
        group = context.group
        is_alone = len(self.islands) == 1
        assert group is not None
        self._buckets = buckets
        self._lag = 0 if is_alone else AHEAD
        self._absent = len(self.members) - 1
        if isinstance(self.wait_thread, OrderedCalls):
            self.wait_thread.hold()
            self._lag = 0 if is_alone else len(buckets)  # or a bucket on the links would hold up later calls
        elif not is_alone:
            filled = ()  # islands that wait for each other's buckets must all have one order
        proposal = array("I", filled if context.me == self.members[0] else ()).tobytes()
        self._arrange(proposal)
        header = Header(Kind.ROLL_CALL, context.step, mark=context.mark)
        if is_alone:  # a single island may span any number of hosts
            AllGather(group, header, self._all_answered, partial(check_mark, context.mark)).start(proposal)
            return
        for member in self.members:
            if member != context.me:
                group.send(member, replace(header, length=len(proposal)), [memoryview(proposal)] if proposal else ())
                group.expect(member, header.key, partial(self._answered, member, context.mark))

    def give(self, way: int, bucket: int, job: Job) -> None:
        self._ready[way, bucket] = job._replace(collective=self.collective is not None)
        self._submit_ready()

    def close(self) -> None:
        self._ready.clear()

    def _arrange(self, proposal: bytes | bytearray) -> None:
        """Set the order in which this step's gradient buckets go through the process group.

        `proposal` is a packed array of bucket indices in the desired order. Buckets that it omits come last.
        """
        places = {bucket: at for at, bucket in enumerate(array("I", proposal))}
        buckets = sorted(self._buckets, key=lambda bucket: places.get(bucket, len(places)))
        turns = sorted((at + way * self._lag, way, bucket) for at, bucket in enumerate(buckets) for way in (OUT, BACK))
        self._order = deque((way, bucket) for _, way, bucket in turns)

    def _all_answered(self, proposals: list[bytearray]) -> None:
        self._arrange(max(proposals, key=len))
        self._count(self._absent)

    def _answered(self, member: int, mark: int, header: Header) -> Fill:
        check_mark(mark, member, header)
        proposal = header_buffer(header)
        yield [memoryview(proposal)] if proposal else ()
        if proposal:
            self._arrange(proposal)
        self._count(1)

    def _count(self, present: int) -> None:
        self._absent -= present
        self._submit_ready()

    def _submit_ready(self) -> None:
        while not self._absent and self._order and self._order[0] in self._ready:
            self.wait_thread.give(self._ready.pop(self._order.popleft()))


class DeviceRound:
    """One all-reduce of a flat tensor whose inputs and result are on a device; compare :class:`Round` for the CPU.

    If `pins` is true, copies between device and CPU use pinned memory. PyTorch never returns such memory to the system.
    So pass False while a process group is being created, when the copies may be needed for only a few steps.
    """

    def __init__(
        self,
        call: Call[Operation],
        context: RoundContext,
        ended: Callable[[Tensor], None],
        device: torch.device,
        by: Island | WaitThread,
        *,
        pins: bool,
    ) -> None:
        self._call = call
        self._context = context
        self._ended = ended
        self._by = by
        self._members, self._collective = (
            (by.members, by.collective) if isinstance(by, Island) else ((context.me,), None)
        )
        self._stays = isinstance(by, Island) and len(by.islands) == 1
        size = call.operation.size
        count = len(self._members)
        rank = self._members.index(context.me)
        self._sizes = [stop - start for start, stop in pairwise(reduction_routes.slices(size, count))]
        padded = count * reduction_routes.width(size, count)
        dtype = call.operation.added_in
        self._sum = torch.empty(padded, dtype=dtype, device=device) if call.spare is None else call.spare[:padded]
        self._padded = self._sum.view(count, -1)[rank]
        self._slice = self._padded[: self._sizes[rank]]
        self._summed_at = moment(device)
        self._on_host = partial(pinned, device=device) if pins else empty_once
        self._sliced: dict[Subtree, Tensor] = {}  # on the device, until they are copied to the host
        self._leaving: dict[Subtree, Tensor] = {}  # peers may read these and `_arriving` until the barrier completes
        self._arriving: Tensor | None = None

    def start(self) -> None:
        if self._stays:
            self._give(OUT, Job(nothing, nothing, self._summed_at, call=self._reduce_scatter))
            self._queue_result()
        else:
            self._give(OUT, Job(self._copy_out, self._over_links, self._summed_at, call=self._reduce_scatter))

    def _give(self, way: int, job: Job) -> None:
        if isinstance(self._by, Island):
            self._by.give(way, self._call.bucket, job)
        else:
            self._by.give(job)

    def _over_links(self) -> None:
        call = replace(self._call, partials=self._leaving, spare=None)
        context = self._context
        chunks = None
        if isinstance(self._by, Island):
            sizes = call.operation.size, rounds.chunk_size(call)
            chunks = reduction_routes.by_islands(
                *sizes, context.subtrees, self._by.islands, context.me, context.shards, context.routes, call.bucket
            )
        Round(call, context, self._queue_result, self._arriving, chunks).start()

    def _queue_result(self, *_: Tensor) -> None:
        size = self._call.operation.size
        self._give(BACK, Job(nothing, lambda: self._ended(self._sum[:size]), call=self._all_gather_result))

    # ---------------------------------------------------------------- in the wait thread

    def _reduce_scatter(self) -> None:
        values = {subtree: whole(value).to(self._sum.device) for subtree, value in self._call.partials.items()}
        if self._collective is not None:
            values = self._added(self._scattered(self._collective, values))
        if self._stays:
            [total] = values.values()
            self._call.conclude(total, self._context.shards, self._slice)
        else:
            self._sliced = values

    def _copy_out(self) -> None:
        values, self._sliced = self._sliced, {}
        if size := len(self._slice):
            self._arriving = self._on_host(size, self._sum.dtype)
            for dtype in {value.dtype for value in values.values()}:
                subtrees, parts = zip(*(item for item in values.items() if item[1].dtype == dtype), strict=True)
                host_copy = self._on_host(size * len(parts), dtype).copy_(torch.cat(parts) if parts[1:] else parts[0])
                self._leaving.update(zip(subtrees, host_copy.split(size), strict=True))

    def _scattered(self, collective: Collective, own: dict[Subtree, Tensor]) -> dict[Subtree, Tensor]:
        """Exchange partial sums within the process group, and return this member's slice of each.

        `own` has this member's sums over its shards. A member may have several, so several all-to-all calls may be
        needed: the n-th call carries each member's n-th sum. Sums of different dtypes use separate calls.
        """
        context = self._context
        dtype_of = self._call.dtype_of
        values: dict[Subtree, Tensor] = {}
        subtrees_by_member = [context.subtrees[member] for member in self._members]
        for dtype in dict.fromkeys(dtype_of(subtree) for subtrees in subtrees_by_member for subtree in subtrees):
            held = [[subtree for subtree in subtrees if dtype_of(subtree) == dtype] for subtrees in subtrees_by_member]
            mine = held[self._members.index(context.me)]
            nothing = (self._sum.new_empty(0, dtype=dtype), [0] * len(held))
            for turn in range(max(map(len, held))):
                sent = (own[mine[turn]], self._sizes) if turn < len(mine) else nothing
                sizes = [len(self._slice) * (turn < len(peer_subtrees)) for peer_subtrees in held]
                with _as_view_broken():
                    parts = collective.scatter(*sent, sizes).split(sizes)
                values |= {
                    peer_subtrees[turn]: part
                    for peer_subtrees, part in zip(held, parts, strict=True)
                    if turn < len(peer_subtrees)
                }
        return values

    def _added(self, values: dict[Subtree, Tensor]) -> dict[Subtree, Tensor]:
        """Add up the members' slices of partial sums in place, and return the sums that remain.

        A binary tree over all shards fixes the order of additions. Two slices are added only if they are siblings in
        that tree, so more than one sum may remain.
        """
        weights = self._call.weights

        def operand(subtree: Subtree) -> Tensor:
            value = values.pop(subtree)
            return weights.widened(subtree, [value]) if weights is not None and is_single(subtree) else value

        for left, right, subtree in joined(values, self._context.shards)[0]:
            values[subtree] = operand(left).add_(operand(right))
        return values

    def _all_gather_result(self) -> None:
        if self._arriving is not None:
            self._slice.copy_(self._arriving)
        if self._collective is not None:
            with _as_view_broken():
                self._collective.gather(self._padded, self._sum)


@contextmanager
def _as_view_broken() -> Iterator[None]:
    """Convert a RuntimeError from a process group into ViewBroken, so that the step is retried in a new view.

    This does not hide a fault of the worker's own device. The retry uses the TCP links, and meets that fault again.
    """
    try:
        yield
    except RuntimeError as error:
        raise ViewBroken(f"the collective has failed: {error}") from None
