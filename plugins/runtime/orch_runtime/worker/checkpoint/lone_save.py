"""The checkpoint that one worker writes alone before it exits, for example after an exception in its script."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.ids import ViewNumber
from orch_runtime.checkpoints import manifests
from orch_runtime.protocol.checkpoint.part_writers import News, Writers
from orch_runtime.protocol.checkpoint.records import Trust
from orch_runtime.worker.checkpoint.comparison_record import ComparisonRecord
from orch_runtime.worker.checkpoint.final_checkpoint import FinalCheckpoint
from orch_runtime.worker.checkpoint.local_copy import LocalCopy
from orch_runtime.worker.checkpoint.part_builder import PartBuilder
from orch_runtime.worker.checkpoint.part_writer import POLL_S
from orch_runtime.worker.checkpoint.retention_policy import RetentionPolicy
from orch_runtime.worker.checkpoint.store_connection import StoreConnection
from orch_runtime.worker.checkpoint.write_queue import WriteQueue
from orch_runtime.worker.state.snapshot import Snapshot

OTHER_WRITER_WAIT_S = 10.0  # the wait for another worker that fails at the same time and writes the same state

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class LoneSave:
    """The part of a worker that saves the whole state without the other members."""

    connection: StoreConnection
    queue: WriteQueue
    parts: PartBuilder
    comparisons: ComparisonRecord
    local_copy: LocalCopy
    policy: RetentionPolicy
    news: Callable[[], News]
    final: FinalCheckpoint
    attempts: int = 0  # calls of `save` that have built a part

    def save(self, writers: Writers, snapshot: Callable[[], Snapshot], *, attempt: int = 0) -> str:
        """Write a checkpoint of the whole training state, and wait until it is stored.

        Use this when the worker must exit and no other worker will keep the state. Returns the checkpoint's name, or ""
        if it could not be written. If the worker has several processes, only the result on local rank 0 is meaningful.

        `attempt` numbers this save, and must be equal in all those processes. It defaults to the count of attempts so
        far, including this one.
        """
        if not self.connection.is_started or self.news().is_trying_update:
            return ""
        if self.final.is_stopped:  # the script has run on, so only the checkpoint of the stop can be resumed
            store = self.connection.store
            newest = self.parts.newest
            return "" if newest is None or store is None else _stored(store, newest.name)
        state = snapshot()
        trust = Trust.COMPARED if self.comparisons.compared_at == state.global_step else Trust.NOT_COMPARED
        part, size = self.parts.own_part(writers, state, trust=trust)
        self.attempts += 1
        part = replace(part, last=True, alone=attempt or self.attempts, is_tagged=self.queue.has_ended)
        return self.queue.write_and_wait(
            self.parts.queued(part, size), partial(self.local_copy.await_store_alone, part)
        )

    def claim(self, steps: int, view: ViewNumber) -> bool:
        """Return whether this failing worker should save a checkpoint of the state after `steps` steps.

        Several workers may fail at the same time, but only one needs to save. So each tries to create the same file in
        the store, and the first to succeed does the saving.
        """
        store = self.connection.store
        if store is None or not self.connection.store_id:
            return False
        if self.final.is_stopped or self.news().is_trying_update:
            return False
        return not _is_written_by_another(store, manifests.name_of(self.policy.started_at, steps, view))


def _stored(store: CheckpointStore, name: str) -> str:
    """Return the name of a complete checkpoint that is at least as new as `name`, or "" if none is found."""
    try:
        return manifests.at_least_as_new(store, name)
    except Exception as error:  # noqa: BLE001 - a store error, which the writer thread has reported
        logger.warning("event=checkpoints-not-listed why=%r", str(error) or type(error).__name__)
        return ""


def _is_written_by_another(store: CheckpointStore, name: str) -> bool:
    """Return whether another worker saves the checkpoint `name`, so that this worker does not have to.

    The first worker to create a claim file in the store saves it. The others wait for a limited time.
    """
    until = time.monotonic() + OTHER_WRITER_WAIT_S
    try:
        if store.put_if_absent(f"{name}/{manifests.CLAIM}", b"1"):
            return False
        while time.monotonic() < until:
            if manifests.at_least_as_new(store, name):
                return True
            time.sleep(POLL_S)
    except Exception as error:  # noqa: BLE001 - a store error, which is reported if it recurs while writing
        logger.warning("event=checkpoint-unclaimed name=%s why=%r", name, str(error) or type(error).__name__)
    return False
