"""Files in which a worker records its current pass and newest view, so that they are known after a crash.

Each update is a single write into the kernel's page cache, so it survives the death of the process. The file is not
memory-mapped, because the kernel kills a process that writes to a mapped page when the disk is full. Allocating the
file in advance does not prevent that on a copy-on-write or network file system.

Updates alternate between two regions of the file, and each has a counter and a checksum. So if the worker is killed in
the middle of a write, the reader gets the previous update.
"""

import logging
import os
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from orch_core.contracts.codec import decode, encode
from orch_core.contracts.errors import MalformedMessage
from orch_core.contracts.ids import GlobalStep
from orch_runtime.messages.status import CrashNote

JOIN_PROBLEM = ".reason"  # the suffix of the file of `write_join_problem`
SLOT_BYTES = 16 * 1024  # room for about 2,000 sample indices; a note keeps at most SAMPLES_KEPT
SAMPLES_KEPT = 1024

logger = logging.getLogger(__name__)


class NoteWriter:
    """The writer of the file in which a worker records its current pass, so that a crash can be traced to a shard.

    Only one thread may use the writer.

    It raises no OSError. After a failed write it empties the file and writes no more, because an outdated note would
    blame the wrong shard.
    """

    def __init__(self, path: Path) -> None:
        self._file = -1
        self._count = 0
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        except OSError as error:
            logger.info("event=no-crash-notes why=%r", str(error))  # the agent warns of a full disk

    def write(self, note: CrashNote | None) -> None:
        """Write to the file which pass this worker is computing. `note` is None if the worker is between passes."""
        if self._file < 0:
            return
        self._count += 1
        text = b"null" if note is None else encode(_truncated(note))
        body = b"%010d %s" % (self._count, text)
        record = b"%08x %05d %s" % (zlib.crc32(body), len(body), body)
        try:
            is_written = os.pwrite(self._file, record, self._count % 2 * SLOT_BYTES) == len(record)
        except OSError:
            is_written = False
        if not is_written:
            with suppress(OSError):
                os.ftruncate(self._file, 0)
            self.close()

    def close(self) -> None:
        """Close the file. May be called more than once."""
        file, self._file = self._file, -1
        if file >= 0:
            with suppress(OSError):  # a network file system reports failed writes here
                os.close(file)


def read_note(path: Path) -> CrashNote | None:
    """Read from the file `path` which pass a worker was computing when it died.

    Return None if the worker died outside of a pass, or if the file has no usable record.
    """
    return next(_notes(path), None)


def last_step(path: Path) -> GlobalStep | None:
    """Return the step of the last pass that a worker has recorded in the file `path`, or None if there is none.

    The pass may have finished.
    """
    return next((note.step for note in _notes(path) if note is not None), None)


def _notes(path: Path) -> Iterator[CrashNote | None]:
    """Yield the last two entries of the file in which a worker records its current pass, newest first.

    Partly written entries are skipped. An entry is None if the worker was between passes, or if it cannot be decoded.
    """
    try:
        data = path.read_bytes()
    except OSError:
        return
    records = [record for at in (0, SLOT_BYTES) if (record := _record(data[at : at + SLOT_BYTES])) is not None]
    for _, text in sorted(records, reverse=True):
        try:
            yield None if text == b"null" else decode(CrashNote, text)
        except MalformedMessage:
            yield None


def _record(slot: bytes) -> tuple[int, bytes] | None:
    """Parse one entry of the file in which a worker records its current pass.

    Returns the entry's sequence number and its JSON text, or None if the entry is empty or only partly written.
    """
    try:
        checksum = int(slot[:8], 16)
        length = int(slot[9:14])
        body = slot[15 : 15 + length]
        if zlib.crc32(body) != checksum:
            return None
        return int(body[:10]), body[11:]
    except ValueError:
        return None


def _truncated(note: CrashNote) -> CrashNote:
    if len(note.samples) <= SAMPLES_KEPT:
        return note
    return CrashNote(note.step, note.shard, note.samples[:SAMPLES_KEPT])


def write_join_problem(notes: Path, process: str, reason: str) -> None:
    """Record why the worker process named `process` exits: it cannot train with the other workers.

    `notes` is the folder of the notes. Errors are ignored, because the process must exit in any case.
    """
    with suppress(OSError):
        notes.mkdir(parents=True, exist_ok=True)
        (notes / f"{process}{JOIN_PROBLEM}").write_text(reason, errors="backslashreplace")


def read_join_problem(notes: Path, process: str) -> str:
    """Return the reason that :func:`write_join_problem` has recorded for `process`, or "" if there is none."""
    try:
        return (notes / f"{process}{JOIN_PROBLEM}").read_text(errors="replace")
    except OSError:
        return ""


def write_view(path: Path, number: int) -> None:
    """Record the number of the newest view that this worker knows.

    The number has its own file because another thread writes it. Raises OSError; a failed write removes the file, so
    that the view counts as unknown.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.pwrite(file, b"%020d" % number, 0)
    except OSError:
        path.unlink()  # no number is better than an outdated one
        raise
    finally:
        os.close(file)


def read_view(path: Path) -> int | None:
    """Return the view number that :func:`write_view` recorded, or None if it is unknown."""
    try:
        return int(path.read_bytes())
    except OSError, ValueError:
        return None
