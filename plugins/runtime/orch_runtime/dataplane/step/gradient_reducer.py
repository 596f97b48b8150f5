"""The gradient reducer, which averages the gradients of all shards. Each worker keeps one for all its views.

The *sync strategy* is the plugin that combines the gradients, bucket by bucket. Each collective operation on a bucket
is a *round*. After the rounds, every member sends a report to all others. That exchange is the *barrier*, and the
collected reports are the step's *decision*. The calls of one step are::

    reducer = GradientReducer(strategy, "topk", Layout.of(named_parameters, bucket_bytes),
                              BufferLayout.of(named_buffers), seed=7, shards=12)

    reducer.open(s, buffers, parameters=parameters)     # opens step s, and drops all earlier contributions
    reducer.restore_buffers(buffers, replace)           # before each pass: as at the start of the step
    reducer.contribute(shard, grads, buffers, logged)   # after each pass: starts the strategy's coroutines
    results = reducer.finish(assignment, me, group, report)   # runs all rounds, then the barrier
    results = reducer.adopt_decision(decision)          # instead, if only the barrier's decision was missing
    results = reducer.adopt_results(results)            # instead, if everything came from another member
    results.means, results.stop, results.difference     # what the step decided, equal on all members
    reducer.write(results, parameters, left_grads)      # fills `.grad`
    reducer.write_buffers(results, buffers, replace)
    reducer.apply(results)                              # commits the strategy's state changes

* `assignment` has one collection of shards per member of the view. `me` is this member's index in it,
  and `group` is None in a view of one. If the view ends, `finish` raises ViewBroken and commits nothing. Call it again
  with the next view's assignment and group, after the passes over newly assigned shards: all rounds run again and give
  the same bits. If strategy state was lost, every member calls `restart_strategy` first.
* `grads` has one entry per parameter: its `.grad` or None. `buffers` has one entry per buffer of the
  layout: its current tensor, which may be another object than last time. `replace` changes a buffer's shape.
* An evaluation sends only logged values: `open(s, buffers, sums=False)`, then `report(shard, sums, counts)`.
* With `carries`, each pass may leave bytes for the next pass over its shard: `contribute(..., carried=...)`. Every
  member receives all of them with the step's sums: `carried(results)`.
* Strategy state: `state_shards` lists the shards whose state is here. `export_state` and `import_state` transfer the
  state that all shards share, which a joiner gets with the training state. `export_shard` and `import_shard` move one
  shard's state, which is unnecessary while `has_shard_state` is False. A shard whose state is not here starts from
  zeros, and is listed in `results.reset`.

**A member without shards runs the strategy on zero gradients.** This *phantom shard* is left out of all sums. A
strategy must request the same rounds for every shard, so the member learns which rounds take place without being told.

**A parameter that the script has just unfrozen is in no bucket.** Its gradient is kept on the CPU, and the barrier
tells all members about it. Before they apply the step, they run extra rounds for such parameters, and a second barrier.
So a member that has applied a step still knows that all others have all of that step's sums. If the strategy needs all
gradients in one bucket, the extra rounds cover all trained parameters and replace the first rounds.

**Sparse gradients** are in no bucket, and have a round of their own (see `sparse_gradients.py`). The first time that
they occur, this round is one of the extra rounds. So a job without sparse gradients never runs it.

**Gradients are copied as rarely as possible.** If the strategy is a plain mean, they keep their device and dtype, and
large CPU gradients are summed in place. A job with one worker and one shard does not touch them at all. A member with
one shard holds two copies: its own gradient, which a later view may need again, and the mean. `.grad` uses the memory
in which the mean was received. The mean is copied if a joiner or the strategy still needs it.

**The members compare checksums of their training states** in the barrier of step 0 and of every 100th step
(`--check-every`). The same check thus finds workers that have built different models, and states that drift apart
later.

`step_rounds.py` sets up a step's rounds, and `member_exchange.py` runs them and the barrier among the members.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import replace
from functools import partial
from itertools import chain
from typing import SupportsFloat

import torch
from msgspec import structs
from torch import Tensor

from orch_core.contracts.cursor import Cursor
from orch_core.contracts.errors import StrategyError, ViewBroken
from orch_core.contracts.ids import GlobalStep, Shard, Step
from orch_core.contracts.sync import GradientSync
from orch_runtime.dataplane.device.transport import Transport, TransportOptions
from orch_runtime.dataplane.reduce.rounds import ShardAssignment
from orch_runtime.dataplane.reduce.widening import Weight
from orch_runtime.dataplane.step import sparse_gradients
from orch_runtime.dataplane.step.barrier import EMPTY_PART, BarrierPart
from orch_runtime.dataplane.step.gradient_buckets import GradientBuckets, Release
from orch_runtime.dataplane.step.member_exchange import MemberExchange
from orch_runtime.dataplane.step.open_step import Contribution, OpenStep, sync_logged
from orch_runtime.dataplane.step.overlap import LastPass
from orch_runtime.dataplane.step.sparse_gradients import NO_MESSAGE, SparseOptions
from orch_runtime.dataplane.step.step_results import Decision, Results
from orch_runtime.dataplane.step.step_rounds import StepRounds
from orch_runtime.dataplane.strategy.comm import Reducer, Result
from orch_runtime.dataplane.tensors.bucket_layout import Layout, add_up
from orch_runtime.dataplane.tensors.buffer_values import BufferValues, Replace
from orch_runtime.dataplane.tensors.model_buffers import BufferLayout
from orch_runtime.dataplane.tensors.plain_mode import in_plain_mode
from orch_runtime.dataplane.wire.peer_group import Blob, PeerGroup
from orch_runtime.protocol.sharding.summation_tree import maximal

#: Takes a step and the functions that run its rounds and its barrier, and returns the barrier's parts.
type Lockstep = Callable[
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
        weights: Sequence[Tensor] = (),
        carries: bool = False,
        options: TransportOptions | None = None,
        sparse: SparseOptions | None = None,
        default_routes: GradientSync[Tensor] | None = None,
    ) -> None:
        """Create a reducer that combines gradients with the sync strategy `strategy`.

        `layout` divides the model's parameters into buckets. `weights` are those parameters, which the strategy may
        read. Set `carries` if a pass saves data for the same shard's pass in the next step. The reducer then sends
        these data to all members. `default_routes` is the strategy whose routes apply if `strategy` has none.
        """
        self.buffer_layout = buffer_layout or BufferLayout()
        self.strategy = strategy
        self.name = name
        self.decision: Decision | None = None  # of the last applied step
        self.results: Results | None = None  # that decision with the sums, if they were to be kept
        self._sparse = sparse or SparseOptions()
        if not strategy.is_mean:  # sparse gradients would bypass the strategy's clipping, noise or compression
            self._sparse = SparseOptions(unsupported_by=f"--sync {name}")
        self._buckets = GradientBuckets(
            strategy, name, layout, weights, seed=seed, shards=shards, expected_sparse=self._sparse.expected
        )
        self._strategy_state = self._buckets.state
        self._options = options or TransportOptions()
        self._exchange = MemberExchange(self._buckets, name, self._options, default_routes)
        self._rounds = StepRounds(self._buckets, self.buffer_layout, self._exchange, carries=carries)
        self._deferred: Callable[[], None] | None = None  # the contribution of a job's only shard: see `contribute`
        self.overlap = self._exchange.overlap

    @property
    def transport(self) -> Transport:
        return self._exchange.transport

    @property
    def layout(self) -> Layout:
        """The division of the parameters into gradient buckets, for the step in progress or else the next one."""
        return self._buckets.layout

    @property
    def shards(self) -> int:
        return self._buckets.shards

    @property
    def gradient_bytes(self) -> int:
        """The size of one shard's dense gradient as it enters the exchange, before any compression."""
        narrowest = torch.bfloat16 if self.strategy.adds_bfloat16 else None
        return sum(
            bucket.size * (narrowest or bucket.narrow or bucket.dtype).itemsize for bucket in self.layout.buckets
        )

    @property
    def has_sparse_round(self) -> bool:
        """Whether the step in progress expects sparse gradients, because an earlier step has had some."""
        return self._rounds.main.sparse is not None

    def enter_view(self, group: PeerGroup | None, addresses: Sequence[str] = (), servers: Sequence[int] = ()) -> None:
        """Switch to the connections of a new view. The members' `addresses` show which of them share a host.

        `servers` has the indices of the members that act only as parameter servers. Raises StrategyError if the
        strategy has no valid routes for the view.
        """
        self._exchange.connect(group, addresses, servers)
        for rounds in self._rounds.all:
            rounds.leave_view()
        self._exchange.choose_routes(servers)

    # The open step

    @property
    def step(self) -> Step:
        """The number of the step in progress, or between steps that of the last completed one.

        This is the protocol's count, which includes steps without gradients, such as evaluations.
        """
        return self._rounds.main.step

    @property
    def held(self) -> tuple[tuple[Shard, ...], ...]:
        """The shards that this member has computed in the current step, as a tuple of groups.

        The gradients within a group have already been added together.
        """
        subtrees = maximal(self._rounds.main.contributions, self.shards)
        return tuple(tuple(Shard(shard) for shard in range(subtree.lo, subtree.hi)) for subtree in subtrees)

    def open(
        self,
        step: Step,
        present_buffers: Sequence[Tensor] = (),
        global_step: GlobalStep | None = None,
        *,
        sums: bool = True,
        parameters: Sequence[Tensor] = (),
    ) -> None:
        """Begin a new step, and discard the gradients collected so far.

        `step` counts all steps, including evaluations. `global_step` counts only training steps, and is the number that
        the sync strategy sees. `present_buffers` are the model's buffers at the start of the step.

        If `sums` is false, the members exchange only their end-of-step reports, and no gradients. `parameters` are the
        model's parameters. Pass them so that frozen ones can be left out of the exchange.
        """
        global_step = GlobalStep(step) if global_step is None else global_step
        self._rounds.start_buffers = self.buffer_layout.capture(present_buffers, self._rounds.start_buffers)
        if sums:
            self._buckets.open(global_step, parameters)
            self.overlap.follow(self.layout)
        self._begin(step, global_step, sums=sums)

    def leave_out_gradients(self) -> None:
        """Skip the gradient exchange in the current step. All members must call this before :meth:`contribute`."""
        self._begin(self._rounds.main.step, self._rounds.main.global_step, layout=self.layout.covering(0))

    @property
    def start_buffers(self) -> BufferValues:
        """The model's buffers as they were when the current step began."""
        return self._rounds.start_buffers

    def restore_buffers(self, present_buffers: Sequence[Tensor], replace: Replace) -> None:
        """Reset the model's buffers to their values at the start of the step, so that all passes start alike.

        If a buffer's shape has changed, ``replace(index, value)`` is called instead of overwriting it in place.
        """
        self._rounds.start_buffers.restore(present_buffers, replace)

    def begin_last_pass(
        self,
        shard: Shard,
        assignment: ShardAssignment,
        me: int,
        cursor: Cursor,
        gradient: Callable[[int], Tensor | None],
        weight: Callable[[], Weight],
        end_view: Callable[[ViewBroken], None] = lambda error: None,
    ) -> Callable[[int], None] | None:
        """Prepare to exchange gradients while this member's last backward pass of the step is still running.

        Return a callback, which must be called with a parameter's index whenever that parameter gets a gradient. Return
        None if the exchange cannot start early, for example in a view's first step.

        `gradient(index)` returns a parameter's current gradient, and `weight()` returns the shard's weight in the mean.
        `end_view(error)` ends the view on all processes of this worker.
        """
        has_means_to_send = bool(self._rounds.main.means) and self.shards > 1 and self.transport.group is not None
        # In a view's first step, the members have yet to compare their routes.
        if not (has_means_to_send and self.transport.barriers):
            return None
        if self._rounds.main.contributions and self._options.overlap == "auto" and self._exchange.must_save_memory():
            return None  # the earlier shards' partial sums, `.grad` and the results would exist together
        context = self._exchange.context(self._rounds.main, assignment, me, cursor)
        self.overlap.begin(LastPass(self._rounds.main, shard, context, self.transport, gradient, weight, end_view))
        return self.overlap.arrived

    @in_plain_mode
    def contribute(
        self,
        shard: Shard,
        grads: Sequence[Tensor | None],
        present_buffers: Sequence[Tensor] = (),
        logged: Mapping[str, SupportsFloat] | None = None,
        share: float = 1.0,
        weight: Weight | None = None,
        carried: Callable[[], Tensor] | None = None,
        release: Release = lambda positions: None,
        measured: Callable[[], Mapping[str, float]] | None = None,
        coverage: Mapping[str, float] | None = None,
    ) -> None:
        """Add one shard's gradients, buffers and logged values to the current step, and start the sync strategy.

        Args:
            shard: The shard that was computed.
            grads: The gradient of each parameter, or None.
            present_buffers: The model's buffers after the pass.
            logged: The values that the pass has logged. They may still be on their way from the device.
            share: The factor for the shard's gradients, averaged buffers and logged values that makes the mean over
                shards equal the mean over samples. The shares of a step add up to the number of shards.
            weight: If given, it is used instead of `share` for gradients and logged values. If the script has set the
                weights itself, :meth:`write` normalizes the gradient by their sum.
            carried: A function that returns the bytes that this pass has saved for the shard's next pass. It is called
                only if they have to be sent.
            release: Called with the indices of the `grads` that the caller may now free.
            measured: A function that returns measurements of the pass for the plugin that checks steps for problems
                such as NaN. It is called after the gradient exchange.
            coverage: Further factors for the weights of logged values that cover only a part of the shard.

        Raises:
            ConfigurationError: If a gradient does not fit its parameter, or is sparse in a job that rules that out.
            StrategyError: If the strategy fails, or the shard has contributed already.
        """
        shard_weight = Weight(share) if weight is None else weight
        if not shard_weight.factor:
            release(range(len(grads)))
            grads = [None] * len(grads)  # a weight of zero discards any gradient, even NaN
        sparse, message = self._pack_sparse(grads, shard_weight)
        if sparse:
            release(sparse)
            if any(grads[position] is not None for position in sparse):  # a second list would keep released ones alive
                grads = [None if position in sparse else grad for position, grad in enumerate(grads)]
        presence = self.layout.presence(grads)

        def contribution(uncovered: Sequence[Tensor | None] = ()) -> Contribution:
            return Contribution(
                {name: float(value) for name, value in (logged or {}).items()},
                presence,
                weight=shard_weight,
                uncovered=uncovered,
                measured=measured,
                sparse=sparse,
                sparse_message=message,
                coverage=coverage,
            )

        def add_shard() -> None:
            step = self._rounds.main
            step.check_new(shard)
            uncovered = self._buckets.set_aside(grads, presence, release)
            self._rounds.add_to_means(step, shard, grads, shard_weight, release)
            self.overlap.end_checks()
            # The pass's work on the device is queued now, so one wait serves the buffers, logged values and checksums.
            buffers = (
                self._rounds.start_buffers.after(present_buffers) if present_buffers else self._rounds.start_buffers
            )
            reduces: Iterable[Reducer] = ()
            if step.coroutines:
                of_buckets = self._buckets.reduces(step, grads, shard_weight, release)
                reduces = chain(of_buckets, self._rounds.other_reducers(buffers, share, carried, message))
            self._contribute(step, shard, contribution(uncovered), reduces)
            self.overlap.end()

        # The gradient of a job's only shard already is the mean, and can stay in `.grad`. It is copied only if `finish`
        # finds that another worker needs it.
        is_mean = self.strategy.is_mean and not self.strategy.adds_bfloat16
        is_result = self.shards == 1 and is_mean and shard_weight.factor == 1.0
        if is_result and not sparse:
            self._deferred = add_shard
            self._rounds.main.contributions[shard] = contribution()
        else:
            add_shard()

    def _pack_sparse(self, grads: Sequence[Tensor | None], weight: Weight) -> tuple[Collection[int], Tensor]:
        """Return the positions of a shard's sparse gradients, and the message that contains those gradients."""
        sparse = {position: grad for position, grad in enumerate(grads) if grad is not None and grad.is_sparse}
        if not sparse:
            return (), NO_MESSAGE
        spans = self.layout.parameters
        self._sparse.check(spans[min(sparse)].name)
        return {*sparse}, sparse_gradients.pack(sparse, spans, weight.factor)

    def report(self, shard: Shard, sums: Mapping[str, float], counts: Mapping[str, float]) -> None:
        """Record one shard's metrics in a step without gradients, such as an evaluation.

        `sums` has the sum of each logged value, and `counts` has the weight of each sum.
        """
        self._rounds.main.contribute(shard, Contribution(sums, 0, counts=counts), ())

    def _contribute(self, step: OpenStep, shard: Shard, contribution: Contribution, reduces: Iterable[Reducer]) -> None:
        if self.has_shard_state:  # `restart_strategy` may have to run the strategy on these gradients again
            reduces = tuple(reduces)
            contribution = replace(contribution, reduces=reduces)
        step.contribute(shard, contribution, reduces)

    @in_plain_mode
    def restart_strategy(self, lost: Collection[Shard]) -> None:
        """Restart the sync strategy for the current step, because its state for the shards in `lost` no longer exists.

        Call this on every member before the new view exchanges any gradients. Some members may already have a sum that
        was computed from the lost state, and the others cannot reproduce it. So all members discard their sums, and run
        the strategy again on the stored gradients. The shards in `lost` start with a state of zeros. The other shards
        start with their state from before the step.
        """
        if not self.has_shard_state:
            return
        self._strategy_state.lose(lost)
        contributions = self._rounds.main.contributions
        if self._rounds.main.layout is None or self.strategy.is_mean:
            return
        self._begin(self._rounds.main.step, self._rounds.main.global_step)
        for shard, contribution in contributions.items():
            self._contribute(self._rounds.main, shard, contribution, contribution.reduces)

    # The end of the step

    @in_plain_mode
    def finish(
        self,
        assignment: ShardAssignment,
        me: int,
        group: PeerGroup | None = None,
        report: BarrierPart = EMPTY_PART,
        *,
        ended_in: int = 0,
        summed: Callable[[], None] = lambda: None,
        keep: bool = False,
        lockstep: Lockstep | None = None,
        push: Callable[[BarrierPart], BarrierPart] | None = None,
    ) -> Decision:
        """Exchange the current step's gradients with the other members, and then the reports that end the step.

        Args:
            assignment: The shards of each member. Every shard in `assignment[me]` must have contributed.
            me: This member's index in the view.
            group: The connections to the other members; None in a view of one.
            report: This member's end-of-step report.
            ended_in: The number of the current view, which is recorded in the result.
            summed: Called after the gradient exchange. If it raises, this member does not send its report.
            push: A function that exchanges the gradients of weights that are split across parameter servers. It runs
                after the main exchange, takes this member's report, and returns the completed report.
            keep: Whether the sums are needed even if there is only one shard.
            lockstep: A function for workers with several processes. It makes every process exchange its gradients,
                and one process exchange the reports.

        Returns:
            A `Results` object with all members' reports and the gradient sums. If the job has one shard and nothing
            had to be summed, a `Decision` with only the reports.

        Raises:
            ViewBroken: If the view ends. Call again in the next view.
            StrategyError: If shards are missing, or the members request different collective operations.
        """
        if sorted(chain(*assignment)) != [*range(self.shards)]:
            raise StrategyError(
                f"the shard assignment {[sorted(shards) for shards in assignment]} does not match {self.shards} shards"
            )
        if missing := {*assignment[me]} - self._rounds.main.contributions.keys():
            raise StrategyError(
                f"shards {sorted(missing)} have not contributed to step {self._rounds.main.global_step} yet"
            )
        if self._deferred is not None and (group is not None or keep):
            self._contribute_deferred()
        if group is not self.transport.group:
            self.enter_view(group)
        # An earlier view may have given this member shards that another member contributes now.
        self._rounds.main.keep(assignment[me])

        def exchange(step: OpenStep) -> Decision:
            def run_rounds() -> BarrierPart:
                if self._deferred is None:
                    self._rounds.stand_in(step)
                    context = self._exchange.context(self._rounds.main, assignment, me, report.cursor)
                    self._exchange.run_rounds(step, context)
                return self._complete_report(report, me, step)

            run_barrier = partial(self._exchange.pass_barrier, self._rounds.main, summed=summed, push=push)
            parts = run_barrier(run_rounds()) if lockstep is None else lockstep(self.step, run_rounds, run_barrier)
            # All members see the same reports, so they change their transport or stop overlapping in the same step.
            self.transport.advance_formation([part.forms for part in parts])
            if any(part.sent_too_early for part in parts):
                self.overlap.give_up()
            return Decision(self.step, self.shards, parts, ended_in)

        decision = exchange(self._rounds.main)
        if self._deferred is not None:
            return decision
        # Only the reports reveal that some member has a gradient for which the main rounds had no place.
        if (extra := self._rounds.begin_extra(decision)) is not None:
            decision = exchange(extra)
        return self._with_sums(decision)

    def _complete_report(self, report: BarrierPart, me: int, ended: OpenStep) -> BarrierPart:
        """Return the caller's `report` with what this member knows only now that the rounds `ended` are over."""
        main = self._rounds.main
        part = structs.replace(
            report,
            member=me,
            forms=self.transport.formation_report(),
            sent_too_early=self.overlap.has_sent_too_early,
            frozen=self._buckets.trained.frozen,
        )
        if not self.strategy.is_mean:
            part = structs.replace(part, sync_logged=sync_logged((main,) if ended is main else self._rounds.counted))
        return main.complete(part, self.state_shards)

    def exchange_digests(
        self,
        decision: Decision,
        me: int,
        digests: tuple[int, ...],
        summed: Callable[[], None],
        lockstep: Lockstep | None,
    ) -> Decision:
        """Exchange checksums of the training state with all members, in one additional all-gather.

        `digests` are this member's checksums. `decision` holds the members' end-of-step reports. Return a copy of it in
        which each report includes that member's checksums.

        If one member calls this, all must. See :meth:`finish` for the other arguments and the errors.
        """
        own_part = BarrierPart(me, decision.parts[me].shards, digests=digests)
        pairs = zip(decision.parts, self.repeat_barrier(own_part, summed, lockstep), strict=True)
        return replace(decision, parts=tuple(structs.replace(part, digests=new.digests) for part, new in pairs))

    def repeat_barrier(
        self, part: BarrierPart, summed: Callable[[], None], lockstep: Lockstep | None
    ) -> Sequence[BarrierPart]:
        """All-gather a further report `part` after the step's barrier. It must name the same member and shards."""
        run_barrier = partial(self._exchange.pass_barrier, self._rounds.main, summed=summed)
        return run_barrier(part) if lockstep is None else lockstep(self.step, lambda: part, run_barrier)

    @in_plain_mode
    def adopt_decision(self, decision: Decision) -> Results:
        """Finish the current step on a member that has all gradient sums, but has missed the end-of-step reports.

        `decision` holds those reports, as forwarded by another member. Raises StrategyError.
        """
        self._check(decision)
        results = self._with_sums(decision)
        extra = self._rounds.extra
        if (
            extra is not None
            and extra.coroutines
            and self._rounds.main.contributions.keys() - extra.contributions.keys()
        ):
            # A shard that was taken over since the extra rounds were set up must stage its state in them too. They are
            # set up again, because they may read a copy of the state from before that shard's state arrived.
            return self.adopt_results(results)
        return results

    def _with_sums(self, decision: Decision) -> Results:
        sums: dict[tuple[int, int], Result] = {}
        for step in self._rounds.all:
            for coroutines in step.coroutines:  # that of a newly assigned shard has not received the sums yet
                coroutines.finish_from(coroutines.results)
            for bucket in step.buckets:
                sums |= bucket.results
        return Results.of(decision, self._rounds.mean_gradients(), sums)

    def _check(self, decision: Decision) -> None:
        if decision.step != self.step or decision.shards != self.shards:
            raise StrategyError(f"results of step {decision.step} were given to a member that is at step {self.step}")

    def _contribute_deferred(self) -> None:
        """Prepare the gradients of a job's only shard for an exchange, now that they turn out to be needed."""
        add_shard, self._deferred = self._deferred, None
        assert add_shard is not None
        self._rounds.main.contributions.clear()
        add_shard()

    @in_plain_mode
    def adopt_results(self, results: Results) -> Results:
        """Finish the current step with `results` received from another member, instead of exchanging gradients."""
        self._check(results)
        self._deferred = None
        self._rounds.begin_extra(results)
        for step in self._rounds.all:
            self._rounds.stand_in(step)
            for bucket in step.buckets:
                bucket.finish_from(results.rounds)
        return Results.of(results, self._rounds.mean_gradients(), results.rounds)

    def write(
        self,
        results: Decision,
        parameters: Sequence[Tensor],
        left: Sequence[Tensor | None],
        *,
        keep: bool = False,
    ) -> None:
        """Set each parameter's `.grad` to the mean gradient plus that parameter's entry in `left`.

        `left` has each `.grad` from before the step, or None. Set `keep` if `results` will be used again. The mean is
        then copied, so that the script cannot change `results` through `.grad`.
        """
        if not isinstance(results, Results):
            add_up(parameters, left)
            return
        for parameter, before in zip(parameters, left, strict=True):
            parameter.grad = before
        gradients = iter(results.gradients)
        for step in self._rounds.counted:
            step.write(gradients, results, parameters, keep=keep)

    def write_zeros(
        self, results: Decision, parameters: Sequence[Tensor], left: Sequence[Tensor | None], *, keep: bool = False
    ) -> None:
        """Set each parameter's `.grad` as if the step's mean gradient were zero.

        `left` has each `.grad` from before the step, which is restored. Where that is None, the parameter gets its mean
        gradient overwritten with zeros, which saves an allocation.
        """
        self.write(results, parameters, [None] * len(left), keep=keep)
        for parameter, before in zip(parameters, left, strict=True):
            if before is not None:
                parameter.grad = before
            elif parameter.grad is not None:
                parameter.grad = parameter.grad.detach().zero_()

    def write_buffers(self, results: Decision, present_buffers: Sequence[Tensor], replace: Replace) -> None:
        """Set the model's buffers to the values that all members share after the step.

        Running statistics, such as BatchNorm's, are averaged over the shards. Other changed buffers take the value that
        shard 0 has computed.
        """
        if not isinstance(results, Results) or not present_buffers:
            return  # the only pass has already left the right values in them
        assert self._rounds.main.layout is not None
        rounds = results.rounds_of(len(self._rounds.main.layout.buckets))
        self.buffer_layout.write(rounds, self.shards, self._rounds.start_buffers, present_buffers, replace)

    def carried(self, results: Decision) -> Sequence[Tensor] | None:
        """Return, for each shard, the bytes that its pass has saved for the same shard's pass in the next step.

        Return None if the step has exchanged no such data.
        """
        if not (self._rounds.carries and isinstance(results, Results)):
            return None
        sent = results.rounds[len(self._rounds.main.buckets) - 1, 0]
        assert isinstance(sent, tuple)
        return sent

    def apply(self, results: Decision, *, keep: bool = False, drops_staged: bool = False) -> list[str]:
        """End the step: commit the sync strategy's state changes, and discard the shards' gradients.

        If `keep` is true, the gradient sums stay available in :attr:`results`. If `drops_staged` is true, the
        strategy's state changes are discarded instead of committed.

        Return the names of the strategy's state tensors that were reset because parameters were frozen or unfrozen.
        """
        has_sums = self._rounds.main.layout is not None
        lost = self._buckets.apply(self._rounds.all, results, drops_staged=drops_staged) if has_sums else []
        self.decision = results
        self.results = results if keep and isinstance(results, Results) else None
        if isinstance(results, Results) and not keep:
            # A member that is one step behind may still ask for the reports. It has the sums, so they can be freed.
            self.decision = Decision(results.step, results.shards, results.parts, results.ended_in)
        self._begin(results.step, GlobalStep(results.step), sums=False)
        return lost

    def reshard(self, shards: int) -> None:
        """Change the number of shards from the next step on. The sync strategy loses the state it kept per shard."""
        self._buckets.shards = shards
        self._strategy_state.reshard(shards)

    # State of strategies

    @property
    def state_shards(self) -> tuple[Shard, ...]:
        """The shards for which this member holds the sync strategy's state, such as compression residuals.

        If the strategy has stored no per-shard state, nothing can be missing, so all shards are listed.
        """
        return self._strategy_state.held

    @property
    def state_shards_when_applied(self) -> tuple[Shard, ...]:
        """The shards for which this member will hold the sync strategy's state after the current step.

        This assumes that the member ends the step with the shards that it has computed so far. If this is the first
        step in which the strategy writes per-shard state, it also assumes that those writes will be committed.
        """
        if self._rounds.main.layout is None or self.strategy.is_mean:
            return self.state_shards
        counted = self._rounds.counted
        staged = any(bucket.stages_shard_state for step in counted for bucket in step.buckets)
        return tuple(sorted(self._rounds.main.contributions)) if staged or self.has_shard_state else self.state_shards

    @property
    def has_shard_state(self) -> bool:
        """Whether the strategy keeps per-shard state, which must move with the shards. Equal on all members."""
        return self._strategy_state.has_shard_state

    def export_state(self) -> Blob:
        """Serialize the part of the sync strategy's state that all shards share, for a joiner or a checkpoint."""
        return self._buckets.export()

    def import_state(self, blob: Blob) -> None:
        """Load the part of the sync strategy's state that all shards share, from :meth:`export_state`.

        Raises MalformedMessage if `blob` is invalid. Raises ConfigurationError if the strategy's `whole_gradient`
        setting, which puts all gradients into one bucket, has changed since the export.
        """
        self._buckets.load(blob)

    def leave_out_frozen(self, requires_grad: Sequence[bool]) -> list[str]:
        """Remove frozen parameters from the gradient buckets, after loading an old checkpoint that included them.

        Changing the buckets can reset tensors that the sync strategy keeps between steps. Return their names.
        """
        return self._buckets.choose(requires_grad)

    def export_shard(self, shard: Shard) -> Blob:
        """Serialize the sync strategy's state for `shard`, so that another member can take over that shard.

        The state is that of the last completed step.
        """
        return self._strategy_state.export(shard)

    def import_shard(self, blob: Blob) -> None:
        """Load the sync strategy's state for a shard that this member takes over.

        Call this before the shard's pass, with the result of :meth:`export_shard`. Raises MalformedMessage.
        """
        self._strategy_state.take(blob)

    # Internals

    def _begin(self, step: Step, global_step: GlobalStep, *, sums: bool = True, layout: Layout | None = None) -> None:
        self._deferred = None
        self._rounds.begin(step, global_step, sums=sums, layout=layout)
