"""The driver for a hand-written training loop, in which the code after `backward()` sees whole-batch values.

When the batch is split into shards, the loop's body runs once per shard, up to and including its backward pass. The
changes that these runs make to the script's objects are then merged (see :mod:`orch_adapters.training`). Variables that
the script reads after the backward pass, such as the loss and the logits, are merged too.

When the batch is not split, every worker runs the body on the whole batch, and one of them runs the backward pass. The
body then runs only once per step. So this also works for a body that cannot be repeated, such as one that calls
`next()` on an iterator.
"""

import ast
import functools
import sys
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import replace
from types import FrameType
from typing import Any

from torch import Tensor

from orch_adapters import loop_habits
from orch_adapters.collectives.rank_values import RankValues
from orch_adapters.step_layout import MicroBatchLoader
from orch_adapters.training import READS_ITERATOR, Training
from orch_core.contracts.errors import LoopError, NeedsTorchrun
from orch_core.contracts.ids import Shard
from orch_runtime.api.training import (
    AdapterLoop,
    Body,
    Done,
    Iteration,
    IterationStage,
    Passes,
    frames_to_loop,
    local_variables,
)
from orch_runtime.api.trials import ADD, Division, Outcome, Piece
from orch_runtime.api.variables import (
    SENT_BYTES,
    Callers,
    PassVariables,
    Place,
    Snapshot,
    count_of,
    detached,
    is_equal,
    later_places,
    read_too_early,
    scope_name,
    scopes_of,
    sendable,
    shown,
    undoable,
)

SKIP_LATER = "they would share each batch if the test came after the backward pass, and called zero_grad() there"


class CustomLoop(AdapterLoop):
    """The iterator that supplies a hand-written training loop with batches from `loader`, and runs its steps.

    Args:
        name: A name that distinguishes `loader` from the script's other loaders.
        joins_within: Whether a new worker may join in the middle of the loop even if orch cannot rerun the loop's body.
        loss_factor: The factor by which orch multiplies the script's loss before displaying it.
        continues: Whether this loop directly continues an earlier one. A new worker then runs no per-epoch code between
            the two.
    """

    shifts_slices = True

    def __init__(
        self,
        training: Training,
        loader: MicroBatchLoader,
        name: str,
        *,
        joins_within: bool,
        loss_factor: float = 1.0,
        continues: bool = False,
    ) -> None:
        super().__init__(training.session, loader)
        self._training = training
        self._micro_batches = loader
        self._name = name
        self._joins_within = joins_within
        self._loss_factor = loss_factor
        self._has_begun = False
        self._may_divide = True
        self._continues = continues
        self._before: Snapshot | None = None  # when the present run of the body began
        self._observed = Outcome()  # the outcome of that run up to its backward pass
        self._loss: Tensor | None = None
        self._places: dict[str, Place] = {}  # of the variables that the script reads after its own backward pass
        self._calls: dict[str, Callable[[Any], None]] = {}
        self._deferred: dict[str, Any] = {}
        self._merged = Outcome()
        self._samples: Sequence[Sequence[Any]] = ()  # for a trial
        loader.is_single = True
        loader.decide = training.trials.decide

    def __next__(self) -> Any:
        return self._advance(sys._getframe(1))

    def _advance(self, frame: FrameType) -> Any:
        """Begin the next iteration of the training loop, and return its data. `frame` is the script's stack frame."""
        if not self._has_begun:
            self._act(self._begin, frame)
        data = self._act(self._next)
        self._data = data
        self._loss = None
        self._deferred = {}
        self._places = {}
        if self._stage is IterationStage.LATE:
            self._before = self._training.state.dormant.snapshot()
        else:
            self._before = self._training.open_step(self._micro_batches)
            self._samples = self._training.trials.due_samples() if self._may_divide else ()
        if self._body is not None:
            self._body.begin({})
            self._reached.begin()
        self._count(frame)
        return data

    def _begin(self, frame: FrameType) -> None:
        training = self._training
        self._has_begun = True
        training.objects.scopes |= scopes_of(frame)
        if self._continues:
            training.state.release()
        else:
            training.state.begin_loop()
        try:
            self._body = body = Body.of(self, frame, remembers_refusal=True)
        except LoopError as error:
            reason = str(error).replace("run.loader()", "the data loader").partition("): ")[0] + ")"
            if training.ranks:
                raise NeedsTorchrun(f"--per-worker-batches needs a plain loop over the data, but {reason}") from error
            self._keep_whole(reason, "`for batch in loader:` would let them share each batch")
            if (described := Body.at(frames_to_loop(frame)[-1], is_one_pass=False)) is not None:
                self._count_iterators(described)
            if not self._joins_within:
                self._forbid_joins_within_epochs()
            return
        training.trials.site = f"{self._name} {_checksum(body.loop):08x}"
        scope = scope_name(body.frame)
        assigned = {name for name in body.assigned_anew if not training.state.existed((scope, name))}
        self._temporaries = body.targets | assigned
        training.objects.temporaries |= {(scope, name) for name in self._temporaries}
        if not training.ranks and (line := loop_habits.data_dependent_exit(body)):
            self._keep_whole(f"line {line} skips a batch because of its samples", SKIP_LATER)
        self._reached = PassVariables(
            body.frame, body.names, body.targets | body.assigned_anew, training.session.prepared
        )

    def _keep_whole(self, reason: str, remedy: str) -> None:
        """Leave the batches of this loop undivided and without trials, and tell the user why workers are idle."""
        if self._training.run.shards > 1 and not self._continues:
            self._training.idle_warning.report(reason, remedy)
        self._micro_batches.decide = lambda micro_batches, shards: Division.NONE
        self._may_divide = False

    def _count_iterators(self, body: Body) -> None:
        """Make the position of each iterator that the loss reads a part of the training state."""
        iterators = self._training.iterators
        iterators.read_by_loss = loop_habits.iterators_read_in(body.first_part)
        for name in sorted(iterators.read_by_loss - loop_habits.assigned_in_loops(body)):
            is_local = name in body.frame.f_locals and body.frame.f_code.co_name != "<module>"
            variables = body.frame.f_locals if is_local else body.frame.f_globals
            if name in variables and count_of(variables[name]) is None:  # a counter is restored anyway
                variables[name] = iterators.wrap(name, variables[name])

    @property
    def number(self) -> int:
        """The index of the current batch within this loop over the data."""
        return self._given - 1

    @property
    def is_repeated(self) -> bool:
        """Whether the loop's body is running a second time for the current batch.

        This happens when the script skipped the backward pass on this worker's shard, but ran it on other workers.
        """
        return self._stage is IterationStage.LATE

    def defer(self, name: str, value: Any, call: Callable[[Any], None]) -> None:
        """Pass `value` to the function `call`, as soon as that value is known for the whole batch.

        If the script is computing only a shard, the call waits until after the backward pass, and gets the merged value
        of all shards. Otherwise it happens at once. `name` identifies the function in messages.
        """
        is_divided = (
            self._stage in (IterationStage.PASS, IterationStage.LATE)
            and self._training.layout.division is not Division.NONE
        )
        if not (is_divided or self._stage is IterationStage.AGAIN):
            call(value)
            return
        name = f"the argument of {name} (call {len(self._deferred) + 1})"
        self._deferred[name] = value
        self._calls[name] = call

    # ---------------------------------------------------------------- the backward pass

    def backward(self, loss: Tensor | Sequence[Tensor], run: Callable[[], None]) -> None:
        stage = self._stage
        if stage in (IterationStage.OVER, IterationStage.OUTER):
            run()
            return
        self._loss = loss if isinstance(loss, Tensor) and loss.numel() == 1 else None
        if self._loss is not None:
            self._training.exchange.note_loss(self._loss)
        if stage is IterationStage.AGAIN or self._training.layout.division is not Division.NONE:
            self._observe(sys._getframe(1), is_replay=stage is IterationStage.AGAIN)
        super().backward(loss, run)
        if stage is IterationStage.LATE:
            self._undo()
            self._set_variables()

    def _observe(self, frame: FrameType | None, *, is_replay: bool) -> None:
        """Record the loss that the script's loop body has just computed, and the variables that it has set.

        `frame` is the stack frame that called `backward()`, or None if the body has skipped that call. `is_replay` is
        true if orch, and not the script's own loop, has run the body.
        """
        assert self._body is not None
        assert self._before is not None
        places = {}
        scopes = {}
        if frame is not None:
            callers = Callers.of(frame, self._body, is_replay=is_replay)
            if is_replay and callers.loop.f_code.co_name != "<module>":
                scopes = {scope_name(self._body.frame): local_variables(callers.loop)}
            lasting = {*self._before.table.ids.values()} if callers.helpers else set()
            changing = (path[1] for path in self._training.objects.changing)
            places = later_places(callers, self._body.frame.f_code, self._temporaries, lasting, changing)
        if not is_replay:
            self._places = places
        results = {name: place.value for name, place in places.items()} | self._deferred
        loss = None if self._loss is None else float(self._loss.detach())
        changed = sendable(self._before.changes(scopes), SENT_BYTES)
        self._observed = Outcome(loss, detached(results), changed)

    def _undo(self, *, completely: bool = False) -> None:
        """Reset the script's variables and objects to their state before the training loop's body last ran.

        Objects that cannot be sent to other workers are not reset, because orch could not apply their changes again
        later. With `completely=True` they are reset, too. A second call does nothing.
        """
        before, self._before = self._before, None
        if before is not None:
            before.restore(self._observed.changes if completely else undoable(self._observed.changes))

    def _compute(self, iteration: Iteration, run: Callable[[], None]) -> None:
        self._enter(iteration)
        if self._training.layout.division is Division.NONE:
            self._compute_whole(iteration, run)
        else:
            self._compute_parts(iteration, run)
        self._samples = ()
        self._data = None
        self._loss = None
        self._stage = IterationStage.OUTER

    def _compute_whole(self, iteration: Iteration, run: Callable[[], None]) -> None:
        """Compute the gradient of a batch that is not split among workers.

        The script has already run the forward pass on the whole batch, so that pass is reused. If a test of whether
        batches can be split is due in this step, it runs afterwards.
        """
        training = self._training
        if self._loss is not None:
            training.run.log(loss=self._shown * float(self._loss.detach()))
        self._run_undivided(iteration, run, self._loss)
        training.close_step()
        if self._samples and (obstacle := self._obstacle()):
            training.trials.keep_whole(obstacle)
        elif self._samples and self._loss is not None:
            assert self._before is not None
            after = Snapshot(training.objects)
            changed = self._before.changes()
            training.objects.changing |= changed.keys()
            self._before.restore(changed)
            training.trials.run_trial(self._samples, self._try)
            after.restore(after.changes())

    def _obstacle(self) -> str:
        """Return a reason why the training loop's batches must not be split among workers, or "" if none is found.

        One such reason is that the loss reads an iterator. This method inspects the call stack, so call it from within
        the script's call of `backward()`.
        """
        assert self._body is not None
        if iterators := self._training.trials.advanced_iterators():
            return f"{READS_ITERATOR} {iterators}"
        if self._loss is None:
            return ""
        return read_too_early(Callers.of(sys._getframe(), self._body, is_replay=False), self._body, self._temporaries)

    def _compute_parts(self, iteration: Iteration, run: Callable[[], None]) -> None:
        """Compute this worker's shards of a batch, then give the script the merged results of all shards.

        The script has already run a forward pass on one shard. If that is the first shard assigned to this worker, only
        its backward pass remains to be run. For every other shard, the loop's body is run again.
        """
        passes = iteration.passes
        training = self._training
        has_loss = self._stage is IterationStage.PASS and self._loss is not None
        if not has_loss:
            self._observe(None, is_replay=False)
        is_own = (
            iteration.shard is not None
            and iteration.shard == passes.expected
            and self._can_use_own_pass(iteration.shard)
        )
        if not is_own:
            iteration.watch(None)
            passes.drop()
        for shard in passes.run_step():
            if is_own and shard == iteration.shard:
                self._begin_pass(shard)
                passes.count(iteration.began)
                pieces, weight = training.weigh([self._data])
                run()
                iteration.watch(None)
                training.exchange.send(pieces, [replace(self._observed, counts=pieces[0].counts)], weight, self._shown)
                self._undo()
            else:
                iteration.watch(None)
                self._undo()
                self._begin_pass(shard)
                data = passes.begin(shard)
                pieces, weight = training.weigh([data])
                with passes.watched(data):
                    outcome = self._replay(pieces[0], is_trial=False)
                training.exchange.send(pieces, [outcome], weight, self._shown)
            self._end_pass(passes, shard)
            is_own = False
        iteration.watch(None)
        self._undo()
        self._end(iteration)
        (self._merged,) = training.receive(self._samples, self._try)
        training.apply(self._merged)
        if has_loss:
            self._set_variables()

    def _can_use_own_pass(self, shard: Shard) -> bool:
        """Return whether the backward pass for `shard` may use the forward pass that the script has just run.

        If not, orch runs the forward pass again. This base class always returns True, and subclasses may override it.
        """
        return True

    def _begin_pass(self, shard: Shard) -> None:
        """Prepare the forward and backward pass over `shard`. This is a hook for subclasses, and does nothing here."""

    def _end_pass(self, passes: Passes, shard: Shard) -> None:
        passes.end()

    @property
    def _shown(self) -> float:
        return self._loss_factor / self._training.session.prepared.loss_scale

    def _try(self, pieces: Sequence[Piece]) -> list[Outcome]:
        return [self._replay(piece, is_trial=True) for piece in pieces]

    def _replay(self, piece: Piece, *, is_trial: bool, start: Snapshot | None = None) -> Outcome:
        """Run the training loop's body again on the samples in `piece`, up to and including the backward pass.

        Return the loss, the other results, and the changes that the body made to the script's variables. The variables
        themselves are reset to their previous values. `start` has the objects of an earlier iteration, if the body is
        to be run as it was then.
        """
        assert self._body is not None
        self._before = self._training.state.dormant.snapshot()
        self._loss = None
        self._deferred = {}
        self._stage = IterationStage.AGAIN
        self._observed = Outcome()
        computing = self._training.collectives.computing(None if is_trial else 0)
        try:
            with suppress(Done), computing, self._reached.as_before(start):
                self._body.run(piece.inputs, {})
        finally:
            if self._loss is None:  # the script has skipped the batch, or has failed
                self._observe(None, is_replay=True)
            self._undo(completely=is_trial)
            self._stage = IterationStage.OUTER
        self._put_replayed_gradients()
        return replace(self._observed, counts=piece.counts)

    def _set_variables(self) -> None:
        """Give the script's variables, such as the loss, their values for the whole batch instead of for one shard.

        This applies to the variables that the script reads after `backward()`. The callbacks registered with
        :meth:`defer` are also called now, each with its value for the whole batch.
        """
        variables = {}
        for name, value in self._merged.results.items():
            if name in self._calls:
                self._calls[name](value)
            elif name in self._places:
                place = self._places[name]
                variables[name] = value.to(place.value.device) if isinstance(place.value, Tensor) else value
                if isinstance(place.value, Tensor) or not is_equal(place.value, value):
                    place.holder[place.key] = variables[name]
        if len(self._merged.parts) == self._training.ranks > 1:
            self._training.collectives.rank_values = self._rank_values(variables)
        self._places = {}
        self._merged = Outcome()

    def _rank_values(self, variables: Mapping[str, Any]) -> RankValues:
        """Return a lookup from merged values, such as the mean loss, to the value of each emulated torchrun rank.

        It covers `variables`, which maps names to merged values, and the script's running totals. It is needed to
        answer a call such as `gather(loss)` after the backward pass.
        """
        training = self._training
        merged = self._merged
        values = RankValues(merged.size)
        for name, variable in variables.items():
            values.add_result(variable, [part.results.get(name) for part in merged.parts])
        entries = training.state.dormant.table_for(merged.changes).entries if merged.changes else {}
        for path in filter(entries.__contains__, merged.changes):
            rule = next(iter(training.trials.evidence.part_rules.get(shown(path), ())), None)
            if rule == ADD:
                values.add_total(entries[path].value, training.ranks)
            elif rule is not None:
                of_ranks = [part.changes[path][1] if path in part.changes else None for part in merged.parts]
                values.add_result(entries[path].value, of_ranks)
        return values


@functools.cache
def _checksum(loop: ast.For) -> int:
    return zlib.crc32(ast.dump(loop).encode())
