"""A member's communication in a step: the rounds that sum the gradients, and the barrier that ends the step."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from orch_core import failpoints
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import StrategyError
from orch_core.contracts.sync import GradientSync
from orch_runtime.dataplane.device.transport import Transport, TransportOptions
from orch_runtime.dataplane.reduce.rounds import CursorMismatch, RoundContext, ShardAssignment
from orch_runtime.dataplane.reduce.route_comparison import compare_routes
from orch_runtime.dataplane.step import barrier
from orch_runtime.dataplane.step.barrier import BarrierPart
from orch_runtime.dataplane.step.gradient_buckets import GradientBuckets
from orch_runtime.dataplane.step.open_step import OpenStep
from orch_runtime.dataplane.step.overlap import Overlap
from orch_runtime.dataplane.tensors.side_stream import has_room
from orch_runtime.dataplane.wire.peer_group import PeerGroup
from orch_runtime.dataplane.wire.tcp_framing import Kind, UnexpectedFrame
from orch_runtime.dataplane.wire.tree_exchange import all_gather_messages
from orch_runtime.protocol.sharding.route_trees import choose_trees, flat_group

#: Messages of these kinds belong to other operations than a training step.
OTHER_OPERATIONS = frozenset({Kind.EVALUATION, Kind.UPDATE, Kind.ALIGNMENT})


@dataclass(eq=False, repr=False)
class MemberExchange:
    """The connections and routes of the current view, and the operations of a step that use them."""

    buckets: GradientBuckets
    strategy_name: str
    options: TransportOptions
    default_routes: GradientSync[Tensor] | None

    def __post_init__(self) -> None:
        self._routes = flat_group(1)
        self._most_members = 1  # of any view so far
        self.transport = Transport(None, self.buckets.layout.device, self.options)
        self.overlap = Overlap(self.buckets.layout, self.options.overlap)

    def connect(self, group: PeerGroup | None, addresses: Sequence[str], servers: Sequence[int]) -> None:
        """Replace the previous view's transport with one for the members of `group`."""
        strategy = self.buckets.strategy
        # NCCL and gloo can only compute a plain sum among all members. Everything else needs orch's own links.
        adds_on_servers = strategy.adds_on_servers and bool(servers)
        may_use_collective = strategy.is_mean and not adds_on_servers
        options = self.options if may_use_collective else replace(self.options, transport="links")
        self.transport.close()
        self.transport = Transport(group, self.buckets.layout.device, options, addresses, self.transport)
        self._most_members = max(self._most_members, self._members)

    def choose_routes(self, servers: Sequence[int]) -> None:
        """Ask the strategy along which routes the connected members add. Raises StrategyError for invalid routes."""
        self._routes = choose_trees(
            self.buckets.strategy,
            self.strategy_name,
            self.transport.host_names,
            frozenset(servers),
            self.default_routes,
        )

    def must_save_memory(self) -> bool:
        """Return whether this member must avoid keeping an additional copy of the gradients on its accelerator."""
        layout = self.buckets.layout
        if layout.device.type == "cpu":
            return False
        # After a loss, a member may hold partial sums that it never held before. A job that has fitted so far must not
        # run out of memory while it recovers.
        has_lost_members = self._members < self._most_members
        if has_lost_members and self.buckets.shards % self._members:
            return True
        size = sum(bucket.size * bucket.dtype.itemsize for bucket in layout.buckets)
        return not has_room(layout.device, size)

    def context(self, step: OpenStep, assignment: ShardAssignment, me: int, cursor: Cursor | None) -> RoundContext:
        """Return what the rounds of `step` need to know about the view and about this member's place in it."""
        return RoundContext(
            step=step.step,
            assignment=assignment,
            me=me,
            group=self.transport.group,
            shards=self.buckets.shards,
            mark=0 if cursor is None else cursor.checksum,
            global_step=step.global_step,
            hosts=self.transport.hosts,
            routes=self._routes,
        )

    def run_rounds(self, step: OpenStep, context: RoundContext) -> None:
        """Run the rounds of `step` that have not ended yet. Raises ViewBroken if the view ends."""
        is_timed = len(context.hosts) > 1 and step.means
        began = (time.perf_counter(), time.thread_time()) if is_timed else None
        try:
            # Members with different routes would wait for each other forever, so a view's first step compares them.
            # No round of that step has begun earlier: see `GradientReducer.begin_last_pass`.
            if context.group is not None and not self.transport.barriers:
                compare_routes(context.group, step.step, self._routes, self.transport.host_names[context.me])
            step.run_rounds(context, self.transport)
        except UnexpectedFrame as error:
            raise self._explain(error, step) from error
        step.is_summed = True
        if began is not None:
            self.overlap.measured(time.perf_counter() - began[0], time.thread_time() - began[1])

    def pass_barrier(
        self,
        step: OpenStep,
        part: BarrierPart,
        *,
        summed: Callable[[], None],
        push: Callable[[BarrierPart], BarrierPart] | None = None,
    ) -> tuple[BarrierPart, ...]:
        """Send this member's end-of-step report `part`, and return all members' reports in member order.

        See :meth:`GradientReducer.finish` for `summed` and `push`.
        """
        try:
            # A report promises that its sender has all of the step's sums, so the servers' sums must arrive first.
            if push is not None:
                part = push(part)
            summed()
            return self._gather_reports(step, part)
        except UnexpectedFrame as error:
            raise self._explain(error, step) from error

    @property
    def _members(self) -> int:
        return 1 if self.transport.group is None else self.transport.group.members

    def _gather_reports(self, step: OpenStep, part: BarrierPart) -> tuple[BarrierPart, ...]:
        parts = [part]
        if (group := self.transport.group) is not None:
            # The kinds differ so that a member that evaluates notices a member that trains.
            kind = Kind.EVALUATION if step.layout is None else Kind.BARRIER
            own_message = barrier.pack(part)
            messages = all_gather_messages(
                group, kind, step.step, own_message, lambda: failpoints.reach("barrier-sent", step.step)
            )
            parts += [barrier.unpack(message) for message in messages if message != own_message]
        parts.sort(key=lambda part: part.member)
        if wrong := barrier.uncovered(parts, self.buckets.shards):
            raise StrategyError(
                f"shards {list(wrong)} of step {step.global_step} were not carried by exactly one member"
            )
        return tuple(parts)

    def _explain(self, error: UnexpectedFrame, step: OpenStep) -> CursorMismatch | StrategyError:
        """Return an error that explains why a peer has sent an unexpected message.

        Either its script is at a different point, or its sync strategy has requested different operations.
        """
        if any(key.kind in OTHER_OPERATIONS for key in (error.got, *error.expected)):
            return CursorMismatch(error.peer)
        return StrategyError(
            f"strategy {self.strategy_name}: members do not issue the same rounds in step {step.global_step}: "
            f"{error}; every shard must issue the same rounds with the same shapes"
        )
