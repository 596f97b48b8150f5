"""One member's state of the step in progress: its shards' contributions, and the exchange of each bucket."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter

import msgspec
from msgspec.structs import replace
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import GlobalStep, Shard, Step
from orch_runtime.dataplane.device.transport import Transport
from orch_runtime.dataplane.reduce.rounds import RoundContext, check_mark
from orch_runtime.dataplane.reduce.widening import UNWEIGHTED, ShardWeights, Weight
from orch_runtime.dataplane.step import sparse_gradients
from orch_runtime.dataplane.step.barrier import BarrierPart
from orch_runtime.dataplane.step.mean_round import MeanRound
from orch_runtime.dataplane.step.sparse_gradients import SparseRound
from orch_runtime.dataplane.step.step_results import Decision, plain_means
from orch_runtime.dataplane.strategy.bucket_rounds import BucketRounds
from orch_runtime.dataplane.strategy.comm import Reducer
from orch_runtime.dataplane.tensors.bucket_layout import Layout
from orch_runtime.dataplane.wire.tcp_framing import Header, Key, Kind
from orch_runtime.dataplane.wire.tree_exchange import AllGather

_WIDENS = attrgetter("widens")


class Contribution(msgspec.Struct, frozen=True):
    """The record of one shard's part in a step: its logged values, its weight and which parameters had gradients."""

    logged: Mapping[str, float]
    presence: int  # bit i: parameter i had a dense gradient
    reduces: Sequence[Reducer] = ()  # by bucket; kept only if the strategy may have to run again
    weight: Weight = UNWEIGHTED
    counts: Mapping[str, float] | None = None  # in an evaluation, the weight of each logged sum
    uncovered: Sequence[Tensor | None] = ()  # by parameter: the gradients that extra rounds may need, if any
    measured: Callable[[], Mapping[str, float]] | None = None  # reads the guard's measurements, after the rounds
    sparse: Collection[int] = ()  # the positions of the parameters that had a sparse gradient
    sparse_message: Tensor = sparse_gradients.NO_MESSAGE  # those gradients
    coverage: Mapping[str, float] | None = None  # see `BarrierPart.coverage`


class OpenStep:
    """A step in progress on one member: the results of its shards, and the exchange of each gradient bucket.

    A shard's result (its *contribution*) never changes once it is added.
    """

    def __init__(
        self,
        step: Step,
        layout: Layout | None = None,
        buckets: Sequence[BucketRounds | MeanRound] = (),
        global_step: GlobalStep | None = None,
    ) -> None:
        """Create the state of a step for which no shard has been computed yet.

        `step` is the protocol's number, which also counts evaluations, and `global_step` is the training step. A step
        without gradients has no `layout`.
        """
        self.step = step
        self.global_step = GlobalStep(step) if global_step is None else global_step
        self.layout = layout
        self.buckets = buckets  # those of the layout, then the model's buffers, sparse gradients and carried values
        self.means: list[MeanRound] = []
        self.coroutines: list[BucketRounds] = []
        self.sparse: SparseRound | None = None
        for bucket in buckets:
            if isinstance(bucket, MeanRound):
                self.means.append(bucket)
            else:
                self.coroutines.append(bucket)
                self.sparse = bucket if isinstance(bucket, SparseRound) else self.sparse
        self._first = buckets[0].index if buckets else 0
        self.failures: list[Exception] = []  # errors of rounds that began during the last backward pass
        self.weights = ShardWeights(0)  # of all members' shards, in the view in which rounds have begun
        self.is_summed = False  # all rounds have ended in some view, so a later one may need their sums
        self._begun: RoundContext | None = None
        self.contributions: dict[Shard, Contribution] = {}
        self._ended: list[BucketRounds] = []  # their round has a result that the coroutines have not seen

    def contribute(self, shard: Shard, contribution: Contribution, reduces: Iterable[Reducer]) -> None:
        """Record the result of a shard's pass, and start the sync strategy on it.

        `reduces` has one coroutine function for each bucket that needs more than a plain mean. Raises StrategyError if
        the strategy fails, or if the shard was already recorded.
        """
        self.check_new(shard)
        for bucket, reduce in zip(self.coroutines, reduces, strict=True):
            bucket.contribute(shard, reduce)
        self.contributions[shard] = contribution

    def check_new(self, shard: Shard) -> None:
        """Raise StrategyError if a result for `shard` has already been recorded."""
        if shard in self.contributions:
            raise StrategyError(f"shard {shard} has contributed to step {self.global_step} already")

    def stand_in(self, reduces: Iterable[Reducer]) -> None:
        """Start the gradient exchange on a member that has no shards, so that it still receives the results.

        `reduces` has the function that reduces each gradient bucket. These functions run on dummy data, which is left
        out of all sums.
        """
        for bucket, reduce in zip(self.coroutines, reduces, strict=True):
            bucket.stand_in(reduce)

    def keep(self, shards: Collection[Shard]) -> None:
        """Discard this step's gradients and logged values for all shards except `shards`.

        Raises StrategyError if the tensor of a shard to keep has already been added to that of a shard to discard.
        """
        if not (others := self.contributions.keys() - shards):
            return
        for shard in others:
            del self.contributions[shard]
        for bucket in self.buckets:
            bucket.keep(shards)

    def leave_view(self) -> None:
        """Free the memory of the gradient exchange after its view has ended, as the next view's passes may need it."""
        self.weights.abandon()
        for mean in self.means:
            mean.leave_view(keeps_result=self.is_summed)

    def begin(
        self, context: RoundContext, transport: Transport, expected: Mapping[Shard, Weight] | None = None
    ) -> None:
        """Prepare this step's gradient exchange. Call this in each view before the first bucket is sent.

        The exchange may begin while a shard's backward pass is still running. `expected` then maps that shard to the
        weight that it is expected to have in the mean.
        """
        self._begun = context
        self.weights = ShardWeights(context.shards)
        self.failures.clear()
        transport.begin(context, [bucket.layout.index for bucket in self.means])
        if not any(map(_WIDENS, self.means)):
            return
        message = ShardWeights.pack(
            {**{shard: contribution.weight for shard, contribution in self.contributions.items()}, **(expected or {})}
        )
        if context.group is None:
            self.weights.receive([message])
        else:
            header = Header(Kind.WEIGHTS, self.step, mark=context.mark)
            AllGather(context.group, header, self.weights.receive, partial(check_mark, context.mark)).start(message)

    def run_rounds(self, context: RoundContext, transport: Transport) -> None:
        """Run the remaining collective operations of all buckets, and wait until they have finished.

        Raises ViewBroken, UnexpectedFrame, StrategyError.
        """
        begun = self._begun
        if begun is None or begun.group is None or begun.group is not context.group:
            self.begin(begun := context, transport)
        if self.failures:
            raise self.failures.pop()
        transport.end_passes()
        for mean in self.means:
            if not mean.has_begun(begun):
                mean.prepare(begun, transport, self.weights, mean.partials.sums)()
        self._ended.clear()
        for bucket in self.coroutines:
            bucket.begin(context, self._ended.append)
        self._advance_buckets()
        if context.group is not None:
            context.group.run(go_on=self._advance_buckets, to_come=self._to_come)

    def complete(self, report: BarrierPart, state: Collection[Shard]) -> BarrierPart:
        """Return a copy of this member's end-of-step `report`, filled in with data about the shards it has computed.

        That data includes each shard's weight in the mean and its logged values. `state` lists the shards for which
        this member holds the sync strategy's state, such as compression residuals. Other computed shards are reported
        as having lost that state.
        """
        shards = tuple(sorted(self.contributions))
        logged = {}
        shares = {}
        counts = {}
        coverage = {}
        weighed = False
        bits = 0
        sparse: set[int] = set()
        for shard in shards:
            contribution = self.contributions[shard]
            weighed = weighed or contribution.weight.is_explicit
            bits = bits | contribution.presence
            sparse.update(contribution.sparse)
            if contribution.logged:
                logged[shard] = contribution.logged
            if contribution.weight.factor != 1.0:
                shares[shard] = contribution.weight.factor
            if contribution.counts is not None:
                counts[shard] = contribution.counts
            if contribution.coverage:
                coverage[shard] = contribution.coverage
        reset = tuple(sorted(self.contributions.keys() - state))
        return replace(
            report,
            shards=shards,
            logged=logged,
            shares=shares,
            counts=counts,
            coverage=coverage,
            measured={shard: read() for shard in shards if (read := self.contributions[shard].measured)},
            weighed=weighed,
            presence=bits,
            sparse=tuple(sorted(sparse)),
            reset=reset,
        )

    def gradients(self) -> list[Tensor]:
        """Return the result of the gradient exchange, as one tensor per gradient bucket.

        Raises StrategyError if the sync strategy has returned an invalid tensor.
        """
        buckets = () if self.layout is None else self.layout.buckets
        return [rounds.gradient(bucket) for bucket, rounds in zip(buckets, self.buckets, strict=False)]

    def write(
        self, gradients: Iterator[Tensor], decision: Decision, parameters: Sequence[Tensor], *, keep: bool
    ) -> None:
        """Add the reduced gradients to the parameters' `.grad`, consuming one item of `gradients` for each bucket.

        `decision` holds the members' end-of-step reports, which say which parameters had gradients. Set `keep` if
        `gradients` will be used again. They are then copied, so that the script cannot change them through `.grad`.
        """
        assert self.layout is not None
        for finished in self.means:
            finished.drop_partials()
        correction = decision.correction
        presence = decision.presence
        for bucket, rounds, mean in zip(self.layout.buckets, self.buckets, gradients, strict=False):
            is_free = not keep and rounds.is_sum(mean)
            if correction == 1.0 or (isinstance(rounds, MeanRound) and rounds.widens):
                bucket.write(mean, presence, parameters, is_free=is_free)
            else:
                bucket.write(
                    mean.mul_(correction) if is_free else mean * correction, presence, parameters, is_free=True
                )
        if self.sparse is not None:
            sparse_gradients.add_means(self.sparse.messages, self.layout.parameters, parameters, correction)

    def close(self) -> None:
        self.failures.clear()
        self.weights.abandon()
        for bucket in self.buckets:
            bucket.close()

    def _advance_buckets(self) -> None:
        """Start the next collective operation for each gradient bucket whose previous operation has ended.

        All available results are processed first, and then all new operations are started. Running the same code for
        many buckets in a row keeps that code in the CPU's cache.
        """
        while self._ended:
            ended = tuple(self._ended)
            self._ended.clear()
            for bucket in ended:
                bucket.take_result()
            for bucket in ended:
                bucket.start_round()

    def _to_come(self, key: Key) -> bool:
        """Return whether the message `key` belongs to a collective operation that this member may yet start.

        Such a message is not an error. Its sender is merely further ahead in the same step.
        """
        if key.kind not in (Kind.PARTIALS, Kind.SUM, Kind.GATHERED) or key.step != self.step:
            return False
        follows = key.kind is Kind.GATHERED  # such a frame is expected only at the end of its round
        at = key.bucket - self._first
        return 0 <= at < len(self.buckets) and self.buckets[at].may_expect(key.round + follows)


def sync_logged(steps: Sequence[OpenStep]) -> dict[Shard, dict[str, float]]:
    """Return the metrics that the sync strategy has logged for each local shard, averaged over the gradient buckets.

    `steps` lists the gradient exchanges of one training step. There is usually only one.
    """
    rows: dict[Shard, list[Mapping[str, float]]] = {}
    for step in steps:
        for bucket in step.coroutines:
            for shard, values in bucket.logged():
                if values:
                    rows.setdefault(shard, []).append(values)
    return {shard: plain_means(logged) for shard, logged in rows.items()}
