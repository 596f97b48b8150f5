"""The gradient buckets of a job, which change when the script freezes or unfreezes parameters.

This module also creates the objects that reduce each bucket, and keeps the sync strategy's state for each bucket.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

import torch
from torch import Tensor

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import GlobalStep, Shard
from orch_core.contracts.sync import GradientSync
from orch_runtime.dataplane.reduce.widening import Weight
from orch_runtime.dataplane.step.mean_round import MeanRound
from orch_runtime.dataplane.step.open_step import OpenStep
from orch_runtime.dataplane.step.sparse_gradients import ROUND_NAME, SparseRound
from orch_runtime.dataplane.step.step_results import Decision
from orch_runtime.dataplane.step.trained_parameters import TrainedParameters
from orch_runtime.dataplane.strategy.bucket_rounds import BucketRounds
from orch_runtime.dataplane.strategy.comm import Reducer, ShardComm, mean_of
from orch_runtime.dataplane.strategy.strategy_state import StateKey, StrategyState
from orch_runtime.dataplane.tensors.bucket_layout import BucketLayout, Layout
from orch_runtime.dataplane.wire.peer_group import Blob

Release = Callable[[Iterable[int]], None]  # frees the gradients of the parameters at some positions


class GradientBuckets:
    """The current division of parameters into gradient buckets, and the state that the sync strategy keeps for each.

    `weights` are the model's parameters, which the strategy may read.
    """

    def __init__(
        self,
        strategy: GradientSync[Tensor],
        name: str,
        layout: Layout,
        weights: Sequence[Tensor],
        *,
        seed: int,
        shards: int,
        expected_sparse: int = 0,
    ) -> None:
        self.layout = layout.whole() if strategy.whole_gradient and not strategy.is_mean else layout
        self.shards = shards
        self._weights = weights
        self.trained = TrainedParameters(expected_sparse)
        self.state = StrategyState(shards)
        self.strategy = strategy
        self._name = name
        self._seed = seed
        self._laid_out: int | None = None  # the mask of trained parameters for which `layout` was built
        self._dtypes: list[torch.dtype] = []
        self._global_step = GlobalStep(0)

    # ---------------------------------------------------------------- a step

    def open(self, global_step: GlobalStep, parameters: Sequence[Tensor]) -> None:
        """Update the gradient buckets at the start of a step, in case the script has frozen or cast `parameters`.

        A caller whose parameters never change in these ways may pass an empty sequence.
        """
        self._global_step = global_step
        self.trained.open(global_step, parameters)
        if self.strategy.is_mean and (dtypes := [parameter.dtype for parameter in parameters]) != self._dtypes:
            self.layout = self.layout.with_dtypes_of(parameters)
            self._dtypes = dtypes
        self._rearrange(self.layout.buckets)

    def rounds(self, layout: Layout, others: Sequence[str] = ()) -> list[BucketRounds | MeanRound]:
        """Return a list with one object for each gradient bucket of `layout`, which reduces that bucket in one step.

        `others` names further data to exchange, such as the model's buffers. One object is appended for each name.
        """
        rounds = self._rounds(layout, self.state)
        return rounds + [self.other_round(at, name) for at, name in enumerate(others, len(rounds))]

    def other_round(self, index: int, name: str) -> BucketRounds:
        """Create the object that exchanges the data called `name`, which are in no gradient bucket."""
        kind = SparseRound if name == ROUND_NAME else BucketRounds
        return kind(index, name, partial(self._comm, self.layout, self.state), shards=self.shards)

    def extra_rounds(self, uncovered: int, first_index: int) -> tuple[Layout, list[BucketRounds | MeanRound]]:
        """Create gradient buckets for newly unfrozen parameters. Return their layout and the objects that reduce them.

        `uncovered` is a bit mask of those parameters. The new buckets are numbered from `first_index`.

        A sync strategy that sets `whole_gradient` needs all gradients in one bucket. In that case, the new bucket also
        contains the parameters that were already being trained.
        """
        if not self.layout.is_whole:
            layout = self.layout.covering(uncovered, first_index)
            return layout, self._rounds(layout, self.state)
        layout = self.layout.covering(self.layout.covered | uncovered, first_index)
        return layout, self._rounds(layout, self.state.rearranged(self.layout.buckets, layout.buckets))

    def counted(self, steps: Sequence[OpenStep]) -> Sequence[OpenStep]:
        """Return those gradient exchanges of a step whose results are used rather than discarded.

        `steps` has the step's ordinary exchange, followed by a second one if parameters were just unfrozen. Normally
        both are used. If the sync strategy needs all gradients in one bucket, only the last exchange is used, because
        it repeats the gradients of the first.
        """
        return steps[-1:] if self.layout.is_whole else steps

    def set_aside(self, grads: Sequence[Tensor | None], presence: int, release: Release) -> list[Tensor | None]:
        """Return CPU copies of the gradients that may be needed for a second exchange in this step.

        A second exchange takes place when the script has unfrozen parameters that are in no bucket yet. Normally only
        their gradients are copied. A sync strategy that needs all gradients in one bucket must repeat the whole
        exchange. For such a strategy, all gradients are copied as long as any parameter is outside the bucket.

        The result is indexed like `grads`. It is empty if nothing was copied.
        """
        layout = self.layout
        may_repeat = layout.is_whole and layout.covered.bit_count() < len(layout.parameters)
        if not (needed := presence if may_repeat else presence & ~layout.covered):
            return []
        copies: list[Tensor | None] = [None] * len(grads)
        for position in (position for position in range(len(grads)) if needed >> position & 1):
            if (grad := grads[position]) is not None:
                copies[position] = grad.detach().to("cpu", copy=True)
            if not layout.covered >> position & 1:
                release((position,))
        return copies

    def reduces(
        self, step: OpenStep, grads: Sequence[Tensor | None], weight: Weight, release: Release = lambda positions: None
    ) -> Iterator[Reducer]:
        """Yield one function per gradient bucket. Each runs the sync strategy's `reduce` on its part of `grads`.

        `grads` are the gradients of one shard. Buckets that only need a plain mean are skipped, because orch averages
        them without calling the strategy.
        """
        assert step.layout is not None
        keeps_gradient = (
            self.strategy.reads_grad_later or self.state.has_shard_state
        )  # `restart_strategy` needs all gradients
        presence = 0 if self.strategy.is_mean else step.layout.presence(grads)  # before `release` drops any gradient
        for bucket, rounds in zip(step.layout.buckets, step.buckets, strict=False):
            if isinstance(rounds, MeanRound):
                continue
            if not bucket.size:  # only empty parameters: strategies need not handle those
                yield partial(mean_of, torch.empty(0, dtype=bucket.dtype))
                continue
            flat = step.layout.flat(bucket) if rounds.scratch is None else rounds.scratch
            rounds.scratch = None if keeps_gradient else flat
            step.layout.gather(bucket, grads, flat)
            release(bucket.positions)
            if weight.factor != 1.0:
                flat.mul_(weight.factor)
            yield partial(self.strategy.reduce, step.layout.bucket(bucket, flat, presence))

    def apply(self, steps: Sequence[OpenStep], decision: Decision, *, drops_staged: bool = False) -> list[str]:
        """Commit the sync strategy's state changes at the end of a step, and update the gradient buckets.

        The buckets change when parameters have been frozen or unfrozen. Return the names of the strategy's state
        tensors that had to be reset because of such a change.
        """
        if self.strategy.is_mean:  # it has no state
            self.trained.apply(self._global_step, decision)
            return self._rearrange(())
        counted = self.counted(steps)
        buckets = [bucket for step in counted if step.layout for bucket in step.layout.buckets]
        lost = self.state.rearrange(self.layout.buckets, buckets) if len(counted) < len(steps) else []
        staged: dict[StateKey, Tensor] = {}
        for step in () if drops_staged else counted:
            for rounds in step.buckets:
                for key, value in rounds.staged():
                    staged.setdefault(key, value)
        self.state.apply(staged.items(), steps[0].contributions)
        self.trained.apply(self._global_step, decision)
        return lost + self._rearrange(buckets)

    # ---------------------------------------------------------------- the state that all shards share

    def export(self) -> Blob:
        """Serialize which parameters are trained, and the part of the sync strategy's state that all shards share."""
        state = self.state.export(None)
        whole = {"whole_gradient": True} if self.layout.is_whole else {}
        return Blob(state.header | self.trained.export() | whole, state.tensors)

    def load(self, blob: Blob) -> None:
        """Restore the state that :meth:`export` has serialized. Raises MalformedMessage, ConfigurationError."""
        self.state.take(blob)
        was_whole = blob.header.get("whole_gradient", False)
        if was_whole != self.layout.is_whole and (blob.tensors or self.state.has_shard_state):
            raise ConfigurationError(
                f"the checkpoint's strategy state was stored with whole_gradient = {was_whole}, but --sync "
                f"{self._name} has other buckets: resume with the strategy that stored it, or start a new job"
            )
        self.trained.load(blob.header)
        self.layout = self.layout.covering(-1 if self.trained.mask is None else self.trained.mask)
        self._laid_out = self.trained.mask

    def choose(self, requires_grad: Sequence[bool]) -> list[str]:
        """Decide which parameters the gradient buckets start with, given one `requires_grad` flag per parameter.

        A choice that was already made or loaded stays in force. Return the names of the sync strategy's state tensors
        that had to be reset because the buckets have changed.
        """
        self.trained.choose(requires_grad)
        return self._rearrange(self.layout.buckets)

    def _rearrange(self, old: Sequence[BucketLayout]) -> list[str]:
        if (mask := self.trained.mask) is None or mask == self._laid_out:
            return []
        self.layout = self.layout.covering(mask)
        self._laid_out = mask
        return self.state.rearrange(old, self.layout.buckets)

    def _rounds(self, layout: Layout, state: StrategyState) -> list[BucketRounds | MeanRound]:
        strategy = self.strategy
        shards = self.shards
        comm = partial(self._comm, layout, state)
        return [
            MeanRound(bucket, self._name, shards, adds_bfloat16=strategy.adds_bfloat16)
            if strategy.is_mean and bucket.size
            else BucketRounds(bucket.index, self._name, comm, shards=shards)
            for bucket in layout.buckets
        ]

    def _comm(self, layout: Layout, state: StrategyState, shard: Shard, bucket: int) -> ShardComm:
        def weights(name: str | None) -> Tensor:
            return layout.weights(layout.buckets[bucket - layout.buckets[0].index], self._weights, name)

        return ShardComm(
            step=self._global_step,
            shard=shard,
            shards=self.shards,
            seed=self._seed,
            bucket=bucket,
            read=state.read,
            weights=weights,
        )
