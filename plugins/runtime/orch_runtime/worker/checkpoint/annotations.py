"""Small metadata writes to a checkpoint store, which one member makes between checkpoints.

One kind records the checkpoint, script and options with which a run started. Another adds metrics to an existing
checkpoint. A third marks a checkpoint as verified, after the members have found their training states equal.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass

from orch_core.contracts.checkpoint import CheckpointStore
from orch_runtime.checkpoints import manifests, starts
from orch_runtime.protocol.checkpoint.manifest_types import MetricEntries
from orch_runtime.protocol.checkpoint.part_writers import News, writers_in
from orch_runtime.protocol.worker.view_plan import Plan
from orch_runtime.worker.checkpoint.cleanup import CheckpointCleanup
from orch_runtime.worker.checkpoint.logged_metrics import LoggedMetrics, Score
from orch_runtime.worker.checkpoint.part_writer import PartWriter
from orch_runtime.worker.checkpoint.write_queue import WriteQueue

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class Annotations:
    """The interface through which the script's thread queues small metadata writes to the checkpoint store.

    A background thread performs the writes. It first finishes any checkpoint data that was queued earlier.
    """

    writer: PartWriter
    queue: WriteQueue
    warn: Callable[[str], None]
    measures: LoggedMetrics
    news: Callable[[], News]
    _is_first: bool = False  # this is the first process that writes to its store in the present view
    _has_recorded: bool = False
    _expected: Score | None = None  # the newest score whose checkpoint this process has looked for

    def enter_view(self, plan: Plan, rank: int) -> None:
        """Determine whether this process is responsible for the run's metadata in the store during a new view.

        That task falls to local rank 0 of the first member that writes to the store. `rank` is this process's local
        rank.
        """
        writers = writers_in(plan)
        self._is_first = writers is not None and not (writers.index or rank)

    def record_run(self) -> None:
        """Queue any bookkeeping about the run that is due, for the thread that writes checkpoints.

        Once, this saves a file that names the checkpoint, script and options with which the run started, unless the
        store already has it. After each new best value of the ``--keep-best`` metric, it checks that those weights have
        been saved. When several processes write to the same store, only the first does this work.
        """
        if not self._is_first or self.news().is_trying_update:
            return
        if not self._has_recorded:
            self._has_recorded = True
            start = self.writer.start_record()
            self._later("start-not-recorded", lambda store, _: starts.write(store, start))
        if (best := self.measures.best) is not None and best is not self._expected:
            self._expected = best
            self._expect(best)

    def amend(self, name: str, values: MetricEntries) -> None:
        """Queue a task to add the metrics `values`, logged after the checkpoint `name` was taken, to its manifest."""
        self._later("checkpoint-not-amended", lambda _, cleanup: cleanup.amend(name, values))

    def mark_compared(self, name: str) -> None:
        """Queue a task that marks the checkpoint `name` as verified, meaning that all members had the same state.

        The task does nothing if the checkpoint is incomplete.
        """

        def mark(store: CheckpointStore, _: CheckpointCleanup) -> None:
            if manifests.exists(store, name):
                store.put(f"{name}/{manifests.COMPARED}", b"")

        self._later("checkpoint-not-marked", mark)

    def discard_copy(self, discard: Callable[[CheckpointStore], None]) -> None:
        """Queue the deletion of the local fallback copy of the job's final checkpoint.

        The callback `discard` does the deleting, and receives the job's store. It is called after the final checkpoint
        has been written to that store, and not at all if the store is failing.
        """

        def check() -> None:
            if not self.queue.is_store_failing:
                self._later("copy-kept", lambda store, _: discard(store))

        self.queue.add_chore(check)

    def _expect(self, score: Score) -> None:
        """Queue a check that warns the user if `score`, a ``--keep-best`` value, beats every saved checkpoint."""

        def check(_: CheckpointStore, cleanup: CheckpointCleanup) -> None:
            if all(score.is_better_than(checkpoint.measured) for checkpoint in cleanup.line()):
                self.warn(
                    f"the weights of step {score.step} have the best {score.metric.name} so far ({score.value:.4g}), "
                    "but could not be saved, so `best` is not those weights"
                )

        self._later("best-not-checked", check)

    def _later(self, event: str, task: Callable[[CheckpointStore, CheckpointCleanup], None]) -> None:
        def run() -> None:
            try:
                self.writer.retry(lambda: task(*self.writer.opened()))
            except Exception as error:  # noqa: BLE001 - a store error, or the checkpoint was never completed
                logger.warning("event=%s why=%r", event, str(error) or type(error).__name__)

        self.queue.add_chore(run)
