"""The open step on one member: its shards' contributions, and the rounds of all buckets. Dropped once it is applied."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import GlobalStep, Shard, Step
from orch_core.dataplane.device.transport import Transport
from orch_core.dataplane.reduce.rounds import RoundContext
from orch_core.dataplane.step.barrier import BarrierPart, MemberReport
from orch_core.dataplane.step.mean_round import MeanRound
from orch_core.dataplane.strategy.bucket_rounds import BucketRounds
from orch_core.dataplane.strategy.comm import Reducer
from orch_core.dataplane.wire.tcp import Key, Kind


@dataclass(frozen=True, slots=True)
class Contribution:
    """What one shard brought to the step."""

    logged: Mapping[str, float]
    presence: int  # bit i: parameter i of the layout had a gradient
    reduces: Sequence[Reducer]  # by bucket, with gradients and buffers; empty if they will not have to run again
    share: float = 1.0  # of the mean over the shards
    weighed: bool = False  # by the script
    counts: Mapping[str, float] | None = None  # of an evaluation: what each logged value is a sum of


class OpenStep:
    """Contributions are immutable until the step is applied."""

    def __init__(
        self,
        step: Step,
        start: Sequence[Tensor] = (),
        buckets: Sequence[BucketRounds | MeanRound] = (),
        made: GlobalStep | None = None,
    ) -> None:
        """`made`: the steps of the script before it."""
        self.step = step
        self.made = GlobalStep(step) if made is None else made
        self.start = start  # buffers
        self.buckets = buckets  # of gradients, then one per group of buffers
        self.means = [bucket for bucket in buckets if isinstance(bucket, MeanRound)]
        self._coroutines = [bucket for bucket in buckets if isinstance(bucket, BucketRounds)]
        self.failures: list[Exception] = []  # of rounds that have begun inside the last pass
        self._begun: RoundContext | None = None
        self.contributions: dict[Shard, Contribution] = {}
        self._ended: list[BucketRounds] = []  # their round has a result that the coroutines have not seen

    def contribute(self, shard: Shard, contribution: Contribution, reduces: Iterable[Reducer]) -> None:
        """Begin what the shard does in each bucket that is no plain mean. Raises StrategyError."""
        if shard in self.contributions:
            raise StrategyError(f"shard {shard} has contributed to step {self.made} already")
        for bucket, reduce in zip(self._coroutines, reduces, strict=True):
            bucket.contribute(shard, reduce)
        self.contributions[shard] = contribution

    def stand_in(self, reduces: Iterable[Reducer]) -> None:
        """A member without shards runs every bucket for a phantom shard, which counts nowhere."""
        if not self.contributions:
            for bucket, reduce in zip(self._coroutines, reduces, strict=True):
                bucket.stand_in(reduce)

    def keep(self, shards: Collection[Shard]) -> None:
        """Forget the contributions of other shards. Raises StrategyError for a part of a partial."""
        if not (others := self.contributions.keys() - shards):
            return
        for shard in others:
            del self.contributions[shard]
        for bucket in self.buckets:
            bucket.keep(shards)

    def begin(self, carriers: RoundContext, transport: Transport) -> None:
        """Before the first round in a view."""
        self._begun = carriers
        self.failures.clear()
        transport.begin(carriers, [bucket.layout.index for bucket in self.means])

    def run_rounds(self, carriers: RoundContext, transport: Transport) -> None:
        """All rounds of all buckets, or what is left of them. Raises ViewBroken, UnexpectedFrame, StrategyError."""
        begun = self._begun
        if begun is None or begun.group is None or begun.group is not carriers.group:
            self.begin(begun := carriers, transport)
        if self.failures:
            raise self.failures.pop()
        for mean in self.means:
            if not mean.has_begun(begun):
                mean.prepare(begun, transport, mean.partials.sums)()
        self._ended.clear()
        for bucket in self._coroutines:
            bucket.begin(carriers, self._ended.append)
        self._go_on()
        if carriers.group is not None:
            carriers.group.run(go_on=self._go_on, to_come=self._to_come)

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

    def _go_on(self) -> None:
        """Every bucket whose round has ended goes on, without waiting for the others.

        What ended at the same time does so side by side: the same code for many buckets, while it is in the cache.
        """
        while self._ended:
            ended = tuple(self._ended)
            self._ended.clear()
            for bucket in ended:
                bucket.take_result()
            for bucket in ended:
                bucket.start_round()

    def _to_come(self, key: Key) -> bool:
        """Whether an unexpected frame is only early, because its bucket is not that far on this member."""
        of_round = key.kind in (Kind.PARTIALS, Kind.SUM) and key.step == self.step and key.bucket < len(self.buckets)
        return of_round and self.buckets[key.bucket].may_expect(key.round)
