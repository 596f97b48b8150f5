"""The background thread that opens the checkpoint store and writes queued parts one after the other."""

import threading
import time
from collections.abc import Callable

from orch_runtime.local.priority import carry_data
from orch_runtime.worker.checkpoint.part_writer import PartWriter
from orch_runtime.worker.checkpoint.reporter import CheckpointReporter
from orch_runtime.worker.checkpoint.store_connection import StoreConnection
from orch_runtime.worker.checkpoint.write_queue import Amendment, WriteQueue


class WriterThread(threading.Thread):
    """The daemon thread that opens the checkpoint store and then works through a :class:`WriteQueue`."""

    def __init__(
        self,
        connection: StoreConnection,
        queue: WriteQueue,
        writer: PartWriter,
        reporter: CheckpointReporter,
        before_part: Callable[[], None],
    ) -> None:
        super().__init__(name="orch-checkpoints", daemon=True)
        self._connection, self._queue, self._writer, self._reporter = connection, queue, writer, reporter
        self._before_part = before_part

    def run(self) -> None:
        carry_data()
        self._connection.open()
        while (task := self._queue.next()) is not None:
            if isinstance(task, Amendment):
                self._writer.amend(task)
            else:
                self._before_part()
                self._writer.write(task)
                del task  # it holds the memory of the copy
                self._queue.part_done()

    def close(self, at_most_s: float) -> None:
        """Wait until the queue is written. Abandon it if the store stalls or `at_most_s` seconds have passed."""
        self._queue.close()
        began = time.monotonic()
        while self.is_alive():
            left_s = min(self._queue.stalls_at(began), began + at_most_s) - time.monotonic()
            if left_s <= 0:
                self._abandon()  # the script continues, and may change the tensors
                return
            self.join(left_s)

    def _abandon(self) -> None:
        why = f"the store has not answered for {self._queue.patience_s:.0f} s"
        self._queue.abandon(lambda part: self._reporter.failed(part, why))
