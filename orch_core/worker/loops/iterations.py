"""``for x, y in run.loader(...)``: the loop of any PyTorch script, with one trip for each batch.

::

    for x, y in loader:                 gives the samples of a shard that this worker probably has to compute
        optimizer.zero_grad()
        loss = f(model(x), y)
        loss.backward()                 ends that pass, runs the loop's body for this worker's other shards, and waits
        optimizer.step()                `.grad` holds the mean: from here on the trip is the outer body

So a trip is a step, on every worker. One that has no shard to compute (it follows, or there are fewer shards than
workers) makes its trip with two samples, whose gradient does not count. So does one whose script has left its trip
before the backward pass, if other shards had a gradient.
"""

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from enum import Enum
from types import FrameType
from typing import Any, TypeVar

from torch import Tensor

from orch_core.contracts.errors import LoopError
from orch_core.contracts.ids import Shard
from orch_core.worker.internals import frames
from orch_core.worker.internals.backward_patch import intercept_backward
from orch_core.worker.internals.loop_body import OTHER_LOOP, Body, Done, variables_again
from orch_core.worker.loops.batch_loop import BatchLoop
from orch_core.worker.loops.iterables import Batch
from orch_core.worker.loops.passes import Passes
from orch_core.worker.loops.position import AnyLoader
from orch_core.worker.state.variables import LoopVariables
from orch_core.worker.step.gradients import Gradients

T = TypeVar("T")


class IterationStage(Enum):
    """Of a trip."""

    OVER = "there is none"
    PASS = "before its backward pass"
    AGAIN = "in its backward pass, with the body running for another shard"
    LATE = "before its backward pass, although the step is applied"
    OUTER = "after its backward pass"


class Iterations:
    """The iterator of one such loop. `shares`: this worker may have to compute more than one shard of a batch."""

    def __init__(self, batch_loop: BatchLoop, loader: AnyLoader, variables: LoopVariables, *, shares: bool) -> None:
        self._batch_loop, self._context, self._loader = batch_loop, batch_loop.context, loader
        self._steps = self._context.steps
        self._batches = batch_loop.batches(loader, "run.loader()")
        self._variables, self._carried = variables, self._steps.carried
        self._shares = shares
        self._body: Body | None = None
        self._given = 0  # trips, as an enumerate() around this counts them
        self._stage = IterationStage.OVER
        self._iteration: _Iteration | None = None
        self._computed: Sequence[Tensor | None] = []  # by the body, when it has run again
        intercept_backward(self)

    def __iter__(self) -> "Iterations":
        return self

    def __next__(self) -> Any:
        frame = sys._getframe(1)
        if self._body is None and (self._shares or self._variables.names or self._carried.variables):
            self._body = body = self._act(Body.of, self, frame)
            self._act(frames.check, body.frame, (*self._variables.names, *self._carried.variables))
            self._carried.begin_loop(self._body.variables)
        elif self._body is not None and self._carried.variables:
            self._act(self._carried.begin_iteration, self._body.variables)
        if self._variables.names and self._body is not None:
            self._variables.read(frames.find(self._body.frame, self._variables.names))
        try:
            data = self._act(self._next)
        except StopIteration:
            if self._body is not None:  # a resumed job may go on after the loop
                frames.assign(self._body.frame, self._variables.take_arrived())
            raise
        if self._body is not None:
            is_named = self._variables.names or self._carried.variables
            self._body.begin({**self._variables.take_arrived(), **self._carried.give_variables()} if is_named else {})
        if not self._given:
            self._context.partial_values.check_loop("run.loader()")
        self._count(frame)
        return data

    def _act(self, act: Callable[..., T], *arguments: Any) -> T:
        """What it returns. What it raises is raised again if the script swallows it."""
        try:
            return act(*arguments)
        except BaseException as error:
            self._fail(error)
            raise

    def _fail(self, error: BaseException) -> None:
        """End the iteration, and remember `error` unless it is the normal end of the loop."""
        if not isinstance(error, StopIteration):
            self._context.guard.remember(error)
        self._stage = IterationStage.OVER  # the error may keep this object alive

    def __del__(self) -> None:
        if self._iteration is not None:
            self._iteration.watch(None)

    def _next(self) -> Any:
        trip = self._iteration
        if trip is not None and self._stage in (IterationStage.PASS, IterationStage.LATE):
            if self._stage is IterationStage.LATE:
                raise LoopError(
                    f"the script has left two trips through batch {self._steps.cursor.batch} before loss.backward(), "
                    f"while other workers have a gradient for it: give every batch a loss, {OTHER_LOOP}"
                )
            if not any(model.training for model in self._context.prepared.models):
                raise LoopError(
                    "a loop over run.loader() without loss.backward(), while the model is in eval(): put it under "
                    "`with torch.no_grad():`, where each worker gets all samples, or loop over run.evaluate()"
                )
            self._check_order()
            left = self._steps.gradients.take()
            self._compute(trip, lambda: None)
            if self._steps.learnt:
                self._stage = IterationStage.LATE  # for the code after the backward pass
                return trip.begin_late(left)
            self._steps.gradients.put(left)
        self._stage = IterationStage.OVER
        batch = next(self._batches)
        self._iteration = trip = _Iteration(batch, self._batch_loop.passes_of(batch), self._steps.gradients)
        self._stage = IterationStage.PASS
        return trip.begin()

    def _count(self, frame: FrameType) -> None:
        """An enumerate() or a progress bar around the loader counts batches, also if this worker has joined later."""
        assert self._iteration is not None
        number = self._loader.order.number(self._iteration.passes.start)
        if number != self._given:
            frames.shift_count(self, frame, number - self._given)
        self._given = number + 1

    def backward(self, loss: Tensor | Sequence[Tensor], run: Callable[[], None]) -> None:
        """The script calls it. `run`: torch's own."""
        trip = self._iteration
        if trip is None or self._stage in (IterationStage.OVER, IterationStage.OUTER):
            run()  # if it reaches a prepared parameter, `Gradients` says what is wrong
        elif self._stage is IterationStage.LATE:
            trip.put_back()
            self._end(trip)
        elif self._stage is IterationStage.AGAIN:
            self._stage = IterationStage.OUTER  # an autograd function may call it, too
            run()
            self._context.current_pass.log_loss(loss)
            if self._carried.variables:
                self._carried.take_variables(variables_again(sys._getframe(1)))
            self._computed = self._steps.gradients.take()  # before a `finally` of the script's clears them
            raise Done
        else:

            def compute() -> None:
                self._stage = IterationStage.OUTER
                run()
                self._context.current_pass.log_loss(loss)

            try:
                self._check_line()
                self._compute(trip, compute)
            except BaseException as error:
                self._fail(error)
                raise

    def _check_line(self) -> None:
        """Of the script's backward pass: the body can run up to there again."""
        if self._body is None:
            return
        if not self._body.is_under_way:
            raise LoopError(
                f"loss.backward() was called outside of the loop over run.loader(): put it there, {OTHER_LOOP}"
            )
        self._check_order()

    def _check_order(self) -> None:
        if self._body is not None and self._steps.gradients.stepped:
            raise LoopError(
                f"an optimizer was stepped before loss.backward(), or without it: call that first, and then "
                f"optimizer.step() without a closure, {OTHER_LOOP}"
            )

    def _compute(self, trip: "_Iteration", run: Callable[[], None]) -> None:
        """The trip's own shard, and all others of this worker. Then the step is applied."""
        passes = trip.passes
        self._batch_loop.enter(trip.batch)
        is_own = trip.shard is not None and trip.shard == passes.expected
        if not is_own:
            trip.watch(None)
            passes.drop()
        for shard in passes.run_step():
            if is_own and shard == trip.shard:
                passes.count(trip.began)
                run()
                trip.watch(None)
                if self._carried.variables and self._body is not None:
                    self._carried.take_variables(self._body.variables)
            else:
                trip.watch(None)
                self._replay_pass(passes, shard)
            passes.end()
            is_own = False  # any later pass finds the script's forward pass used up or overwritten
        passes.advance_loader()
        trip.watch(None)
        self._end(trip)

    def _replay_pass(self, passes: Passes, shard: Shard) -> None:
        """Run the loop body on `shard` up to its backward pass, and leave the gradients in `.grad`."""
        assert self._body is not None
        data = passes.begin(shard)
        self._stage = IterationStage.AGAIN
        with suppress(Done), passes.watched(data):
            self._body.run(data, self._carried.give_variables())
        if self._computed:
            self._steps.gradients.put(self._computed)
            self._computed = []  # gradients to which anything else refers have to be copied

    def _end(self, trip: "_Iteration") -> None:
        if self._carried.variables and self._body is not None:
            self._carried.leave_variables(self._body.variables)
        self._batch_loop.leave(trip.passes)
        self._stage = IterationStage.OUTER


class _Iteration:
    """Through one batch, with the samples of one shard."""

    def __init__(self, batch: Batch, passes: Passes, gradients: Gradients) -> None:
        self.batch, self.passes, self._gradients = batch, passes, gradients
        self.shard = passes.expected
        self.began = time.perf_counter()
        self._mean: list[Tensor | None] = []  # while a late one computes
        self._buffers: list[Tensor] = []
        self._watched: AbstractContextManager[object] | None = None

    def begin(self) -> Any:
        if self.shard is None:
            return self.passes.load_few()
        data = self.passes.load(self.shard)
        self.watch(self.passes.watched(data))
        return data

    def begin_late(self, left: Sequence[Tensor | None]) -> Any:
        """The step is applied, and the script's code after its backward pass is still to come. `left`: what was in
        `.grad` when the script left the trip."""
        self._mean, self._buffers = self._gradients.take(), self.passes.copy_buffers()
        self._gradients.put(left)
        return self.passes.load_few(late=True)

    def put_back(self) -> None:
        self._gradients.add(self._mean)
        self.passes.put_buffers(self._buffers)

    def watch(self, watched: AbstractContextManager[object] | None) -> None:
        """From now on, or not any more."""
        before, self._watched = self._watched, watched
        if before is not None:
            before.__exit__(None, None, None)
        if watched is not None:
            watched.__enter__()
