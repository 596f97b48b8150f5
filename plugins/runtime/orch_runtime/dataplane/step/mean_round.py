"""The all-reduce of one gradient bucket, for sync strategies that compute a plain mean.

The strategy's own code does not run, and the sum is computed on the gradients' device. All other strategies use
:class:`BucketRounds` instead.

After a view change, the all-reduce runs again, because its earlier result may be wrong. A gradient may have been sent
before it was final, or the process group may have been aborted. A member that meets either problem does not send its
end-of-step report, so no member applies the wrong result. Neither problem can occur in a view's first step.
"""

import functools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.device.device_round import DeviceRound
from orch_runtime.dataplane.device.transport import Transport
from orch_runtime.dataplane.reduce.partial_sums import PartialSums
from orch_runtime.dataplane.reduce.rounds import Call, Operation, Round, RoundContext
from orch_runtime.dataplane.reduce.widening import ShardWeights
from orch_runtime.dataplane.strategy.comm import Result
from orch_runtime.dataplane.strategy.strategy_state import StateKey
from orch_runtime.dataplane.tensors.bucket_layout import BucketLayout, Layout
from orch_runtime.dataplane.tensors.scattered import Value
from orch_runtime.protocol.sharding.summation_tree import Subtree

_operation = functools.lru_cache(maxsize=1024)(Operation)  # each step has the same ones


class MeanRound:
    """The all-reduce that averages one gradient bucket over all members, with this member's partial sums for it.

    With `adds_bfloat16`, every shard's gradient and every sum is rounded to bfloat16.
    """

    stages_shard_state = False

    def __init__(self, layout: BucketLayout, strategy: str, shards: int, *, adds_bfloat16: bool) -> None:
        self.layout = layout
        self.index = layout.index
        self._strategy = strategy
        self._shards = shards
        self._adds_bfloat16 = adds_bfloat16
        #: Whether the shards' weights are applied in the round, whose result is then final: see `widening.py`.
        self.widens = layout.narrow is not None and not adds_bfloat16
        self.dtype = torch.bfloat16 if adds_bfloat16 else layout.narrow or layout.dtype  # of a shard's contribution
        self.partials = PartialSums(shards)
        self._round: Round | DeviceRound | None = None  # peers may read its sum until the barrier has ended
        self._context: RoundContext | None = None  # the context of that round
        self._is_finished = False
        self._result: Tensor | None = None

    def value_of(
        self, shard: Shard, layout: Layout, grads: Sequence[Tensor | None], weight: float, out: Tensor | None = None
    ) -> Value:
        """Return the gradients of one shard that belong to this bucket, flattened and ready to be summed.

        If the tensor `out` is given, they are written into it.
        """
        if self.widens:
            self.partials.factors[shard], weight = weight, 1.0
        return layout.weighted(self.layout, grads, weight, self.dtype, out)

    def keep(self, shards: Collection[Shard]) -> None:
        """Keep this bucket's gradients only for the shards listed in `shards`, and discard the others."""
        self.partials.keep(shards)

    def leave_view(self, *, keeps_result: bool) -> None:
        """Free the all-reduce's memory after its view has ended.

        If `keeps_result` is true, the mean gradient is moved to the CPU instead of being discarded.
        """
        self._round = None
        self._result = self._result.cpu() if keeps_result and self._result is not None else None

    def drop_partials(self) -> None:
        """Free the partial sums, which no member needs once the step is applied."""
        self._round = None
        self.partials = PartialSums(self._shards)

    def close(self) -> None:
        self.drop_partials()
        self._result = None

    def has_begun(self, context: RoundContext) -> bool:
        return self._context is context

    def prepare(
        self,
        context: RoundContext,
        transport: Transport,
        weights: ShardWeights,
        partials: Mapping[Subtree, Value],
        spare: Tensor | None = None,
    ) -> Callable[[], None]:
        """Set up the all-reduce of this gradient bucket, and return the function that starts it.

        `partials` has this member's sums over its own shards. `spare` is an optional tensor that may be overwritten
        with the result.
        """
        operation = _operation("sum" if self._adds_bfloat16 else "mean", self.dtype, (self.layout.size,), widens=False)
        scaled_by = weights if self.widens else None
        call = Call(self._strategy, self.layout.index, 0, operation, dict(partials), scaled_by, spare)
        self._round = transport.round(call, context, self._end)
        self._context = context
        self._is_finished = False
        return weights.deferred(self._round.start) if self.widens else self._round.start

    def _end(self, result: Tensor) -> None:
        self._result = result
        self._is_finished = True

    def may_expect(self, index: int) -> bool:
        """Return whether a message may still arrive for this gradient bucket's collective operation number `index`.

        The bucket has just one operation, an all-reduce with number 0. Messages may arrive until that has finished.
        """
        return not index and not self._is_finished

    def finish_from(self, results: Mapping[tuple[int, int], Result]) -> None:
        """Take this bucket's mean gradient from `results`, instead of running the all-reduce.

        `results` is keyed by (bucket, number of the operation). Raises StrategyError if it lacks this bucket.
        """
        result = results.get((self.layout.index, 0))
        if not isinstance(result, Tensor) or result.shape != (self.layout.size,):
            raise StrategyError(f"strategy {self._strategy}: the received results lack bucket {self.layout.index}")
        self._result = result

    @property
    def results(self) -> dict[tuple[int, int], Result]:
        return {} if self._result is None else {(self.layout.index, 0): self._result}

    def staged(self) -> Iterator[tuple[StateKey, Tensor]]:
        return iter(())

    def gradient(self, layout: BucketLayout) -> Tensor:
        assert self._result is not None
        return self._result.to(layout.dtype).mul_(1.0 / self._shards) if self._adds_bfloat16 else self._result

    def is_sum(self, gradient: Tensor) -> bool:
        """Return whether `gradient` can become `.grad` without a copy. After a plain all-reduce, it always can."""
        return True
