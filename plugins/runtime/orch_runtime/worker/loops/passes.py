"""The passes of one step on this worker: a forward and backward pass over each shard that is assigned to it.

::

    passes = Passes(...)
    for shard in passes.run_step():
        data = passes.begin(shard)
        ...                             the script's forward and backward pass
        passes.end()
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from copy import replace
from dataclasses import dataclass
from typing import Any

from torch import Generator, Tensor

from orch_core.contracts.ids import GlobalStep, Shard
from orch_core.contracts.job import JobSpec
from orch_runtime.dataplane.reduce.widening import Weight
from orch_runtime.local.step_journal import DATA, FORWARD, SYNC
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.data.samples import FEW, NO_SHARD, ShardSamples
from orch_runtime.worker.data.seeds import pass_seed, seed_all, slice_seed
from orch_runtime.worker.diagnostics.port_mistakes import PortMistakes
from orch_runtime.worker.loops.current_pass import CurrentPass, PassReport
from orch_runtime.worker.loops.double_resume import DoubleResume
from orch_runtime.worker.loops.inner_loops import InnerLoops
from orch_runtime.worker.loops.loop_guard import LoopGuard
from orch_runtime.worker.loops.loop_position import LoopPosition
from orch_runtime.worker.loops.main_code import MainCode
from orch_runtime.worker.loops.progress_reporter import Reporter
from orch_runtime.worker.loops.script_tracking import ScriptTracking
from orch_runtime.worker.loops.sliced_passes import SlicedPasses
from orch_runtime.worker.loops.whole_batch import WholeBatch
from orch_runtime.worker.outputs.script_outputs import ScriptOutputs
from orch_runtime.worker.resume.training_seed import TrainingSeed
from orch_runtime.worker.sharded.local_mesh import LocalMesh
from orch_runtime.worker.sharded.slicing import UNSLICED, Slice
from orch_runtime.worker.state.prepared import Prepared
from orch_runtime.worker.step.step_driver import StepDriver
from orch_runtime.worker.step.stopwatch import Stopwatch


@dataclass(frozen=True, slots=True)
class PassContext:
    """The long-lived objects that every pass of a worker uses, in training and in evaluation."""

    spec: JobSpec
    steps: StepDriver
    prepared: Prepared
    reporter: Reporter
    seed: TrainingSeed
    generator: Generator
    guard: LoopGuard
    position: LoopPosition
    current_pass: CurrentPass
    whole_batch: WholeBatch
    inner_loops: InnerLoops
    mistakes: PortMistakes
    double_resume: DoubleResume
    tracking: ScriptTracking
    main_code: MainCode
    outputs: ScriptOutputs
    stopwatch: Stopwatch
    mesh: LocalMesh
    sliced: SlicedPasses | None  # None if the worker has one process

    @property
    def slice(self) -> Slice:
        """The part of each shard that this process computes. A worker may divide a shard among its processes."""
        return Slice(self.mesh.slice, self.mesh.slices)


class Passes:
    """This worker's passes in one training step. `start` is the sample offset of the step's batch in its loop."""

    def __init__(self, context: PassContext, loader: Loader, step: GlobalStep, start: int) -> None:
        self._context = context
        self._steps = context.steps
        self._loader = loader
        self._watch = context.stopwatch
        self.step = step
        self.start = start
        self._shards = self._steps.cursor.shards
        self._bounds = loader.cuts(start, self._shards)
        self._task: ShardSamples | None = None  # the samples of the current pass
        self._report: PassReport | None = None
        self._data_checksum = 0  # a checksum of those samples
        self.samples_read = 0
        self.had_gradient = False  # a pass had a gradient

    def run_step(self) -> Iterator[Shard]:
        """Yield each shard to compute, then reduce the gradients, apply the step, and move the loader past the batch.

        See :meth:`StepDriver.run_step`.
        """
        self._steps.work.locate = self._locate
        yield from self._steps.run_step(lambda shard: not self._share(shard))
        self._loader.go_past(self._steps.work.gathered)

    def _locate(self, shard: Shard) -> tuple[Sequence[Any], str]:
        """Return a pair: the samples that belong to `shard` in this step, and a text that describes them to the user.

        The shard need not be assigned to this worker.
        """
        task = self._loader.task(self.start, self._shards, shard)
        return task.samples, self._loader.describe(task)

    def _share(self, shard: Shard) -> float:
        """Return the number of samples in `shard`, divided by the average number over the batch's shards."""
        return self._shards * (self._bounds[shard + 1] - self._bounds[shard]) / self._bounds[-1]

    @property
    def expected(self) -> Shard | None:
        """The shard that :meth:`run_step` will probably yield first, or None if this worker expects none."""
        for shard in self._steps.shards_wanted(self._steps.next_step):
            if self._bounds[shard] < self._bounds[shard + 1]:
                return shard
        return None

    def begin(self, shard: Shard) -> Any:
        """Begin the pass over `shard`, and return the shard's samples.

        This resets the model's buffers and the RNG state, and starts to collect the gradients that the script computes.
        """
        work = self._steps.work
        spare = work.task is not None and work.task.rehearsal and self._loader.is_far  # a joiner must keep up
        data = self._load(self._loader.task(self.start, self._shards, shard), spare=spare)
        self.count()
        work.rehearsed = work.rehearsed and not spare
        return data

    def load(self, shard: Shard) -> Any:
        """Return the samples of `shard` in advance, before it is certain that this worker will compute it.

        The model's buffers and the RNG state are reset, so that the script can begin the forward pass.
        """
        return self._load(self._loader.task(self.start, self._shards, shard))

    def load_few(self, *, late: bool = False) -> Any:
        """Return a few placeholder samples, so that the script can run an iteration whose gradient is ignored.

        A script that uses ``run.carry`` gets a whole shard, because the tensors that it keeps between passes have a
        shard's batch size.

        Set `late` for an extra iteration after the step's gradients have been combined. The script has then already
        skipped one set of samples in this step, so it gets different ones.
        """
        shard = next(shard for shard in map(Shard, range(self._shards)) if self._share(shard))
        task = self._loader.task(self.start, self._shards, shard)
        if not self._steps.carried.names:
            task = replace(task, shard=NO_SHARD, samples=task.samples[-FEW:], slice=UNSLICED)
        return self._load(task, spare=True, late=late)

    def copy_buffers(self) -> list[Tensor]:
        return [buffer.tensor.clone() for buffer in self._context.prepared.buffers]

    def put_buffers(self, values: Sequence[Tensor]) -> None:
        self._context.prepared.reshard()
        for buffer, value in zip(self._context.prepared.buffers, values, strict=True):
            buffer.put(value)

    def drop(self) -> None:
        """Discard a pass that was begun in advance, for a shard that was then not assigned to this worker.

        The model's buffers are restored to their values from the start of the step.
        """
        self._context.prepared.reshard()
        self._steps.contributions.restore_buffers()
        self.close()

    def close(self) -> None:
        """Discard an unfinished pass, with the values that the script has given to ``run.log`` and ``run.carry``.

        A pass can remain unfinished because a worker starts on the shard that it expects to be assigned. If the view
        then changes, the worker may get no shard at all.
        """
        if self._is_open:
            self._steps.carried.leave()
            self._context.current_pass.end()

    def abandon(self) -> None:
        """End a pass that the script has left by `break`.

        If the batch has several shards, each worker has seen different samples. The model's buffers and the random
        generators are then reset, so that the code after the loop behaves the same on all workers.
        """
        if not self._is_open:
            return
        if len(set(self._bounds)) == 2:  # an undivided batch keeps its side effects, as in plain PyTorch
            self.close()
        else:
            self.drop()
            seed_all(pass_seed(self._context.seed.value, self.step, Shard(0)), self._context.generator)
        self._context.reporter.note(None)

    @property
    def _is_open(self) -> bool:
        return self._report is not None and self._report is self._context.current_pass.report

    def _load(self, task: ShardSamples, *, spare: bool = False, late: bool = False) -> Any:
        self._watch.enter(DATA)
        steps = self._steps
        loader = self._loader
        self._report = self._context.current_pass.begin(task.shard, task)
        self._task = task
        if task.shard != NO_SHARD:
            part = task.slice.read(range(self._bounds[task.shard], self._bounds[task.shard + 1]))
            self._report.part = range(part[0], part[-1] + 1)
        if loader.ahead:
            self._context.position.prefetch()
        loader.transfer_began_ns = 0
        data = loader.load_spare(task, other=late) if spare else loader.load(task)
        if loader.transfer_began_ns:  # the transfer waits for the device's earlier work, which no loader can speed up
            self._watch.enter(FORWARD, loader.transfer_began_ns)
        self._data_checksum = loader.data_checksum
        if not late:
            steps.contributions.restore_buffers()
        steps.carried.begin_pass(max(task.shard, Shard(0)))
        seed = slice_seed(pass_seed(self._context.seed.value, self.step, task.shard), task.slice.number)
        seed_all(seed, self._context.generator)
        if not loader.transfer_began_ns:
            self._watch.enter(FORWARD)
        return data

    def count(self, began: float | None = None) -> None:
        """Start to collect the gradients of the loaded shard, which is now known to be assigned to this worker.

        If the script has already run the forward pass, give its start time as `began`. The backward pass is then timed
        from now. If `began` is None, the backward pass is timed from the arrival of its first gradient.
        """
        if began is not None:
            self._watch.enter_backward()
        self._steps.work.began = began or self._steps.work.began
        self._steps.work.record_data_checksum(self._data_checksum)
        self._steps.contributions.begin_pass(self._watch.enter_backward, self._weight)

    def _weight(self) -> Weight:
        """Return the current pass's weight in the mean over the shards, which by default is its number of samples."""
        report = self._report
        assert report is not None
        if self._loader.adds_passes or report.is_summed:  # FSDP has averaged over the slices
            return Weight(float(self._shards * self._context.mesh.slices))
        weight = report.own_weight if report.slices_weight is None else report.slices_weight
        if weight is None:
            return Weight(self._share(report.shard))
        return Weight(self._relative(weight), is_explicit=True)

    def _relative(self, samples: float) -> float:
        return samples * self._shards / self._bounds[-1]

    def watched(self, data: Any) -> AbstractContextManager[object]:
        """Return the context manager in which the script runs the pass, so that diagnostics can observe it."""
        if not self._context.spec.diagnostics:
            return nullcontext()
        return self._steps.exactness.watch(self.step, data)

    def end(self) -> None:
        """End the current pass, and submit its gradients and logged values for averaging with the other shards.

        The shard is reported as done even if the script has computed no gradient for it.
        """
        steps = self._steps
        task = self._task
        report = self._report
        assert task is not None
        assert report is not None
        shard = task.shard
        self._context.guard.check()
        gradients = steps.gradients.end_pass()
        self._send_values(task)
        if self._context.sliced is not None:
            self._context.sliced.merge(report, gradients)
        weight = self._weight()
        if report.logged_weights and weight.factor:
            weights = report.logged_weights.items()
            report.coverage = {name: self._relative(samples) / weight.factor for name, samples in weights}
        steps.carried.end_pass(shard)
        whole_batch = self._context.whole_batch
        if (leftover := steps.exactness.end_pass(shard, gradients)) and whole_batch.is_own_loop and self._shards > 1:
            raise self._context.guard.wrong(leftover)
        self.had_gradient = self.had_gradient or any(gradient is not None for gradient in gradients)
        steps.contributions.end_pass(shard, gradients, report.logged, self._share(shard), weight, report.coverage)
        self.samples_read += len(task.samples)
        self._context.current_pass.end()
        self._watch.enter(SYNC)

    def _send_values(self, task: ShardSamples) -> None:
        """Send the script's values of the pass over `task` to all workers. Only a subclass has any."""
