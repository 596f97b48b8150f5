"""Gradient accumulation in a script's own loop, with one exchange per optimizer step, like DDP's `no_sync`.

The batches of one optimizer step are called a *window*. Workers still exchange losses and running totals after every
batch, so the script sees the values of all ranks. But each worker adds up the gradients of its shards locally, and
sends the sums only after the window's last batch. See :mod:`orch_runtime.worker.loops.accumulation`.

A worker that takes over a shard must recompute its sum. It runs the loop's body again on the window's earlier batches,
with the variable values of that time. It checks that each loss equals the original one.

In its first window, a loop still exchanges gradients after every batch, while orch checks three things. Running the
body again must give the same loss. The script must not use `.grad` or change weights within the window. And it must not
reach code there that only rank 0 runs.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from orch_adapters.custom_loop import CustomLoop
from orch_adapters.micro_batches import IndexedMicroBatches
from orch_adapters.shown_gradients import Gradients, ShownGradients, Use
from orch_adapters.step_layout import MicroBatchLoader
from orch_adapters.training import Training
from orch_core.contracts.errors import LoopError
from orch_core.contracts.ids import Shard
from orch_runtime.api.training import Body, Iteration, IterationStage, Passes, StepInputs
from orch_runtime.api.trials import Piece
from orch_runtime.api.variables import Snapshot

SLOW = "gradients are exchanged after every batch, and not once per optimizer step, because "
EVERY_BATCH = "give Accelerate GradientAccumulationPlugin(num_steps=..., sync_each_batch=True), and resume"
OTHER_LOSS = "a batch gives another loss when it is computed again later in its optimizer step"
BREAKS = "the script leaves its loop within an optimizer step"
LOST_SUMS = (
    "the job had ended within an optimizer step, whose first gradients are not in its last checkpoint: give "
    "--resume-from an earlier one"
)


@dataclass(frozen=True, slots=True)
class _WindowStep:
    """One batch of an ongoing gradient accumulation, with everything needed to compute its gradient again.

    If a worker dies before the next optimizer step, the others use this to rebuild the gradients that it had
    accumulated.
    """

    inputs: StepInputs
    body: Body
    start: Snapshot  # the objects that the body uses
    losses: Sequence[float | None]  # by shard; None if the script has skipped its batch


class Window:
    """The batches whose gradients are being accumulated for one optimizer step, and this worker's gradient sums.

    If the script leaves its loop before the optimizer step, the batches and sums are kept for the next loop.

    Attributes:
        place: A function that returns the current batch's index within the optimizer step, and whether the framework
            will accumulate further batches.
        site: The name of the training loop in which the accumulation began.
        sums: For each of this worker's shards, the number of batches so far and the sum of their gradients.
    """

    def __init__(self, training: Training, place: Callable[[], tuple[int, bool]]) -> None:
        self.training = training
        self.place = place
        self.site = ""
        self.steps: list[_WindowStep] = []
        self.sums: dict[Shard, tuple[int, Gradients]] = {}
        self._session = training.session
        self._obstacles: dict[str, str] = {}  # by site
        self._shown: ShownGradients | None = None
        self._outside: Gradients = []  # the contents of `.grad` before `show` replaced them
        self._marks: dict[str, object] = {}  # the result of `_read_marks` in `show`, during the first window
        self._has_lost_sums = False
        self._session.at_script_end.append(self._check_end)

    @property
    def obstacle(self) -> str | None:
        """The reason why workers cannot accumulate gradients locally in this training loop, or "" if they can.

        If there is a reason, they exchange gradients after every batch instead of once per optimizer step. The value is
        None until orch has tested the loop, which it does during the loop's first optimizer step.
        """
        return self._obstacles.get(self.site)

    def close(self, obstacle: str | None = None) -> None:
        """Forget the batches and gradient sums that were accumulated for the current optimizer step.

        `obstacle` says how the training loop goes on. A text is a reason to exchange gradients after every batch. An
        empty string allows a single exchange per optimizer step. None keeps the previous decision.
        """
        self.steps = []
        self.sums = {}
        self._session.accumulation.is_open = False
        if obstacle is not None:
            self._obstacles[self.site] = obstacle

    def state_dict(self) -> dict[str, Any]:
        return {"obstacles": {**self._obstacles}, "has_sums": bool(self.steps) and self.obstacle == ""}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore the record of which training loops may skip the gradient exchange while they accumulate.

        Partly accumulated gradients are not saved, so accumulation starts from zero. This rarely loses anything: only a
        finished job's last checkpoint can be written in the middle of an accumulation.
        """
        self._obstacles = {**saved["obstacles"]}
        self.steps = []
        self.sums = {}
        self._has_lost_sums = saved["has_sums"]

    def show(self) -> None:
        """Put the gradient accumulated so far into `.grad`, and start watching how the script uses it.

        Normally this is the gradient of one shard, which is what a DDP rank would see. Before the loop's first
        optimizer step it is the mean of all shards, because the workers still exchange gradients after every batch.
        """
        session = self._session
        if self._has_lost_sums and session.is_in_step:
            session.refuse(LOST_SUMS)
        if not self.steps:
            return
        shown = self._outside = session.take_gradients()
        if self.obstacle is None:
            self._marks = self._read_marks()
            self._outside = []
        elif self.sums:
            *_, (_, shown) = self.sums.values()  # the newest is on the device
        else:
            shown = [
                torch.zeros_like(parameter) if parameter.requires_grad else None
                for parameter in session.prepared.parameters
            ]
        self._shown = ShownGradients(session.prepared.parameters, shown)

    def hide(self) -> None:
        """Check how the script has used `.grad` between two accumulated batches, and undo :meth:`show`.

        A script that uses `.grad` there needs a gradient exchange after every batch. If it does so before the loop's
        first optimizer step, the loop gets these exchanges. Later, reading `.grad` causes a warning, and clearing it
        restarts the accumulation. Any other change, or an early optimizer step, raises LoopError.
        """
        session = self._session
        shown = self._shown
        outside = self._outside
        if shown is None:
            return
        self._shown = None
        self._outside = []
        use = shown.end()
        action = "steps its optimizer" if session.accumulation.has_optimized else use.value
        if self.obstacle is None:
            changed = (name for name, mark in self._read_marks().items() if mark != self._marks[name])
            if action := action or next(changed, ""):
                self.close(f"the script {action} while Accelerate accumulates")
        elif action in (Use.NONE.value, Use.READ.value):
            session.put_gradients(outside)
            if action:
                session.warn(f"the script reads .grad while Accelerate accumulates, and sees one rank's: {EVERY_BATCH}")
        elif action == Use.CLEARED.value:
            self.steps = []
            self.sums = {}
        else:
            raise LoopError(
                f"the script {action} while Accelerate accumulates, which it did not do in its first optimizer step: "
                f"{EVERY_BATCH}"
            )

    def _read_marks(self) -> dict[str, object]:
        """Return counters that reveal two actions of the script: updating weights, and reaching code for rank 0 only.

        The result maps a description of each action, such as "changes weights", to its counters.
        """
        versions = [parameter._version for parameter in self._session.prepared.parameters]
        return {"changes weights": versions, "has code for the main process": self.training.main_statements.reached}

    def _check_end(self) -> None:
        if self._shown is not None and self._session.accumulation.has_optimized:
            self.hide()


class AccumulatingLoop(CustomLoop):
    """The batch iterator for a hand-written training loop that accumulates gradients over several batches.

    It lets the workers exchange gradients only once per optimizer step. It is used when the job emulates torchrun, so
    that each shard computes the batches that one torchrun process would get.
    """

    def __init__(self, window: Window, loader: MicroBatchLoader, name: str, **options: Any) -> None:
        super().__init__(window.training, loader, name, **options)
        self._window = window
        self._accumulation = window.training.session.accumulation
        self._inputs: StepInputs | None = None  # of the present step, if it may be repeated
        self._is_local = self._has_sums = False  # the step skips the exchange; it adds to earlier gradients
        self._sum: Gradients | None = None  # the gradient to which the next backward pass adds
        self._runs_backward = True
        self._follows_break = bool(window.steps)

    def __next__(self) -> Any:
        window = self._window
        self._act(window.hide)
        try:
            data = self._advance(sys._getframe(1))
            if self._stage is not IterationStage.LATE:
                window.site = window.site if window.steps else self._training.trials.site
                may_repeat = not window.obstacle and isinstance(self._micro_batches, IndexedMicroBatches)
                earlier = window.steps[-1].inputs if window.steps else None
                self._inputs = self._accumulation.inputs(earlier) if may_repeat else None
            return data
        finally:
            window.show()

    def backward(self, loss: Tensor | Sequence[Tensor], run: Callable[[], None]) -> None:
        def add() -> None:
            self._put_accumulated_gradient()
            if self._runs_backward:
                run()

        if self._stage not in (IterationStage.PASS, IterationStage.LATE):
            super().backward(loss, add)
            return
        self._act(self._window.hide)
        super().backward(loss, add)
        self._window.show()

    @property
    def _had_backward(self) -> bool:
        if self._is_local or self._has_sums:  # the exchanged gradients do not reveal a skipped backward pass
            return any(loss is not None for loss in self._training.exchange.losses)
        return super()._had_backward

    # ---------------------------------------------------------------- a step

    def _compute(self, iteration: Iteration, run: Callable[[], None]) -> None:
        window = self._window
        accumulation = self._accumulation
        index, continues = window.place()
        if continues and (why := window.obstacle or self._why_every_batch()):
            self._training.notices.inform(SLOW + why)
            continues = False
        is_tested = window.obstacle is None and continues and index == len(window.steps)
        self._is_local = window.obstacle == "" and continues
        self._has_sums = window.obstacle == "" and bool(window.steps)
        accumulation.announce(1 + len(window.steps) * self._has_sums, is_local=self._is_local)
        assert self._body is not None
        body = self._body.for_later() if self._is_local or is_tested else None
        super()._compute(iteration, run)
        if body is not None:
            start = self._reached.take_start()
            assert self._inputs is not None
            window.steps.append(_WindowStep(self._inputs, body, start, self._training.exchange.losses))
            window.sums = {
                shard: shard_sum for shard, shard_sum in window.sums.items() if shard_sum[0] == len(window.steps)
            }
            accumulation.is_open = True
        elif self._follows_break:
            window.close(BREAKS)
        elif window.obstacle is None and window.steps:
            self._finish_window_test(index)
        else:
            window.close()
        self._follows_break = False

    def _why_every_batch(self) -> str:
        """Return the reason why gradients must be exchanged after every batch, or "" if no reason is known.

        An example is training data that comes from a stream. This method runs no passes to look for further reasons.
        """
        if self._follows_break:
            return BREAKS
        return "the data are a stream" if self._inputs is None else self._accumulation.obstacle

    def _finish_window_test(self, index: int) -> None:
        """Decide whether this training loop may exchange gradients only once per optimizer step from now on.

        That is safe only if a dead worker's accumulated gradients can be recomputed. So at the end of the first
        accumulation, this method computes its first batch again and checks that the loss is the same. `index` is the
        current batch's position in the accumulation.
        """
        window = self._window
        first = self._window.steps[0]

        def repeats() -> bool:
            session = self._training.session
            self._runs_backward = False
            gradients = session.take_gradients()
            buffers = self._accumulation.copy_buffers(first.inputs)
            try:
                return first.losses[0] is not None and self._repeat(first, Shard(0))
            finally:
                self._runs_backward = True
                self._accumulation.put_buffers(buffers)
                session.put_gradients(gradients)

        if index != len(window.steps):
            window.close("the script does not train every batch within accelerator.accumulate()")
        else:
            window.close("" if self._training.run.once(repeats) else OTHER_LOSS)

    # ---------------------------------------------------------------- a pass

    def _can_use_own_pass(self, shard: Shard) -> bool:
        return not self._has_sums or self._window.sums.get(shard, (0, []))[0] == len(self._window.steps)

    def _begin_pass(self, shard: Shard) -> None:
        """Prepare a pass over `shard` by looking up the gradient that the shard has accumulated so far.

        This worker may lack that gradient, for example because it has taken the shard over from a dead worker. It then
        recomputes the shard's part of every batch since the last optimizer step.
        """
        count, self._sum = self._window.sums.pop(shard, (0, None))
        for _, gradients in self._window.sums.values():
            self._accumulation.make_room(gradients)
        if not self._has_sums or self._accumulation.is_rehearsal:
            self._sum = None
            return
        if count == len(self._window.steps):
            return
        session = self._training.session
        self._sum = None
        for earlier in self._window.steps:
            session.report_activity(f"repeating step {earlier.inputs.step} of shard {shard}", in_trial=True)
            if not self._repeat(earlier, shard):
                session.refuse(f"{OTHER_LOSS}, so a lost worker's gradients cannot be restored: {EVERY_BATCH}")
            self._sum = session.take_gradients()

    def _end_pass(self, passes: Passes, shard: Shard) -> None:
        self._put_accumulated_gradient()  # if the script has skipped this batch
        passes.end()
        if self._is_local and not self._accumulation.is_rehearsal:
            self._window.sums[shard] = len(self._window.steps) + 1, self._training.session.take_gradients()

    def _repeat(self, earlier: _WindowStep, shard: Shard) -> bool:
        """Run the training loop's body again on one shard of the past batch `earlier`, to rebuild its gradient.

        Return whether the loss equals the loss that was originally computed for that shard.
        """
        present, self._body = self._body, earlier.body
        try:
            with self._accumulation.repeating(earlier.inputs, shard) as data:
                outcome = self._replay(Piece(data, 0, {}), is_trial=True, start=earlier.start)
                self._put_accumulated_gradient()
        finally:
            self._body = present
        return repr(outcome.loss) == repr(earlier.losses[shard])  # which holds for NaN too

    def _put_accumulated_gradient(self) -> None:
        """Put the gradient that the current shard has accumulated over earlier batches into the parameters' `.grad`.

        Call this just before the backward pass. Any earlier, a `zero_grad()` at the start of the script's loop body
        could erase the gradient.
        """
        gradients, self._sum = self._sum, None
        if gradients is not None:
            self._accumulation.put_sum(gradients)
