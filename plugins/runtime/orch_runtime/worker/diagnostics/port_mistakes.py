"""Warnings about the mistakes that are typical when a script for DistributedDataParallel is ported to orch.

The checks look only at what the job does, and change no result.
"""

import sys
from collections.abc import Callable
from enum import StrEnum

from orch_core.contracts.guard import StepReport

EQUAL_STEPS = 5  # in a row, before equal gradients are reported
EQUAL_WINDOWS = 3  # in a row, so that the steps which a GradScaler skips are not taken for accumulation
GUIDE = "See docs/guide/from-ddp.md"


class Mistake(StrEnum):
    """The typical mistakes in a script that was ported from DistributedDataParallel. Each value is a warning."""

    SAME_GRADIENT = (
        "all shards keep computing the same gradient, so they probably read the same samples, and the batch is smaller "
        f"than intended. Give a reader of your own the micro-batch's index from run.steps() in place of a rank. {GUIDE}"
    )
    SEEDS = (
        "the workers have seeded PyTorch differently, as with `seed + rank`, but they must build the same model and "
        f"data. Use one seed for all of them: orch gives each shard its own random numbers. {GUIDE}"
    )
    EXCHANGES = (
        "the job exchanges gradients several times for each optimizer step, which multiplies its network traffic. To "
        "exchange them once, use run.steps(), a large batch with more --shards, or Accelerate's accumulate() with "
        f"--per-worker-batches. {GUIDE}"
    )


listeners: list[Callable[[Mistake], None]] = []  # for `orch check`


class PortMistakes:
    """A detector of typical mistakes in a script that was ported from DistributedDataParallel.

    It reports each mistake once by calling `warn`, which adds a warning to the job's summary.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._equal_steps = 0  # in a row
        self._exchanges = 0  # since the last optimizer step
        self._windows: list[int] = []  # the exchanges for each of the newest optimizer steps
        self._reported: set[Mistake] = set()

    def end_step(self, report: StepReport | None, *, has_optimized: bool) -> None:
        """Check a finished step for two mistakes, and warn about a mistake that lasts for several steps.

        The first is that all shards have the same gradient. The second is that the workers exchange gradients several
        times per optimizer step.

        `report` has the gradient norm of each shard. It is None if no plugin monitors the gradients, and the first
        check is then skipped. Call this only in a job with several shards.
        """
        norms = [] if report is None else [shard.gradient_norm for shard in report.shards]
        self._equal_steps = self._equal_steps + 1 if len(norms) > 1 and len({*norms}) == 1 and norms[0] else 0
        if self._equal_steps == EQUAL_STEPS:
            self.report(Mistake.SAME_GRADIENT)
        self._exchanges += 1
        if has_optimized and self._exchanges == 1:
            self._windows = []
            self._exchanges = 0
        elif has_optimized:
            self._windows = [*self._windows, self._exchanges][-EQUAL_WINDOWS:]
            self._exchanges = 0
            if self._windows == self._windows[:1] * EQUAL_WINDOWS:
                self.report(Mistake.EXCHANGES)

    def report(self, mistake: Mistake) -> None:
        """Warn about `mistake`, unless it has been reported before."""
        if mistake in self._reported:
            return
        self._reported.add(mistake)
        for listener in listeners:
            listener(mistake)
        if mistake is Mistake.EXCHANGES:  # the result is right, so the summary does not list it
            print(f"orch: {mistake.replace('several', str(self._windows[0]))}", file=sys.stderr, flush=True)
        else:
            self._warn(mistake)
