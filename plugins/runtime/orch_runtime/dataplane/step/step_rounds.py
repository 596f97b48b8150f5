"""The list of rounds that the open step consists of, and the contributions of this member's shards to them.

The *main* rounds are known when the step opens: one per gradient bucket, followed by those for the model's buffers, for
sparse gradients and for carried bytes, in that order. *Extra* rounds follow the barrier if the members' reports show
gradients that the main rounds have not covered. Each of the two sets is an :class:`OpenStep`.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain

import torch
from torch import Tensor

from orch_core.contracts.ids import BEFORE_FIRST_STEP, GlobalStep, Shard, Step
from orch_runtime.dataplane.reduce.widening import UNWEIGHTED, Weight
from orch_runtime.dataplane.step import sparse_gradients
from orch_runtime.dataplane.step.gradient_buckets import GradientBuckets, Release
from orch_runtime.dataplane.step.member_exchange import MemberExchange
from orch_runtime.dataplane.step.open_step import OpenStep
from orch_runtime.dataplane.step.sparse_gradients import NO_MESSAGE
from orch_runtime.dataplane.step.step_results import Decision
from orch_runtime.dataplane.strategy.comm import Reducer, gather_carried
from orch_runtime.dataplane.tensors.bucket_layout import Layout
from orch_runtime.dataplane.tensors.buffer_values import BufferValues
from orch_runtime.dataplane.tensors.model_buffers import BufferLayout
from orch_runtime.protocol.sharding.summation_tree import maximal


class StepRounds:
    """The main rounds of the open step, and its extra rounds if it has any."""

    def __init__(
        self, buckets: GradientBuckets, buffer_layout: BufferLayout, exchange: MemberExchange, *, carries: bool
    ) -> None:
        self._buckets = buckets
        self._buffer_layout = buffer_layout
        self._exchange = exchange
        self.carries = carries
        self.main = OpenStep(BEFORE_FIRST_STEP)
        self.extra: OpenStep | None = None
        self.start_buffers = buffer_layout.capture(())  # the model's buffers when the step began

    @property
    def all(self) -> tuple[OpenStep, ...]:
        return (self.main,) if self.extra is None else (self.main, self.extra)

    @property
    def counted(self) -> Sequence[OpenStep]:
        """The sets of rounds whose sums make up the step's gradient. The extra rounds may replace the main ones."""
        return self._buckets.counted(self.all)

    def mean_gradients(self) -> tuple[Tensor, ...]:
        """Return the mean gradient of each bucket, once all rounds have ended."""
        return tuple([gradient for step in self.counted for gradient in step.gradients()])

    def begin(self, step: Step, global_step: GlobalStep, *, sums: bool = True, layout: Layout | None = None) -> None:
        """Discard all rounds, and create the main rounds of `step`. Without `sums`, the step has only a barrier.

        A `layout` replaces the usual buckets, and also leaves out the round for sparse gradients.
        """
        for rounds in self.all:
            rounds.close()
        self.extra = None
        if not sums:
            self.main = OpenStep(step, global_step=global_step)
            return
        others = []  # in the order of `other_reducers`
        if self._buffer_layout.names:
            others.append("buffers")
        if layout is None and self._buckets.trained.has_sparse:
            others.append(sparse_gradients.ROUND_NAME)
        if self.carries:
            others.append("carried")
        layout = layout or self._buckets.layout
        self.main = OpenStep(step, layout, self._buckets.rounds(layout, others), global_step)

    def begin_extra(self, decision: Decision) -> OpenStep | None:
        """Create and return the rounds for gradients that the main rounds have left out, or None if there are none.

        These are the gradients of newly unfrozen parameters, and sparse gradients when they first occur in a job. The
        members' reports in `decision` show whether there are any.
        """
        main = self.main
        # Extra rounds may remain from an earlier view. All members have now reported in the current view, so none of
        # them can still ask for those sums.
        if self.extra is not None:
            self.extra.close()
            self.extra = None
        uncovered = decision.presence & ~self._buckets.layout.covered
        lacks_sparse = main.sparse is None and decision.sparse_presence
        if main.layout is None or not (uncovered or lacks_sparse):
            return None
        layout, rounds = self._buckets.extra_rounds(uncovered, len(main.buckets))
        if lacks_sparse:
            rounds.append(self._buckets.other_round(len(main.buckets) + len(rounds), sparse_gradients.ROUND_NAME))
        extra = self.extra = OpenStep(main.step, layout, rounds, main.global_step)
        for shard, contribution in main.contributions.items():
            kept = contribution.uncovered or [None] * len(layout.parameters)
            # Sums are formed in place, and a later view may need the shard's own gradients again.
            grads = [None if grad is None else grad.clone() for grad in kept]
            reduces = self._buckets.reduces(extra, grads, contribution.weight)
            extra.contribute(shard, contribution, chain(reduces, _gather_sparse(extra, contribution.sparse_message)))
            self.add_to_means(extra, shard, grads, contribution.weight, lambda positions: None)
        return extra

    def add_to_means(
        self, step: OpenStep, shard: Shard, grads: Sequence[Tensor | None], weight: Weight, release: Release
    ) -> None:
        """Add one shard's gradients to the sums that this member will contribute to the all-reduce.

        This covers the gradient buckets that need a plain mean, and not those for which a plugin's `reduce` runs.
        """
        # The order of additions is fixed, so shards that are not neighbours in it need a partial sum each.
        has_several_sums = step.contributions and len(maximal({*step.contributions, shard}, self._buckets.shards)) > 1
        offloads = has_several_sums and self._exchange.must_save_memory()
        for mean in step.means:
            value = mean.value_of(shard, self._buckets.layout, grads, weight.factor)
            self._exchange.overlap.check(mean.layout.index, value, weight)
            release(mean.layout.positions)
            mean.partials.add(shard, value, given=True)
            if offloads:
                mean.partials.offload()

    def other_reducers(
        self, buffers: BufferValues, share: float, carried: Callable[[], Tensor] | None, sparse: Tensor
    ) -> Iterator[Reducer]:
        """Yield the functions that exchange a shard's data other than dense gradients in the main rounds.

        They are for the model's `buffers`, the message with the `sparse` gradients, and the bytes that a pass leaves
        for the next pass over its shard.
        """
        if self._buffer_layout.names:
            yield partial(self._buffer_layout.reduce, buffers, share)
        yield from _gather_sparse(self.main, sparse)
        if self.carries:
            yield partial(gather_carried, torch.empty(0, dtype=torch.uint8) if carried is None else carried())

    def stand_in(self, step: OpenStep) -> None:
        """Let a member without shards take part in the rounds of `step`, so that it receives the mean gradient.

        The member runs the sync strategy on gradients of zero. For a member with shards, this does nothing.
        """
        if step.layout is None or step.contributions:
            return
        zeros = self._buckets.reduces(step, [None] * len(step.layout.parameters), UNWEIGHTED)
        if step is self.main:
            others = self.other_reducers(self.start_buffers, share=1.0, carried=None, sparse=NO_MESSAGE)
        else:
            others = _gather_sparse(step, NO_MESSAGE)
        step.stand_in(chain(zeros, others))


def _gather_sparse(step: OpenStep, message: Tensor) -> Iterator[Reducer]:
    """Yield the function that all-gathers `message`, which holds one shard's sparse gradients.

    Yield nothing if `step` does not exchange sparse gradients.
    """
    if step.sparse is not None:
        yield partial(gather_carried, message)
