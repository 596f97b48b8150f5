"""The check for a log or a table to which every worker adds the same rows.

Outside of passes, all workers of a script's own loop have the same values. So a script that does not tell its workers
apart would write each row once per worker. It may append the row, or read the file and write it back with that row.
"""

import os
from contextlib import suppress

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.ids import MAIN
from orch_runtime.local.kept_files import is_text, shown
from orch_runtime.local.output_record import OutputRecord, Use
from orch_runtime.worker.outputs.differences import tells_workers_apart
from orch_runtime.worker.outputs.file_events import FileEvent, Operation
from orch_runtime.worker.outputs.interrupted_block import READS_KEPT
from orch_runtime.worker.outputs.updated_files import WRITES, is_by_script

DOUBLED = "every worker runs the whole script, so each would {action} {path}: {remedy}"
OWN_REMEDY = "write it in a function that you give to run.once(), or under `if run.is_main:`"
FRAMEWORK_REMEDY = "write it under the framework's test for the main process, such as `if accelerator.is_main_process:`"


class DoubledRows:
    """An observer of the files that one worker's script uses outside of passes, after its set-up.

    The records include earlier runs, since when the script may have been repaired. So the main worker of a job that
    `is_resumed` leaves the check to the others.
    """

    def __init__(self, record: OutputRecord, *, is_resumed: bool) -> None:
        self._record = record
        self._checks = not (is_resumed and record.slot == MAIN)
        self._was_read: dict[str, bool] = {}  # whether the first use since the last batch was a read, by path

    def begin_batch(self) -> None:
        self._was_read.clear()

    def observe(self, event: FileEvent) -> None:
        """Raise ConfigurationError if another worker adds rows to the same file. The record must have `event`."""
        if event.is_descriptor:
            return
        # The adapters leave appends and updates to the main worker, but cannot know that a new file will replace one.
        is_exposed = not self._record.is_adapted or event.operation is Operation.RENAME
        if event.operation is Operation.READ and len(self._was_read) < READS_KEPT:
            self._was_read.setdefault(event.path, True)
        elif event.operation is Operation.APPEND and is_exposed:
            self._check(event.path, "append the same rows to", Use.DIRECT | Use.LOG)
        elif event.operation in WRITES and is_exposed and self._is_update(event):
            self._record.add(event.path, Use.UPDATED)
            # The first worker to get there may have found no file to read.
            self._check(event.path, "read and rewrite", Use.UPDATED, Use.DIRECT | Use.CREATED)

    def _is_update(self, event: FileEvent) -> bool:
        """Return whether the script writes a text file that it has just read. A binary one is more likely a model."""
        was_read = self._was_read.setdefault(event.given, False) or event.operation is Operation.WRITE  # as with "r+"
        with suppress(OSError):
            is_file = was_read and not event.link_target and os.path.isfile(event.path)
            return is_file and os.path.getsize(event.path) > 0 and is_text(event.path) and is_by_script()
        return False

    def _check(self, path: str, action: str, *uses: Use) -> None:
        """Raise ConfigurationError if another worker has used `path` in one of the ways in `uses`."""
        record = self._record
        if not self._checks or tells_workers_apart():
            return
        record.refresh()
        others = [theirs for slot, theirs in record.uses.get(path, {}).items() if slot != record.slot]
        if any(use in theirs for use in uses for theirs in others):
            remedy = FRAMEWORK_REMEDY if record.is_adapted else OWN_REMEDY
            raise ConfigurationError(DOUBLED.format(action=action, path=shown(path), remedy=remedy))
