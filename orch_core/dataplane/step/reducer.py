"""One worker's engine: contributions in, mean gradients out. Lives as long as the job, across views.

::

    engine = Engine(strategy, "topk", Layout.of(named_parameters, bucket_bytes), BufferLayout.of(named_buffers),
                    seed=7, shards=12)

    engine.open(s, buffers)                                   # step s; every earlier contribution is forgotten
    engine.restore_buffers(buffers)                           # before each pass: as at the step's start
    engine.contribute(shard, grads, buffers, logged)          # after each pass; starts the strategy's coroutines
    engine.held                                               # ((0, 1, 2, 3), (8,)): the partials, for the hello
    results = engine.finish(deal, me, group, stop=False, digests=None, cursor=None)  # all rounds, then the barrier
    results = engine.finish_by(decision)                      # instead: only the barrier was missing
    results = engine.finish_from(results)                     # instead: everything came from another member
    engine.open(s, buffers, sums=False); engine.report(shard, sums, counts)  # an evaluation: only logged values travel
    engine.start_again(lost)                                  # a death has lost the strategy state of these shards
    results.means, results.stop, results.difference, ...      # what the step decided, equal on all members
    engine.write(results, parameters, left_grads, keep=False); engine.write_buffers(results, buffers)
    engine.apply(results, keep=False)                         # staged values become state
    engine.decision, engine.results                           # of the last applied step: what its barrier decided, and
                                                              # the sums, too, if they were to be kept

* `deal` is one collection of shards per member of the view, `me` this member's index in it, `group` None for one
  member. `finish` raises ViewBroken when the view ends, changes nothing then, and is called again with the next
  view's deal and group (after the passes of shards that came to this member): all rounds run again, same bits. If
  strategy state was lost, `start_again` comes before that, on every member.
* `grads` is one entry per parameter of the layout, `.grad` or None; `model_buffers` one entry per buffer of the layout: its
  present tensor, which may be another object than last time.
* With `carries` each pass may have bytes for the next pass of its shard: `contribute(..., carried=...)`. Every member
  gets them all with the step's sums: `engine.carried(results)`.
* State of strategies: `engine.state_shards` for the hello (`state_shards_when_applied` for one that may follow before
  `apply` has returned); `export_state()` / `import_state(blob)` for what all shards share (sent to a joining worker
  with State(s)); `export_shard(shard)` / `import_shard(blob)` for moves, which may be left out while
  `engine.has_shard_state` is False. A shard whose state is not here starts from zeros and is listed in `results.reset`.

**Members without shards run a phantom shard** with zero gradients that counts nowhere. By the strategies' contract it
issues the same rounds as every other shard, so nobody has to announce what a strategy will do.

**Gradients are copied as seldom as possible.** Where the strategy is a plain mean, they stay on their device, large
ones of the CPU are summed where backward has left them, and a job of one with one shard does nothing at all. The
script's `.grad` is the memory in which the last round's result has arrived, unless a follower or the strategy needs it.

**One mechanism compares states.** Digests travel in the barrier of step 0 and of every 100th step (`--check-every`). So
the code that finds states that have drifted apart also finds workers that have built different models.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain

import torch
from torch import Tensor

from orch_core import failpoints
from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import StrategyError
from orch_core.contracts.ids import BEFORE_FIRST_STEP, GlobalStep, Shard, Step
from orch_core.contracts.sync import GradientSync
from orch_core.dataplane.device.transport import Transport, TransportOptions
from orch_core.dataplane.reduce.rounds import CursorMismatch, RoundContext, ShardAssignment
from orch_core.dataplane.step import barrier
from orch_core.dataplane.step.barrier import EMPTY_REPORT, BarrierPart, MemberReport
from orch_core.dataplane.step.mean_round import MeanRound
from orch_core.dataplane.step.open_step import Contribution, OpenStep
from orch_core.dataplane.step.overlap import LastPass, Overlap
from orch_core.dataplane.step.step_results import Decision, Results
from orch_core.dataplane.strategy.bucket_rounds import BucketRounds
from orch_core.dataplane.strategy.comm import Reducer, ShardComm, hand_on, mean_of
from orch_core.dataplane.strategy.strategy_state import StateKey, StrategyState
from orch_core.dataplane.tensors import model_buffers
from orch_core.dataplane.tensors.layout import Layout, add_up
from orch_core.dataplane.tensors.model_buffers import BufferLayout
from orch_core.dataplane.tensors.torch_modes import in_plain_mode
from orch_core.dataplane.wire.group import Blob, Group
from orch_core.dataplane.wire.tcp import Kind, UnexpectedFrame
from orch_core.protocol.sharding.summation_tree import maximal


class GradientReducer:
    """See the top of this file. All methods are called from the script thread."""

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
        """`carries`: passes have something for the next ones, as bytes."""
        self.layout = layout
        self.buffer_layout = buffer_layout or BufferLayout()
        self.shards = shards
        self.strategy = strategy
        self.name = name
        self.decision: Decision | None = None  # of the last applied step
        self.results: Results | None = None  # the same with its sums, if they were to be kept
        self._seed = seed
        self._carries = carries
        self._state = StrategyState(shards)
        self._open = OpenStep(BEFORE_FIRST_STEP)
        self._flats: list[Tensor | None] = []  # by bucket: memory for the gradient of the present or the next pass
        self._waiting: Callable[[], None] | None = None  # brings in the only shard, if a round is needed after all
        self._options = options or TransportOptions()
        self.transport = Transport(None, layout.device, self._options)
        self.overlap = Overlap(layout, self._options.overlap)

    def enter_view(self, group: Group | None, addresses: Sequence[str] = ()) -> None:
        """`addresses`: of its members, by which it is known who shares a host."""
        options = self._options if self.strategy.is_mean else replace(self._options, transport="links")
        self.transport.close()
        self.transport = Transport(group, self.layout.device, options, addresses, self.transport)

    # The open step

    @property
    def step(self) -> Step:
        """The open one."""
        return self._open.step

    @property
    def held(self) -> tuple[tuple[Shard, ...], ...]:
        """The partials of the open step, each as the shards that are in it."""
        subtrees = maximal(self._open.contributions, self.shards)
        return tuple(tuple(Shard(shard) for shard in range(one.lo, one.hi)) for one in subtrees)

    def open(
        self, step: Step, present_buffers: Sequence[Tensor] = (), made: GlobalStep | None = None, *, sums: bool = True
    ) -> None:
        """Begin a step: `present_buffers` are the buffers as State(step) has them, and `made` is the number by which
        the script and its strategy know it. Without `sums` it has no gradients, and is a barrier only."""
        self._begin(step, model_buffers.capture(present_buffers), made, sums=sums)

    @property
    def start_buffers(self) -> Sequence[Tensor]:
        """Buffers as they were when the open step began."""
        return self._open.start

    def restore_buffers(self, present_buffers: Sequence[Tensor]) -> None:
        """Before a pass: buffers as they were at the step's start."""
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
        """Rounds may begin inside it, but not in a view's first step. Returns what to tell the position of each
        parameter that gets a gradient. `weight`: how much the shard counts, as far as the script has said."""
        if not (self._open.means and self.shards > 1 and self.transport.barriers and self.transport.group):
            return None

        def take(mean: MeanRound) -> Tensor:
            return self.layout.weighted_copy(mean.layout, [one.grad for one in parameters], weight(), mean.dtype)

        self.overlap.begin(LastPass(self._open, shard, self._carriers(deal, me, cursor), self.transport, take))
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
        """Take what a pass left behind, and run the strategy's coroutines for this shard up to their first rounds.

        `share`: what the shard's gradients, averaged buffers and logged values are multiplied by, so that the mean over
        the shards is the one over the samples. The shares of a step add up to the number of shards. `weight` replaces
        it for gradients and logged values; :meth:`write` divides by the sum of all shards' weights. `carried`: what
        the pass has for the next one of this shard; it is called if that has to be sent.
        Raises ConfigurationError for a sparse gradient, StrategyError.
        """
        counts = share if weight is None else weight
        if not counts:
            grads = [None] * len(grads)  # whatever it is, NaN too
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
        """What was logged for a shard of a step without sums: added up, and how much went into each sum."""
        self._open.contribute(shard, Contribution(sums, 0, (), counts=counts), ())

    def _contribute(self, shard: Shard, contribution: Contribution, reduces: Iterable[Reducer]) -> None:
        if self.has_shard_state:  # for `start_again`
            reduces = tuple(reduces)
            contribution = replace(contribution, reduces=reduces)
        self._open.contribute(shard, contribution, reduces)

    @in_plain_mode
    def start_again(self, lost: Collection[Shard]) -> None:
        """The strategy state of these shards is lost. Call it on every member, before any round of the new view.

        A member may have completed a round to which `lost` contributed with their state. The others cannot get that sum
        any more, so all members drop the results of rounds and run all coroutines again from kept gradients: those of
        `lost` from zeros, the others from the state that they had.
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
    ) -> Decision:
        """Run all rounds of the step and its barrier. Every shard in `deal[me]` must have contributed.

        Returns Results, or only the decision if the gradients and buffers of the only shard are the results: unless
        those are to be kept. `ended_in` will be in the decision. `summed` is called after the rounds; if it raises,
        this member takes no part in the barrier. Raises ViewBroken (call again in the next view), StrategyError.
        """
        if sorted(chain(*deal)) != [*range(self.shards)]:
            raise StrategyError(f"the deal {[sorted(carried) for carried in deal]} is not one of {self.shards} shards")
        if missing := {*deal[me]} - self._open.contributions.keys():
            raise StrategyError(f"shards {sorted(missing)} have not contributed to step {self._open.made} yet")
        if self._waiting is not None and (group is not None or keep):
            self._bring_in()
        if group is not self.transport.group:
            self.enter_view(group)
        self._open.keep(deal[me])
        try:
            if self._waiting is None:
                context = self._carriers(deal, me, report.cursor)
                self._open.stand_in(self._reduces(None, {}))
                is_timed = len(context.hosts) > 1 and self._open.means
                began = (time.perf_counter(), time.thread_time()) if is_timed else None
                self._open.run_rounds(context, self.transport)
                if began is not None:
                    self.overlap.measured(time.perf_counter() - began[0], time.thread_time() - began[1])
            summed()
            part = self._open.part(
                me, self.state_shards, report, forms=self.transport.say(), misled=self.overlap.has_misled
            )
            parts = self._run_barrier(part, group)
            self.transport.hear([one.forms for one in parts])
            if any(one.misled for one in parts):
                self.overlap.give_up()
        except UnexpectedFrame as error:
            if not {Kind.EVALUATION, Kind.UPDATE}.isdisjoint((error.got.kind, *(key.kind for key in error.expected))):
                raise CursorMismatch(error.peer) from error
            raise StrategyError(
                f"strategy {self.name}: members do not issue the same rounds in step {self._open.made}: {error}; every "
                f"shard must issue the same rounds with the same shapes"
            ) from error
        decision = Decision(self.step, self.shards, parts, ended_in)
        return decision if self._waiting is not None else self._with_sums(decision)

    def _carriers(self, deal: ShardAssignment, me: int, cursor: Cursor | None) -> RoundContext:
        transport, mark = self.transport, 0 if cursor is None else cursor.mark
        return RoundContext(self.step, deal, me, transport.group, self.shards, mark, self._open.made, transport.hosts)

    @in_plain_mode
    def finish_by(self, decision: Decision) -> Results:
        """Finish the open step, of which this member has all sums, as others have decided. Raises StrategyError."""
        self._check(decision)
        return self._with_sums(decision)

    def _with_sums(self, decision: Decision) -> Results:
        buckets = self._open.buckets
        for bucket in buckets:  # a shard that came to this member since then has not seen the sums, in which it is
            bucket.finish_from(bucket.results)
        sums = {key: result for rounds in buckets for key, result in rounds.results.items()}
        return Results.of(decision, self._gradients(), sums)

    def _gradients(self) -> tuple[Tensor, ...]:
        buckets = zip(self.layout.buckets, self._open.buckets, strict=False)
        return tuple(rounds.gradient(layout) for layout, rounds in buckets)

    def _check(self, decision: Decision) -> None:
        if decision.step != self.step or decision.shards != self.shards:
            raise StrategyError(f"results of step {decision.step} were fed to a member that is at step {self.step}")

    def _bring_in(self) -> None:
        """The only shard was not brought in so far, because nobody needed it."""
        bring_in, self._waiting = self._waiting, None
        assert bring_in is not None
        self._open.contributions.clear()
        bring_in()

    @in_plain_mode
    def finish_from(self, results: Results) -> Results:
        """Finish the open step with results that another member kept, as if our own rounds had ended."""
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
        """Put the mean gradients into the parameters' `.grad`, added to what the script had left there.

        `keep`: the results are still needed, so the script must not get their memory.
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
        """Set the buffers to the step's results. Returns the names of those for which only shard 0's pass has
        counted."""
        if not isinstance(results, Results) or not present_buffers:
            return ()  # the only pass has left them as they are to be
        first = len(self.layout.buckets)
        groups = range(first, first + len(self.buffer_layout.groups))
        rounds = [(flags, results.sum_of(i, 1)) for i in groups if (flags := results.sum_of(i, 0)) is not None]
        model_buffers.write(self.buffer_layout, rounds, self._open.start, present_buffers)
        return model_buffers.only_of_the_first(self.buffer_layout, rounds) if self.shards > 1 else ()

    def carried(self, results: Decision) -> Sequence[Tensor] | None:
        """What passes have for the next ones, by shard. None: the only pass was here, and nothing had to be sent."""
        if not (self._carries and isinstance(results, Results)):
            return None
        sent = results.rounds[len(self.layout.buckets) + len(self.buffer_layout.groups), 0]
        assert isinstance(sent, tuple)
        return sent

    def apply(self, results: Decision, *, keep: bool = False) -> None:
        """The step is done: staged values become state, and contributions are dropped."""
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
        """From the next step on batches are cut anew: state that belongs to shards is gone."""
        self.shards = shards
        self._state.cut(shards)

    # State of strategies

    @property
    def state_shards(self) -> tuple[Shard, ...]:
        """Shards whose strategy state is here; all of them while the strategy has none."""
        return self._state.held

    @property
    def state_shards_when_applied(self) -> tuple[Shard, ...]:
        """What :attr:`state_shards` will be once the open step is applied, as it stands now."""
        if not self._open.buckets:
            return self.state_shards
        staged = any(bucket.stages_shard_state for bucket in self._open.buckets)
        return tuple(sorted(self._open.contributions)) if staged or self.has_shard_state else self.state_shards

    @property
    def has_shard_state(self) -> bool:
        """Some shard has staged state of its own, so it must move with the shards. Equal on all members."""
        return self._state.has_shard_state

    def export_state(self) -> Blob:
        """What all shards share: belongs to State(s)."""
        return self._state.export(None)

    def import_state(self, blob: Blob) -> None:
        """Take a donor's shared state in place of what was here. Raises MalformedMessage."""
        self._state.take(blob)

    def export_shard(self, shard: Shard) -> Blob:
        """One shard's strategy state, as of the last applied step."""
        return self._state.export(shard)

    def import_shard(self, blob: Blob) -> None:
        """Take one shard's state, before its pass. Raises MalformedMessage."""
        self._state.take(blob)

    # Inside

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
        """Memory for the gradient of the present pass."""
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
        """What one shard does, by bucket; `grads` None: all zeros. `share` is for buffers, `weight` for gradients."""
        if not self._open.buckets:
            return
        lasting = self.strategy.reads_grad_later or self.has_shard_state  # `start_again` needs all gradients
        for bucket, rounds in zip(self.layout.buckets, self._open.buckets, strict=False):
            if isinstance(rounds, MeanRound):
                continue
            if not bucket.size:  # of parameters without elements: no strategy has to know that there are such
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
        parts = [part]
        if group is not None:
            kind = Kind.BARRIER if self._open.buckets else Kind.EVALUATION
            parts += map(barrier.unpack, group.tell_all(kind, self.step, barrier.pack(part), self._barrier_sent))
        parts.sort(key=lambda part: part.member)
        if wrong := barrier.uncovered(parts, self.shards):
            raise StrategyError(
                f"shards {list(wrong)} of step {self._open.made} were not carried by exactly one member"
            )
        return tuple(parts)

    def _barrier_sent(self) -> None:
        failpoints.reach("barrier-sent", self.step)
