"""The implementation of ``run.evaluate``, in which the workers divide a data set and all get the mean metrics.

An evaluation uses the same protocol as a training step, so joins and failures need no special rules. Batches are
assigned like shards, and workers send sums of logged values instead of gradients. If a worker dies, the others compute
only the batches that it had not reported, and the means stay exact. Model buffers and RNG state are restored
afterwards. If a worker has several processes, each process gets different batches.

The work cannot be divided before the first step, after the last step, or on a worker that has just joined. Every
process then evaluates the whole data set, and restores the RNG state but not the buffers. A new worker skips this if it
has received the evaluation's result together with the training state.

The script's own totals are merged too: see `evaluation_values.py`.
"""

import io
import sys
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager, nullcontext, redirect_stdout
from types import FrameType
from typing import Any

from orch_core.contracts.ids import Shard
from orch_runtime.worker.data.indexed_loader import IndexedLoader
from orch_runtime.worker.data.samples import WHOLE
from orch_runtime.worker.data.seeds import Generators, seed_all, seed_of, slice_seed
from orch_runtime.worker.devices import accelerator
from orch_runtime.worker.internals import frame_variables
from orch_runtime.worker.loops.evaluation_values import EvaluationValues
from orch_runtime.worker.loops.passes import PassContext
from orch_runtime.worker.loops.seeded_loader import SeededLoader
from orch_runtime.worker.sharded.slicing import UNSLICED
from orch_runtime.worker.state.carried_values import Values
from orch_runtime.worker.step.logged_means import LoggedMeans


class Evaluation:
    """The iterable that ``run.evaluate`` returns. It yields this worker's batches, and must be run to its end.

    Example::

        evaluation = run.evaluate(dataset, 256)
        for x, y in evaluation:
            run.log(accuracy=(model(x).argmax(1) == y).float().mean())
        print(evaluation.means["accuracy"])
    """

    def __init__(self, context: PassContext, loader: SeededLoader[IndexedLoader]) -> None:
        self._context = context
        self._seeded = loader
        self._loader = loader.get()
        self._guard = context.guard
        self._means: Mapping[str, float] | None = None
        self._counted: FrameType | None = None  # of the generator that an enumerate() is reading
        self._given = 0  # batches, as that enumerate() counts them

    def __len__(self) -> int:
        """Return the number of batches in the whole data set, not only this worker's."""
        return len(self._loader) * self._loader.slice.of

    def __iter__(self) -> Iterator[Any]:
        self._means = None
        self._loader = self._seeded.get()
        return self._run()

    @property
    def means(self) -> Mapping[str, float]:
        """The means over all samples of the values given to ``run.log``, bit-identical on every worker.

        Raises:
            LoopError: If the loop has not run to its end.
        """
        self._guard.check()
        if self._means is None:
            raise self._guard.wrong(
                "means of run.evaluate() before its end: loop over it first, and read them after it"
            )
        return self._means

    def _run(self) -> Iterator[Any]:
        guard = self._guard
        position = self._context.position
        guard.check()
        if self._context.current_pass.report is not None or position.in_evaluation:
            raise guard.wrong("run.evaluate() in a pass: call it in the outer body, or between two epochs")
        position.in_evaluation = True
        values = self._open_values(sys._getframe())
        try:
            yield from self._evaluate(values)
        except GeneratorExit:
            guard.wrong(
                "the loop over run.evaluate() was left early: all workers share it, so it must run to its end; to "
                "evaluate on fewer samples, give it a torch.utils.data.Subset"
            )
            raise
        except BaseException as error:
            guard.remember(error)
            raise
        finally:
            self._counted = None
            if values is not None:
                self._context.inner_loops.close(values.site)
        self._context.reporter.note(None)
        position.in_evaluation = False

    def _open_values(self, source: FrameType) -> EvaluationValues | None:
        """Return the values of the loop that reads the generator `source`, or None if this worker computes them all."""
        context = self._context
        if not (context.whole_batch.is_wanted and context.position.in_epochs):
            return None
        site = context.inner_loops.open(source)
        self._counted = source if context.inner_loops.is_counted(site, source) else None
        self._given = 0
        return EvaluationValues(context.whole_batch, site)

    def _evaluate(self, values: EvaluationValues | None) -> Iterator[Any]:
        """Yield this worker's batches of one evaluation, and store the means of the logged values.

        Normally the members divide the batches among them. When they cannot, as before the first step, this worker
        evaluates all batches. A joiner yields nothing if the members have already sent it this evaluation's result.
        """
        context = self._context
        loader = self._loader
        steps = context.steps
        host_rng = Generators.now()
        device_rng = accelerator.generator_state()
        context.position.begin_evaluation(loader)
        try:
            if context.sliced is not None:
                context.sliced.check_data(loader)
            means = steps.epoch.recall()
            may_share = means is None and context.position.in_epochs and (values is None or values.can_divide)
            if may_share and steps.exchanges.begin_evaluation(loader.order.checksum, loader.order.usual):
                means = yield from self._divided(values)
            elif means is not None and values is not None and values.has_values:
                yield from self._repeat()
            elif means is None:
                totals = LoggedMeans()
                is_undivided = values is not None and not values.can_divide
                with self._restoring_buffers() if is_undivided else nullcontext():
                    yield from self._batches(WHOLE, range(len(loader)), totals)
                means = totals.means
                context.whole_batch.findings.has_merged |= is_undivided
                if context.position.in_epochs:
                    steps.record_evaluation(means)
                else:
                    steps.display_values(means)
            self._means = {name: float(value) for name, value in means.items()}
        finally:
            loader.close()
            context.prepared.reshard()
            steps.carried.leave()
            host_rng.put_back()
            accelerator.set_generator_state(device_rng)

    def _divided(self, values: EvaluationValues | None) -> Generator[Any, None, Mapping[str, float]]:
        """Yield the batches of this worker's shards, and return the means over all shards."""
        context = self._context
        steps = context.steps
        loader = self._loader
        if context.mesh.slices > 1 and len(loader):
            loader.widen(context.slice)
        for shard in steps.run_step():
            totals = LoggedMeans()
            shards = steps.cursor.shards
            batches = range(*(len(loader) * bound // shards for bound in (shard, shard + 1)))
            if values is not None and batches:
                values.begin_pass()
            yield from self._batches(shard, batches, totals)
            if values is not None and batches:
                values.end_pass(shard)
            steps.contributions.end_evaluated(shard, totals)
        means = steps.exchanges.evaluated
        if values is not None and not values.merge():
            values.begin_pass()
            yield from self._repeat()
            values.learn()
        return means

    def _repeat(self) -> Iterator[Any]:
        """Yield all batches of an evaluation that the job has run already, only for the script's variables."""
        loader = self._loader
        if loader.slice != UNSLICED:
            loader.begin(0)
            loader.slice = UNSLICED
        with self._restoring_buffers(), redirect_stdout(io.StringIO()):
            yield from self._batches(WHOLE, range(len(loader)), LoggedMeans())

    @contextmanager
    def _restoring_buffers(self) -> Iterator[None]:
        prepared = self._context.prepared
        buffers = [tensor.clone() for tensor in prepared.buffer_tensors()]
        yield
        for buffer, value in zip(prepared.buffers, buffers, strict=True):
            buffer.put(value)

    def _batches(self, shard: Shard, batches: range, totals: LoggedMeans) -> Iterator[Any]:
        """Yield the batches with these indices, and add the values that the script logs for each to `totals`."""
        context = self._context
        loader = self._loader
        carried = self._context.steps.carried
        values: Values = {}
        starts = loader.order.starts or range(0, loader.order.span, loader.order.usual)
        for batch in batches:
            ahead = range(batch, min(batch + loader.ahead, batches.stop))
            loader.expect([(starts[index], WHOLE) for index in ahead], 1)
            task = loader.task(starts[batch], 1, WHOLE)
            report = context.current_pass.begin(shard, task)
            seed_all(slice_seed(seed_of("evaluation", context.seed.value, batch), task.slice.number))
            carried.begin(values)
            if self._counted is not None and batch != self._given:
                frame_variables.shift_readers(self._counted, batch - self._given)
            self._given = batch + 1
            yield loader.load(task)
            context.guard.check()
            values = {**values, **carried.end()}
            if context.sliced is not None and task.slice.of > 1:
                totals.add(context.sliced.merge(report).rows)  # a name weighs only as much as the slices that log it
            else:
                totals.log(report.read_logged(), len(task.samples) if report.weight is None else report.weight)
            context.current_pass.end()
