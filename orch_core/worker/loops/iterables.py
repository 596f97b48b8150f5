"""What a script loops over. :class:`orch_core.worker.loops.loops.Loops` does the work."""

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor

from orch_core.contracts.ids import GlobalStep
from orch_core.worker.loops.guard import LoopGuard
from orch_core.worker.loops.position import AnyLoader
from orch_core.worker.step.stopwatch import LOSS

if TYPE_CHECKING:
    from orch_core.worker.loops.batch_loop import BatchLoop


class Epochs:
    """``for epoch in run.epochs(3)``: from the job's present epoch on."""

    def __init__(self, start: Callable[[], Iterator[int]], count: int, guard: LoopGuard) -> None:
        self._start, self._guard = start, guard
        self._count = count
        self._iterated = False

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        if self._iterated:
            raise self._guard.wrong("run.epochs() was looped over twice: a job has one loop over epochs")
        self._iterated = True
        return self._start()


class Batches:
    """``for batch in run.batches(dataset, batch_size=240)``: this epoch's steps. Its length is a whole epoch's."""

    def __init__(self, loop: "BatchLoop", loader: AnyLoader) -> None:
        self._loop = loop
        self._loader = loader

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> "Iterator[Batch]":
        return self._loop.batches(self._loader)


class Batch:
    """One global batch. Iterating runs this worker's passes; afterwards `.grad` holds the mean. Each time is a step."""

    def __init__(self, loop: "BatchLoop", step: GlobalStep) -> None:
        self._loop, self._context = loop, loop.context
        self.step = step

    def __iter__(self) -> Iterator[Any]:
        return self._loop.inner_loop(self)

    @property
    def size(self) -> int:
        """In samples, over all passes."""
        return self._context.steps.cursor.size

    @property
    def number(self) -> int:
        """How many come before it in this loop, also on a worker that has joined later."""
        return self._context.steps.cursor.batch

    @property
    def is_last(self) -> bool:
        """No other batch follows it in this loop."""
        return self._context.position.is_last_batch

    @property
    def part(self) -> range:
        """In a pass: the positions of its samples in the batch."""
        return self._loop.part

    def backward(self, loss_of: Callable[..., Tensor]) -> float:
        """The inner loop in one line: ``loss = batch.backward(lambda x, y: F.cross_entropy(model(x), y))``.

        `loss_of` gets the samples of a pass. Returns the mean loss over the batch, the same on every member.
        """
        for data in self:
            loss = loss_of(*data) if isinstance(data, list | tuple) else loss_of(data)
            loss.backward()
            self._context.current_pass.log_loss(loss)
        return self.means[LOSS]

    @property
    def means(self) -> Mapping[str, float]:
        """Canonical means of what the step's passes have logged; the same bits on every member."""
        steps, guard, step = self._context.steps, self._context.guard, self.step
        guard.check()
        if steps.made != step + 1:
            if steps.made == step:
                raise guard.wrong(f"batch.means before the end of step {step}'s inner loop: read it in the outer body")
            raise guard.wrong("batch.means of an earlier step: read it in the outer body of its own step")
        return steps.history.means
