"""Tracking of the running forward and backward pass, including the metrics and the weight that the script gives it."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import SupportsFloat

import msgspec
from torch import Tensor

from orch_core.contracts.ids import Shard
from orch_runtime.worker.data.samples import ShardSamples
from orch_runtime.worker.loops.device_numbers import unscaled
from orch_runtime.worker.loops.progress_reporter import Reporter
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.step_driver import StepDriver
from orch_runtime.worker.step.stopwatch import LOSS


class PassReport(msgspec.Struct):
    """A record of one pass: its samples, the values that the script has logged, and its weight in the batch's mean."""

    shard: Shard
    samples: Sequence[int]
    part: range = range(0)  # the positions of the samples in the batch
    logged: dict[str, SupportsFloat] = {}  # some may still be on their way from the device
    weight: float | None = None
    coverage: dict[str, float] | None = None  # a factor for the weight of some logged values; see `TrainingStep`
    counted: int = 0  # the number of samples in this process's slice
    backward_weight: float | None = None  # the slice's weight in the pass's backward calls, if the worker has several
    slices_weight: float | None = None  # the sum of those weights, if they are from ``run.weigh``

    # What the rule that trials have found for the loop makes of this pass: see `pass_weights.py`.
    counts: dict[str, SupportsFloat] = {}  # the loss's divisors
    graph: int = 0  # a checksum of the loss's last operations
    backward_calls: int = 0
    divisor: tuple[SupportsFloat, float] | None = None  # the one that weights the gradient, and its value for a sample
    is_added: bool = False  # the batch's gradient is the sum of its shards' gradients
    logged_weights: dict[str, float] = {}  # of the values that are not weighted as it is

    @property
    def is_summed(self) -> bool:
        """Whether the gradient counts in full, whatever its samples."""
        return self.is_added and self.weight is None

    @property
    def own_weight(self) -> float | None:
        """The weight of this process's gradient, or None if that is its number of samples and the script gave none."""
        if self.weight is not None or self.divisor is None:
            return self.weight
        weight = float(self.divisor[0]) / self.divisor[1]
        return None if math.isclose(weight, self.counted, rel_tol=1e-6) else weight

    def read_logged(self) -> dict[str, float]:
        """Return the logged values as numbers. This waits for the device if some have not arrived."""
        return {name: float(value) for name, value in self.logged.items()}


class CurrentPass:
    """The training or evaluation pass that the script is in, if any."""

    def __init__(self, steps: StepDriver, prepared: Prepared, reporter: Reporter) -> None:
        self._steps = steps
        self._prepared = prepared
        self._reporter = reporter
        self.is_in_trial = False
        self.report: PassReport | None = None  # None outside a pass
        self.last_merged: PassReport | None = None  # this worker's last training pass in a script's own loop

    def begin(self, shard: Shard, task: ShardSamples) -> PassReport:
        """Begin a pass, and return the object that collects the values that the script logs in it.

        The step, shard and samples are also written to a file, so that the agent can name them if this process crashes.
        """
        self.report = PassReport(shard, [sample for sample in task.own if type(sample) is int])
        self.report.counted = len(task.slice.positions(len(task.chosen or task.samples)))
        self._reporter.note(self._steps.global_step, shard, self.report.samples)
        return self.report

    def end(self) -> None:
        self.report = None

    @contextmanager
    def in_trial(self, task: ShardSamples) -> Iterator[PassReport]:
        """Return a context for a trial's pass, which may interrupt a pass of the step."""
        outer = self.report
        self.is_in_trial = True
        try:
            yield self.begin(task.shard, task)
        finally:
            self.is_in_trial = False
            self.report = outer
            if outer is not None:
                self._reporter.note(self._steps.global_step, outer.shard, outer.samples)

    def losses(self) -> tuple[float, float]:
        """Return the loss of `last_merged`, and that of the last batch. Either may be NaN."""
        logged = {} if self.last_merged is None else self.last_merged.logged
        return float(logged.get(LOSS, math.nan)), self._steps.history.means.get(LOSS, math.nan)

    def log_loss(self, loss: Tensor | Sequence[Tensor]) -> None:
        """Log `loss` as a metric of the current pass, after dividing it by the GradScaler's scale.

        Nothing happens if `loss` is not a scalar, or if the script has already logged a loss for this pass.
        """
        report = self.report
        if report is not None and LOSS not in report.logged and isinstance(loss, Tensor) and loss.numel() == 1:
            report.logged[LOSS] = unscaled(loss, self._prepared)
