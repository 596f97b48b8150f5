"""The loop over ``run.steps``, and the inner loop over each step's micro-batches.

It reuses the loop over batches: training is one endless epoch, and each "sample" is the index of a micro-batch. One
pass covers all micro-batches of a shard, so their gradients add up in `.grad` and are exchanged once.

The script must loop over each step exactly once. Otherwise orch could not predict the steps, and new workers would have
to wait for the next epoch, which never comes.
"""

import sys
from collections.abc import Iterator, Mapping
from functools import partial

from orch_runtime.worker.data.micro_batch_indices import MicroBatchIndices
from orch_runtime.worker.data.seeds import micro_batch_seed, seed_all
from orch_runtime.worker.loops.batch_loop import Batch, BatchLoop
from orch_runtime.worker.loops.epoch_loop import Epochs
from orch_runtime.worker.step.logged_means import LoggedMeans

CALL = "run.steps()"
ONE_LOOP = f"each step of {CALL} needs exactly one `for index in step:`; to skip a micro-batch, use `continue` there"


class Steps:
    """The iterable that ``run.steps`` returns. It yields the remaining steps, and its length is the total number."""

    def __init__(self, loop: BatchLoop, epochs: Epochs, count: int, micro_batches: int) -> None:
        self._loop = loop
        self._epochs = epochs
        self._count = count
        self._micro_batches = micro_batches

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[TrainingStep]:
        loop = self._loop
        for _ in self._epochs:
            for batch in loop.batches(MicroBatchIndices(self._micro_batches, loop.context.seed.value), CALL):
                yield TrainingStep(loop, batch, is_last=batch.step + 1 >= self._count)
                if not (loop.inner_done or loop.in_inner):
                    raise loop.context.guard.wrong(ONE_LOOP)


class TrainingStep:
    """One optimizer step of ``run.steps``. A loop over it yields the indices of this worker's micro-batches.

    After that loop, `.grad` holds the sum of the gradients of all of the step's micro-batches, on all workers.

    Attributes:
        number: The number of the step, counted from 0.
        is_last: Whether this is the last of the steps that the script has asked for.
    """

    def __init__(self, loop: BatchLoop, batch: Batch, *, is_last: bool) -> None:
        self._loop = loop
        self._batch = batch
        self.number = int(batch.step)
        self.is_last = is_last

    @property
    def means(self) -> Mapping[str, float]:
        """The mean of each value over the step's micro-batches that have logged it. Read it after the inner loop."""
        return self._batch.means

    def __iter__(self) -> Iterator[int]:
        context = self._loop.context
        if self._loop.inner_done:
            raise context.guard.wrong(ONE_LOOP)
        for indices in self._loop.inner_loop(self._batch, partial(context.inner_loops.open, sys._getframe())):
            report = context.current_pass.report
            logged = LoggedMeans()
            assert report is not None
            for index in indices:
                seed_all(micro_batch_seed(context.seed.value, index), context.generator)
                yield index
                logged.log(report.read_logged(), 1.0)
                report.logged.clear()
            report.logged.update(logged.means)
            # Passes count equally in the step's means. So each value is weighted by the number of micro-batches that
            # have logged it, relative to the number of micro-batches in an average pass.
            passes = min(context.steps.cursor.shards, self._batch.size)
            factors = {name: count * passes / self._batch.size for name, (_, count) in logged.rows.items()}
            report.coverage = {name: factor for name, factor in factors.items() if factor != 1.0}
