"""The loop over ``run.loader`` in a script for orch's own API.

Each shard's pass begins with the same variables. When ``loss.backward()`` returns, the variables have the values that
one process would have computed from the whole batch (see `whole_batch.py`).
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from types import FrameType
from typing import Any

from torch import Tensor

from orch_core.contracts.errors import LoopError
from orch_core.contracts.ids import Shard
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.internals import frame_variables
from orch_runtime.worker.internals.loop_body import Body, Done, replay_variables
from orch_runtime.worker.loops.batch_loop import Batch, BatchLoop
from orch_runtime.worker.loops.loader_loop import Iteration, IterationStage, LoaderLoop
from orch_runtime.worker.loops.loop_site import LoopSite
from orch_runtime.worker.loops.merged_passes import MergedPasses
from orch_runtime.worker.loops.passes import Passes
from orch_runtime.worker.variables.later_values import Callers, Place, read_too_early
from orch_runtime.worker.variables.pass_variables import undoable

TOO_EARLY = "{what}, so it would get the value of one shard: make that call in a statement of its own"


class OwnLoop(LoaderLoop):
    """The iterator of one training loop over ``run.loader``, for a script that uses no framework."""

    def __init__(self, batch_loop: BatchLoop, loader: Loader) -> None:
        super().__init__(batch_loop, loader)
        self._whole_batch = self._context.whole_batch
        self._carried = self._steps.carried
        self._site: LoopSite | None = None  # None if this worker computes every batch undivided
        self._caller: FrameType | None = None  # while it asks for a batch, or calls `backward()`
        self._has_checked_reads = False
        self._observe: Callable[[Callers], None] = lambda callers: None  # at the end of the running replay's pass
        self._assign_merged: Callable[[Mapping[str, Place]], None] | None = None  # for an extra iteration

    def __next__(self) -> Any:
        frame = self._caller = sys._getframe(1)
        try:
            data = self._act(self._advance, frame)
        finally:
            self._caller = None
        if self._body is not None:
            self._body.begin(self._carried.give_variables())
        self._count(frame)
        return data

    def _advance(self, frame: FrameType) -> Any:
        if self._body is None and (self._whole_batch.is_wanted or self._carried.variables):
            self._body = body = Body.of(self, frame)
            frame_variables.check(body.frame, self._carried.variables)
            self._carried.begin_loop(body.variables)
            self._site = self._whole_batch.make_site(body.frame, body) if self._whole_batch.is_wanted else None
        elif self._body is not None and self._carried.variables:
            self._carried.begin_iteration(self._body.variables)
        return self._next()

    def _passes_of(self, batch: Batch) -> Passes:
        """Return the passes of the step on `batch`. A trial comes first, while no activations take up memory."""
        passes = self._batch_loop.passes_of(batch, self._site)
        if isinstance(passes, MergedPasses) and passes.is_trial_due and passes.expected is not None:
            assert self._body is not None
            assert self._caller is not None
            count = 0
            if self._body.counted and (self._body.counters or self._body.targets) & self._body.names:
                skipped = self._loader.order.number(passes.start) - self._given
                count = (frame_variables.upcoming_count(self, self._caller) or 0) + skipped
            self._body.begin({}, count)
            with passes.site.replaying(self._replay):
                passes.run_trial()
        return passes

    # ---------------------------------------------------------------- the backward pass

    def backward(self, loss: Tensor | Sequence[Tensor], run: Callable[[], None]) -> None:
        def run_own() -> None:
            self._whole_batch.backward(loss, run)

        def run_replayed() -> None:
            run_own()
            if self._carried.variables:
                self._carried.take_variables(replay_variables(sys._getframe(1)))
            self._observe(self._callers(is_replay=True))

        stage = self._stage
        if stage is IterationStage.LATE and self._iteration is not None:
            self._act(self._replace_late_values, self._iteration.passes)
        if stage is not IterationStage.PASS:
            super().backward(loss, run_replayed if stage is IterationStage.AGAIN else run)
            return
        self._caller = sys._getframe(1)  # the search for the script's frames need not create objects for ours
        try:
            super().backward(loss, run_own)
        finally:
            self._caller = None

    def _callers(self, *, is_replay: bool = False) -> Callers:
        assert self._body is not None
        if not (is_replay or self._body.is_under_way):
            return Callers(self._body.frame, (), is_skipped=True)
        frame = sys._getframe(1) if is_replay or self._caller is None else self._caller
        return Callers.of(frame, self._body, is_replay=is_replay)

    def _compute(self, iteration: Iteration, run: Callable[[], None]) -> None:
        self._batch_loop.enter(iteration.batch)
        passes = iteration.passes
        if isinstance(passes, MergedPasses):
            with passes.site.replaying(self._replay):
                self._compute_shards(iteration, passes, run)
        else:
            for _ in passes.run_step():
                self._run_own_pass(iteration, run)
                passes.end()
        iteration.watch(None)
        self._end(iteration)

    def _compute_shards(self, iteration: Iteration, passes: MergedPasses, run: Callable[[], None]) -> None:
        site = passes.site
        callers = self._callers()
        self._check_reads(site, callers)
        places = site.places(callers, site.variables.start)
        is_open = iteration.shard is not None and iteration.shard == passes.expected
        is_own = False
        if not is_open:
            iteration.watch(None)
            passes.drop()
        for shard in passes.run_step():
            if is_open and shard == iteration.shard and not passes.is_trial_due:
                self._run_own_pass(iteration, run)
                passes.observe(callers, places)
                is_own = not passes.is_rehearsal
            else:
                iteration.watch(None)
                self._replay_pass(passes, shard)
            passes.end()
            is_open = False  # any later pass finds the script's forward pass used up or overwritten
        if is_open:  # the view has changed, and has left this worker without a shard
            iteration.watch(None)
            passes.forget()
        assign = passes.merge(places, is_own=is_own)
        self._assign_merged = assign if callers.is_skipped else None

    def _check_reads(self, site: LoopSite, callers: Callers) -> None:
        """Raise LoopError if a running statement holds a value of the shard, which merging could not replace."""
        if self._has_checked_reads or callers.is_skipped or not self._whole_batch.is_divided:
            return
        assert self._body is not None
        self._has_checked_reads = True
        if what := read_too_early(callers, self._body, site.temporaries):
            raise LoopError(TOO_EARLY.format(what=what))

    def _run_own_pass(self, iteration: Iteration, run: Callable[[], None]) -> None:
        iteration.passes.count(iteration.began)
        run()
        iteration.watch(None)
        if self._carried.variables and self._body is not None:
            self._carried.take_variables(self._body.variables)

    def _replay_pass(self, passes: MergedPasses, shard: Shard) -> None:
        """Run the loop body on `shard` up to its backward pass, and leave the gradients in `.grad`."""
        passes.forget()
        if passes.is_trial_due:
            passes.run_trial()
        data = passes.begin(shard)
        with passes.watched(data):
            self._replay(data, passes.observe)
        variables = passes.site.variables
        variables.start.restore(undoable(variables.changes()))  # such as those of a `finally` of the script's

    def _replay(self, data: Any, observe: Callable[[Callers], None]) -> None:
        assert self._body is not None
        stage = self._stage
        self._stage = IterationStage.AGAIN
        self._observe = observe
        try:
            with suppress(Done):
                values = self._carried.give_variables()
                self._body.run(data, values, lambda frame: observe(Callers(frame, (), is_skipped=True)))
        finally:
            self._stage = stage
            self._observe = lambda callers: None
        self._put_replayed_gradients()

    def _replace_late_values(self, passes: Passes) -> None:
        """Give an extra iteration the batch's values in place of those of its placeholder samples."""
        if isinstance(passes, MergedPasses) and self._assign_merged is not None:
            places = passes.site.places(self._callers(), passes.site.variables.start)
            passes.forget()
            self._assign_merged(places)
            self._assign_merged = None

    def _end(self, iteration: Iteration) -> None:
        if self._carried.variables and self._body is not None:
            self._carried.leave_variables(self._body.variables)
        super()._end(iteration)
