"""One worker's gradient reducer: shard contributions in, mean gradients out. It lives across views, as long as the job.

::

    reducer = GradientReducer(strategy, "topk", Layout.of(named_parameters, bucket_bytes),
                              BufferLayout.of(named_buffers), seed=7, shards=12)

    reducer.open(s, buffers)                            # opens step s, and drops all earlier contributions
    reducer.restore_buffers(buffers)                    # before each pass: as at the start of the step
    reducer.contribute(shard, grads, buffers, logged)   # after each pass: starts the strategy's coroutines
    results = reducer.finish(deal, me, group, report)   # runs all rounds, then the barrier
    results = reducer.finish_by(decision)               # instead, if only the barrier's decision was missing
    results = reducer.finish_from(results)              # instead, if everything came from another member
    results.means, results.stop, results.difference     # what the step decided, equal on all members
    reducer.write(results, parameters, left_grads)      # fills `.grad`
    reducer.write_buffers(results, buffers)
    reducer.apply(results)                              # commits the strategy's staged state

* `deal` is the shard assignment: one collection of shards per member of the view. `me` is this member's index in it,
  and `group` is None in a view of one. If the view ends, `finish` raises ViewBroken and commits nothing. Call it again
  with the next view's assignment and group, after the passes over newly assigned shards: all rounds run again and give
  the same bits. If strategy state was lost, every member calls `start_again` first.
* `grads` has one entry per parameter of the layout: its `.grad` or None. `buffers` has one entry per buffer of the
  layout: its current tensor, which may be another object than last time.
* An evaluation sends only logged values: `open(s, buffers, sums=False)`, then `report(shard, sums, counts)`.
* With `carries`, each pass may leave bytes for the next pass over its shard: `contribute(..., carried=...)`. Every
  member receives all of them with the step's sums: `carried(results)`.
* Strategy state: `state_shards` lists the shards whose state is here. `export_state` and `import_state` transfer the
  state that all shards share, which a joiner gets with the training state. `export_shard` and `import_shard` move one
  shard's state, which is unnecessary while `has_shard_state` is False. A shard whose state is not here starts from
  zeros, and is listed in `results.reset`.

**A member without shards runs a phantom shard** with zero gradients that counts nowhere. By the strategies' contract it
issues the same rounds as every other shard, so no member has to announce what a strategy will do.

**Gradients are copied as rarely as possible.** If the strategy is a plain mean, they stay on their device, large CPU
gradients are summed where backward has left them, and a job with one worker and one shard does nothing at all. The
script's `.grad` is the memory in which the last round's result has arrived, unless a joiner or the strategy needs it.

**One mechanism compares states.** Digests travel in the barrier of step 0 and of every 100th step (`--check-every`). So
the code that finds states that have drifted apart also finds workers that have built different models.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import TypeAlias

import torch
from torch import Tensor

from orch_core import failpoints
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import BEFORE_FIRST_STEP, GlobalStep, Shard, Step
from orch_core.contracts.sync import GradientSync
from orch_core.dataplane.device.transport_selection import Transport, TransportOptions
from orch_core.dataplane.reduce.rounds import CursorMismatch, RoundContext, ShardAssignment
from orch_core.dataplane.step import barrier
from orch_core.dataplane.step.backward_overlap import LastPass, Overlap
from orch_core.dataplane.step.barrier import EMPTY_REPORT, BarrierPart, MemberReport
from orch_core.dataplane.step.mean_round import MeanRound
from orch_core.dataplane.step.step_in_progress import Contribution, OpenStep
from orch_core.dataplane.step.step_results import Decision, Results
from orch_core.dataplane.strategy.bucket_rounds import BucketRounds
from orch_core.dataplane.strategy.comm import Reducer, ShardComm, hand_on, mean_of
from orch_core.dataplane.strategy.strategy_state import StateKey, StrategyState
from orch_core.dataplane.tensors import model_buffers
from orch_core.dataplane.tensors.bucket_layout import Layout, add_up
from orch_core.dataplane.tensors.model_buffers import BufferLayout
from orch_core.dataplane.tensors.torch_mode_isolation import in_plain_mode
from orch_core.dataplane.wire.peer_links_poll_loop import Blob, Group
from orch_core.dataplane.wire.tcp_framing import Kind, UnexpectedFrame
from orch_core.dataplane.wire.tree_exchange import tell_all
from orch_core.protocol.sharding.summation_tree import maximal

#: Takes a step and the functions that run its rounds and its barrier, and returns the barrier's parts.
Lockstep: TypeAlias = Callable[
    [Step, Callable[[], BarrierPart], Callable[[BarrierPart], tuple[BarrierPart, ...]]], tuple[BarrierPart, ...]
]


class GradientReducer:
    """The object that turns the gradients of this worker's shards into the mean gradient of all members.

    The module's docstring shows the order of calls. Call all methods from the script's thread.
    """

    def __init__(
        self,
        strategy: GradientSync[Tensor],
        name: str,
        layout: Layout,
        buffer_layout: BufferLayout | None = None,
        *,
        seed: int,
        shards: int,
        carries: bool = False,
        options: TransportOptions | None = None,
    ) -> None:
        """Create a reducer for `strategy`.

        `carries` means that passes leave bytes for the next pass over their shard.
        """
        self.layout = layout
        self.buffer_layout = buffer_layout or BufferLayout()
        self.shards = shards
        self.strategy = strategy
        self.name = name
        self.decision: Decision | None = None  # of the last applied step
        self.results: Results | None = None  # that decision with the sums, if they were to be kept
        self._seed = seed
        self._carries = carries
        self._state = StrategyState(shards)
        self._open = OpenStep(BEFORE_FIRST_STEP)
        self._flats: list[Tensor | None] = []  # by bucket: memory for the gradient of the present or the next pass
        self._waiting: Callable[[], None] | None = None  # contributes the only shard, if a round is needed after all
        self._options = options or TransportOptions()
        self.transport = Transport(None, layout.device, self._options)
        self.overlap = Overlap(layout, self._options.overlap)

    def enter_view(self, group: Group | None, addresses: Sequence[str] = ()) -> None:
        """Switch to the connections of a new view. The members' `addresses` show which of them share a host."""
        options = self._options if self.strategy.is_mean else replace(self._options, transport="links")
        self.transport.close()
        self.transport = Transport(group, self.layout.device, options, addresses, self.transport)

    # The open step

    @property
    def step(self) -> Step:
        """The number of the open protocol step, or between steps that of the last applied one."""
        return self._open.step

    @property
    def held(self) -> tuple[tuple[Shard, ...], ...]:
        """The partial sums of the open step that this member holds, each given as the shards that it covers."""
        subtrees = maximal(self._open.contributions, self.shards)
        return tuple(tuple(Shard(shard) for shard in range(one.lo, one.hi)) for one in subtrees)

    def open(
        self, step: Step, present_buffers: Sequence[Tensor] = (), made: GlobalStep | None = None, *, sums: bool = True
    ) -> None:
        """Open protocol step `step`, and drop all earlier contributions.

        `present_buffers` are the model's buffers at the start of the step, and `made` is the global step, which the
        strategy sees. Without `sums` the step has no gradients, and consists only of a barrier.
        """
        self._begin(step, model_buffers.capture(present_buffers), made, sums=sums)

    @property
    def start_buffers(self) -> Sequence[Tensor]:
        """The model's buffers as they were when the open step began."""
        return self._open.start

    def restore_buffers(self, present_buffers: Sequence[Tensor]) -> None:
        """Reset `present_buffers` to their values at the start of the step, before a pass."""
        model_buffers.restore(self._open.start, present_buffers)

    def begin_last_pass(
        self,
        shard: Shard,
        deal: ShardAssignment,
        me: int,
        cursor: Cursor,
        parameters: Sequence[Tensor],
        weight: Callable[[], float],
    ) -> Callable[[int], None] | None:
        """Let rounds start during this member's last pass of the step, and return the callback that triggers them.

        Call the callback with the index of each parameter that gets a gradient. The result is None if no overlap is
        possible, as in a view's first step. `weight` returns the shard's weight, as far as the script has set it.
        """
        if not (self._open.means and self.shards > 1 and self.transport.barriers and self.transport.group):
            return None

        def take(mean: MeanRound) -> Tensor:
            return self.layout.weighted_copy(mean.layout, [one.grad for one in parameters], weight(), mean.dtype)

        self.overlap.begin(LastPass(self._open, shard, self._context(deal, me, cursor), self.transport, take))
        return self.overlap.arrived

    @in_plain_mode
    def contribute(
        self,
        shard: Shard,
        grads: Sequence[Tensor | None],
        present_buffers: Sequence[Tensor] = (),
        logged: Mapping[str, float] | None = None,
        share: float = 1.0,
        weight: float | None = None,
        carried: Callable[[], Tensor] | None = None,
    ) -> None:
        """Take the results of a pass, and run the strategy's coroutines for its shard up to their first rounds.

        Args:
            shard: The shard that was computed.
            grads: The gradient of each parameter of the layout, or None.
            present_buffers: The model's buffers after the pass.
            logged: The values that the pass has logged.
            share: The factor for the shard's gradients, averaged buffers and logged values that makes the mean over
                shards equal the mean over samples. The shares of a step add up to the number of shards.
            weight: Replaces `share` for gradients and logged values; :meth:`write` divides by the sum of all weights.
            carried: Returns the bytes for the shard's next pass. It is called only if they have to be sent.

        Raises:
            ConfigurationError: If a gradient is sparse.
            StrategyError: If the strategy fails, or the shard has contributed already.
        """
        counts = share if weight is None else weight
        if not counts:
            grads = [None] * len(grads)  # a weight of zero discards any gradient, even NaN
        presence = self.layout.presence(grads)
        contribution = Contribution(dict(logged or {}), presence, (), counts, weighed=weight is not None)

        def bring_in() -> None:
            changes = model_buffers.changes(self._open.start, present_buffers) if present_buffers else {}
            self._contribute(shard, contribution, self._reduces(grads, changes, share, counts, carried))
            for mean in self._open.means:
                value = self.layout.weighted(mean.layout, grads, counts, mean.dtype)
                mean.partials.add(shard, self.overlap.checked(mean.layout.index, value), given=True)
            self.overlap.end()

        is_result = self.shards == 1 and self.strategy.is_mean and not self.strategy.adds_bfloat16 and counts == 1.0
        if is_result and all(grad is None or grad.layout == torch.strided for grad in grads):
            self._waiting = bring_in
            self._open.contributions[shard] = contribution
        else:
            bring_in()

    def report(self, shard: Shard, sums: Mapping[str, float], counts: Mapping[str, float]) -> None:
        """Contribute a shard to a step without gradients: the `sums` of its logged values, and each sum's weight."""
        self._open.contribute(shard, Contribution(sums, 0, (), counts=counts), ())

    def _contribute(self, shard: Shard, contribution: Contribution, reduces: Iterable[Reducer]) -> None:
        if self.has_shard_state:  # for `start_again`
            reduces = tuple(reduces)
            contribution = replace(contribution, reduces=reduces)
        self._open.contribute(shard, contribution, reduces)

    @in_plain_mode
    def start_again(self, lost: Collection[Shard]) -> None:
        """Restart the open step's coroutines, because the strategy state of the shards `lost` is gone.

        Call it on every member, before any round of the new view. A member may have completed a round to which `lost`
        contributed with their state. The others can no longer get that sum, so all members drop the results of rounds
        and rerun all coroutines from the kept gradients: those of `lost` from zero state, the others from the state
        they had.
        """
        if not self.has_shard_state:
            return
        self._state.lose(lost)
        contributions = self._open.contributions
        if not self._open.buckets or self.strategy.is_mean:
            return
        self._begin(self._open.step, self._open.start, self._open.made)
        for shard, contribution in contributions.items():
            self._contribute(shard, contribution, contribution.reduces)

    # The end of the step

    @in_plain_mode
    def finish(
        self,
        deal: ShardAssignment,
        me: int,
        group: Group | None = None,
        report: MemberReport = EMPTY_REPORT,
        *,
        ended_in: int = 0,
        summed: Callable[[], None] = lambda: None,
        keep: bool = False,
        lockstep: Lockstep | None = None,
    ) -> Decision:
        """Run all rounds of the open step, and then its barrier.

        Args:
            deal: The shards of each member. Every shard in `deal[me]` must have contributed.
            me: This member's index in the view.
            group: The connections to the other members; None in a view of one.
            report: The values that this member sends in the barrier.
            ended_in: The view number to record in the decision.
            summed: Called between the rounds and the barrier. If it raises, this member sends no barrier part.
            keep: Whether the sums are needed even if there is only one shard.
            lockstep: In a worker with several processes, runs the rounds on all of them and the barrier on one.

        Returns:
            The step's Results, or only its Decision if the only shard's gradients and buffers already are the results.

        Raises:
            ViewBroken: If the view ends. Call again in the next view.
            StrategyError: If shards are missing, or the members do not issue the same rounds.
        """
        if sorted(chain(*deal)) != [*range(self.shards)]:
            raise StrategyError(
                f"the shard assignment {[sorted(mine) for mine in deal]} does not match {self.shards} shards"
            )
        if missing := {*deal[me]} - self._open.contributions.keys():
            raise StrategyError(f"shards {sorted(missing)} have not contributed to step {self._open.made} yet")
        if self._waiting is not None and (group is not None or keep):
            self._bring_in()
        if group is not self.transport.group:
            self.enter_view(group)
        self._open.keep(deal[me])

        def run_rounds() -> BarrierPart:
            if self._waiting is None:
                self._run_rounds(self._context(deal, me, report.cursor))
            forms = self.transport.say()
            return self._open.part(me, self.state_shards, report, forms=forms, misled=self.overlap.has_misled)

        def run_barrier(part: BarrierPart) -> tuple[BarrierPart, ...]:
            try:
                summed()
                return self._run_barrier(part, group)
            except UnexpectedFrame as error:
                raise self._explain(error) from error

        parts = run_barrier(run_rounds()) if lockstep is None else lockstep(self.step, run_rounds, run_barrier)
        self.transport.hear([one.forms for one in parts])
        if any(one.misled for one in parts):
            self.overlap.give_up()
        decision = Decision(self.step, self.shards, parts, ended_in)
        return decision if self._waiting is not None else self._with_sums(decision)

    def _run_rounds(self, context: RoundContext) -> None:
        self._open.stand_in(self._reduces(None, {}))
        is_timed = len(context.hosts) > 1 and self._open.means
        began = (time.perf_counter(), time.thread_time()) if is_timed else None
        try:
            self._open.run_rounds(context, self.transport)
        except UnexpectedFrame as error:
            raise self._explain(error) from error
        if began is not None:
            self.overlap.measured(time.perf_counter() - began[0], time.thread_time() - began[1])

    def _explain(self, error: UnexpectedFrame) -> CursorMismatch | StrategyError:
        """Return the error that names the cause of an unexpected frame."""
        if not {Kind.EVALUATION, Kind.UPDATE}.isdisjoint((error.got.kind, *(key.kind for key in error.expected))):
            return CursorMismatch(error.peer)
        return StrategyError(
            f"strategy {self.name}: members do not issue the same rounds in step {self._open.made}: {error}; every "
            f"shard must issue the same rounds with the same shapes"
        )

    def _context(self, deal: ShardAssignment, me: int, cursor: Cursor | None) -> RoundContext:
        transport, mark = self.transport, 0 if cursor is None else cursor.mark
        return RoundContext(self.step, deal, me, transport.group, self.shards, mark, self._open.made, transport.hosts)

    @in_plain_mode
    def finish_by(self, decision: Decision) -> Results:
        """Finish the open step from another member's `decision` and this member's own sums. Raises StrategyError."""
        self._check(decision)
        return self._with_sums(decision)

    def _with_sums(self, decision: Decision) -> Results:
        buckets = self._open.buckets
        for bucket in buckets:  # a shard assigned here since then is in the sums, but has not seen them
            bucket.finish_from(bucket.results)
        sums = {key: result for rounds in buckets for key, result in rounds.results.items()}
        return Results.of(decision, self._gradients(), sums)

    def _gradients(self) -> tuple[Tensor, ...]:
        buckets = zip(self.layout.buckets, self._open.buckets, strict=False)
        return tuple(rounds.gradient(layout) for layout, rounds in buckets)

    def _check(self, decision: Decision) -> None:
        if decision.step != self.step or decision.shards != self.shards:
            raise StrategyError(f"results of step {decision.step} were given to a member that is at step {self.step}")

    def _bring_in(self) -> None:
        """Contribute the only shard for real; that was put off because no other worker needed its gradients."""
        bring_in, self._waiting = self._waiting, None
        assert bring_in is not None
        self._open.contributions.clear()
        bring_in()

    @in_plain_mode
    def finish_from(self, results: Results) -> Results:
        """Finish the open step from the results that another member has kept, as if this member's rounds had ended."""
        self._check(results)
        self._waiting = None
        self._open.stand_in(self._reduces(None, {}))
        for bucket in self._open.buckets:
            bucket.finish_from(results.rounds)
        return Results.of(results, self._gradients(), results.rounds)

    def write(
        self,
        results: Decision,
        parameters: Sequence[Tensor],
        left: Sequence[Tensor | None],
        *,
        keep: bool = False,
    ) -> None:
        """Set each parameter's `.grad` to the mean gradient plus `left`, which the script had there before the step.

        `keep` means that the results are still needed, so the script must not get their memory.
        """
        if not isinstance(results, Results):
            add_up(parameters, left)
            return
        gradients, correction = results.gradients, results.correction
        given = [not keep and b.is_sum(g) for b, g in zip(self._open.buckets, gradients, strict=False)]
        if correction != 1.0:
            gradients, given = tuple(gradient * correction for gradient in gradients), [True] * len(gradients)
        self.layout.write(gradients, results.presence, parameters, left, given)

    def write_buffers(self, results: Decision, present_buffers: Sequence[Tensor]) -> tuple[str, ...]:
        """Set the buffers to the step's results, and return the names of those that took only shard 0's value."""
        if not isinstance(results, Results) or not present_buffers:
            return ()  # the only pass has already left the right values in them
        first = len(self.layout.buckets)
        groups = range(first, first + len(self.buffer_layout.groups))
        rounds = [(flags, results.sum_of(i, 1)) for i in groups if (flags := results.sum_of(i, 0)) is not None]
        model_buffers.write(self.buffer_layout, rounds, self._open.start, present_buffers)
        return model_buffers.taken_from_first_shard(self.buffer_layout, rounds) if self.shards > 1 else ()

    def carried(self, results: Decision) -> Sequence[Tensor] | None:
        """Return the bytes that each shard's pass has left for its next pass; None if nothing had to be sent."""
        if not (self._carries and isinstance(results, Results)):
            return None
        sent = results.rounds[len(self.layout.buckets) + len(self.buffer_layout.groups), 0]
        assert isinstance(sent, tuple)
        return sent

    def apply(self, results: Decision, *, keep: bool = False) -> None:
        """Close the step: commit the strategy's staged state, and drop the contributions. `keep` retains the sums."""
        staged: dict[StateKey, Tensor] = {}
        for bucket in self._open.buckets:
            for key, value in bucket.staged():
                staged.setdefault(key, value)
        if self._open.buckets:
            self._state.apply(staged.items(), self._open.contributions)
        self.decision = results
        self.results = results if keep and isinstance(results, Results) else None
        if isinstance(results, Results) and not keep:
            self.decision = Decision(results.step, results.shards, results.parts, results.ended_in)
        self._open.close()
        self._open, self._waiting = OpenStep(results.step), None
        self._flats = [None] * len(self.layout.buckets)

    def cut(self, shards: int) -> None:
        """Change the shard count from the next step on, which discards all per-shard strategy state."""
        self.shards = shards
        self._state.cut(shards)

    # State of strategies

    @property
    def state_shards(self) -> tuple[Shard, ...]:
        """The shards whose strategy state is here; all shards while the strategy has no per-shard state."""
        return self._state.held

    @property
    def state_shards_when_applied(self) -> tuple[Shard, ...]:
        """The value that :attr:`state_shards` will have if the open step is applied with its current contributions."""
        if not self._open.buckets:
            return self.state_shards
        staged = any(bucket.stages_shard_state for bucket in self._open.buckets)
        return tuple(sorted(self._open.contributions)) if staged or self.has_shard_state else self.state_shards

    @property
    def has_shard_state(self) -> bool:
        """Whether the strategy keeps per-shard state, which must move with the shards. Equal on all members."""
        return self._state.has_shard_state

    def export_state(self) -> Blob:
        """Return the strategy state that all shards share, which is part of the training state."""
        return self._state.export(None)

    def import_state(self, blob: Blob) -> None:
        """Replace the shared strategy state with one from :meth:`export_state`. Raises MalformedMessage."""
        self._state.take(blob)

    def export_shard(self, shard: Shard) -> Blob:
        """Return one shard's strategy state, as of the last applied step."""
        return self._state.export(shard)

    def import_shard(self, blob: Blob) -> None:
        """Load one shard's strategy state from :meth:`export_shard`, before its pass. Raises MalformedMessage."""
        self._state.take(blob)

    # Internals

    def _begin(self, step: Step, start: Sequence[Tensor], made: GlobalStep | None, *, sums: bool = True) -> None:
        self._open.close()
        self._waiting = None
        self._flats = [None] * len(self.layout.buckets)
        names = [self.name] * len(self.layout.buckets) + ["buffers"] * len(self.buffer_layout.groups)
        names += ["carried"] * self._carries
        self._open = OpenStep(step, start, [self._rounds(i, name) for i, name in enumerate(names) if sums], made)

    def _rounds(self, index: int, name: str) -> BucketRounds | MeanRound:
        if self.strategy.is_mean and index < len(self.layout.buckets) and (bucket := self.layout.buckets[index]).size:
            return MeanRound(bucket, name, torch.bfloat16 if self.strategy.adds_bfloat16 else bucket.dtype, self.shards)
        return BucketRounds(index, name, self._comm, shards=self.shards)

    def _flat(self, bucket: int) -> Tensor:
        """Return the flat tensor that receives the current pass's gradients of `bucket`, allocating it if needed."""
        flat = self._flats[bucket]
        if flat is None:
            flat = self._flats[bucket] = self.layout.flat(self.layout.buckets[bucket])
        return flat

    def _reduces(
        self,
        grads: Sequence[Tensor | None] | None,
        changed: Mapping[int, Tensor],
        share: float = 1.0,
        weight: float = 1.0,
        carried: Callable[[], Tensor] | None = None,
    ) -> Iterator[Reducer]:
        """Yield one shard's reduce function for each bucket that is not a plain mean.

        `grads` of None stands for zeros. `share` scales the buffers, and `weight` the gradients.
        """
        if not self._open.buckets:
            return
        lasting = self.strategy.reads_grad_later or self.has_shard_state  # `start_again` needs all gradients
        for bucket, rounds in zip(self.layout.buckets, self._open.buckets, strict=False):
            if isinstance(rounds, MeanRound):
                continue
            if not bucket.size:  # only empty parameters: strategies need not handle those
                yield partial(mean_of, torch.empty(0, dtype=bucket.dtype))
                continue
            flat = self._flat(bucket.index)
            rounds.scratch = None if lasting else flat
            if grads is None:
                flat.zero_()
            else:
                self.layout.gather(bucket, grads, flat)
                if weight != 1.0:
                    flat.mul_(weight)
            yield partial(self.strategy.reduce, self.layout.bucket(bucket, flat))
            self._flats[bucket.index] = rounds.scratch  # None: its memory is in use from now on
        for group in self.buffer_layout.groups:
            yield partial(model_buffers.reduce_buffers, group, self._open.start, changed, share)
        if self._carries:
            yield partial(hand_on, torch.empty(0, dtype=torch.uint8) if carried is None else carried())

    def _comm(self, shard: Shard, bucket: int) -> ShardComm:
        return ShardComm(
            step=self._open.made, shard=shard, shards=self.shards, seed=self._seed, bucket=bucket, read=self._state.read
        )

    def _run_barrier(self, part: BarrierPart, group: Group | None) -> tuple[BarrierPart, ...]:
        """Exchange barrier parts with all members, and return them in the order of the view."""
        parts = [part]
        if group is not None:
            kind = Kind.BARRIER if self._open.buckets else Kind.EVALUATION
            own = barrier.pack(part)
            parts += (
                barrier.unpack(one) for one in tell_all(group, kind, self.step, own, self._barrier_sent) if one != own
            )
        parts.sort(key=lambda part: part.member)
        if wrong := barrier.uncovered(parts, self.shards):
            raise StrategyError(
                f"shards {list(wrong)} of step {self._open.made} were not carried by exactly one member"
            )
        return tuple(parts)

    def _barrier_sent(self) -> None:
        failpoints.reach("barrier-sent", self.step)
