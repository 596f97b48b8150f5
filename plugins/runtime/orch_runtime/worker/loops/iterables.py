"""The objects that a script loops over: its epochs, the batches of an epoch, and the shards of a batch."""

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor

from orch_core.contracts.ids import GlobalStep
from orch_runtime.worker.data.loader import Loader
from orch_runtime.worker.loops.loop_guard import LoopGuard
from orch_runtime.worker.step.stopwatch import LOSS

if TYPE_CHECKING:
    from orch_runtime.worker.loops.batch_loop import BatchLoop


class Epochs:
    """The iterable that ``run.epochs`` returns. It yields epoch numbers from the job's current epoch on, only once."""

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
    """The iterable that ``run.batches`` returns. It yields the remaining batches of the current epoch.

    Its length is the number of batches in a whole epoch.
    """

    def __init__(self, loop: "BatchLoop", loader: Loader) -> None:
        self._loop = loop
        self._loader = loader

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> "Iterator[Batch]":
        return self._loop.batches(self._loader)


class Batch:
    """One global batch. Each loop over it is one training step.

    The loop yields the samples of each shard that this worker computes. After it, `.grad` holds the mean gradient of
    the whole batch.

    Example::

        for batch in run.batches(dataset, batch_size=240):
            for x, y in batch:
                F.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()

    Attributes:
        step: The number of the global step that runs on this batch.
    """

    def __init__(self, loop: "BatchLoop", step: GlobalStep) -> None:
        self._loop, self._context = loop, loop.context
        self.step = step

    def __iter__(self) -> Iterator[Any]:
        return self._loop.inner_loop(self)

    @property
    def size(self) -> int:
        """The number of samples in the whole batch, over all shards."""
        return self._context.steps.cursor.size

    @property
    def number(self) -> int:
        """The index of the batch in its loop, which is also correct on a worker that has joined in the middle."""
        return self._context.steps.cursor.batch

    @property
    def is_last(self) -> bool:
        """Whether this is the last batch of its loop."""
        return self._context.position.is_last_batch

    @property
    def part(self) -> range:
        """The positions of the current pass's samples in the batch. Raises LoopError outside a pass."""
        return self._loop.part

    def backward(self, loss_of: Callable[..., Tensor]) -> float:
        """Run the inner loop: compute the loss of each of this worker's shards, and call ``backward()`` on it.

        Args:
            loss_of: Returns the mean loss of a shard's samples. A list or tuple of samples is unpacked into its
                arguments.

        Returns:
            The mean loss over the whole batch, equal on all members.

        Example::

            loss = batch.backward(lambda x, y: F.cross_entropy(model(x), y))
        """
        for data in self:
            loss = loss_of(*data) if isinstance(data, list | tuple) else loss_of(data)
            loss.backward()
            self._context.current_pass.log_loss(loss)
        return self.means[LOSS]

    @property
    def means(self) -> Mapping[str, float]:
        """The means over the whole batch of the values that the step's passes have logged, bit-identical on all
        members.

        Raises:
            LoopError: If the inner loop has not ended, or a later step has been applied.
        """
        steps, guard, step = self._context.steps, self._context.guard, self.step
        guard.check()
        if steps.global_step != step + 1:
            if steps.global_step == step:
                raise guard.wrong(f"batch.means before the end of step {step}'s inner loop: read it in the outer body")
            raise guard.wrong("batch.means of an earlier step: read it in the outer body of its own step")
        return steps.history.means
