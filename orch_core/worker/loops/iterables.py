"""What a script loops over. :class:`orch_core.worker.loops.loops.Loops` does the work."""

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor

from orch_core.contracts.ids import GlobalStep
from orch_core.worker.step.stopwatch import LOSS

if TYPE_CHECKING:
    from orch_core.worker.loops.loops import AnyLoader, Loops


class Epochs:
    """``for epoch in run.epochs(3)``: from the job's present epoch on."""

    def __init__(self, loops: "Loops", count: int) -> None:
        self._loops = loops
        self._count = count
        self._iterated = False

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        if self._iterated:
            raise self._loops.wrong("run.epochs() was looped over twice: a job has one loop over epochs")
        self._iterated = True
        return self._loops.epochs(self._count)


class Batches:
    """``for batch in run.batches(dataset, batch_size=240)``: this epoch's steps. Its length is a whole epoch's."""

    def __init__(self, loops: "Loops", loader: "AnyLoader") -> None:
        self._loops = loops
        self._loader = loader

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> "Iterator[Batch]":
        return self._loops.batches(self._loader)


class Batch:
    """One global batch. Iterating runs this worker's passes; afterwards `.grad` holds the mean. Each time is a step."""

    def __init__(self, loops: "Loops", step: GlobalStep) -> None:
        self._loops = loops
        self.step = step

    def __iter__(self) -> Iterator[Any]:
        return self._loops.passes(self)

    @property
    def size(self) -> int:
        """In samples, over all passes."""
        return self._loops.steps.cursor.size

    @property
    def number(self) -> int:
        """How many come before it in this loop, also on a worker that has joined later."""
        return self._loops.steps.cursor.batch

    @property
    def is_last(self) -> bool:
        """No other batch follows it in this loop."""
        return self._loops.is_last_batch

    @property
    def part(self) -> range:
        """In a pass: the positions of its samples in the batch."""
        return self._loops.part

    def backward(self, loss_of: Callable[..., Tensor]) -> float:
        """The inner loop in one line: ``loss = batch.backward(lambda x, y: F.cross_entropy(model(x), y))``.

        `loss_of` gets the samples of a pass. Returns the mean loss over the batch, the same on every member.
        """
        for data in self:
            loss = loss_of(*data) if isinstance(data, list | tuple) else loss_of(data)
            loss.backward()
            self._loops.log_loss(loss)
        return self.means[LOSS]

    @property
    def means(self) -> Mapping[str, float]:
        """Canonical means of what the step's passes have logged; the same bits on every member."""
        self._loops.check()
        return self._loops.means(self.step)
