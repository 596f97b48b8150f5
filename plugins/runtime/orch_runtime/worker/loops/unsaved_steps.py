"""The warning that a job can save checkpoints only between epochs.

A job has this limit if orch cannot reproduce a position in the middle of an epoch, for example because the script skips
batches or changes its data set. The code calls such epochs *irregular*.

The limit does no harm if epochs are short. So the warning appears only when an epoch lasts longer than the interval
between two checkpoints, or when the job is stopped within an epoch.
"""

import time
from collections.abc import Callable

from orch_core.contracts.job import JobSpec
from orch_runtime.worker.step.step_driver import StepDriver

WARNING = (
    "this job can resume, and replace a worker, only at the start of an epoch, so a stop loses the steps since then. "
    "Its epochs are irregular: for example, the script changes its loader or data set, skips batches, leaves a loop "
    "early, or has a sampler without set_epoch(). See docs/reference/data-and-epochs.md#irregular-epochs"
)


class UnsavedSteps:
    """A monitor that warns when a job risks losing steps because it can save checkpoints only between epochs."""

    def __init__(self, spec: JobSpec, steps: StepDriver, warn: Callable[[str], None]) -> None:
        self._spec = spec
        self._steps = steps
        self._warn = warn
        self._epoch: int | None = None
        self._first_step = 0
        self._began_at = 0.0

    def begin_step(self) -> None:
        """Warn if a checkpoint is due before the current step, but the job can save only between epochs."""
        steps = self._steps
        if steps.cursor.epoch != self._epoch:
            self._epoch = steps.cursor.epoch
            self._first_step = steps.global_step
            self._began_at = time.monotonic()
        elif self._is_reportable and self._is_overdue():
            self._warn(WARNING)

    def stop_within_epoch(self) -> None:
        """Warn that stopping in mid-epoch loses this epoch's steps, in a job that saves only between epochs.

        The warning appears only if a user or a cluster scheduler has stopped the job. A script that ends training
        itself is not expected to be resumed.
        """
        if self._is_reportable and self._steps.is_stopped_from_outside:
            self._warn(WARNING)

    @property
    def _is_reportable(self) -> bool:
        return bool(self._steps.history.irregular and self._spec.checkpoint and self._steps.is_first)

    def _is_overdue(self) -> bool:
        if self._spec.checkpoint_every_steps:
            return self._steps.global_step - self._first_step >= self._spec.checkpoint_every_steps
        return 0 < self._spec.checkpoint_every_s < time.monotonic() - self._began_at
