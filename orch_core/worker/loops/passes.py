"""What this worker computes of one step: a pass over each shard that is dealt to it.

::

    passes = Passes(...)
    while (shard := passes.next()) is not None:
        data = passes.begin(shard)
        ...                             the script's forward and backward
        passes.end()
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from torch import Generator, Tensor

from orch_core.contracts.ids import GlobalStep, Shard
from orch_core.local.journal import DATA, FORWARD, SYNC
from orch_core.worker.data.samples import FEW, NO_SHARD, ShardSamples
from orch_core.worker.loops.guard import LoopGuard
from orch_core.worker.loops.position import AnyLoader, LoopPosition
from orch_core.worker.seeds import pass_seed, seed_all
from orch_core.worker.state.prepared import Prepared
from orch_core.worker.step.driver import StepDriver
from orch_core.worker.step.stopwatch import LOSS, Stopwatch

if TYPE_CHECKING:
    from orch_core.worker.diagnostics.partial_values import PartialValues
    from orch_core.worker.session import Session


@dataclass(slots=True)
class PassReport:
    """What the script says in a pass."""

    shard: Shard
    samples: Sequence[int]
    part: range = range(0)  # where they are in the batch
    logged: dict[str, float] = field(default_factory=dict)
    weight: float | None = None


class CurrentPass:
    """The training or evaluation pass that the script is in, if any."""

    def __init__(self, session: "Session", partial_values: "PartialValues") -> None:
        self._session, self._partial_values = session, partial_values
        self.report: PassReport | None = None  # None outside a pass

    def begin(self, shard: Shard, samples: Sequence[Any]) -> PassReport:
        """Start the report of a pass, and write the crash note that names its step, shard and samples."""
        self.report = PassReport(shard, [sample for sample in samples if type(sample) is int])
        self._session.note(self._session.steps.made, shard, self.report.samples)
        return self.report

    def end(self) -> None:
        self._partial_values.end_pass()
        self.report = None

    def clear_note(self) -> None:
        """Remove the last pass from the crash note."""
        self._session.note(None)

    def log_loss(self, loss: Tensor | Sequence[Tensor]) -> None:
        """Log a scalar `loss` for the current pass, without the loss scale, unless the script has logged a loss."""
        logged = {LOSS: 0.0} if self.report is None else self.report.logged
        if LOSS not in logged and isinstance(loss, Tensor) and loss.numel() == 1:
            logged[LOSS] = float(loss.item()) / self._session.loss_scale


@dataclass(frozen=True, slots=True)
class PassContext:
    """The long-lived objects that every pass of a worker uses, in training and in evaluation."""

    steps: StepDriver
    prepared: Prepared
    seed: int
    generator: Generator
    guard: LoopGuard
    position: LoopPosition
    current_pass: CurrentPass
    partial_values: "PartialValues"
    stopwatch: Stopwatch


class Passes:
    """This worker's passes in one training step. `start` is the start of the step's batch in its loop."""

    def __init__(self, context: PassContext, loader: AnyLoader, step: GlobalStep, start: int) -> None:
        self._context, self._steps, self._loader, self._watch = context, context.steps, loader, context.stopwatch
        self.step, self.start = step, start
        self._shards = self._steps.cursor.shards
        self._cuts = loader.cuts(start, self._shards)
        self._task: ShardSamples | None = None  # the present pass
        self._said: PassReport | None = None
        self._taste = 0  # of its samples
        self.samples_read = 0  # samples, by this worker
        self.had_gradient = False  # a pass had a gradient

    def run_step(self) -> Iterator[Shard]:
        """Return :meth:`StepDriver.run_step` for this batch. Call :meth:`advance_loader` when it is exhausted."""
        return self._steps.run_step(lambda shard: not self._share(shard))

    def advance_loader(self) -> None:
        """Move the loader past this batch, after its step is applied."""
        self._loader.go_past(self._steps.work.gathered)

    def _share(self, shard: Shard) -> float:
        """Of the mean over the shards. 0: the batch has no sample for it."""
        return self._shards * (self._cuts[shard + 1] - self._cuts[shard]) / self._cuts[-1]

    @property
    def expected(self) -> Shard | None:
        """What :meth:`next` will probably return first."""
        for shard in self._steps.shards_wanted(self._steps.next_step):
            if self._cuts[shard] < self._cuts[shard + 1]:
                return shard
        return None

    def begin(self, shard: Shard) -> Any:
        """Its samples, and everything as each pass over it finds it."""
        work = self._steps.work
        spare = work.task is not None and work.task.rehearsal and self._loader.is_far  # a follower must keep up
        data = self._load(self._loader.task(self.start, self._shards, shard), spare=spare)
        self.count()
        work.rehearsed = work.rehearsed and not spare
        return data

    def load(self, shard: Shard) -> Any:
        """As :meth:`begin`, before it is known whether this worker has to compute the shard."""
        return self._load(self._loader.task(self.start, self._shards, shard))

    def load_few(self, *, late: bool = False) -> Any:
        """The same, if it has no shard to compute: as few samples as a batch can have. But what was carried over is of
        a whole shard. `late`: the step is applied, and the script did not like the first samples."""
        shard = next(shard for shard in map(Shard, range(self._shards)) if self._share(shard))
        task = self._loader.task(self.start, self._shards, shard)
        if not self._steps.carried.names:
            task = replace(task, shard=NO_SHARD, samples=task.samples[-FEW:])
        return self._load(task, spare=True, late=late)

    def copy_buffers(self) -> list[Tensor]:
        return [buffer.tensor.clone() for buffer in self._context.prepared.buffers]

    def put_buffers(self, values: Sequence[Tensor]) -> None:
        for buffer, value in zip(self._context.prepared.buffers, values, strict=True):
            buffer.put(value)

    def drop(self) -> None:
        """What was loaded is not computed by this worker."""
        self._steps.restore_buffers()
        self._steps.carried.leave()
        self._context.current_pass.end()

    def _load(self, task: ShardSamples, *, spare: bool = False, late: bool = False) -> Any:
        self._watch.enter(DATA)
        steps, loader = self._steps, self._loader
        self._task, self._said = task, self._context.current_pass.begin(task.shard, task.samples)
        if task.shard != NO_SHARD:
            self._said.part = range(self._cuts[task.shard], self._cuts[task.shard + 1])
        if loader.ahead:
            self._context.position.prefetch()
        data = loader.load_spare(task, other=late) if spare else loader.load(task)
        self._taste = loader.taste
        if not late:
            steps.restore_buffers()
        steps.carried.begin_pass(max(task.shard, Shard(0)))
        seed_all(pass_seed(self._context.seed, self.step, task.shard), self._context.generator)
        self._watch.enter(FORWARD)
        return data

    def count(self, began: float | None = None) -> None:
        """The pass is this worker's: from here on gradients are its own. `began`: if that was before it was known."""
        self._steps.work.began = began or self._steps.work.began
        self._steps.work.has_read(self._taste)
        self._steps.gradients.begin_pass(self._watch.enter_backward, self._steps.early(self._weight))

    def _weight(self) -> float:
        """Of the present pass in the mean over the shards."""
        said = self._said
        assert said is not None
        return self._share(said.shard) if said.weight is None else said.weight * self._shards / self._cuts[-1]

    def watched(self, data: Any) -> AbstractContextManager[object]:
        """While the script computes."""
        observe = self._context.partial_values.watch_loss(self.step, data, self._said)
        return self._steps.exactness.watch(self.step, data, observe)

    def end(self) -> None:
        """The script has computed the pass, or has left it out."""
        steps, task, said = self._steps, self._task, self._said
        assert task is not None
        assert said is not None
        shard = task.shard
        self._context.guard.check()
        weight = None if said.weight is None else self._weight()
        gradients = steps.gradients.end_pass()
        steps.carried.end_pass(shard)
        steps.exactness.end_pass(shard, gradients)
        self.had_gradient = self.had_gradient or any(gradient is not None for gradient in gradients)
        steps.end_pass(shard, gradients, said.logged, self._share(shard), weight)
        self.samples_read += len(task.samples)
        self._context.current_pass.end()
        self._watch.enter(SYNC)
