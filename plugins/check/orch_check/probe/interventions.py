"""The actions that a run's instructions demand at certain steps: to hold, end, stop or kill the script."""

import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

from orch_check.probe import reference_ranks
from orch_check.probe.recorder import Recorder, process_name
from orch_check.probe.training_end import TrainingEnd
from orch_check.trace_files import ENDED_EARLY, FIRST_STEPS, HELD_AT_END, MAIN, STOP_REQUEST, Instructions, Position
from orch_runtime.api import probe as runtime
from orch_runtime.api.patches import Patch

PATCH = Patch(
    "torch.optim.optimizer.register_optimizer_step_{pre,post}_hook",
    reason="Under orch check, records each optimizer step, and interrupts the script at chosen steps.",
)

STEPS_AFTER_END = 8  # the last batch may have further optimizers; after more steps, the script has ignored the end
POLL_S = 0.02

#: A training is long once it has both the steps and the seconds of one of these pairs. The last pair includes the
#: Trainer's first save, which by default follows step 500.
LIMITS = ((FIRST_STEPS, 120.0), (100, 20.0), (520, 0.0))


class Interventions:
    """The hooks around all optimizer steps of one process."""

    def __init__(self, instructions: Instructions, recorder: Recorder) -> None:
        self._instructions = instructions
        self._recorder = recorder
        self._end = TrainingEnd()
        self._step_limit = instructions.steps
        self._is_ending = False
        self._exits_at_stop = instructions.stop_after is not None and not instructions.runs_end
        self._is_exiting = False
        self._first_step_at: float | None = None

    def attach_frameworks(self) -> None:
        self._end.attach()
        if not self._instructions.runs_end:
            self._end.guard(self._hold_at_end, lambda: self._recorder.steps)

    def attach(self, torch: Any) -> None:
        """Register the hooks, once torch has been imported."""
        from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

        PATCH.hook(register_optimizer_step_pre_hook, self._before_step)
        PATCH.hook(register_optimizer_step_post_hook, self._after_step)

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        if not process_name() or runtime.in_pass():
            return
        has_all_steps = self._step_limit is not None and self._recorder.steps >= self._step_limit
        if has_all_steps or _has_reached(self._recorder.position, self._instructions.hold_at):
            self._hold()
        self._recorder.begin_step(optimizer)

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        if not process_name() or runtime.in_pass():
            return
        position = self._recorder.position
        self._recorder.end_step(optimizer)
        if not self._is_ending and self._is_last_step(position):
            self._end_training()
        if process_name() == MAIN and self._recorder.steps == self._instructions.kill_after:
            os.kill(os.getpid(), signal.SIGKILL)
        if process_name() == MAIN and self._recorder.steps == self._instructions.stop_after:
            self._await_stop()

    def _is_last_step(self, position: Position) -> bool:
        instructions = self._instructions
        steps = self._recorder.steps
        if not instructions.chooses_length:
            return steps == instructions.end_after or _has_reached(position, instructions.end_at)
        self._first_step_at = self._first_step_at or time.monotonic()
        return reference_ranks.from_rank_zero(is_long(steps, time.monotonic() - self._first_step_at))

    def _end_training(self) -> None:
        """End training with this step if the loop offers that, and otherwise hold the script before its next step."""
        self._is_ending = True
        self._step_limit = self._recorder.steps
        if self._end.request():
            self._recorder.note(ENDED_EARLY)
            self._step_limit += STEPS_AFTER_END

    def _await_stop(self) -> None:
        """Ask for `orch stop`, and wait for its arrival, so that the job stops at the same step on any machine."""
        with runtime.unobserved_files():
            Path(self._instructions.folder, STOP_REQUEST).touch()
        while not runtime.is_asked_to_stop():
            time.sleep(POLL_S)

    def _hold_at_end(self) -> None:
        if self._exits_at_stop and runtime.is_stopped():
            self._exit_stopped()
        elif process_name():
            self._recorder.note(HELD_AT_END)
            self._hold()

    def _exit_stopped(self) -> None:
        """Let a stopped job end as usual, but without the script's `finally` blocks, which may write files."""
        if not self._is_exiting:  # the exit ends training, which calls `_hold_at_end`
            self._is_exiting = True
            runtime.exit_script()

    def _hold(self) -> None:
        self._recorder.note_hold()
        threading.Event().wait()  # an exit would look like a failure to the other worker


def is_long(steps: int, trained_s: float) -> bool:
    """Return whether to end a training that has made `steps` optimizer steps in `trained_s` seconds."""
    return any(steps >= least_steps and trained_s >= least_s for least_steps, least_s in LIMITS)


def _has_reached(position: Position, limit: Position | None) -> bool:
    if limit is None or (position[0] < 0) != (limit[0] < 0):  # steps outside of training have their own order
        return False
    return position >= tuple(limit)
