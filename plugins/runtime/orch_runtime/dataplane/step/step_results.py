"""The results of a step: what the members have agreed on, and the gradient sums for workers that missed them.

A step first sums the gradients, in collective operations called *rounds*. Then each member sends a report to all
others. The collected reports are the step's *decision*.

A member sends its report only when it has all sums. So if one member has completed a step, all others have the sums. A
member that a failure has left one step behind needs only the decision to catch up.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import reduce
from operator import add, attrgetter, or_
from typing import Any

import msgspec
from torch import Tensor

from orch_core.contracts.cursor import Resharding
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import Shard, Step
from orch_runtime.dataplane.reduce import widening
from orch_runtime.dataplane.reduce.widening import Weight
from orch_runtime.dataplane.step import barrier
from orch_runtime.dataplane.step.barrier import NOT_HERE, STATE_LOST, BarrierPart
from orch_runtime.dataplane.strategy.comm import Result
from orch_runtime.dataplane.wire.peer_group import Blob
from orch_runtime.protocol.sharding.summation_tree import Subtree, combine, leaf
from orch_runtime.protocol.worker.lineage import Stamp

VERSION = 3
SYNC_PREFIX = "sync/"  # of the names that a strategy logs, which must not replace those of the script

_INEXACT = attrgetter("inexact")
_MISSED_SAVE = attrgetter("missed_save")
_NUMBER = attrgetter("number")
_PASS_US = attrgetter("pass_us")
_PRESENCE = attrgetter("presence")
_RESET = attrgetter("reset")
_STAMP = attrgetter("stamp")
_STOP = attrgetter("stop")
_WEIGHED = attrgetter("weighed")


@dataclass(frozen=True, slots=True)
class Difference:
    """A mismatch between the checksums of the members' training states, and which members agree with each other."""

    index: int | None  # of the first digest that differs; None: they differ in number
    groups: tuple[tuple[int, ...], ...]  # members that agree with each other, largest group first


class Decision(msgspec.Struct, frozen=True):
    """The reports that all members have exchanged at the end of a step, and the values derived from them.

    Every member has the same reports (`parts`), so all of them take the same decisions. Every step reads most of the
    properties, so they avoid generators, which cost several times as much as a short list or `map`.
    """

    step: Step
    shards: int  # the shard count
    parts: tuple[BarrierPart, ...]
    ended_in: int  # the view in which the barrier ended, as given to :meth:`GradientReducer.finish`

    @property
    def means(self) -> dict[str, float]:
        """The weighted mean of each value that the shards have logged. NaN propagates unless its weight is 0."""
        return means_of(self.totals)

    @property
    def totals(self) -> dict[str, tuple[float, float]]:
        """The weighted sum and the total weight of each value that the shards have logged.

        The sums are computed in float64 and in a fixed order, so every member gets the same bits.
        """
        sums: dict[str, dict[Subtree, float]] = {}
        weights: dict[str, list[float]] = {}
        reporters = {shard: part for part in self.parts for shard in part.logged}
        for shard in sorted(reporters):
            part = reporters[shard]
            counts = part.counts.get(shard)
            for name, value in part.logged[shard].items():
                weight = part.shares.get(shard, 1.0) if counts is None else counts[name]
                if shard in part.coverage:
                    weight *= part.coverage[shard].get(name, 1.0)
                weighted = value * weight if counts is None else value
                sums.setdefault(name, {})[leaf(shard)] = weighted if weight else 0.0  # a mean over nothing is NaN
                weights.setdefault(name, []).append(weight)
        totals = {name: combine(sums[name], self.shards, add) for name in sorted(sums)}
        return {name: (0.0 if total is None else total, sum(weights[name])) for name, total in totals.items()}

    @property
    def outcomes(self) -> dict[Shard, bytes]:
        """The script's values that each shard's pass has computed. A shard without any is left out."""
        return {shard: sent for part in self.parts for shard, sent in part.outcomes.items() if shard in part.shards}

    @property
    def sync_means(self) -> dict[str, float]:
        """The values that the sync strategy has logged, averaged in the order of the shards."""
        if not (logged := {shard: values for part in self.parts for shard, values in part.sync_logged.items()}):
            return {}
        means = plain_means(logged[shard] for shard in sorted(logged))
        return {SYNC_PREFIX + name: mean for name, mean in means.items()}

    @property
    def correction(self) -> float:
        """The factor that normalizes the mean gradient by the weights given to ``run.weigh``; 1 if none were given."""
        if not any(map(_WEIGHED, self.parts)):
            return 1.0
        weights = {
            shard: Weight(part.shares.get(shard, 1.0), part.weighed) for part in self.parts for shard in part.shards
        }
        return widening.correction(weights, self.shards)

    @property
    def presence(self) -> int:
        """A bit mask in which bit i is set if parameter i had a dense gradient in any shard."""
        return reduce(or_, map(_PRESENCE, self.parts), 0)

    @property
    def sparse_presence(self) -> int:
        """A bit mask in which bit i is set if parameter i had a sparse gradient in any shard."""
        return reduce(or_, [1 << position for part in self.parts for position in part.sparse], 0)

    @property
    def stop(self) -> bool:
        return any(map(_STOP, self.parts))

    @property
    def interrupts(self) -> bool:
        """Whether a stop from outside ends the script. A script that has itself asked to stop finishes instead."""
        return self.stop and all(part.interrupts for part in self.parts if part.stop)

    @property
    def reset(self) -> tuple[Shard, ...]:
        """The shards whose per-shard state in the sync strategy, such as compression residuals, has been lost."""
        return tuple(sorted([shard for part in self.parts for shard in part.reset]))

    @property
    def difference(self) -> Difference | None:
        """The first mismatch between the checksums of the members' training states.

        It is None if the checksums agree, or if this step has exchanged none.

        A member is not compared on tensors that it does not hold. With ``--mixed-hardware``, values are compared only
        between members whose states have the same origin and were updated on the same kind of hardware.
        """
        reported = {part.member: part.digests for part in self.parts if part.digests is not None}
        if len({*reported.values()}) <= 1:
            return None
        if len({len(digests) for digests in reported.values()}) > 1:
            return Difference(None, _grouped({member: len(digests) for member, digests in reported.items()}))
        lineages = {part.member: part.stamp.lineage for part in self.parts if part.member in reported}
        differences = (_difference({member: reported[member] for member in group}) for group in _grouped(lineages))
        return next(filter(None, differences), None)

    @property
    def stamps(self) -> tuple[Stamp, ...]:
        """One label per member, which identifies its kind of hardware and where its training state came from.

        Different hardware rounds differently, so members use these labels to decide whose states must be bitwise equal.
        """
        return tuple(map(_STAMP, self.parts))

    @property
    def costs(self) -> tuple[int, ...]:
        """The duration of one pass on each member, in microseconds; 0 if unknown."""
        return tuple(map(_PASS_US, self.parts))

    @property
    def resharding(self) -> Resharding:
        """The newest request to change the number of shards that has reached all members."""
        return min([part.resharding for part in self.parts], key=_NUMBER)

    @property
    def saves(self) -> int:
        """The sequence number of the newest request for a checkpoint that every member is ready to carry out."""
        return min([part.saves for part in self.parts])

    @property
    def missed_save(self) -> bool:
        """Whether a member asks for a checkpoint in place of one that was missed."""
        return any(map(_MISSED_SAVE, self.parts))

    @property
    def data_checksum(self) -> int:
        """A checksum of some of shard 0's input data, or 0 if unknown.

        A new worker uses it to check that it reads the same data as the members did.
        """
        return max(part.data_checksum for part in self.parts)

    @property
    def gradient_checksum(self) -> int:
        """A checksum of some of shard 0's gradient values, or 0 if unknown.

        A joiner computes that shard too, and uses the checksum to verify that it gets the same gradient.
        """
        return max(part.gradient_checksum for part in self.parts)

    @property
    def inexact(self) -> str:
        """The reason why training is no longer exactly reproducible from this step on, or "" if there is none.

        For example, the sync strategy may have lost state. The model's weights then depend on which workers took part.
        """
        return next(filter(None, map(_INEXACT, self.parts)), STATE_LOST if any(map(_RESET, self.parts)) else "")

    @property
    def strays(self) -> tuple[int, ...]:
        """The indices of the members that are at another point of the training loop than the first member."""
        return tuple([part.member for part in self.parts[1:] if part.cursor != self.parts[0].cursor])

    def encode(self) -> Blob:
        """Serialize the members' end-of-step reports. Every member gets the same bytes."""
        return Blob(self._header())

    def _header(self) -> dict[str, Any]:
        return {
            "version": VERSION,
            "step": self.step,
            "shards": self.shards,
            "ended_in": self.ended_in,
            "parts": [barrier.encode(part) for part in self.parts],
        }

    @classmethod
    def decode(cls, blob: Blob) -> Decision:
        """Parse the members' end-of-step reports from `blob`. Raises MalformedMessage.

        `blob` may come from :meth:`Decision.encode` or :meth:`Results.encode`. Any tensors in it are ignored.
        """
        raw: Any = blob.header
        try:
            if raw["version"] != VERSION:
                raise MalformedMessage(
                    f"results have version {raw['version']}; this program supports version {VERSION}"
                )
            parts = tuple(barrier.decode(part) for part in raw["parts"])
            return Decision(Step(int(raw["step"])), int(raw["shards"]), parts, int(raw["ended_in"]))
        except (KeyError, TypeError, ValueError) as error:
            raise MalformedMessage(f"a step's results cannot be read: {error!r}") from error


class Results(Decision, frozen=True):
    """The complete outcome of a step: the members' reports, and the tensors from its collective operations.

    Do not change the tensors while other workers may still need them.
    """

    gradients: tuple[Tensor, ...]  # the strategy's flat result per bucket; not serialized, see `encode`
    rounds: Mapping[tuple[int, int], Result]  # by (bucket, round); buffers come after the buckets

    def rounds_of(self, bucket: int) -> list[Result]:
        """Return the results of the collective operations that ran for `bucket`, in their order."""
        results: list[Result] = []
        while (result := self.rounds.get((bucket, len(results)))) is not None:
            results.append(result)
        return results

    @classmethod
    def of(cls, decision: Decision, gradients: tuple[Tensor, ...], rounds: Mapping[tuple[int, int], Result]) -> Results:
        return cls(decision.step, decision.shards, decision.parts, decision.ended_in, gradients, rounds)

    def encode(self) -> Blob:
        """Serialize the members' end-of-step reports and the raw results of the step's collective operations.

        The final gradients are left out, because the receiver can compute them from these results with
        :meth:`GradientReducer.adopt_results`. If the sync strategy compresses gradients, this makes the message
        smaller.
        """
        tensors: list[Tensor] = []
        rounds: list[list[int | None]] = []
        for (bucket, index), result in sorted(self.rounds.items()):
            rounds.append([bucket, index, None if isinstance(result, Tensor) else len(result)])
            tensors.extend((result,) if isinstance(result, Tensor) else result)
        return Blob(self._header() | {"rounds": rounds}, tensors)

    @classmethod
    def decode(cls, blob: Blob) -> Results:
        """Parse a step's results that :meth:`encode` has serialized. Raises MalformedMessage.

        The field `gradients` is not serialized, so it is empty in the returned object.
        """
        decision = Decision.decode(blob)
        raw = blob.header
        try:
            tensors = iter(blob.tensors)
            rounds: dict[tuple[int, int], Result] = {}
            for bucket, index, gathered in raw["rounds"]:
                results = tuple(next(tensors) for _ in range(1 if gathered is None else int(gathered)))
                rounds[int(bucket), int(index)] = results[0] if gathered is None else results
        except (KeyError, TypeError, ValueError, RuntimeError) as error:  # RuntimeError: too few tensors
            raise MalformedMessage(f"a step's results cannot be read: {error!r}") from error
        return cls.of(decision, (), rounds)


def means_of(totals: Mapping[str, tuple[float, float]]) -> dict[str, float]:
    """Divide each weighted sum by its total weight; NaN if that weight is zero."""
    return {name: total * (1.0 / count) if count else math.nan for name, (total, count) in totals.items()}


def plain_means(rows: Iterable[Mapping[str, float]]) -> dict[str, float]:
    """Average the dictionaries in `rows` key by key. A dictionary that lacks a key is left out of that key's mean."""
    columns: dict[str, list[float]] = {}
    for row in rows:
        for name, value in row.items():
            columns.setdefault(name, []).append(value)
    return {name: reduce(add, values) / len(values) for name, values in columns.items()}


def _difference(digests: Mapping[int, tuple[int, ...]]) -> Difference | None:
    for index, column in enumerate(zip(*digests.values(), strict=True)):
        present = {member: digest for member, digest in zip(digests, column, strict=True) if digest != NOT_HERE}
        if len({*present.values()}) > 1:
            return Difference(index, _grouped(present))
    return None


def _grouped(values: Mapping[int, int]) -> tuple[tuple[int, ...], ...]:
    """Group the members by the number to which `values` maps them. Return the groups, largest first."""
    groups: dict[int, list[int]] = {}
    for member, value in sorted(values.items()):
        groups.setdefault(value, []).append(member)
    return tuple(sorted(map(tuple, groups.values()), key=lambda group: (-len(group), group)))
