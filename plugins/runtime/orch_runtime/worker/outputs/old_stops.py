"""The reader of what release 0.1 has recorded at a stop, when it still ran the code after an unfinished epoch."""

import os
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from orch_runtime.local.kept_files import KeptFiles
from orch_runtime.local.output_record import OutputRecord
from orch_runtime.worker.outputs.open_writers import OpenWriters, size_of

ROWS_BYTES = 16 << 10  # that release has recorded no more


def undo(outputs: Path, record: OutputRecord, writers: OpenWriters, step: int, warn: Callable[[str], None]) -> None:
    """Remove the rows that this code has appended after `step` steps, and hand back the files that it has replaced."""
    for path, (stopped_at, start, checksum) in record.rows_of_old_stop.items():
        if stopped_at == step and 0 < size_of(path) - start <= ROWS_BYTES:
            with suppress(OSError), writers.rewritten([path]) as in_use, open(path, "r+b") as log:
                is_unchanged = zlib.crc32(os.pread(log.fileno(), ROWS_BYTES, start)) == checksum
                if is_unchanged and not (log.truncate(start) or in_use):
                    os.unlink(path)
    for folder in outputs.glob("replaced-at-stop-*"):
        files = KeptFiles(folder)
        for returned in files.put_back(files.abandoned()):
            if returned.difference:
                warn(returned.difference)
