"""The loop over ``run.loader``, which looks like an ordinary PyTorch loop with one iteration per batch.

::

    for x, y in loader:                 yields the samples of a shard that this worker will probably be assigned
        optimizer.zero_grad()
        loss = f(model(x), y)
        loss.backward()                 reruns the lines above for this worker's other shards, then all-reduces
        optimizer.step()                `.grad` now holds the mean gradient of the whole batch

Every worker must run one iteration per step in order to reach ``optimizer.step()``. A worker may have no shard, because
it is a joiner or because there are more workers than shards. It then gets two placeholder samples, whose gradient is
ignored. If the script uses ``run.carry``, the placeholder is a whole shard.

The script may skip ``loss.backward()`` on one worker while other shards produce gradients. That worker then gets an
extra iteration with placeholder samples, so that it still updates its weights.
"""

import sys
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from enum import Enum
from functools import partial
from types import CodeType, FrameType
from typing import Any

from torch import Tensor

from orch_core.contracts.errors import ConfigurationError, LoopError
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.internals import frame_variables
from orch_runtime.worker.internals.backward_patch import intercept_backward
from orch_runtime.worker.internals.loop_body import OTHER_LOOP, Body, Done
from orch_runtime.worker.internals.loop_exit import is_breaking
from orch_runtime.worker.loops.batch_loop import Batch, BatchLoop
from orch_runtime.worker.loops.passes import Passes
from orch_runtime.worker.step.gradient_collection import GradientCollection
from orch_runtime.worker.step.recut_checks import FRAMEWORK_LOOP


class IterationStage(Enum):
    """The point that the script has reached in the current iteration of its loop over ``run.loader``."""

    OVER = "there is none"
    PASS = "before its backward pass"
    AGAIN = "in its backward pass, with the body running for another shard"
    LATE = "before its backward pass, although the step is applied"
    OUTER = "after its backward pass"


class LoaderLoop(ABC):
    """The iterator of one training loop over ``run.loader``. It also handles the script's ``loss.backward()``.

    A subclass supplies `__next__`, and computes the shards in `_compute`: see `own_loop.py` and the adapters.
    """

    shifts_slices = False  # an islice() around the loop counts the batches that a late worker has skipped
    saves_early_failures = True  # the step's state is saved after an exception before the backward pass

    def __init__(self, batch_loop: BatchLoop, loader: Loader) -> None:
        if batch_loop.context.spec.recut_after_s is not None and not self.saves_early_failures:
            raise ConfigurationError(FRAMEWORK_LOOP)
        self._batch_loop = batch_loop
        self._context = batch_loop.context
        self._loader = loader
        self._steps = self._context.steps
        self._batches = batch_loop.batches(loader, "run.loader()")
        self._body: Body | None = None
        self._given = 0  # iterations so far, as an enumerate() around this iterator counts them
        self._stage = IterationStage.OVER
        self._iteration: Iteration | None = None
        self._computed: Sequence[Tensor | None] = []  # the gradients of a replay of the body
        intercept_backward(self)

    def __iter__(self) -> LoaderLoop:
        return self

    @abstractmethod
    def __next__(self) -> Any: ...

    def _act[T](self, act: Callable[..., T], *arguments: Any) -> T:
        """Return `act(*arguments)`. If that raises, end the current iteration of the training loop.

        The error is raised again later if the script swallows it.
        """
        try:
            return act(*arguments)
        except BaseException as error:
            self._fail(error)
            raise

    def _fail(self, error: BaseException) -> None:
        """End the current iteration of the training loop because `error` was raised.

        Any error but StopIteration is stored, so that it can be raised again if the script swallows it.
        """
        if not isinstance(error, StopIteration):
            self._context.guard.remember(error)
        self._stage = IterationStage.OVER  # the error may keep this object alive
        if self._iteration is not None:
            self._iteration.watch(None)  # or its dispatch mode would see all later code of this thread

    def __del__(self) -> None:
        """Clean up the current iteration when the script leaves the training loop by `break`.

        If an exception has ended the loop, the record of the running pass is kept. The failure report needs it to name
        the shard and samples.
        """
        if self._iteration is None:
            return
        self._iteration.watch(None)
        if self._stage is IterationStage.PASS and is_breaking(sys._getframe().f_back):
            self._iteration.passes.abandon()
        elif self._stage is IterationStage.LATE and is_breaking(sys._getframe().f_back):
            self._context.guard.wrong(
                f"the script has skipped batch {self._steps.cursor.batch} and then left the loop before its update, "
                f"while other shards have a gradient for it: put `break` after optimizer.step()"
            )

    def _next(self) -> Any:
        """Return the samples for the next iteration of the script's training loop.

        The script may have skipped ``loss.backward()`` in the previous iteration, for example with `continue`. In that
        case, this first completes the unfinished step with the other workers.
        """
        iteration = self._iteration
        if iteration is not None and self._stage in (IterationStage.PASS, IterationStage.LATE):
            if self._stage is IterationStage.LATE:
                raise LoopError(
                    f"the script has left two iterations over batch {self._steps.cursor.batch} before loss.backward(), "
                    f"while other workers have a gradient for it: give every batch a loss, {OTHER_LOOP}"
                )
            if not any(model.training for model in self._context.prepared.models):
                raise LoopError(
                    "a loop over run.loader() without loss.backward(), while the model is in eval(): put it under "
                    "`with torch.no_grad():`, where each worker gets all samples, or loop over run.evaluate()"
                )
            self._check_order()
            self._context.double_resume.refuse(f"skips batch {self._steps.cursor.batch}")
            left = self._steps.gradients.take()
            self._compute(iteration, lambda: None)
            if self._had_backward:
                self._stage = IterationStage.LATE  # for the code after the backward pass
                return iteration.begin_late(left)
            self._steps.gradients.add(left)  # the step may have exchanged the sums of earlier ones
        self._stage = IterationStage.OVER
        batch = next(self._batches)
        self._iteration = iteration = Iteration(batch, self._passes_of(batch), self._steps.gradients)
        self._stage = IterationStage.PASS
        if self.saves_early_failures:
            code, lines = (None, range(0)) if self._body is None else (self._body.frame.f_code, self._body.lines)
            self._steps.data_position.begin_early_pass(partial(_has_raised, code, lines))
        return iteration.begin()

    def _passes_of(self, batch: Batch) -> Passes:
        """Return the passes of the step on `batch`, whose iteration is about to begin."""
        return self._batch_loop.passes_of(batch)

    @property
    def _had_backward(self) -> bool:
        """Whether the script has run a backward pass for any shard of the step that was just applied."""
        return self._steps.had_gradient

    def _count(self, frame: FrameType) -> None:
        """Correct the counter of an enumerate() or progress bar that wraps the loader, so that it is the batch's index.

        The two differ, for example, on a worker that has joined in the middle of an epoch.
        """
        assert self._iteration is not None
        number = self._loader.order.number(self._iteration.passes.start)
        if number != self._given:
            frame_variables.shift_count(self, frame, number - self._given, slices=self.shifts_slices)
        self._given = number + 1

    def backward(self, loss: Tensor | Sequence[Tensor], run: Callable[[], None]) -> None:
        """Handle the script's call of ``loss.backward()``. The callback `run` performs the real backward pass.

        The first call for a batch computes all of this worker's shards, and averages the gradients with the other
        workers. To compute an additional shard, orch runs the script's loop body again, which leads to a nested call of
        this method. The nested call computes that shard's gradients, and raises `Done` to skip the rest of the body.
        """
        iteration = self._iteration
        if self._stage is IterationStage.AGAIN:
            self._stage = IterationStage.OUTER  # an autograd function may call it, too
            run()
            self._context.current_pass.log_loss(loss)
            self._computed = self._steps.gradients.take()  # before a `finally` of the script's clears them
            raise Done
        if iteration is None or self._stage in (IterationStage.OVER, IterationStage.OUTER):
            run()  # if it reaches a prepared parameter, `GradientCollection` raises an error that explains why
        elif self._stage is IterationStage.LATE:
            iteration.put_back()
            self._end(iteration)
        else:

            def compute() -> None:
                self._stage = IterationStage.OUTER
                run()
                self._context.current_pass.log_loss(loss)

            try:
                self._check_call_site()
                self._compute(iteration, compute)
            except BaseException as error:
                self._fail(error)
                raise

    def _check_call_site(self) -> None:
        """Raise LoopError if ``loss.backward()`` is called outside the training loop or after ``optimizer.step()``.

        In both cases, orch could not run the loop body again for another shard.
        """
        if self._body is None:
            return
        if not self._body.is_under_way:
            raise LoopError(
                f"loss.backward() was called outside of the loop over run.loader(): put it there, {OTHER_LOOP}"
            )
        self._check_order()

    def _check_order(self) -> None:
        """Raise LoopError if the script has called ``optimizer.step()`` before ``loss.backward()``.

        To compute further shards, orch runs the loop body again up to the backward pass, which would repeat the
        optimizer's step. The check is skipped in a job that never needs to run the body again.
        """
        if self._body is not None and self._steps.gradients.stepped:
            raise LoopError(
                f"an optimizer was stepped before loss.backward(), or without it: call that first, and then "
                f"optimizer.step() without a closure, {OTHER_LOOP}"
            )

    @abstractmethod
    def _compute(self, iteration: Iteration, run: Callable[[], None]) -> None:
        """Compute the gradients of this worker's shards, and average them with those of the other workers.

        The script has already run the forward pass for one shard, and the callback `run` performs its backward pass.
        For every other shard, the body of the script's training loop is run again.
        """

    def _put_replayed_gradients(self) -> None:
        """Put the gradients of an additional shard into `.grad`, if there are any.

        orch has computed them by running the script's loop body again on that shard's samples.
        """
        if self._computed:
            self._steps.gradients.put(self._computed)
            self._computed = []  # gradients to which anything else refers have to be copied

    def _end(self, iteration: Iteration) -> None:
        """Finish the step's passes, before the script's call of ``loss.backward()`` returns."""
        self._batch_loop.leave(iteration.passes)
        self._stage = IterationStage.OUTER


class Iteration:
    """One iteration of the script's loop: a batch, and the shard whose samples the script has received."""

    def __init__(self, batch: Batch, passes: Passes, gradients: GradientCollection) -> None:
        self.batch = batch
        self.passes = passes
        self._gradients = gradients
        self.shard = passes.expected
        self.began = time.perf_counter()
        self._mean: list[Tensor | None] = []  # the step's mean gradient, set aside during an extra iteration
        self._buffers: list[Tensor] = []
        self._watched: AbstractContextManager[object] | None = None

    def begin(self) -> Any:
        """Return the samples of the shard that this worker will probably be assigned.

        A worker that expects no shard gets placeholder samples, so that it can still run the loop body.
        """
        if self.shard is None:
            return self.passes.load_few()
        data = self.passes.load(self.shard)
        self.watch(self.passes.watched(data))
        return data

    def begin_late(self, left: Sequence[Tensor | None]) -> Any:
        """Begin an extra iteration of the training loop, and return placeholder samples for it.

        This is needed if the script has skipped ``loss.backward()`` on this worker while other shards produced
        gradients. The extra iteration lets this worker reach ``optimizer.step()`` as the others do.

        The step's mean gradient and the model's buffers are saved here, and restored at ``loss.backward()``. Meanwhile
        `.grad` is set to `left`, the list of gradients that it held at the end of the skipped iteration.
        """
        self._mean = self._gradients.take()
        self._buffers = self.passes.copy_buffers()
        self._gradients.put(left)
        return self.passes.load_few(late=True)

    def put_back(self) -> None:
        """Add the step's saved mean gradient to `.grad`, and restore the model's saved buffers.

        :meth:`begin_late` has saved both, to protect them from a forward pass over placeholder samples.
        """
        self._gradients.add(self._mean)
        self.passes.put_buffers(self._buffers)

    def watch(self, watched: AbstractContextManager[object] | None) -> None:
        """Exit the context manager from the previous call, if any, and enter `watched` unless it is None.

        These context managers let orch's diagnostics observe the script's forward and backward pass.
        """
        before = self._watched
        self._watched = watched
        if before is not None:
            before.__exit__(None, None, None)
        if watched is not None:
            watched.__enter__()


def _has_raised(code: CodeType | None, lines: range, error: BaseException) -> bool:
    """Return whether `error` was raised while samples were loaded, or in the body of the training loop.

    `code` is the code object that contains the loop, and `lines` is the range of the body's line numbers.
    """
    return any(
        frame.f_code is Iteration.begin.__code__ or (frame.f_code is code and line in lines)
        for frame, line in traceback.walk_tb(error.__traceback__)
    )
