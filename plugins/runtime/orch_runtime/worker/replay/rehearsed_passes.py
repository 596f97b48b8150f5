"""Extra diagnostic passes for `orch replay`, the command that recomputes past steps of a job.

These passes, called *rehearsals*, run before the real passes of a step. Their gradients are discarded, so they do not
affect the step. Every kind of training loop already supports this, because joiners also run passes whose gradients are
discarded.
"""

import time
from collections.abc import Iterator, Sequence
from copy import replace
from dataclasses import dataclass
from itertools import groupby
from typing import Any, Protocol

from orch_core.contracts.ids import GlobalStep, Shard
from orch_runtime.protocol.worker.stepper_tasks import Pass
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.data.samples import ShardSamples
from orch_runtime.worker.loops.merged_passes import MergedPasses
from orch_runtime.worker.loops.passes import PassContext, Passes
from orch_runtime.worker.step.stopwatch import LOSS


@dataclass(frozen=True, slots=True)
class OpenBatch:
    """The batch of the step that is about to be computed."""

    step: GlobalStep
    loader: Loader
    start: int  # in the loader's order
    shard_count: int

    @property
    def shards(self) -> list[Shard]:
        """The shards that have samples."""
        bounds = self.loader.cuts(self.start, self.shard_count)
        return [Shard(shard) for shard in range(self.shard_count) if bounds[shard] < bounds[shard + 1]]

    def samples(self, only: Shard | None = None) -> list[Any]:
        """Return the data set indices of the batch's samples. Pass a shard's number as `only` to get just that shard.

        A streaming data set has no indices, so positions in the stream are returned instead.
        """
        shards = self.shards if only is None else [only]
        tasks = (self.loader.task(self.start, self.shard_count, shard) for shard in shards)
        return [sample for task in tasks for sample in task.samples]

    def in_stream(self, samples: Sequence[Any]) -> str | None:
        """Describe for the user where `samples` are in a streaming data set. Return None for any other data set."""
        if not self.loader.keeps_position:
            return None
        task = self.loader.task(self.start, self.shard_count, self.shards[0])
        runs = ([sample for _, sample in run] for _, run in groupby(enumerate(samples), lambda pair: pair[1] - pair[0]))
        return "; ".join(self.loader.describe(replace(task, samples=run)) for run in runs)


class PassObserver(Protocol):
    """The callbacks through which `orch replay` runs and inspects extra passes, to diagnose a past step.

    The gradients of these passes are discarded, so they do not affect training.
    """

    def rehearse(self, passes: RehearsedPasses) -> Iterator[Shard]:
        """Run extra diagnostic passes before the real passes of a step. Their gradients are discarded.

        Implement this as a generator that executes ``yield from passes.rehearse(shard)`` for each extra pass. It must
        begin with the batch's first shard.
        """

    def pass_begins(self, data: Any) -> None:
        """Receive the collated samples that were just loaded for an extra diagnostic pass.

        This is normally called for each such pass. It is called only once if orch cannot rerun the body of the script's
        loop, because the samples are then loaded only once.
        """

    def pass_ends(self, shard: Shard, samples: Sequence[Any], loss: float | None, *, counts: bool) -> None:
        """Receive the loss that the script has logged in an extra diagnostic pass.

        During this call, the parameters' `.grad` holds the gradients of that pass. `counts` is false if the script has
        excluded the pass from the batch's mean by calling ``run.weigh(0)``.
        """

    def step_applied(self, step: int, means: dict[str, float]) -> None:
        """Receive the values that the script has logged in `step`, averaged over the batch.

        This is called after all passes of the step, and before the script continues past `backward()`. The means do not
        include the extra passes that `orch replay` has run for diagnosis.
        """


class RehearsedPasses(Passes):
    """A runner of one step's passes that adds diagnostic passes for the command `orch replay`.

    `observer` chooses and measures the diagnostic passes. They run before the real ones, and their gradients are
    discarded.
    """

    def __init__(self, context: PassContext, batch: OpenBatch, observer: PassObserver) -> None:
        super().__init__(context, batch.loader, batch.step, batch.start)
        self.batch = batch
        self._observer = observer
        self._is_rehearsing = True  # a loop over `run.loader` begins its first pass before `run_step`
        self._chosen: tuple[int, ...] = ()

    def run_step(self) -> Iterator[Shard]:
        yield from self._observer.rehearse(self)
        self._is_rehearsing = False
        yield from super().run_step()
        self._observer.step_applied(self.step, dict(self._steps.history.means))

    def rehearse(self, shard: Shard, chosen: tuple[int, ...] = ()) -> Iterator[Shard]:
        """Make the script's loop run one extra pass over `shard`, whose gradient is discarded.

        `chosen` lists the positions, within the shard, of the samples to use. If it is empty, all samples are used.
        """
        work = self._steps.work
        self._chosen = chosen
        work.task = Pass(shard, rehearsal=True)
        work.began = time.perf_counter()
        yield shard

    def _load(self, task: ShardSamples, *, spare: bool = False, late: bool = False) -> Any:
        if not self._is_rehearsing:
            return super()._load(task, spare=spare, late=late)
        data = super()._load(replace(task, chosen=self._chosen))
        self._observer.pass_begins(data)
        return data

    def end(self) -> None:
        if self._is_rehearsing and (report := self._report) is not None:
            samples = self.batch.samples(report.shard)
            loss = report.read_logged().get(LOSS)
            self._observer.pass_ends(report.shard, samples, loss, counts=report.own_weight != 0)
        super().end()


class RehearsedMergedPasses(RehearsedPasses, MergedPasses):
    """The same for a script's own loop, whose values are merged."""
