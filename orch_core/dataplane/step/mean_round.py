"""The one round of a bucket whose strategy is a plain mean. No coroutine runs, and its sum is made where the gradients
are. To the open step it is what :class:`BucketRounds` is for other strategies.

Its result is never carried into another view: it may be of partials that were sent too early, or of a collective that
was aborted. Neither happens in a view's first step, and a member to which it has happened takes no part in the barrier.
"""

import functools
from collections.abc import Callable, Collection, Iterator, Mapping

import torch
from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Shard
from orch_core.dataplane.device.device_rounds import DeviceRound
from orch_core.dataplane.device.transport import Transport
from orch_core.dataplane.reduce.partials import Partials
from orch_core.dataplane.reduce.rounds import Call, Operation, Round, RoundContext
from orch_core.dataplane.strategy.comm import Result
from orch_core.dataplane.strategy.strategy_state import StateKey
from orch_core.dataplane.tensors.layout import BucketLayout
from orch_core.dataplane.tensors.scattered import Value
from orch_core.protocol.sharding.summation_tree import Subtree

_operation = functools.lru_cache(maxsize=1024)(Operation)  # each step has the same ones


class MeanRound:
    """`dtype`: in which it is added."""

    stages_shard_state = False

    def __init__(self, layout: BucketLayout, strategy: str, dtype: torch.dtype, shards: int) -> None:
        self.layout, self.dtype, self._strategy, self._shards = layout, dtype, strategy, shards
        self.partials = Partials(shards)
        self._round: Round | DeviceRound | None = None  # peers may read its sum until the barrier is through
        self._carriers: RoundContext | None = None  # of that
        self._through = False
        self._result: Tensor | None = None

    def keep(self, shards: Collection[Shard]) -> None:
        self.partials.keep(shards)

    def close(self) -> None:
        self._round = self._result = None
        self.partials = Partials(self._shards)

    def has_begun(self, carriers: RoundContext) -> bool:
        return self._carriers is carriers

    def prepare(
        self, carriers: RoundContext, transport: Transport, partials: Mapping[Subtree, Value]
    ) -> Callable[[], None]:
        """What starts its round."""
        is_narrow = self.dtype != self.layout.dtype
        operation = _operation("sum" if is_narrow else "mean", self.dtype, (self.layout.size,), widens=False)
        call = Call(self._strategy, self.layout.index, 0, operation, dict(partials))
        self._round, self._carriers, self._through = transport.round(call, carriers, self._end), carriers, False
        return self._round.start

    def _end(self, result: Tensor) -> None:
        self._result, self._through = result, True

    def may_expect(self, index: int) -> bool:
        return not index and not self._through

    def finish_from(self, results: Mapping[tuple[int, int], Result]) -> None:
        result = results.get((self.layout.index, 0))
        if not isinstance(result, Tensor) or result.shape != (self.layout.size,):
            raise StrategyError(f"strategy {self._strategy}: the results that were fed lack bucket {self.layout.index}")
        self._result = result

    @property
    def results(self) -> dict[tuple[int, int], Result]:
        return {} if self._result is None else {(self.layout.index, 0): self._result}

    def staged(self) -> Iterator[tuple[StateKey, Tensor]]:
        return iter(())

    def gradient(self, layout: BucketLayout) -> Tensor:
        assert self._result is not None
        return self._result if self.dtype == layout.dtype else self._result.to(layout.dtype).mul_(1.0 / self._shards)

    def is_sum(self, gradient: Tensor) -> bool:
        return True
