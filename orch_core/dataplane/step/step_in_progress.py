"""The open step on one member: its shards' contributions and the rounds of all buckets, until the step is applied."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import GlobalStep, Shard, Step
from orch_core.dataplane.device.transport_selection import Transport
from orch_core.dataplane.reduce.rounds import RoundContext
from orch_core.dataplane.step.barrier import BarrierPart, MemberReport
from orch_core.dataplane.step.mean_round import MeanRound
from orch_core.dataplane.strategy.bucket_rounds import BucketRounds
from orch_core.dataplane.strategy.comm import Reducer
from orch_core.dataplane.wire.tcp_framing import Key, Kind


@dataclass(frozen=True, slots=True)
class Contribution:
    """The record of one shard's part in a step: its logged values, its weight and which parameters had gradients."""

    logged: Mapping[str, float]
    presence: int  # bit i: parameter i of the layout had a gradient
    reduces: Sequence[Reducer]  # by bucket; kept only if the strategy may have to run again
    share: float = 1.0  # the shard's weight in the mean
    weighed: bool = False  # the script has called run.weigh()
    counts: Mapping[str, float] | None = None  # in an evaluation, the weight of each logged sum


class OpenStep:
    """The contributions and rounds of a step that is not applied yet. A contribution never changes once it is added."""

    def __init__(
        self,
        step: Step,
        start: Sequence[Tensor] = (),
        buckets: Sequence[BucketRounds | MeanRound] = (),
        made: GlobalStep | None = None,
    ) -> None:
        """Create protocol step `step`.

        `start` holds the model's buffers at its start, and `made` is its global step.
        """
        self.step = step
        self.made = GlobalStep(step) if made is None else made
        self.start = start  # buffers
        self.buckets = buckets  # gradient buckets, then one per group of buffers, then carried values
        self.means = [bucket for bucket in buckets if isinstance(bucket, MeanRound)]
        self._coroutines = [bucket for bucket in buckets if isinstance(bucket, BucketRounds)]
        self.failures: list[Exception] = []  # errors of rounds that began during the last backward pass
        self._begun: RoundContext | None = None
        self.contributions: dict[Shard, Contribution] = {}
        self._ended: list[BucketRounds] = []  # their round has a result that the coroutines have not seen

    def contribute(self, shard: Shard, contribution: Contribution, reduces: Iterable[Reducer]) -> None:
        """Record a shard, and start its coroutine in each bucket that is not a plain mean. Raises StrategyError."""
        if shard in self.contributions:
            raise StrategyError(f"shard {shard} has contributed to step {self.made} already")
        for bucket, reduce in zip(self._coroutines, reduces, strict=True):
            bucket.contribute(shard, reduce)
        self.contributions[shard] = contribution

    def stand_in(self, reduces: Iterable[Reducer]) -> None:
        """Run every bucket's coroutine for a phantom shard that counts nowhere, if this member has no shard."""
        if not self.contributions:
            for bucket, reduce in zip(self._coroutines, reduces, strict=True):
                bucket.stand_in(reduce)

    def keep(self, shards: Collection[Shard]) -> None:
        """Drop the contributions of all shards but `shards`. Raises StrategyError if that would split a partial sum."""
        if not (others := self.contributions.keys() - shards):
            return
        for shard in others:
            del self.contributions[shard]
        for bucket in self.buckets:
            bucket.keep(shards)

    def begin(self, context: RoundContext, transport: Transport) -> None:
        """Prepare the transport for this step's rounds, before the first of them starts in a view."""
        self._begun = context
        self.failures.clear()
        transport.begin(context, [bucket.layout.index for bucket in self.means])

    def run_rounds(self, context: RoundContext, transport: Transport) -> None:
        """Run all remaining rounds of all buckets. Raises ViewBroken, UnexpectedFrame, StrategyError."""
        begun = self._begun
        if begun is None or begun.group is None or begun.group is not context.group:
            self.begin(begun := context, transport)
        if self.failures:
            raise self.failures.pop()
        for mean in self.means:
            if not mean.has_begun(begun):
                mean.prepare(begun, transport, mean.partials.sums)()
        self._ended.clear()
        for bucket in self._coroutines:
            bucket.begin(context, self._ended.append)
        self._advance_buckets()
        if context.group is not None:
            context.group.run(go_on=self._advance_buckets, to_come=self._to_come)

    def part(
        self, member: int, state: Collection[Shard], report: MemberReport, *, forms: str, misled: bool
    ) -> BarrierPart:
        """Build this member's barrier part. `state` lists the shards whose strategy state this member holds."""
        shards, logged, shares, counts = tuple(sorted(self.contributions)), {}, {}, {}
        weighed, bits = False, 0
        for shard in shards:
            one = self.contributions[shard]
            weighed, bits = weighed or one.weighed, bits | one.presence
            if one.logged:
                logged[shard] = one.logged
            if one.share != 1.0:
                shares[shard] = one.share
            if one.counts is not None:
                counts[shard] = one.counts
        reset = tuple(sorted(self.contributions.keys() - state))
        return BarrierPart(
            member,
            shards,
            logged,
            shares,
            counts,
            weighed,
            bits,
            stop=report.stop,
            digests=report.digests,
            reset=reset,
            cost=report.pass_us,
            cursor=report.cursor,
            cut=report.resharding,
            saves=report.saves,
            taste=report.data_checksum,
            learnt=report.gradient_checksum,
            inexact=report.inexact,
            said=report.payload,
            forms=forms,
            misled=misled,
        )

    def close(self) -> None:
        self.failures.clear()
        for bucket in self.buckets:
            bucket.close()

    def _advance_buckets(self) -> None:
        """Start the next round of every bucket whose round has ended, without waiting for the other buckets.

        Buckets that ended together advance together, so that the same code runs for many of them while it is in the
        cache.
        """
        while self._ended:
            ended = tuple(self._ended)
            self._ended.clear()
            for bucket in ended:
                bucket.take_result()
            for bucket in ended:
                bucket.start_round()

    def _to_come(self, key: Key) -> bool:
        """Return whether an unexpected frame is merely early, because its bucket has not reached that round here."""
        if key.kind not in (Kind.PARTIALS, Kind.SUM, Kind.GATHERED) or key.step != self.step:
            return False
        follows = key.kind is Kind.GATHERED  # such a frame is expected only at the end of its round
        return key.bucket < len(self.buckets) and self.buckets[key.bucket].may_expect(key.round + follows)
