"""What a step came to: what its barrier decided, and with it the sums, for whoever has not taken part in the rounds.

A member sends its barrier part after all rounds. So one that is a step behind has the sums, and needs the decision.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from orch_core.contracts.cursor import Resharding
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import Shard, Step
from orch_core.dataplane.step import barrier
from orch_core.dataplane.step.barrier import BarrierPart, Difference
from orch_core.dataplane.strategy.comm import Result
from orch_core.dataplane.wire.group import Blob

VERSION = 3


@dataclass(frozen=True, slots=True)
class Decision:
    """Equal on all members."""

    step: Step
    shards: int  # V
    parts: tuple[BarrierPart, ...]
    ended_in: int  # whatever the caller of :meth:`Engine.finish` has said: a worker says which view it was

    @property
    def means(self) -> dict[str, float]:
        """Canonical means of what the shards logged."""
        return barrier.means(self.parts, self.shards)

    @property
    def totals(self) -> dict[str, tuple[float, float]]:
        """The same as sums: of the values, each times its weight, and of the weights."""
        return barrier.totals(self.parts, self.shards)

    @property
    def correction(self) -> float:
        """What the gradients are to be multiplied by, if the script has weighed its passes."""
        return barrier.correction(self.parts, self.shards)

    @property
    def presence(self) -> int:
        """Bit i: parameter i of the layout had a gradient in some shard."""
        return barrier.presence(self.parts)

    @property
    def stop(self) -> bool:
        return barrier.stop(self.parts)

    @property
    def reset(self) -> tuple[Shard, ...]:
        """Shards whose strategy state was lost."""
        return barrier.reset(self.parts)

    @property
    def difference(self) -> Difference | None:
        """Where the members' State(step) differ, if this step was checked."""
        return barrier.difference(self.parts)

    @property
    def costs(self) -> tuple[int, ...]:
        """Per member what a pass costs it, in microseconds; 0: not known."""
        return tuple(part.cost for part in self.parts)

    @property
    def cut(self) -> Resharding:
        """The newest order to cut batches anew that all members have heard."""
        return barrier.cut(self.parts)

    @property
    def saves(self) -> int:
        """The newest order to write a checkpoint that all members follow."""
        return min(part.saves for part in self.parts)

    @property
    def taste(self) -> int:
        """A checksum of some of what shard 0 has read; 0: not known."""
        return barrier.taste(self.parts)

    @property
    def learnt(self) -> int:
        """A checksum of some of shard 0's gradient; 0: not known."""
        return barrier.learnt(self.parts)

    @property
    def inexact(self) -> str:
        """Why the weights depend on the workers from this step on; "" if they do not."""
        return barrier.inexact(self.parts)

    @property
    def strays(self) -> tuple[int, ...]:
        """Members whose scripts were at another place than the first member's."""
        return barrier.strays(self.parts)

    def encode(self) -> Blob:
        """The same on all members, byte for byte."""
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
    def decode(cls, blob: Blob) -> "Decision":
        """Raises MalformedMessage."""
        raw: Any = blob.header
        try:
            if raw["version"] != VERSION:
                raise MalformedMessage(f"results have version {raw['version']}; this program speaks version {VERSION}")
            parts = tuple(barrier.decode(part) for part in raw["parts"])
            return Decision(Step(int(raw["step"])), int(raw["shards"]), parts, int(raw["ended_in"]))
        except (KeyError, TypeError, ValueError) as error:
            raise MalformedMessage(f"a step's results cannot be read: {error!r}") from error


@dataclass(frozen=True, slots=True)
class Results(Decision):
    """With what the rounds came to. Tensors must not be changed while somebody else needs them."""

    gradients: tuple[Tensor, ...]  # per bucket, flat: what the strategy returned. They do not travel: see `encode`
    rounds: Mapping[tuple[int, int], Result]  # by (bucket, round); buffers come after the buckets

    def sum_of(self, bucket: int, index: int) -> Tensor | None:
        """A round's result, where that is a sum; None if it did not take place."""
        result = self.rounds.get((bucket, index))
        assert not isinstance(result, tuple)
        return result

    @classmethod
    def of(
        cls, decision: Decision, gradients: tuple[Tensor, ...], rounds: Mapping[tuple[int, int], Result]
    ) -> "Results":
        return cls(decision.step, decision.shards, decision.parts, decision.ended_in, gradients, rounds)

    def encode(self) -> Blob:
        """Whoever reads it computes the gradients from the rounds (:meth:`Engine.finish_from`): a strategy that sends
        less sends less here, too."""
        tensors: list[Tensor] = []
        rounds: list[list[int | None]] = []
        for (bucket, index), result in sorted(self.rounds.items()):
            rounds.append([bucket, index, None if isinstance(result, Tensor) else len(result)])
            tensors.extend((result,) if isinstance(result, Tensor) else result)
        return Blob(self._header() | {"rounds": rounds}, tensors)

    @classmethod
    def decode(cls, blob: Blob) -> "Results":
        """Raises MalformedMessage."""
        decision, raw = Decision.decode(blob), blob.header
        try:
            tensors = iter(blob.tensors)
            rounds: dict[tuple[int, int], Result] = {}
            for bucket, index, gathered in raw["rounds"]:
                results = tuple(next(tensors) for _ in range(1 if gathered is None else int(gathered)))
                rounds[int(bucket), int(index)] = results[0] if gathered is None else results
        except (KeyError, TypeError, ValueError, RuntimeError) as error:  # RuntimeError: too few tensors
            raise MalformedMessage(f"a step's results cannot be read: {error!r}") from error
        return cls.of(decision, (), rounds)
