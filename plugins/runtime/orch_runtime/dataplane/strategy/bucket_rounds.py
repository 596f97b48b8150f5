"""Execution of a sync strategy's `reduce` coroutine on one gradient bucket in the current step.

One coroutine runs for each shard. Each collective operation that it awaits is called a *round*.

::

    bucket = BucketRounds(0, "topk", comm, shards=12)
    bucket.contribute(shard, reduce)                # after each pass: reduce(comm) runs up to its first round
    bucket.begin(context, ended)                    # once per view, when all of this member's shards have contributed
    bucket.take_result(); bucket.start_round()      # whenever a round has ended
    bucket.gradient(layout)                         # the tensor that all shards returned

Buckets do not wait for each other. In a new view all rounds run again from the same partial sums, because other members
may lack their results. A coroutine that has already received a result is not rewound, since it would get the same bits.
"""

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass

from torch import Tensor

from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import Shard
from orch_runtime.dataplane.reduce.gather_round import Gather, GatherRound, Pieces
from orch_runtime.dataplane.reduce.partial_sums import PartialSums
from orch_runtime.dataplane.reduce.rounds import Call, Operation, Round, RoundContext
from orch_runtime.dataplane.strategy.comm import Reducer, Result, Run, ShardComm
from orch_runtime.dataplane.strategy.strategy_state import StateKey
from orch_runtime.dataplane.tensors.bucket_layout import BucketLayout
from orch_runtime.dataplane.tensors.buffer_values import same_bits

PHANTOM = Shard(0)


@dataclass(slots=True)
class _RequestedRound:
    """A collective operation that the sync strategy has requested, with its local inputs and later its result."""

    operation: Operation | Gather
    partials: PartialSums
    result: Result | None = None


class BucketRounds:
    """The runner of a sync strategy for one gradient bucket in one step.

    It runs one coroutine for each of this member's shards, and performs the collective operations (*rounds*) that they
    await.
    """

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
        #: A shard's flat gradient that the strategy does not read after its first round. If a partial sum takes over
        #: its memory, this becomes None. Otherwise the next pass overwrites it.
        self.scratch: Tensor | None = None
        self._shards = shards
        self._runs: list[Run] = []  # one per shard; or the stand-in, on a member without shards
        self._stands_in = False
        self._asked: list[_RequestedRound] = []
        self._rounds: list[
            Round | GatherRound
        ] = []  # of the current view: peers may read their sums until the barrier completes
        self._at = -1  # the round in progress
        self._is_finished = False

    # Contributions

    def contribute(self, shard: Shard, reduce: Reducer) -> None:
        """Run the sync strategy for one shard until it awaits its first collective operation. Raises StrategyError."""
        if self._stands_in:
            self.close()
            self._runs = []
            self._stands_in = False
        self._start(shard, reduce)

    def stand_in(self, reduce: Reducer) -> None:
        """Run the sync strategy on a dummy shard if this member has no real one. The dummy is left out of all sums.

        A strategy must request the same collective operations for every shard, and return the same tensor. So the dummy
        tells this member which operations take place and gives it the final gradient, without extra messages.
        """
        if not self._runs:
            self._stands_in = True
            self._start(PHANTOM, reduce)

    def keep(self, shards: Collection[Shard]) -> None:
        """Stop the sync strategy's coroutines for all shards except `shards`, and discard their tensors.

        Raises StrategyError if the tensor of a shard to keep has already been added to that of a shard to discard.
        """
        if self._stands_in:
            return
        for run in self._runs:
            if run.comm.shard not in shards:
                run.close()
        self._runs = [run for run in self._runs if run.comm.shard in shards]
        for requested in self._asked:
            requested.partials.keep(shards)

    def close(self) -> None:
        """Close the sync strategy's coroutines without finishing them, and drop their collective operations."""
        for run in self._runs:
            run.close()
        self._rounds.clear()

    # Rounds

    def begin(self, context: RoundContext, ended: Callable[[BucketRounds], object]) -> None:
        """Start this bucket's first collective operation in the current view. Raises StrategyError.

        `ended(self)` is called each time one of the bucket's operations finishes. That may happen immediately, or later
        in the network I/O loop. The caller must then call :meth:`take_result` and :meth:`start_round`.
        """
        self._context = context
        self._ended = ended
        self._at = 0
        self._is_finished = False
        self._rounds.clear()
        self.start_round()

    def start_round(self) -> None:
        """Start the next collective operation, if the sync strategy has requested one. Raises StrategyError."""
        if not self._is_round_requested(self._at):
            self._is_finished = True
            return
        requested = self._asked[self._at]
        where = (self._strategy, self.index, self._at)
        if isinstance(requested.operation, Gather):
            gather = Call(*where, requested.operation, requested.partials.sums)
            self._rounds.append(GatherRound(gather, self._context, self._end_round))
        else:
            call = Call(*where, requested.operation, requested.partials.sums)
            self._rounds.append(
                Round(call, self._context, lambda flat: self._end_round(call.operation.shape_result(flat)))
            )
        self._rounds[-1].start()

    def take_result(self) -> None:
        """Resume the sync strategy with the result of the collective operation that has just ended.

        The next operation becomes the current one. Raises StrategyError.
        """
        result = self._asked[self._at].result
        assert result is not None
        self._feed(self._at, result)
        self._at += 1

    def may_expect(self, index: int) -> bool:
        """Return whether this bucket's collective operation number `index` may still start on this member."""
        return index > self._at and not self._is_finished

    def finish_from(self, results: Mapping[tuple[int, int], Result]) -> None:
        """Run the sync strategy to its end without communicating, by answering its requests from `results`.

        `results` maps (bucket, number of the collective operation) to that operation's result. This object keeps the
        results that it uses, because the step may have to be finished again after a view change.
        """
        for index in itertools.count():
            if not self._is_round_requested(index):
                return
            if (self.index, index) not in results:
                raise StrategyError(f"{self._runs[0].where}: the results that were fed have no round {index}")
            result = self._asked[index].result = results[self.index, index]
            self._feed(index, result)

    # Results

    @property
    def results(self) -> dict[tuple[int, int], Result]:
        """The results of the finished collective operations, keyed by (bucket, number of the operation)."""
        return {
            (self.index, index): entry.result for index, entry in enumerate(self._asked) if entry.result is not None
        }

    @property
    def stages_shard_state(self) -> bool:
        return any(scope == "shard" for run in self._runs for _, scope in run.comm.staged)

    def staged(self) -> Iterator[tuple[StateKey, Tensor]]:
        """Yield the changes that the sync strategy has made to its state in this step, which are not yet committed.

        Each change is a pair of a key and the new tensor. A member without shards runs the strategy on dummy data, and
        yields the resulting changes as if they came from shard 0.
        """
        for run in self._runs:
            for (name, scope), value in run.comm.staged.items():
                yield StateKey(name, run.comm.shard if scope == "shard" else None, self.index), value

    def logged(self) -> Iterator[tuple[Shard, Mapping[str, float]]]:
        """Yield the values that the sync strategy has logged for each of this member's shards.

        A member without shards yields nothing, although it runs the strategy on dummy data.
        """
        return ((run.comm.shard, run.comm.logged) for run in self._runs if not self._stands_in)

    def gradient(self, layout: BucketLayout) -> Tensor:
        """Return the reduced gradient. Raises StrategyError unless all local shards returned the same valid tensor."""
        first = self._runs[0].result
        assert first is not None
        for run in self._runs:
            assert run.result is not None
            if run.result.shape != (layout.size,) or run.result.dtype != layout.dtype:
                raise StrategyError(
                    f"{run.where}: it returned {run.result.dtype} of shape {tuple(run.result.shape)}; the gradient is "
                    f"{layout.dtype} of shape {(layout.size,)}"
                )
            if run.result is not first and not same_bits(run.result, first):
                raise StrategyError(
                    f"{run.where}: it returned something else than shard {self._runs[0].comm.shard}; every shard must "
                    f"return the same tensor, so make it from results of rounds and rng('step') only"
                )
        return first.contiguous()

    def is_sum(self, gradient: Tensor) -> bool:
        """Return whether the tensor `gradient` can be given to the script, which may modify it, without copying it.

        This is safe if nothing else uses its memory. So it must be the output of a collective operation, and the sync
        strategy must have stored no state in this step that could refer to it.
        """
        memory = gradient.untyped_storage().data_ptr()
        results = (requested.result for requested in self._asked if isinstance(requested.result, Tensor))
        return not any(run.comm.staged for run in self._runs) and any(
            result.untyped_storage().data_ptr() == memory for result in results
        )

    def _end_round(self, result: Result) -> None:
        requested = self._asked[self._at]
        if requested.result is None:  # otherwise an earlier view gave the same bits, which are in use
            requested.result = result
        self._ended(self)

    def _is_round_requested(self, index: int) -> bool:
        """Return whether the sync strategy requests collective operation number `index`.

        Raises StrategyError if the coroutines of different shards disagree.
        """
        active = [run for run in self._runs if run.rounds > index]
        if active and len(active) < len(self._runs):
            finished = next(run for run in self._runs if run not in active)
            rounds = "1 round" if index == 1 else f"{index} rounds"
            raise StrategyError(
                f"{finished.where}: it returned after {rounds}, but shard {active[0].comm.shard} goes on; every shard "
                f"must issue the same rounds"
            )
        return bool(active)

    def _feed(self, index: int, result: Result) -> None:
        """Pass the result of a collective operation to the sync strategy's coroutines that await it."""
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
        requested = self._ask(run, request.operation)
        if self._stands_in:
            return
        value = request.operation.flatten(request.value)
        if self._is_scratch(value):
            if requested.partials.add(run.comm.shard, value, given=True):
                self.scratch = None
            return
        given = value.untyped_storage().data_ptr() != request.value.untyped_storage().data_ptr()
        requested.partials.add(run.comm.shard, value, given=given)
        run.protect(request.given)

    def _ask(self, run: Run, operation: Operation | Gather) -> _RequestedRound:
        """Register that the sync strategy requests the collective `operation` for one shard.

        `run` is the strategy's coroutine for that shard. Return the object that collects the operation's inputs from
        all of this member's shards. Raises StrategyError if another shard has requested a different operation.
        """
        index = run.rounds - 1
        if index == len(self._asked):
            if isinstance(operation, Gather):
                partials: PartialSums = Pieces(self._shards)
            else:
                try:
                    _ = operation.added_in
                except StrategyError as error:
                    raise StrategyError(f"{run.where}: {error}") from error
                partials = PartialSums(self._shards)
            self._asked.append(_RequestedRound(operation, partials))
        elif self._asked[index].operation != operation:
            raise StrategyError(
                f"{run.where}: it asks for a {operation} in round {index}, but another shard for a "
                f"{self._asked[index].operation}; every shard must issue the same rounds with the same shapes"
            )
        return self._asked[index]

    # Memory

    def _is_scratch(self, value: Tensor) -> bool:
        scratch = self.scratch
        return scratch is not None and scratch.untyped_storage().data_ptr() == value.untyped_storage().data_ptr()

    def _lasting(self, value: Tensor) -> Tensor:
        """Return a tensor equal to `value` that stays valid after the next pass.

        This is a clone if `value` lies in the temporary memory that each pass reuses, and otherwise `value` itself.
        """
        return value.clone() if self._is_scratch(value) else value
