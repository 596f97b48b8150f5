"""All rounds of one bucket in the open step: this member's coroutines, what they ask for, and the results.

::

    bucket = BucketRounds(0, "topk", comm, shards=12)
    bucket.contribute(shard, reduce)                # after each pass: reduce(comm) runs up to its first round
    bucket.begin(carriers, ended)                   # once in each view, when all shards dealt to this member are in
    bucket.take_result(); bucket.start_round()      # each time that a round has ended
    bucket.gradient(layout)                         # what all shards returned

Buckets do not wait for each other. In a new view all rounds run again from the same partials, because other members may
lack their results. A coroutine that has used a result already goes on from there: it would get the same bits.
"""

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass

from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Shard
from orch_core.dataplane.reduce.gather_rounds import Gather, GatherRound, Pieces
from orch_core.dataplane.reduce.partials import Partials
from orch_core.dataplane.reduce.rounds import Call, Operation, Round, RoundContext
from orch_core.dataplane.strategy.comm import Reducer, Result, Run, ShardComm
from orch_core.dataplane.strategy.strategy_state import StateKey
from orch_core.dataplane.tensors import model_buffers
from orch_core.dataplane.tensors.layout import BucketLayout

PHANTOM = Shard(0)


@dataclass(slots=True)
class _Asked:
    """A round that the coroutines have asked for."""

    operation: Operation | Gather
    partials: Partials
    result: Result | None = None


class BucketRounds:
    """See the top of this file."""

    def __init__(
        self,
        index: int,
        strategy: str,
        comm: Callable[[Shard, int], ShardComm],
        *,
        shards: int,
    ) -> None:
        self.index = index
        self._strategy = strategy
        self._comm = comm
        #: Memory of a shard's flat gradient that the strategy does not read after its first round: its sum may be made
        #: there, and then this is None. Otherwise the next pass overwrites it.
        self.scratch: Tensor | None = None
        self._shards = shards
        self._runs: list[Run] = []  # one per shard; or the stand-in, on a member without shards
        self._stands_in = False
        self._asked: list[_Asked] = []
        self._rounds: list[
            Round | GatherRound
        ] = []  # of the present view: peers may read their sums until the barrier is through
        self._at = -1  # the round that is under way
        self._through = False

    # Contributions

    def contribute(self, shard: Shard, reduce: Reducer) -> None:
        """Run a shard's coroutine up to its first round. Raises StrategyError."""
        if self._stands_in:
            self.close()
            self._runs, self._stands_in = [], False
        self._start(shard, reduce)

    def stand_in(self, reduce: Reducer) -> None:
        """On a member without shards: run the strategy for a phantom shard without gradients, which counts nowhere.

        Every shard issues the same rounds whatever its gradient is, and all return the same tensor. So this member
        knows which rounds take place, and computes their outcome, without a message from others.
        """
        if not self._runs:
            self._stands_in = True
            self._start(PHANTOM, reduce)

    def keep(self, shards: Collection[Shard]) -> None:
        """Forget the contributions of other shards. Raises StrategyError for a part of a partial."""
        if self._stands_in:
            return
        for run in self._runs:
            if run.comm.shard not in shards:
                run.close()
        self._runs = [run for run in self._runs if run.comm.shard in shards]
        for asked in self._asked:
            asked.partials.keep(shards)

    def close(self) -> None:
        """Abandon all coroutines where they are."""
        for run in self._runs:
            run.close()
        self._rounds.clear()

    # Rounds

    def begin(self, carriers: RoundContext, ended: Callable[["BucketRounds"], object]) -> None:
        """Start the first round of a view. Raises StrategyError.

        `ended(self)` is called when a round has a result: at once, or from within the group's run. Then it is the
        caller's turn to `take_result` and to `start_round`.
        """
        self._carriers, self._ended, self._at, self._through = carriers, ended, 0, False
        self._rounds.clear()
        self.start_round()

    def start_round(self) -> None:
        """The next one, if the coroutines ask for it. Raises StrategyError."""
        if not self._takes_place(self._at):
            self._through = True
            return
        asked, where = self._asked[self._at], (self._strategy, self.index, self._at)
        if isinstance(asked.operation, Gather):
            gather = Call(*where, asked.operation, asked.partials.sums)
            self._rounds.append(GatherRound(gather, self._carriers, self._end_round))
        else:
            call = Call(*where, asked.operation, asked.partials.sums)
            self._rounds.append(
                Round(call, self._carriers, lambda flat: self._end_round(call.operation.shape_result(flat)))
            )
        self._rounds[-1].start()

    def take_result(self) -> None:
        """Hand a round's result to the coroutines. Raises StrategyError."""
        result = self._asked[self._at].result
        assert result is not None
        self._feed(self._at, result)
        self._at += 1

    def may_expect(self, index: int) -> bool:
        """Whether a round may still begin here, as far as this member can tell."""
        return index > self._at and not self._through

    def finish_from(self, results: Mapping[tuple[int, int], Result]) -> None:
        """Go through all rounds with the results that another member kept, by bucket and round."""
        for index in itertools.count():
            if not self._takes_place(index):
                return
            if (self.index, index) not in results:
                raise StrategyError(f"{self._runs[0].where}: the results that were fed have no round {index}")
            self._feed(index, results[self.index, index])

    # Results

    @property
    def results(self) -> dict[tuple[int, int], Result]:
        """The results of all rounds, by bucket and round."""
        return {
            (self.index, index): asked.result for index, asked in enumerate(self._asked) if asked.result is not None
        }

    @property
    def stages_shard_state(self) -> bool:
        return any(scope == "shard" for run in self._runs for _, scope in run.comm.staged)

    def staged(self) -> Iterator[tuple[StateKey, Tensor]]:
        """What the coroutines staged, by shard; on a member without shards, what the phantom staged, as shard 0."""
        for run in self._runs:
            for (name, scope), value in run.comm.staged.items():
                yield StateKey(name, run.comm.shard if scope == "shard" else None, self.index), value

    def gradient(self, layout: BucketLayout) -> Tensor:
        """What the strategy returned; every shard must have returned the same. Raises StrategyError."""
        first = self._runs[0].result
        assert first is not None
        for run in self._runs:
            assert run.result is not None
            if run.result.shape != (layout.size,) or run.result.dtype != layout.dtype:
                raise StrategyError(
                    f"{run.where}: it returned {run.result.dtype} of shape {tuple(run.result.shape)}; the gradient is "
                    f"{layout.dtype} of shape {(layout.size,)}"
                )
            if run.result is not first and not model_buffers.same_bits(run.result, first):
                raise StrategyError(
                    f"{run.where}: it returned something else than shard {self._runs[0].comm.shard}; every shard must "
                    f"return the same tensor, so make it from results of rounds and rng('step') only"
                )
        return first.contiguous()

    def is_sum(self, gradient: Tensor) -> bool:
        """Whether it is the result of a round, and nothing else refers to that: the script may change it."""
        memory = gradient.untyped_storage().data_ptr()
        results = (asked.result for asked in self._asked if isinstance(asked.result, Tensor))
        return not any(run.comm.staged for run in self._runs) and any(
            result.untyped_storage().data_ptr() == memory for result in results
        )

    def _end_round(self, result: Result) -> None:
        asked = self._asked[self._at]
        if asked.result is None:  # otherwise it is known from an earlier view: the same bits, already used
            asked.result = result
        self._ended(self)

    def _takes_place(self, index: int) -> bool:
        """Whether the coroutines ask for such a round. All must agree about that."""
        going = [run for run in self._runs if run.rounds > index]
        if going and len(going) < len(self._runs):
            through = next(run for run in self._runs if run not in going)
            rounds = "1 round" if index == 1 else f"{index} rounds"
            raise StrategyError(
                f"{through.where}: it returned after {rounds}, but shard {going[0].comm.shard} goes on; every shard "
                f"must issue the same rounds"
            )
        return bool(going)

    def _feed(self, index: int, result: Result) -> None:
        """Pass a round's result to the coroutines that wait for it."""
        for run in self._runs:
            if run.rounds == index + 1 and run.result is None:
                self._advance(run, result)

    # Coroutines

    def _start(self, shard: Shard, reduce: Reducer) -> None:
        run = Run(self._strategy, self.index, self._comm(shard, self.index), reduce)
        self._runs.append(run)
        self._advance(run, None)

    def _advance(self, run: Run, result: Result | None) -> None:
        request = run.advance(result)
        if self.scratch is not None:
            run.comm.staged = {key: self._lasting(value) for key, value in run.comm.staged.items()}
        if request is None:
            assert run.result is not None
            run.result = self._lasting(run.result)
            return
        asked = self._ask(run, request.operation)
        if self._stands_in:
            return
        value = request.operation.flatten(request.value)
        if self._is_scratch(value):
            if asked.partials.add(run.comm.shard, value, given=True):
                self.scratch = None
            return
        given = value.untyped_storage().data_ptr() != request.value.untyped_storage().data_ptr()
        asked.partials.add(run.comm.shard, value, given=given)
        run.protect(request.given)

    def _ask(self, run: Run, operation: Operation | Gather) -> _Asked:
        """The newest round of `run`, which must ask for the same operation as all others."""
        index = run.rounds - 1
        if index == len(self._asked):
            if isinstance(operation, Gather):
                partials: Partials = Pieces(self._shards)
            else:
                partials = self._partials(run, operation)
            self._asked.append(_Asked(operation, partials))
        elif self._asked[index].operation != operation:
            raise StrategyError(
                f"{run.where}: it asks for a {operation} in round {index}, but another shard for a "
                f"{self._asked[index].operation}; every shard must issue the same rounds with the same shapes"
            )
        return self._asked[index]

    def _partials(self, run: Run, operation: Operation) -> Partials:
        try:
            _ = operation.added_in
        except StrategyError as error:
            raise StrategyError(f"{run.where}: {error}") from error
        return Partials(self._shards)

    # Memory

    def _is_scratch(self, value: Tensor) -> bool:
        scratch = self.scratch
        return scratch is not None and scratch.untyped_storage().data_ptr() == value.untyped_storage().data_ptr()

    def _lasting(self, value: Tensor) -> Tensor:
        """A value that the next pass does not overwrite."""
        return value.clone() if self._is_scratch(value) else value
