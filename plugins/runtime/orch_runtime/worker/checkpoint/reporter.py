"""Reports to the leader about checkpoints that were saved or failed."""

import logging
from collections.abc import Callable
from typing import Protocol

from orch_runtime.worker.checkpoint.storage_format import Part

MISSING = "the last checkpoint is missing, and the older ones are good"
WARNINGS_KEPT = 4

ReadUnwritten = Callable[[], tuple[str, str] | None]

logger = logging.getLogger(__name__)


class UpdateStatus(Protocol):
    """A callback that sets the checkpoint fields of :class:`orch_core.contracts.status.WorkerStatus`."""

    def __call__(
        self,
        *,
        saved: tuple[str, int] | None = None,
        unsaved: tuple[int, str] | None = None,
        warnings: tuple[str, ...] = (),
        unwritten: tuple[str, str] | None = None,
    ) -> None: ...


class CheckpointReporter:
    """The source of the checkpoint results and warnings in a worker's status.

    `read_unwritten` returns the value that the worker's other processes have last given to the field `unwritten`.
    """

    def __init__(self, update_status: UpdateStatus, read_unwritten: ReadUnwritten) -> None:
        self._update_status, self._read_unwritten = update_status, read_unwritten
        self._warnings: tuple[str, ...] = ()

    def saved(self, name: str, order: int) -> None:
        """Report that the checkpoint `name` is complete and fulfils the save request numbered `order`."""
        self._update_status(saved=(name, order))

    def unsaved(self, order: int, why: str) -> None:
        """Report that this worker cannot fulfil the save request numbered `order`."""
        self._update_status(unsaved=(order, why))

    def failed(self, part: Part, why: str, *, is_written: bool = False) -> None:
        """Log and report that the checkpoint of `part` has failed. `is_written`: this process's file is stored."""
        logger.warning("event=checkpoint-failed name=%s why=%r", part.name, why)
        self.unsaved(part.save_number, f"{why}: {MISSING}" if part.last else why)
        if part.rank and not is_written:
            self._update_status(unwritten=(part.tag, f"local rank {part.rank}: {why}"))

    def why_unwritten(self, part: Part) -> str:
        """Return, on local rank 0, why another local rank has given up its file of `part`, or "" if none has."""
        tag, why = self._read_unwritten() or ("", "")
        return why if tag == part.tag else ""

    def warn(self, text: str) -> None:
        """Log and report a warning, unless it is among the last `WARNINGS_KEPT` warnings."""
        if text not in self._warnings:
            logger.info("event=checkpoint-warning why=%r", text)
            self._warnings = (*self._warnings, text)[-WARNINGS_KEPT:]
            self._update_status(warnings=self._warnings)
