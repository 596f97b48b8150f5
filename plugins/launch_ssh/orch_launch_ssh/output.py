"""The local copy of what the agents of one host have printed."""

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO


class OutputCopy:
    """The file ``HOST.out``, which joins a host's output files and the launcher's messages about that host.

    ``HOST.copied`` records the copy's size and how many bytes of each remote file it contains. Several processes may
    copy at once, and any of them may be killed, without a byte being lost or repeated. Methods may raise OSError.
    """

    def __init__(self, folder: Path, host: str) -> None:
        self._path = folder / f"{host}.out"
        self._record = folder / f"{host}.copied"

    def offsets(self) -> dict[str, int]:
        """Return how many bytes of each remote file have been copied, by file name."""
        with self._locked() as (_, offsets):
            return offsets

    def append(self, name: str, offset: int, data: bytes) -> None:
        """Append the part of `data` that the copy lacks. `data` starts at `offset` in the remote file `name`."""
        with self._locked() as (file, offsets):
            copied = offsets.get(name, 0)
            if offset <= copied < offset + len(data):
                self._write(file, data[copied - offset :], {**offsets, name: offset + len(data)}, new_line=not copied)

    def note(self, message: str) -> None:
        """Append a line that does not come from an agent."""
        with self._locked() as (file, offsets):
            self._write(file, f"{message}\n".encode(), offsets, new_line=True)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[tuple[BinaryIO, dict[str, int]]]:
        """Lock the copy, make it agree with its record, and yield it with the recorded offsets."""
        with self._path.open("a+b") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            size = file.seek(0, os.SEEK_END)
            try:
                recorded_size, offsets = json.loads(self._record.read_bytes())
            except FileNotFoundError, ValueError:
                recorded_size = size
                offsets = {}
                self._save(size, offsets)
            if size < recorded_size:  # the copy was deleted, or lost its end in a crash
                recorded_size = 0
                offsets = {}
                self._save(0, offsets)
            if size > recorded_size:
                file.truncate(recorded_size)
            yield file, offsets

    def _write(self, file: BinaryIO, data: bytes, offsets: dict[str, int], *, new_line: bool) -> None:
        size = file.seek(0, os.SEEK_END)
        if new_line and size and os.pread(file.fileno(), 1, size - 1) != b"\n":
            data = b"\n" + data
        file.write(data)
        file.flush()
        self._save(size + len(data), offsets)

    def _save(self, size: int, offsets: dict[str, int]) -> None:
        draft = self._record.with_suffix(".draft")
        draft.write_text(json.dumps([size, offsets]))
        draft.replace(self._record)
