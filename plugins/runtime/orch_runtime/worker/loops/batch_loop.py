"""The loop over ``run.batches``, and the inner loop over the shards of each batch.

A script may change data sets, leave a loop early, or iterate over a batch twice. So the step number does not determine
the position in the data. That position is tracked separately, and the members compare it in every step.

A job's epochs are called *irregular* once orch cannot predict their steps. There are four causes: the script leaves an
epoch by `break`, runs more steps on some batches than on others, creates new data in each epoch, or uses a custom
sampler without `set_epoch`. Workers cannot join in the middle of an irregular epoch, because they would read the wrong
samples or miscount the steps.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from torch import Tensor

from orch_core import failpoints
from orch_core.contracts.cluster_state import Training
from orch_core.contracts.ids import GlobalStep
from orch_runtime.curves.file_format import GRADIENT_NORM
from orch_runtime.local.step_journal import OPTIMIZER, SYNC
from orch_runtime.worker.data.indexed_loader import IndexedLoader
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.data.seeds import after_seed, seed_all, step_seed
from orch_runtime.worker.diagnostics.reproducibility import is_watched
from orch_runtime.worker.internals.backward_patch import intercept_backward
from orch_runtime.worker.internals.overwritten_locals import release_at_loop_heads
from orch_runtime.worker.loops import sharding_checks
from orch_runtime.worker.loops.loop_site import LoopSite
from orch_runtime.worker.loops.merged_passes import MergedPasses
from orch_runtime.worker.loops.passes import PassContext, Passes
from orch_runtime.worker.loops.seeded_loader import SeededLoader
from orch_runtime.worker.loops.unsaved_steps import UnsavedSteps
from orch_runtime.worker.outputs.loop_points import Place
from orch_runtime.worker.step.stopwatch import LOSS
from orch_runtime.worker.variables.later_values import Callers

LEFT_EARLY = (
    "the inner loop was left early (by break, return, an exception or next()): it must run to its end, because only "
    "then .grad holds the mean gradient; use `continue` to skip a bad batch, and run.stop() to end training"
)


class Batches:
    """The iterable that ``run.batches`` returns. It yields the remaining batches of the current epoch.

    Its length is the number of batches in a whole epoch.
    """

    def __init__(self, loop: BatchLoop, loader: SeededLoader[Loader]) -> None:
        self._loop = loop
        self._loader = loader

    def __len__(self) -> int:
        return len(self._loader.get())

    def __iter__(self) -> Iterator[Batch]:
        loader = self._loader.get()
        self._loop.context.seed.check_loader(self._loader.seed)
        if isinstance(loader, IndexedLoader):
            loader.inherits_processes = True  # scripts call run.batches() anew in each epoch
        return self._loop.batches(loader)


class Batch:
    """One batch, shared by all workers. Looping over this object runs one training step.

    The loop yields the samples of each shard that this worker computes. After it, `.grad` holds the mean gradient of
    the whole batch.

    Example::

        for batch in run.batches(dataset, batch_size=240):
            for x, y in batch:
                F.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()

    Attributes:
        step: The number of the global step that runs on this batch.
    """

    def __init__(self, loop: BatchLoop, step: GlobalStep) -> None:
        self._loop = loop
        self._context = loop.context
        self.step = step

    def __iter__(self) -> Iterator[Any]:
        inner_loops = self._context.inner_loops
        yield from self._loop.inner_loop(self, partial(inner_loops.open, sys._getframe()))

    @property
    def size(self) -> int:
        """The number of samples in the whole batch, over all shards."""
        return self._context.steps.cursor.size

    @property
    def number(self) -> int:
        """The index of the batch in its loop, which is also correct on a worker that has joined in the middle."""
        return self._context.steps.cursor.batch

    @property
    def is_last(self) -> bool:
        """Whether this is the last batch of its loop."""
        return self._context.position.is_last_batch

    @property
    def part(self) -> range:
        """The positions of the current pass's samples in the batch. Raises LoopError outside a pass."""
        return self._loop.part

    def backward(self, loss_of: Callable[..., Tensor]) -> float:
        """Run the inner loop: compute the loss of each of this worker's shards, and call ``backward()`` on it.

        Args:
            loss_of: Returns the mean loss of a shard's samples. A list or tuple of samples is unpacked into its
                arguments.

        Returns:
            The mean loss over the whole batch, equal on all members.

        Example::

            loss = batch.backward(lambda x, y: F.cross_entropy(model(x), y))
        """

        def run_pass(data: Any) -> None:
            loss = loss_of(*data) if isinstance(data, list | tuple) else loss_of(data)
            loss.backward()
            self._context.current_pass.log_loss(loss)

        open_site = partial(self._context.inner_loops.open_calls, sys._getframe(1), loss_of, run_pass)
        for data in self._loop.inner_loop(self, open_site):
            run_pass(data)
        return self.means[LOSS]

    @property
    def means(self) -> Mapping[str, float]:
        """The mean over the whole batch of each value given to ``run.log``, bit-identical on all members.

        Read this after the inner loop, ``for x, y in batch``, and before the next step.

        Raises:
            LoopError: If the inner loop has not ended, or a later step has been applied.
        """
        steps = self._context.steps
        guard = self._context.guard
        step = self.step
        guard.check()
        if steps.global_step != step + 1:
            if steps.global_step == step:
                raise guard.wrong(f"batch.means before the end of step {step}'s inner loop: read it in the outer body")
            raise guard.wrong("batch.means of an earlier step: read it in the outer body of its own step")
        return steps.history.means


class BatchLoop:
    """The object that runs the script's loops over batches, and begins and ends each training step.

    Only one such loop is active at a time. A step runs whenever the script iterates over the shards of a batch.
    """

    def __init__(self, context: PassContext, unsaved: UnsavedSteps) -> None:
        self._unsaved = unsaved
        self.context = context
        self._steps = context.steps
        self._guard = context.guard
        self._position = context.position
        self._data_position = context.steps.data_position
        self._watch = context.stopwatch
        self.batch: Batch | None = None  # from when it is yielded until its post-backward code ends
        self.newest: Batch | None = None  # like `batch`, but kept if the script leaves the loop early
        self.has_yielded = False  # the script has got a batch in this process
        self.in_inner = False
        self.inner_done = False  # the current batch's inner loop has ended
        self.had_gradient = False  # some pass of this worker has produced a gradient
        self.end_if_stopped: Callable[[], None] = lambda: None  # see `Epochs`, which sets it
        self.is_open = False  # the newest loop has not ended
        self._call = ""  # the API call that began the newest loop
        self._is_reported = True  # the newest step's metrics have been reported
        self._has_several_loops = False  # some epoch has had more than one loop over batches
        self._samples_read = 0  # by this worker, in the newest step

    @property
    def _loader(self) -> Loader:
        assert self._position.loader is not None
        return self._position.loader

    # ---------------------------------------------------------------- batches

    def batches(self, loader: Loader, call: str = "run.batches()") -> Iterator[Batch]:
        """Return an iterator over the batches of `loader` that the job has not trained on yet.

        `call` names the function that the script has called, such as "run.loader()". It appears in error messages.
        """
        self._guard.check()
        if not self._position.in_epochs:
            raise self._guard.wrong(
                f"{call} outside of run.epochs(): loop over it inside `for epoch in run.epochs(n):`"
            )
        if self.is_open:
            raise self._guard.wrong(f"two loops over {call} are open at once: combine the data sets into one")
        self.is_open = True
        self._call = call
        self._steps.gradients.is_loader_loop = call == "run.loader()"
        return self._batches(loader)

    def _batches(self, loader: Loader) -> Iterator[Batch]:
        steps = self._steps
        position = self._position
        if position.loops_begun and not position.is_exhausted and position.is_over:  # ended in the previous loop
            self.is_open = False
            self.end_if_stopped()
            return
        tracking = self.context.tracking
        tracking.begin_loop(sys._getframe(1), has_inner_loop=not steps.gradients.is_loader_loop)
        self._begin_loop(loader)
        order = loader.order
        may_stop = position.loops_begun > 1  # the script's code after an epoch expects at least one step in it
        try:
            while order.batch(position.next_start) and (position.continues() if may_stop else not position.is_over):
                may_stop = True
                step = self._begin_step(position.next_start)
                if step is None:
                    position.next_start = position.start
                    break
                self.batch = self.newest = Batch(self, step)
                self.has_yielded = True
                self.inner_done = False
                steps.gradients.stepped = False
                tracking.begin_batch()
                yield self.batch
                self._end_post_backward()
                self.batch = self.newest = None
                if self.inner_done:
                    self._data_position.leave_batch()
                else:
                    self.context.double_resume.refuse(f"skips batch {steps.cursor.batch}")
                    loader.go_past()
                position.next_start = loader.order.batch(position.start).stop
        except GeneratorExit:
            self._leave_early(last=position.is_last_batch)
            raise
        self.is_open = False
        position.is_exhausted = not order.batch(position.next_start)
        if not position.is_cursor_past_loop:
            cursor = position.cursor_at(position.next_start)
            self.context.main_code.reach(Place.AFTER_BATCHES)
            steps.leave_batches(cursor, whole=position.is_exhausted, is_over=position.is_over)
            self.context.main_code.arrive()
            tracking.check_arrival()
            # An irregular epoch can be saved only after its closing code, so a whole one runs that code first.
            is_whole_and_unsaved = position.is_exhausted and steps.history.irregular
            if steps.end_reason and not is_whole_and_unsaved:
                if not cursor.is_epoch_start:
                    self._unsaved.stop_within_epoch()
                self.end_if_stopped()
        seed_all(after_seed(self.context.seed.value, position.epoch, position.loops_begun), self.context.generator)

    def _begin_loop(self, loader: Loader) -> None:
        """Start a loop over `loader`, and find the first batch to yield.

        A joiner may have to wait here for the job's training state, which tells it the current position in the data.
        """
        steps = self._steps
        position = self._position
        if position.loader is None:
            if not (steps.history.irregular or loader.is_foreseeable):
                self._data_position.mark_irregular()
        elif not loader.reads_the_same_as(position.loader):
            self._data_position.mark_irregular()
        self._has_several_loops = self._has_several_loops or position.loops_begun > 0
        position.begin_loop(loader)
        self.context.inner_loops.forget()
        self.context.double_resume.check_batches(loader.length)
        loader.slice = self.context.slice
        if self.context.sliced is not None and isinstance(loader, IndexedLoader):
            self.context.sliced.check_data(loader)
        if steps.history.training is None or steps.applied is None:
            self.context.reporter.get_ready(self._training(loader))
        if steps.applied is None:
            # The job began while this worker was starting: only the state shows which epoch it is in.
            steps.starting_point.join()
        if steps.cursor.epoch <= position.epoch:
            position.locate_resumed(loader)
            steps.train(self._training(loader), is_own_loop=position.is_own_loop)
        position.next_start = position.start
        position.check_resumed_data(loader)

    def _training(self, loader: Loader) -> Training:
        """Return the planned length of training, as far as it is known: epochs, samples, batch size and step limit."""
        steps = self._steps
        position = self._position
        epochs = position.max_epochs
        limit = position.max_steps
        assert epochs is not None
        extra = 0
        regular = not (steps.history.irregular or steps.history.iterations > 1 or self._has_several_loops)
        if regular and (before := loader.batches_before(position.start)) is not None:
            extra = steps.global_step - before
        return Training(epochs, loader.length, loader.order.usual, loader.order.drop_last, regular, limit, extra)

    def _begin_step(self, start: int, iteration: int = 0) -> GlobalStep | None:
        """Begin the next training step, on the batch at the sample offset `start`.

        Returns the step's number, or None if this loop over batches has no more steps.
        """
        position = self._position
        loader = self._loader
        if not iteration:
            release_at_loop_heads()
            self.context.main_code.reach(Place.BATCH)
        if not self._open(start, iteration):
            return None
        while not iteration and (corrected := loader.prepare(position.start)) is not None:
            self._data_position.move_to(position.cursor_at(corrected))
            if not (loader.order.batch(corrected) and self._open(corrected)):
                return None
        context = self.context
        context.main_code.arrive()
        if context.sliced is not None:
            context.mesh.writes.check()
            if is_watched(self._steps.global_step):
                sharding_checks.check_replicas(context.mesh, context.prepared)
        self._unsaved.begin_step()
        self._watch.begin(self._steps.global_step)
        position.prefetch()
        return self._steps.global_step

    def _open(self, start: int, iteration: int = 0) -> bool:
        """Try to begin a training step on the batch at the sample offset `start`, and return whether it began.

        No step begins if training is over. Nor does one begin if this worker has just caught up with the job and found
        that the other workers have already finished this loop over batches.
        """
        steps = self._steps
        position = self._position
        cursor = position.cursor_at(start, iteration)
        self._data_position.forget_early_pass()
        if steps.begin(cursor, last=self._loader.order.is_last(start)) is None or position.is_cursor_past_loop:
            return False
        if steps.cursor is not cursor:  # a state has arrived: compare what this script reads there with the others
            steps.epoch.begin_step()
            self._data_position.move_to(position.cursor_at(position.start, steps.cursor.trip))
        return True

    def _end_post_backward(self) -> None:
        """Check that the script has completed the current step correctly, and report the step's metrics.

        This runs when the script asks for the next batch, or loops over the same batch again.
        """
        batch = self.batch
        assert batch is not None
        self._guard.check()
        if self.in_inner:
            raise self._guard.wrong(LEFT_EARLY)
        if self.inner_done:
            self._report_step()
            failpoints.reach("outer-body", batch.step)
        elif self._steps.gradients.stepped:
            raise self._guard.wrong(
                f"step {batch.step} ended without its inner loop: put forward and backward into `for ... in batch:`"
            )
        elif not self._loader.keeps_position:  # a stream may have no next epoch for joiners to wait for
            self._data_position.mark_irregular()  # a skipped batch is not a step: the next batch takes its number

    def _report_step(self) -> None:
        """Report the logged values and timings of the last training step, unless they were already reported."""
        if self._is_reported:
            return
        steps = self._steps
        self._is_reported = True
        logged = steps.history.means | steps.history.outer
        norm = None if steps.guard.report is None else steps.guard.report.gradient_norm
        recorded = logged if norm is None else logged | {GRADIENT_NORM: norm}
        steps.curves.step(GlobalStep(steps.global_step - 1), recorded, leads=bool(steps.is_first))
        steps.report_post_backward()
        if steps.is_first and steps.had_gradient and min(steps.cursor.shards, self.context.spec.workers) > 1:
            self.context.mistakes.end_step(steps.guard.report, has_optimized=steps.gradients.stepped)
        self._watch.end_step(
            leads=bool(steps.is_first),
            logged=logged,
            samples=self._samples_read,
            bytes_sent=steps.work.bytes_sent,
            pass_s=steps.cost / 1e6,
            waits=steps.work.waits,
        )

    def _leave_early(self, *, last: bool) -> None:
        """Update the position in the data after the script has left its loop over batches early.

        The cause may be a `break`, a `return` or an exception. `last` is true if the script was on the final batch.
        """
        position = self._position
        self.is_open = False
        if self.in_inner:
            self._guard.wrong(LEFT_EARLY)
            return
        if self.inner_done:
            self._report_step()
        self._steps.leave_batches_early()
        position.is_exhausted = last and self.inner_done
        if position.is_exhausted:
            self._data_position.leave_batch()
        elif self._loader.is_only_loop:
            batch = self._loader.order.batch(position.start)
            position.next_start = batch.stop if self.inner_done else batch.start
        elif not (self._loader.keeps_position and self.inner_done and position.is_over):
            self._data_position.mark_irregular()
        self.batch = None

    # ---------------------------------------------------------------- the inner loop

    def inner_loop(self, batch: Batch, open_site: Callable[[], LoopSite]) -> Iterator[Any]:
        """Run one step for ``for x, y in batch``: yield the samples of each shard that this worker computes.

        `open_site` returns the script's loop, whose values are merged.
        """
        self.enter(batch)
        try:
            passes = self.passes_of(batch, open_site() if self.context.whole_batch.is_wanted else None)
            yield from _merged_passes(self.context, passes) if isinstance(passes, MergedPasses) else _passes(passes)
        except GeneratorExit:
            self._steps.gradients.leave_pass()
            self._steps.carried.leave()
            self._guard.wrong(LEFT_EARLY)
            raise
        except BaseException as error:
            self._guard.remember(error)
            raise
        self.leave(passes)

    @property
    def part(self) -> range:
        """The positions of the current pass's samples in the batch. Raises LoopError outside a pass."""
        self._guard.check()
        report = self.context.current_pass.report
        if report is None:
            raise self._guard.wrong("batch.part outside of a pass: read it in the inner loop")
        return report.part

    def passes_of(self, batch: Batch, site: LoopSite | None = None) -> Passes:
        """Return the passes of the step on `batch`, which merge the values of the loop `site` if it is given."""
        arguments = self.context, self._loader, batch.step, self._position.start
        return Passes(*arguments) if site is None else MergedPasses(*arguments).in_loop(site)

    def enter(self, batch: Batch) -> None:
        """Begin the script's loop over the shards of `batch`.

        Each such loop is one training step, so a second loop over the same batch begins a new step.
        """
        self._guard.check()
        if batch is not self.batch:
            raise self._guard.wrong(
                "a batch was looped over after its step: loop over it directly in the loop over run.batches()"
            )
        if self.in_inner:
            raise self._guard.wrong(LEFT_EARLY)
        if self.inner_done:
            self._end_post_backward()
            step = self._begin_step(self._position.start, self._steps.cursor.trip)
            assert step is not None, "training ends between two batches only"
            batch.step = step
        self.in_inner = True
        self.inner_done = False
        self._data_position.forget_early_pass()
        self.context.double_resume.end()
        self._steps.enter()
        self._watch.enter(SYNC)

    def leave(self, passes: Passes) -> None:
        """End the loop over a batch's shards, and seed the random generators for the code that follows it."""
        passes.close()
        self.in_inner = False
        self.inner_done = True
        self._is_reported = False
        self.context.reporter.note(None)
        self._watch.enter(OPTIMIZER)
        self.had_gradient = self.had_gradient or passes.had_gradient
        self._samples_read = passes.samples_read
        seed_all(step_seed(self.context.seed.value, passes.step), self.context.generator)


def _passes(passes: Passes) -> Iterator[Any]:
    for shard in passes.run_step():
        data = passes.begin(shard)
        with passes.watched(data):
            yield data
        passes.end()


def _merged_passes(context: PassContext, passes: MergedPasses) -> Iterator[Any]:
    site = passes.site
    intercept_backward(context.whole_batch)
    try:
        for shard in passes.run_step():
            if passes.is_trial_due:
                passes.run_trial()
            data = passes.begin(shard)
            with passes.watched(data):
                yield data
            passes.observe(None if site.body is None else Callers(site.body.frame, ()))
            passes.end()
        passes.merge(passes.observed.places, is_own=context.steps.work.passes > 0 and not passes.is_rehearsal)
    finally:
        context.inner_loops.close(site)
