"""Saving of a checkpoint by all members together, after one worker's script has raised an exception.

This is needed when optimizer state or table rows are divided among the members, so that none can save alone.

No member can finish the step without the failed worker, so all still have the state with which the step began. Members
normally agree on a checkpoint at the end of a step. Here they must agree through the checkpoint store::

    the failed worker   asks for a checkpoint by writing a *claim* file, whose key contains the step and the view
    the other members   learn from the leader that the job is failing, and look for a claim for their own step and view
    all of them         write their shares of the checkpoint, and wait for the manifest

The other members do this in a background thread, because their scripts are blocked waiting for the failed worker. The
tensors are written without being copied first.
"""

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from orch_core.contracts.checkpoint import CheckpointStore
from orch_core.contracts.ids import GlobalStep
from orch_runtime.checkpoints import manifests
from orch_runtime.protocol.checkpoint.part_writers import News, Writers
from orch_runtime.protocol.checkpoint.records import Trust
from orch_runtime.protocol.leader.next_cluster_state import SAVING_S
from orch_runtime.worker.checkpoint.comparison_record import ComparisonRecord
from orch_runtime.worker.checkpoint.final_checkpoint import FinalCheckpoint
from orch_runtime.worker.checkpoint.part_writer import POLL_S
from orch_runtime.worker.checkpoint.retention_policy import RetentionPolicy
from orch_runtime.worker.checkpoint.store_connection import StoreConnection
from orch_runtime.worker.state.snapshot import Snapshot

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class UnfinishedStep:
    """An unfinished training step, with what this member needs to save the state from the start of that step."""

    step: GlobalStep
    writers: Writers
    snapshot: Callable[[], Snapshot]
    is_intact: Callable[[], bool]  # whether that state is still unchanged


@dataclass(eq=False, repr=False)
class JointSave:
    """The component that writes a checkpoint together with the other members after one member's script has failed.

    The callback `report` receives the name of the checkpoint.
    """

    connection: StoreConnection
    comparisons: ComparisonRecord
    policy: RetentionPolicy
    news: Callable[[], News]
    final: FinalCheckpoint
    report: Callable[[str], None]
    _follower: threading.Thread | None = None
    # This worker's script may fail, too, while it follows another's claim.
    _writing: threading.Lock = field(default_factory=threading.Lock)
    _has_written: bool = False

    def lead(self, opened: UnfinishedStep) -> None:
        """Have all members save the state of the step in which this worker has failed, and wait for the result."""
        if (store := self._usable_store()) is None:
            return
        name = self._name_of(opened)
        try:
            if not manifests.exists(store, name):
                trust = Trust.COMPARED if self.comparisons.compared_at == opened.step else Trust.NOT_COMPARED
                store.put(f"{name}/{manifests.CLAIM}", trust.encode())
                self._write(opened, trust)
            if manifests.exists(store, name):  # the job may end before the manifest's writer has reported it
                self.report(name)
        except Exception as error:  # noqa: BLE001 - a store error; and the script's objects may be in any state
            logger.warning("event=not-saved-before-failing why=%r", str(error) or type(error).__name__)

    def follow(self, open_step: Callable[[], UnfinishedStep | None]) -> None:
        """Start a thread that writes this member's share of a checkpoint when a failed worker requests one.

        Does nothing if the thread has already been started.
        """
        if self._follower is None and (store := self._usable_store()) is not None:
            self._follower = threading.Thread(
                target=self._await_claim, args=(store, open_step), name="orch-saves-with-failed", daemon=True
            )
            self._follower.start()

    def _await_claim(self, store: CheckpointStore, open_step: Callable[[], UnfinishedStep | None]) -> None:
        until = time.monotonic() + SAVING_S
        while not self._has_written and time.monotonic() < until:
            try:
                if (opened := open_step()) is not None:
                    self._write_if_claimed(store, opened)
            except Exception as error:  # noqa: BLE001 - as in `lead`
                logger.warning("event=not-saved-before-failing why=%r", str(error) or type(error).__name__)
            time.sleep(POLL_S)

    def _write_if_claimed(self, store: CheckpointStore, opened: UnfinishedStep) -> None:
        folder = f"{self._name_of(opened)}/"
        if (claim := folder + manifests.CLAIM) in store.list(folder):
            self._write(opened, Trust(store.get(claim).decode()))

    def _write(self, opened: UnfinishedStep, trust: Trust) -> None:
        with self._writing:
            if not self._has_written:
                self.final.save_failed_step(opened.writers, opened.snapshot(), trust, opened.is_intact)
                self._has_written = True

    def _usable_store(self) -> CheckpointStore | None:
        may_save = not (self.final.is_stopped or self.news().is_trying_update)
        return self.connection.store if may_save else None

    def _name_of(self, opened: UnfinishedStep) -> str:
        return manifests.name_of(self.policy.started_at, opened.step, opened.writers.view)
