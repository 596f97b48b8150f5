"""The division of the present step's samples into micro-batches and shards."""

from collections.abc import Sequence

from orch_adapters.micro_batches import IndexedMicroBatches, StreamMicroBatches
from orch_runtime.api.training import Run, adapter_session
from orch_runtime.api.trials import Division, Span

MicroBatchLoader = IndexedMicroBatches | StreamMicroBatches


class StepLayout:
    """The sizes of the current step's micro-batches, and the samples that each shard gets.

    Attributes:
        ranks: The number of torchrun processes that the job emulates, each with its own batches. It is 0 if the job
            emulates a single process, whose batches are split among the workers.
    """

    def __init__(self, run: Run, ranks: int) -> None:
        self._run = run
        self._session = adapter_session(run)
        self.ranks = ranks
        self._loader: MicroBatchLoader | None = None

    def open_step(self, loader: MicroBatchLoader) -> None:
        """Record that the training step that now begins takes its samples from the data loader `loader`."""
        self._loader = loader

    @property
    def loader(self) -> MicroBatchLoader:
        """The data loader from which the current training step takes its samples."""
        assert self._loader is not None
        return self._loader

    @property
    def sizes(self) -> Sequence[int]:
        """The sizes of the present step's micro-batches."""
        return self.loader.sizes(self._session.batch_start)

    @property
    def micro_batches(self) -> int:
        """The number of micro-batches over which the current step accumulates gradients.

        If the job emulates several torchrun ranks, this is the number that one rank gets.
        """
        return 1 + max(span.micro_batch for shard_spans in self.spans() for span in shard_spans)

    @property
    def division(self) -> Division:
        """How the current step's micro-batches are assigned to shards, for example whole or split into parts."""
        return self.loader.division(self._session.batch_start, self._run.shards)

    def spans(self) -> list[list[Span]]:
        """Return, for each shard, the ranges of the current batch's samples that it computes."""
        return self.loader.spans(self._session.batch_start, self._run.shards)

    def spans_of_pass(self) -> list[Span]:
        """Return the ranges of the batch's samples that the current forward and backward pass computes."""
        part = self._session.pass_positions
        return [span for shard_spans in self.spans() for span in shard_spans if span.positions.start in part]
